//! The write side of the archive: moves the old values of a view into history blocks and evicts them.

use std::sync::Arc;

use store_api::Revision;

use super::{Archive, Cursor, Inner, Pin};
use crate::history::{Block, BlockMark, HistoryError};
use crate::packed::Packed;
use crate::prefetch::prefetch;
use crate::revisions::OldValue;
use crate::view::{Reader, View};
use crate::yield_now::yield_now;

/// Approximate maximum bytes of values moved by one call to [`Archive::advance`].
const MOVE_BYTES_MAX: u64 = 4 << 20;
/// Approximate maximum number of values moved by one call. Selecting them delays writes.
const MOVE_VALUES_MAX: usize = 8 * 1024;
/// Maximum number of revisions scanned by one call.
const SCAN_RECORDS_MAX: usize = 64 * 1024;
/// Maximum number of existing blocks adopted by one call.
const ADOPT_BLOCKS_MAX: usize = 64;

/// The state whose values are being archived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Target {
    /// The member's current state.
    Current,
    /// A state that is being restored from a received snapshot.
    Incoming,
}

impl Inner {
    fn cursor(&mut self, target: Target) -> &mut Cursor {
        match target {
            Target::Current => &mut self.current,
            Target::Incoming => &mut self.incoming,
        }
    }
}

impl Archive {
    /// Moves one batch of the values that exceed the budget, oldest first, and returns whether more work
    /// remains. Successive views must be of the same state and must not go backward.
    ///
    /// [`HistoryError::Damaged`] means that the history does not match the state: see
    /// [`Archive::begin_rebuild`]. Other errors change nothing, and the call can be retried.
    pub async fn advance(&self, view: View) -> Result<bool, HistoryError> {
        self.advance_with_budget(view, self.config.resident_bytes).await
    }

    /// Calls [`Archive::advance`] with the latest view, unless the history is being rebuilt. Calls may overlap.
    pub async fn advance_latest(&self, reader: &Reader) -> Result<bool, HistoryError> {
        let _guard = self.moving.lock().await;
        if self.damaged().is_some() {
            return Ok(false);
        }
        self.move_batch(Target::Current, reader.view(), self.config.resident_bytes).await
    }

    /// Returns the revision up to which old values must be moved to stay within
    /// [`super::ArchiveConfig::backlog_bytes`], if any. The writer calls this between entries and then waits for
    /// [`Archive::catch_up`], so that it cannot outrun the disk, as it would when it replays its log.
    pub fn take_overdue(&self, reader: &Reader) -> Option<Revision> {
        let (revision, superseded) = (reader.revision(), reader.superseded_bytes());
        let mut inner = self.inner();
        let (due, superseded_then) = inner.checkpoint;
        if superseded.saturating_sub(superseded_then) < self.config.backlog_bytes / 2 {
            return None;
        }
        inner.checkpoint = (revision, superseded);
        (inner.current.moved < due).then_some(due)
    }

    /// Moves the values beyond the budget that were superseded up to `due`.
    pub async fn catch_up(&self, reader: &Reader, due: Revision) -> Result<(), HistoryError> {
        while self.moved() < due && !self.is_closed() && self.advance_latest(reader).await? {}
        Ok(())
    }

    /// Does the same as [`Archive::advance`] for the incoming state, unless the history is being rebuilt or has lost
    /// that state's earlier blocks. The missing blocks could not be appended after later ones.
    pub async fn advance_incoming(&self, view: View) -> Result<bool, HistoryError> {
        let _guard = self.moving.lock().await;
        if self.damaged().is_some() || !self.is_incoming_intact() {
            return Ok(false);
        }
        self.move_batch(Target::Incoming, view, self.config.resident_bytes).await
    }

    /// Moves all old values of a scratch state into the history, during a rebuild.
    pub async fn refill(&self, view: &View) -> Result<(), HistoryError> {
        while self.advance_with_budget(view.clone(), 0).await? {}
        Ok(())
    }

    /// Keeps the history that `view` needs until the pin is dropped. Call it before the view's revisions are
    /// pruned.
    pub fn pin(self: &Arc<Archive>, view: &View) -> Pin {
        let revision = view.compacted();
        *self.inner().pins.entry(revision).or_default() += 1;
        Pin { archive: Arc::clone(self), revision }
    }

