//! The archive: moves old values from memory to the [`History`] database and reads them back.
//!
//! The most recent old values stay in memory, up to a budget, so watches and reads of recent revisions need
//! no disk access and a quiet store never writes history at all. Values beyond the budget are evicted once
//! they are durable in history. History is never the only copy: the owner can always rebuild it from a
//! snapshot and the log ([`Archive::begin_rebuild`]).
//!
//! A snapshot that is being received from another member extends the current state's history. While it is
//! read, its old values are therefore appended to the same database, where the current state also finds them
//! if it catches up by itself.
//!
//! # Correctness
//! Each block records the chain hash at its last revision. [`Archive::advance`] adopts a block that it did
//! not write, and evicts the values in it, only if the state has the same hash at that revision. Every read
//! verifies the block's digest, the key and the revision.

mod offload;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use store_api::Revision;
use tokio::sync::Notify;

use crate::history::{Block, BlockMark, History, HistoryError, MemoryHistory};
use crate::packed::Packed;
use crate::revisions::{OldValue, ValueRef};

/// Number of decoded blocks in the read cache.
const CACHED_BLOCKS: usize = 32;
/// Size of the read cache. A block holds at least one revision, so large values make large blocks.
const CACHED_BYTES: usize = 4 << 20;

/// The memory budget and block size of an [`Archive`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ArchiveConfig {
    /// The memory budget for old values, in bytes. It may be exceeded by an eighth. The oldest values are
    /// evicted first.
    pub resident_bytes: u64,
    /// The approximate size of the values in one block, in bytes.
    pub block_bytes: u64,
    /// The size of the old values beyond the budget that may wait in memory for the disk. See [`Archive::take_overdue`].
    pub backlog_bytes: u64,
}

impl Default for ArchiveConfig {
    fn default() -> ArchiveConfig {
        ArchiveConfig { resident_bytes: 8 << 20, block_bytes: 16 << 10, backlog_bytes: u64::MAX }
    }
}

/// The link between a state and its history database, shared by all views of the state.
#[derive(Debug)]
pub struct Archive {
    history: Arc<dyn History>,
    config: ArchiveConfig,
    inner: Mutex<Inner>,
    /// Serializes the moving of values, so that blocks are appended in order.
    moving: tokio::sync::Mutex<()>,
    /// Notified when a rebuild finishes or the archive is closed.
    changed: Notify,
}

#[derive(Debug, Default)]
struct Inner {
    /// Keyed by last revision.
    blocks: BTreeMap<Revision, BlockMark>,
    current: Cursor,
    incoming: Cursor,
    /// Whether the history has been cleared since values of the incoming snapshot were moved to it.
    incoming_lost: bool,
    /// Values superseded before this revision have been pruned.
    floor: Revision,
    /// Pin counts, keyed by the oldest revision that the pinned views need.
    pins: BTreeMap<Revision, usize>,
    cache: VecDeque<(BlockMark, Arc<Block>)>,
    /// The revision and the cumulative superseded bytes at which [`Archive::take_overdue`] last looked at the backlog.
    checkpoint: (Revision, u64),
    damaged: Option<String>,
    /// The revision up to which a rebuild must refill the history. It outlasts an attempt that fails.
    missing: Revision,
    closed: bool,
}

/// The archiving progress of one state.
#[derive(Clone, Copy, Debug, Default)]
struct Cursor {
    /// All values superseded at or before this revision are in history.
    moved: Revision,
    /// The revision up to which resident values are counted in `pending_bytes`.
    scanned: Revision,
    pending_bytes: u64,
    /// The compacted revision when that count began.
    compacted: Revision,
    /// Incremented on every reset, to detect stale work.
    epoch: u64,
}

impl Cursor {
    fn reset(&mut self) {
        *self = Cursor { epoch: self.epoch + 1, ..Cursor::default() };
    }
}

