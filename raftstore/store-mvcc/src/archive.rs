//! Moves old values from memory to [`History`], and finds them there.
//!
//! The newest old values stay in memory, up to a budget: watches and reads of the recent past touch no
//! disk, and a store that changes little never writes history at all. What is beyond the budget leaves
//! memory once it is in history durably. Nothing is there only: whoever owns the archive can always fill
//! an empty history again, from a snapshot and the log behind it ([`Archive::begin_rebuild`]).
//!
//! A state that arrives from another member has the same past as the one that is there, and goes further. So its
//! old values go to the same history while it is read, behind those of the present state, which finds them there
//! if it gets so far by itself.
//!
//! # Why a value found in history is the right one
//! A block says which chain hash its last revision had. [`Archive::advance`] takes a block that it did
//! not write itself only if the state has that very hash at that revision, and lets values leave memory
//! only then. A read compares the digest of the block, the key and the revision.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use store_api::Revision;
use tokio::sync::Notify;

use crate::history::{Block, BlockMark, History, HistoryError, MemoryHistory};
use crate::hub::give_way;
use crate::old::{Old, Place};
use crate::packed::Packed;
use crate::prefetch::prefetch;
use crate::view::View;

/// How many blocks that were read stay in memory.
const CACHED_BLOCKS: usize = 32;
/// How many bytes of values one call of [`Archive::advance`] moves, about.
const MOVE_BYTES_MAX: u64 = 4 << 20;
/// How many values, about: writes wait while they are picked.
const MOVE_VALUES_MAX: usize = 8 * 1024;
/// How many revisions it looks through.
const SCAN_RECORDS_MAX: usize = 64 * 1024;
/// How many blocks that are there already it takes up.
const TAKEN_UP_AT_ONCE: usize = 64;

/// How much stays in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ArchiveConfig {
    /// Old values up to about this many bytes, and an eighth more, stay in memory; the oldest leave first.
    pub resident_bytes: u64,
    /// About how many bytes of values a block of history holds.
    pub block_bytes: u64,
}

impl Default for ArchiveConfig {
    fn default() -> ArchiveConfig {
        ArchiveConfig { resident_bytes: 8 << 20, block_bytes: 16 << 10 }
    }
}

/// The way between one state and its history. Shared by the state's views.
#[derive(Debug)]
pub struct Archive {
    history: Arc<dyn History>,
    config: ArchiveConfig,
    inner: Mutex<Inner>,
    /// Held by who moves values: blocks are added in order.
    moving: tokio::sync::Mutex<()>,
    /// Told when damage is repaired or the archive is closed.
    changed: Notify,
}

#[derive(Debug, Default)]
struct Inner {
    /// By their last revision.
    blocks: BTreeMap<Revision, BlockMark>,
    present: Cursor,
    arriving: Cursor,
    /// The history was cleared since a state began to arrive.
    lost_arriving: bool,
    /// What ended before it is forgotten.
    floor: Revision,
    /// Views that must stay readable, by the first revision that they need.
    pins: BTreeMap<Revision, usize>,
    cache: VecDeque<(BlockMark, Arc<Block>)>,
    damaged: Option<String>,
    closed: bool,
}

/// How far the old values of a state have left memory.
#[derive(Clone, Copy, Debug, Default)]
struct Cursor {
    /// What these revisions and those before them ended is in history.
    moved: Revision,
    /// Up to here, what is still in memory is counted in `pending_bytes`.
    scanned: Revision,
    pending_bytes: u64,
    /// Counts how often it began anew.
    epoch: u64,
}

impl Cursor {
    fn begin_anew(&mut self) {
        *self = Cursor { epoch: self.epoch + 1, ..Cursor::default() };
    }
}

/// Which state's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Whose {
    /// The one that is there.
    Present,
    /// One that may take its place.
    Arriving,
}

impl Inner {
    fn cursor(&mut self, whose: Whose) -> &mut Cursor {
        match whose {
            Whose::Present => &mut self.present,
            Whose::Arriving => &mut self.arriving,
        }
    }
}

/// Keeps what a view needs from being forgotten, for as long as it lives.
#[derive(Debug)]
pub struct Pin {
    archive: Arc<Archive>,
    revision: Revision,
}

