//! The Raft state machine: applies committed entries to `store-mvcc`, and builds and installs snapshots. The
//! etcd counterpart is `server/etcdserver/apply`.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::{Stream, TryStreamExt};
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine};
use openraft::{AsyncRuntime, EntryPayload, Instant, OptionalSend, RaftSnapshotBuilder};
use parking_lot::{Mutex, MutexGuard};
use store_api::{LogIndex, Revision, Term, WriteError, WrittenAt};
use store_env::Env;
use store_log::Log;
use store_mvcc::{Archive, Effect, LeaseChange, Mvcc, Pin, StoreLease, View, WatchHub, Written};
use store_probes::{Mutant, Probe};

use crate::config::SnapshotConfig;
use crate::encoding::envelope::{BATCHED_LEVEL, Envelope, PROPOSAL_TARGET, ProposalId, STAMPED_LEVEL};
use crate::encoding::raft_types::{
    Config, Entry, Membership, Proposal, RaftLogId, Snapshot, SnapshotMeta, StoredMembership,
};
use crate::encoding::raft_values::log_index;
use crate::storage::feature_gate::FeatureGate;
use crate::storage::log_store::LogStore;
use crate::storage::progress::{ApplyResult, Progress, TermStart};
use crate::storage::proposal_dedup::{CACHED_PROPOSALS_MAX, DedupWindow, Outcome, Seen};
use crate::storage::snapshots::{
    ExtraState, Restored, SnapshotData, SnapshotFile, SnapshotStore, applied_log_id,
};

/// Retry interval for writing a snapshot to a full disk.
const DISK_FULL_RETRY: Duration = Duration::from_secs(1);
/// The longest that apply waits for the history database at a time.
const ARCHIVE_WAIT_MAX: Duration = Duration::from_secs(3);
/// The old values that may be added between two waits. Small writes, such as those of Leases, thus rarely cause one.
const BYTES_BETWEEN_WAITS: u64 = 1 << 20;
/// The number of consecutive waits without progress after which the history database counts as hung.
const FUTILE_WAITS_MAX: u64 = 5;
/// Maximum number of entries that are read at once, and applied before their effects are published.
pub(crate) const BATCH_ENTRIES_MAX: usize = 256;
/// Threshold for counting an apply as slow: the default of etcd's `--warning-apply-duration`.
const SLOW_APPLY: Duration = Duration::from_millis(100);

/// The replicated state, owned by openraft's apply task. Its effects reach watchers and waiters through
/// [`ApplyContext`].
pub(crate) struct StateMachine<E: Env> {
    /// Shared with the task that frees compacted revisions.
    mvcc: SharedMvcc,
    archive: Arc<Archive>,
    /// The revision that the history database did not reach in the last wait, and the superseded bytes at that time.
    still_due: Option<(Revision, u64)>,
    /// The number of consecutive waits during which it made no progress.
    futile_waits: u64,
    log: LogStore<E>,
    /// The last entry applied.
    applied: LogIndex,
    extra: ExtraState,
    context: ApplyContext,
    snapshots: SnapshotStore<E>,
    latest_snapshot: LatestSnapshot,
    frame_bytes: usize,
}

/// The MVCC state. Apply holds the lock for one entry at a time.
pub(crate) type SharedMvcc = Arc<Mutex<Mvcc>>;

/// The member-local context in which entries are applied and their effects published.
#[derive(Clone, Debug)]
pub(crate) struct ApplyContext {
    pub(crate) boot: u64,
    /// The highest feature level that this member accepts.
    pub(crate) feature_level: u32,
    /// The feature level of the cluster.
    pub(crate) feature_gate: Arc<FeatureGate>,
    pub(crate) hub: Arc<WatchHub>,
    pub(crate) progress: Arc<Progress>,
}

/// The latest snapshot on disk, shared with the snapshot builder.
#[derive(Clone, Debug, Default)]
pub(crate) struct LatestSnapshot(Arc<Mutex<Option<SnapshotFile>>>);

impl LatestSnapshot {
    /// Returns the index of the last entry that the snapshot covers, or zero if there is none.
    pub(crate) fn index(&self) -> LogIndex {
        let last = self.0.lock().as_ref().and_then(|file| file.meta.last_log_id);
        last.map_or(LogIndex(0), |last| log_index(last.index))
    }

    pub(crate) fn get(&self) -> Option<SnapshotFile> {
        self.0.lock().clone()
    }