/// A guard that keeps the history needed by a view from being pruned.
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
    /// Opens an archive on the existing blocks of `history`. Each block is checked against the state once the
    /// state reaches its revisions.
    pub async fn open(history: Arc<dyn History>, config: ArchiveConfig) -> Result<Archive, HistoryError> {
        let blocks = history.blocks().await?.into_iter().map(|mark| (mark.last, mark)).collect();
        let inner = Mutex::new(Inner { blocks, ..Inner::default() });
        Ok(Archive { history, config, inner, moving: tokio::sync::Mutex::default(), changed: Notify::new() })
    }

    /// Creates an archive backed by a [`MemoryHistory`]. Nothing is moved unless [`Archive::advance`] is
    /// called.
    pub fn in_memory() -> Archive {
        Archive {
            history: Arc::new(MemoryHistory::default()),
            config: ArchiveConfig::default(),
            inner: Mutex::default(),
            moving: tokio::sync::Mutex::default(),
            changed: Notify::new(),
        }
    }

    /// Starts archiving for an incoming snapshot, abandoning any previous one.
    pub fn begin_incoming(&self) {
        let mut inner = self.inner();
        inner.incoming.reset();
        inner.incoming_lost = false;
    }

    /// Returns whether the history still holds the values that were evicted from the incoming state.
    pub fn is_incoming_intact(&self) -> bool {
        !self.inner().incoming_lost
    }

    /// Returns the values in order, from memory or history. Waits while the history is being rebuilt.
    pub(crate) async fn fetch(&self, refs: &[ValueRef]) -> Result<Vec<Packed>, HistoryError> {
        let mut values: Vec<_> = refs.iter().map(ValueRef::resident).collect();
        let evicted = refs.iter().zip(&mut values).filter_map(|(value_ref, value)| match value_ref {
            ValueRef::Old(old) if value.is_none() => Some((old.superseded_at, old, value)),
            _ => None,
        });
        // Read in history order, so that each block is loaded once.
        let mut evicted: Vec<_> = evicted.collect();
        evicted.sort_unstable_by_key(|(superseded_at, ..)| *superseded_at);
        let mut recent = None;
        for (_, old, value) in evicted {
            *value = Some(self.find(old, &mut recent).await?);
        }
        Ok(values.into_iter().flatten().collect())
    }

    async fn find(
        &self,
        old: &OldValue,
        recent: &mut Option<(BlockMark, Arc<Block>)>,
    ) -> Result<Packed, HistoryError> {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            let found = match self.mark_of(old.superseded_at) {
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
                Ok(None) => {
                    Err(HistoryError::Damaged(format!("no block covers revision {}", old.superseded_at)))
                }
                Err(HistoryError::Damaged(_)) => {
                    changed.await;
                    continue;
                }
                Err(error) => return Err(error),
            };
            match found {
                Ok(kv) => return Ok(kv),
                Err(HistoryError::NoSpace) => return Err(HistoryError::NoSpace),
                // The block may have been pruned or cleared during the read.
                Err(error) => match self.mark_of(old.superseded_at) {
                    Err(known) if known != error => {}
                    _ => self.mark_corrupt(error),
                },
            }
        }
    }

    /// Looks up the block that holds the values superseded at `superseded_at`.
    fn mark_of(&self, superseded_at: Revision) -> Result<Option<BlockMark>, HistoryError> {
        let inner = self.inner();
        if inner.closed {
            return Err(HistoryError::Closed);
        }
        if superseded_at < inner.floor {
            return Err(HistoryError::Gone(inner.floor));
        }
        if let Some(reason) = &inner.damaged {
            return Err(HistoryError::Damaged(reason.clone()));
        }
        let found = inner.blocks.range(superseded_at..).next().map(|(_, mark)| *mark);
        Ok(found.filter(|mark| mark.first <= superseded_at))
    }

    async fn block(&self, mark: BlockMark) -> Result<Arc<Block>, HistoryError> {
        let cached = self.inner().cache.iter().find(|(cached, _)| *cached == mark).map(|(_, b)| b.clone());
        if let Some(block) = cached {
            return Ok(block);
        }
        let block = Arc::new(Block::read(mark, &self.history.read(mark).await?)?);
        let mut inner = self.inner();
        while inner.cache.len() >= CACHED_BLOCKS
            || inner.cache.iter().map(|(_, block)| block.size()).sum::<usize>() > CACHED_BYTES
        {
            inner.cache.pop_front();
        }
        inner.cache.push_back((mark, Arc::clone(&block)));
        Ok(block)
    }

    fn mark_corrupt(&self, error: HistoryError) {
        let mut inner = self.inner();
        if inner.damaged.is_none() {
            tracing::error!(%error, "history database is corrupt and will be rebuilt");
            inner.damaged = Some(error.to_string());
        }
    }

    /// Verifies the first block after revision `after` and returns its last revision, or `None` at the end.
    /// Scrubbing finds corruption before a reader does.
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
            self.mark_corrupt(error);
        }
        Some(mark.last)
    }

    /// Returns the number of blocks.
    pub fn block_count(&self) -> usize {
        self.inner().blocks.len()
    }

    /// Returns the reason why the history must be rebuilt, if it must.
    pub fn damaged(&self) -> Option<String> {
        self.inner().damaged.clone()
    }

    /// Clears the history and returns the revision up to which values are missing from memory.
    ///
    /// The owner then replays a snapshot and the log into a scratch state up to that revision, passes its
    /// views to [`Archive::refill`], and calls [`Archive::finish_rebuild`].
    pub async fn begin_rebuild(&self) -> Result<Revision, HistoryError> {
        let _guard = self.moving.lock().await;
        let missing = {
            let mut inner = self.inner();
            inner.damaged.get_or_insert_with(|| "history does not match the state".to_owned());
            inner.blocks.clear();
            inner.cache.clear();
            inner.incoming_lost |= inner.incoming.moved > Revision(0);
            inner.missing = inner.missing.max(inner.current.moved);
            inner.current.reset();
            inner.missing
        };
        self.history.clear().await?;
        Ok(missing)
    }

    /// Records that a rebuild cannot restore the values superseded before `compacted`, because its snapshot lacks them.
    /// Reading one then fails with [`HistoryError::Gone`], even from a pinned view, instead of causing another rebuild.
    pub fn abandon_below(&self, compacted: Revision) {
        let mut inner = self.inner();
        inner.floor = inner.floor.max(compacted);
    }

    /// Ends a rebuild and wakes the waiting readers. Returns `false`, and leaves the history marked as
    /// corrupt, if it has not been refilled up to `missing`.
    pub fn finish_rebuild(&self, missing: Revision) -> bool {
        let complete = {
            let mut inner = self.inner();
            let Cursor { moved, scanned, pending_bytes, epoch, .. } = inner.current;
            let complete = scanned >= missing && pending_bytes == 0;
            if complete {
                inner.damaged = None;
                inner.missing = Revision(0);
            }
            // Resume from the point where the current state's values are still resident.
            let moved = moved.min(missing);
            inner.current = Cursor { moved, scanned: moved, epoch: epoch + 1, ..Cursor::default() };
            complete
        };
        if complete {
            self.changed.notify_waiters();
        }
        complete
    }

    /// Restarts archiving after the state has been replaced. Matching blocks are adopted again.
    pub fn reset(&self) {
        let mut inner = self.inner();
        inner.current.reset();
        inner.checkpoint = (Revision(0), 0);
    }

    /// Prunes the values superseded before `compacted`, except those that are pinned.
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

    /// Fails all pending and future history reads.
    pub fn close(&self) {
        self.inner().closed = true;
        self.changed.notify_waiters();
    }

    /// Returns whether [`Archive::close`] has been called.
    pub fn is_closed(&self) -> bool {
        self.inner().closed
    }

    /// Returns the disk usage of the history, in bytes.
    pub fn disk_bytes(&self) -> u64 {
        self.history.disk_bytes()
    }

    /// Returns the revision up to which superseded values are in history.
    pub fn moved(&self) -> Revision {
        self.inner().current.moved
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }
}

fn value_in(block: &Block, old: &OldValue) -> Result<Packed, HistoryError> {
    let found = block.get(old.superseded_at, old.key()).filter(|kv| kv.mod_revision == old.mod_revision);
    let missing =
        || HistoryError::Damaged(format!("block lacks a value superseded at revision {}", old.superseded_at));
    found.as_ref().map(Packed::new).ok_or_else(missing)
}