impl Drop for Pin {
    fn drop(&mut self) {
        let mut inner = self.archive.inner();
        if let Some(count) = inner.pins.get_mut(&self.revision) {
            *count -= 1;
            if *count == 0 {
                inner.pins.remove(&self.revision);
            }
        }
    }
}

impl Archive {
    /// An archive over what `history` has already. What that is, is compared with the state when the
    /// state has come so far.
    pub async fn open(history: Arc<dyn History>, config: ArchiveConfig) -> Result<Archive, HistoryError> {
        let blocks = history.blocks().await?.into_iter().map(|mark| (mark.last, mark)).collect();
        let inner = Mutex::new(Inner { blocks, ..Inner::default() });
        Ok(Archive { history, config, inner, moving: tokio::sync::Mutex::default(), changed: Notify::new() })
    }

    /// An archive to which nothing is moved unless somebody calls [`Archive::advance`], and then to memory.
    pub fn in_memory() -> Archive {
        Archive {
            history: Arc::new(MemoryHistory::default()),
            config: ArchiveConfig::default(),
            inner: Mutex::default(),
            moving: tokio::sync::Mutex::default(),
            changed: Notify::new(),
        }
    }

    /// Moves a piece of what is beyond the budget, oldest first; whether more is left to do. The views are of one
    /// state, that does not go back.
    ///
    /// After [`HistoryError::Damaged`] the history tells of another past than the state: see
    /// [`Archive::begin_rebuild`]. After other errors nothing has changed, and it may be tried again.
    pub async fn advance(&self, view: View) -> Result<bool, HistoryError> {
        self.advance_keeping(Whose::Present, view, self.config.resident_bytes).await
    }

    /// Another state begins to arrive, in place of any that did before.
    pub fn begin_incoming(&self) {
        let mut inner = self.inner();
        inner.arriving.begin_anew();
        inner.lost_arriving = false;
    }

    /// As [`Archive::advance`], of the state that arrives.
    pub async fn advance_incoming(&self, view: View) -> Result<bool, HistoryError> {
        self.advance_keeping(Whose::Arriving, view, self.config.resident_bytes).await
    }

    /// Whether the history still has what the state that arrives no longer has in memory.
    pub fn is_incoming_intact(&self) -> bool {
        !self.inner().lost_arriving
    }

    async fn advance_keeping(
        &self,
        whose: Whose,
        view: View,
        resident_bytes: u64,
    ) -> Result<bool, HistoryError> {
        let _alone = self.moving.lock().await;
        if let Some(more) = self.take_up(whose, &view)? {
            return Ok(more);
        }
        let (epoch, moved, more) = self.scan(whose, &view);
        let excess = self.inner().cursor(whose).pending_bytes.saturating_sub(resident_bytes);
        // What is moved at a time is worth the syncs that it takes.
        let worthwhile = self.config.block_bytes.max(resident_bytes / 8);
        if excess == 0 || (resident_bytes > 0 && excess < worthwhile) {
            return Ok(more);
        }
        let pieces = self.cut(whose, &view, moved, excess.min(MOVE_BYTES_MAX));
        let applied = view.applied().0;
        // From here on the writer need not copy what the view has.
        drop(view);
        let mut blocks = Vec::with_capacity(pieces.len());
        for piece in &pieces {
            blocks.push((piece.mark, Block::encode(piece.mark, applied, &piece.values()?)));
            give_way().await;
        }
        self.history.append(blocks).await?;
        if self.note_moved(whose, epoch, &pieces) {
            for piece in &pieces {
                prefetch(piece.olds.iter().map(|old| old.bytes()));
                piece.olds.iter().for_each(|old| old.leave());
            }
        }
        Ok(true)
    }

    /// Notes blocks that history has now; whether the state that they were cut from is still there.
    fn note_moved(&self, whose: Whose, epoch: u64, pieces: &[Piece]) -> bool {
        let mut inner = self.inner();
        // Should another state be there by now, its past is the same as far as this one goes.
        inner.blocks.extend(pieces.iter().map(|piece| (piece.mark.last, piece.mark)));
        let cursor = inner.cursor(whose);
        if cursor.epoch != epoch {
            return false;
        }
        for piece in pieces {
            cursor.moved = piece.mark.last;
            cursor.pending_bytes = cursor.pending_bytes.saturating_sub(piece.bytes);
        }
        true
    }