    /// Stores `file` unless a newer snapshot is already present. A locally built snapshot can race with a
    /// received one.
    fn offer(&self, file: SnapshotFile) {
        let mut latest_snapshot = self.0.lock();
        if latest_snapshot
            .as_ref()
            .is_none_or(|latest_snapshot| latest_snapshot.meta.last_log_id <= file.meta.last_log_id)
        {
            *latest_snapshot = Some(file);
        }
    }
}

/// The results of an entry's proposals, and openraft's responder for the entry.
type Applied<E> = (Vec<ProposalResult>, Option<ApplyResponder<Config<E>>>);

/// The result of applying one proposal.
#[derive(Debug)]
pub(crate) struct ProposalResult {
    effect: Effect,
    /// The sequence number and result, if this process made the proposal.
    result: Option<(u64, ApplyResult)>,
}

impl<E: Env> StateMachine<E> {
    /// Creates the state machine from the snapshot in `found`, or an empty one backed by `archive`.
    pub(crate) fn new(
        found: Option<(SnapshotFile, Restored)>,
        archive: Arc<Archive>,
        log: Log<E>,
        context: impl FnOnce(&Mvcc) -> ApplyContext,
        snapshots: SnapshotStore<E>,
        latest_snapshot: LatestSnapshot,
        frame_bytes: usize,
    ) -> StateMachine<E> {
        let (mvcc, extra) = match found {
            Some((file, restored)) => {
                latest_snapshot.offer(file);
                (restored.mvcc, restored.extra)
            }
            None => (Mvcc::with_archive(archive.clone()), ExtraState::default()),
        };
        let context = context(&mvcc);
        let applied = mvcc.applied().0;
        let (mvcc, log) = (Arc::new(Mutex::new(mvcc)), LogStore::new(log, Arc::default()));
        let machine = StateMachine {
            mvcc,
            archive,
            still_due: None,
            futile_waits: 0,
            log,
            applied,
            extra,
            context,
            snapshots,
            latest_snapshot,
            frame_bytes,
        };
        machine.raise_feature_level();
        machine.record_state_hash();
        machine.advance(0);
        machine
    }

    /// Creates a state machine that only replays `log`. Nobody watches it or waits for its results.
    pub(crate) fn for_replay(
        found: Option<(SnapshotFile, Restored)>,
        archive: Arc<Archive>,
        log: Log<E>,
        snapshots: SnapshotStore<E>,
        feature_level: u32,
    ) -> StateMachine<E> {
        let context = |mvcc: &Mvcc| {
            let hub = Arc::new(WatchHub::new(mvcc.reader()));
            ApplyContext {
                boot: 0,
                feature_level,
                feature_gate: Arc::default(),
                hub,
                progress: Arc::default(),
            }
        };
        let frame_bytes = SnapshotConfig::default().frame_bytes;
        StateMachine::new(found, archive, log, context, snapshots, LatestSnapshot::default(), frame_bytes)
    }

    /// Returns the MVCC state, for the task that frees compacted revisions.
    pub(crate) fn shared(&self) -> SharedMvcc {
        self.mvcc.clone()
    }

    pub(crate) fn view(&self) -> View {
        self.mvcc().view()
    }

    /// Returns the revision after the last applied entry.
    pub(crate) fn newest_revision(&self) -> Revision {
        self.mvcc().revision()
    }

    /// Returns the membership after the last applied entry.
    pub(crate) fn membership(&self) -> &Membership {
        self.extra.membership.membership()
    }

    /// Returns the MVCC state, or `None` if it is still shared.
    pub(crate) fn into_state(self) -> Option<Mvcc> {
        let mutex = Arc::into_inner(self.mvcc)?;
        Some(mutex.into_inner())
    }