    async fn advance_with_budget(&self, view: View, resident_bytes: u64) -> Result<bool, HistoryError> {
        let _guard = self.moving.lock().await;
        self.move_batch(Target::Current, view, resident_bytes).await
    }

    /// Clears a history that begins far after `view`, so that the values in between can be moved to it.
    ///
    /// A restart begins at the latest snapshot, but the history may have been pruned by later compactions. It can only
    /// be appended to, so all that was pruned would stay in memory until the log has been replayed. No value of a state
    /// has been evicted while all blocks lie after it.
    async fn clear_if_far_ahead(&self, view: &View) -> Result<(), HistoryError> {
        let is_far_ahead = {
            let inner = self.inner();
            // The blocks of a received snapshot are ahead too, and their values have been evicted.
            let has_received_snapshot = inner.incoming.epoch > 0;
            !has_received_snapshot
                && view.superseded_bytes() > self.config.backlog_bytes
                && inner.blocks.values().next().is_some_and(|block| block.first > view.revision())
        };
        if is_far_ahead {
            self.inner().blocks.clear();
            self.history.clear().await.inspect_err(|error| self.mark_corrupt(error.clone()))?;
        }
        Ok(())
    }

    /// Implements [`Archive::advance`]. The caller holds `moving`.
    async fn move_batch(
        &self,
        target: Target,
        view: View,
        resident_bytes: u64,
    ) -> Result<bool, HistoryError> {
        self.clear_if_far_ahead(&view).await?;
        if let Some(more) = self.adopt_existing_blocks(target, &view)? {
            return Ok(more);
        }
        let (epoch, moved, more) = self.scan(target, &view);
        let excess = self.inner().cursor(target).pending_bytes.saturating_sub(resident_bytes);
        // Wait for a batch that is large enough to amortize its fsyncs.
        let threshold_bytes = self.config.block_bytes.max(resident_bytes / 8);
        if excess == 0 || (resident_bytes > 0 && excess < threshold_bytes) {
            return Ok(more);
        }
        let batch = self.assemble_blocks(target, &view, moved, excess.min(MOVE_BYTES_MAX));
        let applied = view.applied().0;
        // Release the view, so that the writer no longer has to copy on write.
        drop(view);
        let mut blocks = Vec::with_capacity(batch.len());
        for pending in &batch {
            blocks.push((pending.mark, Block::encode(pending.mark, applied, &pending.values()?)));
            yield_now().await;
        }
        self.history.append(blocks).await?;
        if self.record_moved(target, epoch, &batch) {
            for pending in &batch {
                prefetch(pending.olds.iter().map(|old| old.bytes()));
                pending.olds.iter().for_each(|old| old.evict());
            }
        }
        Ok(true)
    }

    /// Records newly written blocks. Returns `false` if the state they came from has since been replaced.
    fn record_moved(&self, target: Target, epoch: u64, batch: &[PendingBlock]) -> bool {
        let mut inner = self.inner();
        // The blocks are valid even if the state was replaced, because both states share this history.
        inner.blocks.extend(batch.iter().map(|pending| (pending.mark.last, pending.mark)));
        let cursor = inner.cursor(target);
        if cursor.epoch != epoch {
            return false;
        }
        for pending in batch {
            cursor.moved = pending.mark.last;
            cursor.pending_bytes = cursor.pending_bytes.saturating_sub(pending.bytes);
        }
        true
    }