    /// Lets go of what history has already. `None`: it has nothing more of the state's past; otherwise
    /// whether to go on.
    fn take_up(&self, whose: Whose, view: &View) -> Result<Option<bool>, HistoryError> {
        for _ in 0..TAKEN_UP_AT_ONCE {
            let (epoch, start, block) = {
                let mut inner = self.inner();
                let Cursor { moved, epoch, .. } = *inner.cursor(whose);
                let start = moved.next().max(view.compacted());
                (epoch, start, inner.blocks.range(start..).next().map(|(_, mark)| *mark))
            };
            let Some(block) = block else { return Ok(None) };
            if block.last > view.revision() {
                // The log is still being replayed.
                return Ok(Some(false));
            }
            if view.record(block.last).map(|record| record.chain_hash) != Some(block.chain_hash) {
                let why = format!("the block {block:?} tells of another past than the state");
                return Err(HistoryError::Damaged(why));
            }
            // History may begin later than this state: it has forgotten what the state, which was read from
            // an older snapshot, is about to compact. Until then that stays in memory.
            for (_, record) in view.records_in(start.max(block.first)..=block.last) {
                record.ended().for_each(|old| old.leave());
            }
            let mut inner = self.inner();
            let cursor = inner.cursor(whose);
            if cursor.epoch != epoch {
                return Ok(Some(true));
            }
            *cursor = Cursor { moved: block.last, scanned: block.last, pending_bytes: 0, epoch };
        }
        Ok(Some(true))
    }

    /// Counts what came since it was last here.
    fn scan(&self, whose: Whose, view: &View) -> (u64, Revision, bool) {
        let (epoch, from) = {
            let mut inner = self.inner();
            let cursor = inner.cursor(whose);
            cursor.scanned = cursor.scanned.max(cursor.moved);
            (cursor.epoch, cursor.scanned.next())
        };
        let (mut bytes, mut scanned, mut left) = (0, None, SCAN_RECORDS_MAX);
        for (revision, record) in view.records_in(from..) {
            if left == 0 {
                break;
            }
            left -= 1;
            bytes += record.superseded_bytes();
            scanned = Some(revision);
        }
        let mut inner = self.inner();
        let cursor = inner.cursor(whose);
        if cursor.epoch == epoch
            && let Some(scanned) = scanned
        {
            cursor.scanned = scanned;
            cursor.pending_bytes += bytes;
        }
        (epoch, cursor.moved, left == 0)
    }

    /// Cuts the oldest values in memory into blocks, until these have `bytes`.
    fn cut(&self, whose: Whose, view: &View, moved: Revision, mut bytes: u64) -> Vec<Piece> {
        let scanned = self.inner().cursor(whose).scanned;
        let (mut pieces, mut values) = (Vec::new(), 0);
        let mut piece: Option<Piece> = None;
        for (revision, record) in view.records_in(moved.next().max(view.compacted())..=scanned) {
            let mark = BlockMark { first: revision, last: revision, chain_hash: record.chain_hash };
            let growing = piece.get_or_insert_with(|| Piece::new(mark));
            growing.mark = BlockMark { first: growing.mark.first, ..mark };
            let before = growing.olds.len();
            growing.olds.extend(record.ended().cloned());
            growing.olds[before..].sort_by(|a, b| a.key().cmp(b.key()));
            growing.bytes += record.superseded_bytes();
            if growing.bytes >= self.config.block_bytes {
                bytes = bytes.saturating_sub(growing.bytes);
                values += growing.olds.len();
                pieces.extend(piece.take());
            }
            if bytes == 0 || values >= MOVE_VALUES_MAX {
                break;
            }
        }
        // One that is not full is written only if nothing else is: when all that there is, is to move.
        if pieces.is_empty() || bytes > 0 {
            pieces.extend(piece);
        }
        pieces
    }