    fn mvcc(&self) -> MutexGuard<'_, Mvcc> {
        self.mvcc.lock()
    }

    /// Lets the conformance suite skip entries, which openraft itself never does.
    #[cfg(test)]
    pub(crate) fn expect_next(&mut self, index: u64) {
        self.applied = LogIndex(log_index(index).0 - 1);
    }

    /// Reads up to `count` entries after the last applied one, committed or not. It returns fewer if they are large.
    pub(crate) async fn read_next(&self, count: usize) -> io::Result<Vec<Entry>> {
        let first = self.applied.0 + 1;
        self.log.read(LogIndex(first), LogIndex(first + count as u64)).await
    }

    /// Applies one entry and makes it visible to readers. Watchers and waiters are notified separately, by
    /// [`Self::publish`].
    pub(crate) fn apply_one(&mut self, entry: Entry) -> io::Result<Vec<ProposalResult>> {
        let at = log_index(entry.log_id.index);
        let term = Term(entry.log_id.leader_id.term);
        let applied = self.applied;
        if at.0 != applied.0 + 1 {
            return Err(io::Error::other(format!("cannot apply entry {at} after entry {applied}")));
        }
        let done = match entry.payload {
            EntryPayload::Blank => self.mvcc().entry(at, term, |_| Vec::new()),
            _ if self.is_skipped_by_mutant(&entry) => self.mvcc().entry(at, term, |_| Vec::new()),
            EntryPayload::Membership(membership) => {
                self.extra.membership = StoredMembership::new(Some(entry.log_id), membership);
                self.mvcc().entry(at, term, |_| Vec::new())
            }
            EntryPayload::Normal(proposal) => self.apply_proposal(at, term, &proposal)?,
        };
        self.applied = at;
        self.record_state_hash();
        if self.extra.term_start.term != term {
            let revision = self.mvcc().revision();
            self.extra.term_start = TermStart { term, revision };
        }
        Ok(done)
    }

    fn is_skipped_by_mutant(&self, entry: &Entry) -> bool {
        let is_loaded = |file: SnapshotFile| file.meta.last_log_id == applied_log_id(self.mvcc().applied());
        match entry.payload {
            EntryPayload::Membership(_) => {
                Mutant::SnapshotLosesMembership.is_active() && entry.log_id.index > 0
            }
            _ => Mutant::IndexAheadOfState.is_active() && self.latest_snapshot.get().is_some_and(is_loaded),
        }
    }

    fn apply_proposal(
        &mut self,
        at: LogIndex,
        term: Term,
        proposal: &Proposal,
    ) -> io::Result<Vec<ProposalResult>> {
        let (level, own) = (proposal.level(), self.context.feature_level);
        if level > own {
            return Err(io::Error::other(format!(
                "entry {at} requires feature level {level}, but this member supports {own}; run the same release \
                 and feature level as the other members"
            )));
        }
        self.context.feature_gate.raise(level);
        let (written_at, envelopes) = proposal
            .open()
            .map_err(|error| io::Error::other(format!("failed to decode entry {at}: {error}")))?;
        let window = &mut self.extra.window;
        if level >= BATCHED_LEVEL {
            window.enable_batching();
        }
        let boot = self.context.boot;
        Ok(self.mvcc.lock().entry(at, term, |entry| {
            entry.prefetch(envelopes.iter().map(|envelope| &envelope.command));
            let caches_response = envelopes.len() <= CACHED_PROPOSALS_MAX;
            if !caches_response {
                Probe::LargeBatch.hit();
            }
            envelopes
                .iter()
                .map(|envelope| {
                    apply_envelope(entry, window, boot, at, written_at, envelope, caches_response)
                })
                .collect()
        }))
    }

    /// Applies entries until one fails, and publishes those before it.
    pub(crate) fn apply_batch(
        &mut self,
        mut batch: impl Iterator<Item = EntryResponder<Config<E>>>,
    ) -> io::Result<()> {
        let started = <E::Runtime as AsyncRuntime>::Instant::now();
        let mut done = Vec::new();
        let outcome = batch.try_for_each(|(entry, responder)| {
            done.push((self.apply_one(entry)?, responder));
            Ok(())
        });
        self.publish(done);
        if started.elapsed() > SLOW_APPLY {
            self.context.progress.slow_applies.fetch_add(1, Ordering::Relaxed);
        }
        outcome
    }

    /// Publishes applied entries, which readers can already see: first to watchers, then to waiters.
    fn publish(&self, batch: Vec<Applied<E>>) {
        self.context.hub.publish(batch.iter().flat_map(|(done, _)| done).map(|done| &done.effect));
        for change in batch.iter().flat_map(|(done, _)| done).filter_map(|done| done.effect.lease) {
            let (LeaseChange::Granted(StoreLease { id, .. }) | LeaseChange::Revoked(id)) = change;
            self.context.progress.deadlines.lock().forget(id);
        }
        self.advance(batch.iter().map(|(done, _)| done.len() as u64).sum());
        let (done, responders): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
        self.context.progress.deliver(done.into_iter().flatten().filter_map(|done| done.result));
        for responder in responders.into_iter().flatten() {
            responder.send(());
        }
    }

    /// Waits while too many old values are in memory. If the history database needs longer than one wait, apply waits again
    /// after [`BYTES_BETWEEN_WAITS`], so that it cannot outrun it. A database that fails or hangs does not stop the member.
    async fn wait_for_archive(&mut self) {
        let reader = self.mvcc().reader();
        let superseded = reader.superseded_bytes();
        let still_due = self.still_due.filter(|(_, since)| superseded >= since + BYTES_BETWEEN_WAITS);
        let Some(due) = self.archive.take_overdue(&reader).or(still_due.map(|(due, _)| due)) else { return };
        let (archive, moved) = (self.archive.clone(), self.archive.moved());
        // A separate task, so that the timeout cannot leave a move half done. The archiver reports or repairs its errors.
        let moving = E::Runtime::spawn(async move { archive.catch_up(&reader, due).await });
        let is_late = E::Runtime::timeout(ARCHIVE_WAIT_MAX, moving).await.is_err();
        self.futile_waits = if is_late && self.archive.moved() == moved { self.futile_waits + 1 } else { 0 };
        self.still_due = (is_late && self.futile_waits < FUTILE_WAITS_MAX).then_some((due, superseded));
    }

    /// Raises the cluster feature level to match the features that the state already uses.
    fn raise_feature_level(&self) {
        if self.extra.window.is_batched() {
            self.context.feature_gate.raise(BATCHED_LEVEL);
        } else if self.mvcc().view().has_timestamps() {
            self.context.feature_gate.raise(STAMPED_LEVEL);
        }
    }

    /// Records the state hash for [`crate::maintenance::corruption_check`].
    fn record_state_hash(&self) {
        let hash = self.mvcc().state_hash();
        self.context.progress.record_state_hash(self.applied, hash);
    }

    fn advance(&self, proposals: u64) {
        let (applied, revision) = {
            let mvcc = self.mvcc();
            (mvcc.applied().0, mvcc.revision())
        };
        let mut published = self.context.progress.membership.lock();
        if published.log_id() != self.extra.membership.log_id() {
            published.clone_from(&self.extra.membership);
        }
        drop(published);
        self.context.progress.advance(applied, revision, self.extra.term_start, proposals);
    }
}