    /// Adopts blocks that are already in history and evicts their values. Returns `None` if there are no more
    /// such blocks, and otherwise whether to continue.
    fn adopt_existing_blocks(&self, target: Target, view: &View) -> Result<Option<bool>, HistoryError> {
        for _ in 0..ADOPT_BLOCKS_MAX {
            let (epoch, start, block) = {
                let mut inner = self.inner();
                let Cursor { moved, epoch, .. } = *inner.cursor(target);
                let start = moved.next().max(view.compacted());
                (epoch, start, inner.blocks.range(start..).next().map(|(_, mark)| *mark))
            };
            let Some(block) = block else { return Ok(None) };
            if block.last > view.revision() {
                // The log is still being replayed.
                return Ok(Some(false));
            }
            if view.record(block.last).map(|record| record.chain_hash) != Some(block.chain_hash) {
                let reason = format!("block {block:?} does not match the state's chain hash");
                return Err(HistoryError::Damaged(reason));
            }
            // History may start later than a state restored from an older snapshot, because it has already
            // pruned revisions that this state has yet to compact. Those stay in memory until then.
            for (_, record) in view.records_in(start.max(block.first)..=block.last) {
                record.superseded().for_each(|old| old.evict());
            }
            let mut inner = self.inner();
            let cursor = inner.cursor(target);
            if cursor.epoch != epoch {
                return Ok(Some(true));
            }
            *cursor = Cursor { moved: block.last, scanned: block.last, pending_bytes: 0, ..*cursor };
        }
        Ok(Some(true))
    }

    /// Counts the values superseded since the last scan. Returns the cursor's epoch and position, and whether
    /// the scan hit its limit.
    fn scan(&self, target: Target, view: &View) -> (u64, Revision, bool) {
        let (epoch, from) = {
            let mut inner = self.inner();
            let cursor = inner.cursor(target);
            // A compaction may have removed counted values, which will then never be moved.
            if view.compacted() > cursor.compacted.max(cursor.moved) {
                *cursor = Cursor {
                    scanned: cursor.moved,
                    pending_bytes: 0,
                    compacted: view.compacted(),
                    ..*cursor
                };
            }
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
        let cursor = inner.cursor(target);
        if cursor.epoch == epoch
            && let Some(scanned) = scanned
        {
            cursor.scanned = scanned;
            cursor.pending_bytes += bytes;
        }
        (epoch, cursor.moved, left == 0)
    }

    /// Groups the oldest resident values into blocks totaling about `bytes`.
    fn assemble_blocks(
        &self,
        target: Target,
        view: &View,
        moved: Revision,
        mut bytes: u64,
    ) -> Vec<PendingBlock> {
        let scanned = self.inner().cursor(target).scanned;
        let (mut batch, mut values) = (Vec::new(), 0);
        let mut pending: Option<PendingBlock> = None;
        for (revision, record) in view.records_in(moved.next().max(view.compacted())..=scanned) {
            let mark = BlockMark { first: revision, last: revision, chain_hash: record.chain_hash };
            let growing = pending.get_or_insert_with(|| PendingBlock::new(mark));
            growing.mark = BlockMark { first: growing.mark.first, ..mark };
            let before = growing.olds.len();
            growing.olds.extend(record.superseded().cloned());
            growing.olds[before..].sort_by(|a, b| a.key().cmp(b.key()));
            growing.bytes += record.superseded_bytes();
            if growing.bytes >= self.config.block_bytes {
                bytes = bytes.saturating_sub(growing.bytes);
                values += growing.olds.len();
                batch.extend(pending.take());
            }
            if bytes == 0 || values >= MOVE_VALUES_MAX {
                break;
            }
        }
        // Write a partial block only if there is no full one, or if all remaining values must be moved.
        if batch.is_empty() || bytes > 0 {
            batch.extend(pending);
        }
        batch
    }
}

/// A block that is being assembled.
struct PendingBlock {
    mark: BlockMark,
    bytes: u64,
    olds: Vec<Arc<OldValue>>,
}

impl PendingBlock {
    fn new(mark: BlockMark) -> PendingBlock {
        PendingBlock { mark, bytes: 0, olds: Vec::new() }
    }

    /// Returns each value with the revision that superseded it.
    fn values(&self) -> Result<Vec<(Revision, Packed)>, HistoryError> {
        let value = |old: &Arc<OldValue>| {
            let lost = || {
                format!(
                    "a value superseded at revision {} was evicted before it was archived",
                    old.superseded_at
                )
            };
            Ok((old.superseded_at, old.resident().ok_or_else(|| HistoryError::Damaged(lost()))?))
        };
        self.olds.iter().map(value).collect()
    }
}