    /// The values, in order: from memory or history. Waits while the history is being repaired.
    pub(crate) async fn fetch(&self, places: &[Place]) -> Result<Vec<Packed>, HistoryError> {
        let mut values: Vec<_> = places.iter().map(Place::here).collect();
        let away = places.iter().zip(&mut values).filter_map(|(place, value)| match place {
            Place::Old(old) if value.is_none() => Some((old.ended, old, value)),
            _ => None,
        });
        // In the order of history, so that each block is read once.
        let mut away: Vec<_> = away.collect();
        away.sort_unstable_by_key(|(ended, ..)| *ended);
        let mut recent = None;
        for (_, old, value) in away {
            *value = Some(self.find(old, &mut recent).await?);
        }
        Ok(values.into_iter().flatten().collect())
    }

    async fn find(
        &self,
        old: &Old,
        recent: &mut Option<(BlockMark, Arc<Block>)>,
    ) -> Result<Packed, HistoryError> {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            let found = match self.mark_of(old.ended) {
                Ok(Some(mark)) => {
                    let block = match recent {
                        Some((known, block)) if *known == mark => Ok(Arc::clone(block)),
                        _ => self.block(mark).await,
                    };
                    block.and_then(|block| {
                        let found = value_in(&block, old);
                        *recent = Some((mark, block));
                        found
                    })
                }
                Ok(None) => Err(HistoryError::Damaged(format!("no block has what {} ended", old.ended))),
                Err(HistoryError::Damaged(_)) => {
                    changed.await;
                    continue;
                }
                Err(error) => return Err(error),
            };
            match found {
                Ok(kv) => return Ok(kv),
                Err(HistoryError::NoSpace) => return Err(HistoryError::NoSpace),
                // It may have been forgotten or cleared while it was read.
                Err(error) => match self.mark_of(old.ended) {
                    Err(known) if known != error => {}
                    _ => self.note_damage(error),
                },
            }
        }
    }

    /// The block that has what `ended` ended.
    fn mark_of(&self, ended: Revision) -> Result<Option<BlockMark>, HistoryError> {
        let inner = self.inner();
        if inner.closed {
            return Err(HistoryError::Closed);
        }
        if ended < inner.floor {
            return Err(HistoryError::Gone(inner.floor));
        }
        if let Some(why) = &inner.damaged {
            return Err(HistoryError::Damaged(why.clone()));
        }
        let found = inner.blocks.range(ended..).next().map(|(_, mark)| *mark);
        Ok(found.filter(|mark| mark.first <= ended))
    }

    async fn block(&self, mark: BlockMark) -> Result<Arc<Block>, HistoryError> {
        let cached = self.inner().cache.iter().find(|(cached, _)| *cached == mark).map(|(_, b)| b.clone());
        if let Some(block) = cached {
            return Ok(block);
        }
        let block = Arc::new(Block::read(mark, &self.history.read(mark).await?)?);
        let mut inner = self.inner();
        if inner.cache.len() >= CACHED_BLOCKS {
            inner.cache.pop_front();
        }
        inner.cache.push_back((mark, Arc::clone(&block)));
        Ok(block)
    }

    fn note_damage(&self, error: HistoryError) {
        let mut inner = self.inner();
        if inner.damaged.is_none() {
            tracing::error!(%error, "the history is to be built anew");
            inner.damaged = Some(error.to_string());
        }
    }

    /// Reads one block after another as they were written, `after` the one read before, and says which it
    /// was; `None` at the end. For a scrub, which looks for damage before a reader finds it.
    pub async fn scrub(&self, after: Revision) -> Option<Revision> {
        let mark = {
            let inner = self.inner();
            if inner.damaged.is_some() || inner.closed {
                return None;
            }
            *inner.blocks.range(after.next()..).next()?.1
        };
        let read = match self.history.read(mark).await {
            Ok(bytes) => Block::read(mark, &bytes).map(drop),
            Err(error) => Err(error),
        };
        if let Err(error) = read
            && error != HistoryError::NoSpace
            && self.inner().blocks.contains_key(&mark.last)
        {
            self.note_damage(error);
        }
        Some(mark.last)
    }

    /// How many blocks there are.
    pub fn block_count(&self) -> usize {
        self.inner().blocks.len()
    }

    /// Why the history must be built anew, if it must.
    pub fn damaged(&self) -> Option<String> {
        self.inner().damaged.clone()
    }

    /// Removes all that history has, and returns the revision up to which values are missing in memory:
    /// that far, the owner shows the archive, with [`Archive::refill`], views of a second state that it
    /// builds from a snapshot and the log. Then [`Archive::finish_rebuild`].
    pub async fn begin_rebuild(&self) -> Result<Revision, HistoryError> {
        let _alone = self.moving.lock().await;
        let missing = {
            let mut inner = self.inner();
            inner.damaged.get_or_insert_with(|| "it was found to tell of another past".to_owned());
            inner.blocks.clear();
            inner.cache.clear();
            inner.lost_arriving = true;
            let missing = inner.present.moved;
            inner.present.begin_anew();
            missing
        };
        self.history.clear().await?;
        Ok(missing)
    }

    /// Moves all old values of a second state of the same past.
    pub async fn refill(&self, view: &View) -> Result<(), HistoryError> {
        while self.advance_keeping(Whose::Present, view.clone(), 0).await? {}
        Ok(())
    }

    /// The history has again what the state itself no longer has, which was `missing`. Otherwise it says
    /// no, and the history stays damaged.
    pub fn finish_rebuild(&self, missing: Revision) -> bool {
        let whole = {
            let mut inner = self.inner();
            let Cursor { moved, scanned, pending_bytes, epoch } = inner.present;
            let whole = scanned >= missing && pending_bytes == 0;
            if whole {
                inner.damaged = None;
            }
            // From where the state's own values are in memory.
            let moved = moved.min(missing);
            inner.present = Cursor { moved, scanned: moved, pending_bytes: 0, epoch: epoch + 1 };
            whole
        };
        if whole {
            self.changed.notify_waiters();
        }
        whole
    }

    /// Another state takes the place of the one before. What history has of its past is taken up again.
    pub fn reset(&self) {
        self.inner().present.begin_anew();
    }

    /// Forgets what ended below `compacted`, as far as no pin needs it.
    pub async fn prune_below(&self, compacted: Revision) -> Result<(), HistoryError> {
        let bound = {
            let mut inner = self.inner();
            let pinned = inner.pins.keys().next().copied();
            let bound = pinned.map_or(compacted, |pinned| pinned.min(compacted));
            if bound <= inner.floor {
                return Ok(());
            }
            inner.floor = bound;
            inner.blocks = inner.blocks.split_off(&bound);
            inner.cache.retain(|(mark, _)| mark.last >= bound);
            bound
        };
        self.history.prune_below(bound).await
    }

    /// Keeps what `view` needs until the pin is dropped. Ask while the view's revisions are still there.
    pub fn pin(self: &Arc<Archive>, view: &View) -> Pin {
        let revision = view.compacted();
        *self.inner().pins.entry(revision).or_default() += 1;
        Pin { archive: Arc::clone(self), revision }
    }

    /// Ends all reads that wait, now and later.
    pub fn close(&self) {
        self.inner().closed = true;
        self.changed.notify_waiters();
    }

    /// Whether [`Archive::close`] was called.
    pub fn is_closed(&self) -> bool {
        self.inner().closed
    }

    /// Bytes on the disk.
    pub fn disk_bytes(&self) -> u64 {
        self.history.disk_bytes()
    }

    /// The revision up to which ended values are in history.
    pub fn moved(&self) -> Revision {
        self.inner().present.moved
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        // It is consistent between any two statements that could panic.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn value_in(block: &Block, old: &Old) -> Result<Packed, HistoryError> {
    let found = block.get(old.ended, old.key()).filter(|kv| kv.mod_revision == old.mod_revision);
    let missing = || HistoryError::Damaged(format!("a block lacks what {} ended", old.ended));
    found.as_ref().map(Packed::new).ok_or_else(missing)
}

/// A block in the making.
struct Piece {
    mark: BlockMark,
    bytes: u64,
    olds: Vec<Arc<Old>>,
}

impl Piece {
    fn new(mark: BlockMark) -> Piece {
        Piece { mark, bytes: 0, olds: Vec::new() }
    }

    /// Each behind the revision that ended it.
    fn values(&self) -> Result<Vec<(Revision, Packed)>, HistoryError> {
        let value = |old: &Arc<Old>| {
            let lost = || format!("a value ended by {} is neither here nor there", old.ended);
            Ok((old.ended, old.here().ok_or_else(|| HistoryError::Damaged(lost()))?))
        };
        self.olds.iter().map(value).collect()
    }
}