/// Applies one proposal of entry `at`, unless it is a duplicate or has expired.
fn apply_envelope(
    entry: &mut store_mvcc::Entry<'_>,
    window: &mut DedupWindow,
    boot: u64,
    at: LogIndex,
    written_at: Option<WrittenAt>,
    envelope: &Envelope,
    caches_response: bool,
) -> ProposalResult {
    let (id, request) = (envelope.id, envelope.author.request_id.as_str());
    let span = tracing::debug_span!(target: PROPOSAL_TARGET, "apply", boot = id.boot, sequence = id.sequence, request, index = %at);
    let _entered = span.enter();
    let mut effect = Effect::default();
    let result = match window.seen(id) {
        Some(seen) if !Mutant::NoDeduplication.is_active() => {
            Probe::ProposalDeduplicated.hit();
            ApplyResult::Seen(seen)
        }
        _ if window.is_expired(at, envelope.not_after) => ApplyResult::Expired,
        _ => {
            // Record the author only together with a timestamp, since both belong to feature level 2.
            let written = written_at.map(|at| Written { at, author: Some(&envelope.author) });
            let applied = entry.apply(&envelope.command, envelope.fence, written.unwrap_or_default());
            effect = applied.effect;
            let outcome = Arc::new(applied.outcome);
            if caches_response {
                window.insert(at, id, outcome.clone());
            } else {
                window.insert_uncached(at, id);
            }
            ApplyResult::Seen(Seen::Cached(outcome))
        }
    };
    let revision = effect.record.as_ref().map(|record| record.revision.0);
    tracing::debug!(target: PROPOSAL_TARGET, revision, "applied");
    ProposalResult { effect, result: (id.boot == boot).then_some((id.sequence, result)) }
}

impl<E: Env> RaftStateMachine<Config<E>> for StateMachine<E> {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Builder<E>;

    async fn applied_state(&mut self) -> io::Result<(Option<RaftLogId>, StoredMembership)> {
        Ok((applied_log_id(self.mvcc().applied()), self.extra.membership.clone()))
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<Config<E>>>> + Unpin + OptionalSend,
    {
        // Except during the replay at startup, these entries lack their proposals; see `LogStore::entries_stream`.
        let mut pending: VecDeque<_> = entries.try_collect().await?;
        while let Some((next, _)) = pending.front() {
            let read = self.read_next(pending.len().min(BATCH_ENTRIES_MAX)).await?;
            if read.first().map(|entry| entry.log_id) != Some(next.log_id) {
                return Err(io::Error::other(format!("cannot read the entry after {}", self.applied)));
            }
            let responders = pending.drain(..read.len()).map(|(_, responder)| responder);
            self.apply_batch(read.into_iter().zip(responders))?;
            self.wait_for_archive().await;
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder<E> {
        let view = self.mvcc().view();
        Builder {
            _pin: self.archive.pin(&view),
            view,
            archive: self.archive.clone(),
            extra: self.extra.clone(),
            snapshots: self.snapshots.clone(),
            latest_snapshot: self.latest_snapshot.clone(),
            frame_bytes: self.frame_bytes,
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotData) -> io::Result<()> {
        let SnapshotData { mut file, received_state } = snapshot;
        let fresh = received_state.is_some();
        let restored = match received_state {
            Some(restored) => *restored,
            None => self.snapshots.load_in_memory(&file.path).await?,
        };
        if restored.meta() != *meta {
            return Err(io::Error::other("snapshot does not match its announced metadata"));
        }
        if fresh {
            file = self.snapshots.adopt(file, restored.mvcc.view().applied()).await?;
        }
        self.mvcc().install(restored.mvcc);
        let applied = self.mvcc().applied().0;
        self.applied = applied;
        self.extra = restored.extra;
        self.raise_feature_level();
        self.record_state_hash();
        self.context.hub.reset();
        if fresh {
            Probe::SnapshotInstalled.hit();
            tracing::info!(applied = applied.0, bytes = file.sum.bytes, "installed snapshot from the leader");
        }
        self.latest_snapshot.offer(file);
        // This member will never apply its own proposals that the snapshot covers.
        let (boot, progress) = (self.context.boot, &self.context.progress);
        progress.deliver(progress.waiting_sequences().into_iter().filter_map(|sequence| {
            Some((sequence, ApplyResult::Seen(self.extra.window.seen(ProposalId { boot, sequence })?)))
        }));
        self.advance(0);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot<SnapshotData>>> {
        Ok(self.latest_snapshot.get().map(|file| Snapshot {
            meta: file.meta.clone(),
            snapshot: SnapshotData { file, received_state: None },
        }))
    }
}

/// Writes a snapshot of one view while the state machine keeps applying entries.
pub(crate) struct Builder<E: Env> {
    /// Keeps the view's revisions from being pruned, across all retries.
    _pin: Pin,
    view: View,
    archive: Arc<Archive>,
    extra: ExtraState,
    snapshots: SnapshotStore<E>,
    latest_snapshot: LatestSnapshot,
    frame_bytes: usize,
}

impl<E: Env> RaftSnapshotBuilder<Config<E>> for Builder<E> {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot<SnapshotData>> {
        let meta = SnapshotMeta {
            last_log_id: applied_log_id(self.view.applied()),
            last_membership: self.extra.membership.clone(),
        };
        let file = self.write(&meta).await.or_else(|error| {
            // The history may have been rebuilt from a snapshot that arrived meanwhile, and lack this view's values.
            self.latest_snapshot.get().filter(|file| file.meta.last_log_id > meta.last_log_id).ok_or(error)
        })?;
        Probe::SnapshotBuilt.hit();
        self.latest_snapshot.offer(file.clone());
        Ok(Snapshot { meta: file.meta.clone(), snapshot: SnapshotData { file, received_state: None } })
    }
}

/// Limits a snapshot of a running member to a quarter of the time.
const SNAPSHOT_SLOWDOWN: u32 = 3;

impl<E: Env> Builder<E> {
    /// Writes the file, retrying while the disk is full. The log is not purged in the meantime.
    async fn write(&self, meta: &SnapshotMeta) -> io::Result<SnapshotFile> {
        let mut logged = false;
        loop {
            let frames = self.view.snapshot(self.extra.to_bytes(), self.frame_bytes);
            match self.snapshots.write(frames, meta.clone(), SNAPSHOT_SLOWDOWN).await {
                Err(error) if error.kind() == io::ErrorKind::StorageFull && !self.archive.is_closed() => {
                    if !logged {
                        tracing::error!(%error, "failed to write snapshot: disk is full; retrying");
                    }
                    logged = true;
                    E::Runtime::sleep(DISK_FULL_RETRY).await;
                }
                written => return written,
            }
        }
    }
}

/// Converts a deduplication result to the outcome returned to the proposer.
pub(crate) fn outcome_of(seen: Seen) -> Outcome {
    match seen {
        Seen::Cached(outcome) => Arc::unwrap_or_clone(outcome),
        Seen::Evicted => Err(WriteError::Unknown(
            "write was applied, but its response was lost and is no longer cached".to_owned(),
        )),
    }
}
