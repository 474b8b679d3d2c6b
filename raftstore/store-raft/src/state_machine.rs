//! `store-mvcc` as openraft's state machine.

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::{Stream, StreamExt};
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine};
use openraft::{AsyncRuntime, EntryPayload, Instant, OptionalSend, RaftSnapshotBuilder};
use store_api::{LogIndex, Revision, Term, WriteError, WrittenAt};
use store_env::Env;
use store_mvcc::{Archive, Effect, LeaseChange, Mvcc, Pin, StoreLease, View, WatchHub, Written};

use crate::envelope::{Envelope, GATHERED_LEVEL, STAMPED_LEVEL};
use crate::levels::Levels;
use crate::node::lock;
use crate::progress::{Answer, Progress, TermStart};
use crate::propose::PROPOSAL_TARGET;
use crate::snapshots::{Extra, Restored, SnapshotData, SnapshotFile, SnapshotStore, applied_log_id};
use crate::types::{
    Config, Entry, Membership, Proposal, RaftLogId, Snapshot, SnapshotMeta, StoredMembership,
};
use crate::window::{ANSWERED_PROPOSALS_MAX, Outcome, Seen, Window};
use crate::wire::log_index;

/// How often it is looked whether a full disk has room again.
const ROOM_POLL: Duration = Duration::from_secs(1);
/// How many entries are made known at once, at most.
const BATCH_ENTRIES_MAX: usize = 256;
/// Applying more slowly than this is counted: etcd's `--warning-apply-duration`.
const SLOW_APPLY: Duration = Duration::from_millis(100);

/// The replicated state, owned by openraft's apply task. Readers, watchers and waiters see it through
/// [`Outside`].
pub(crate) struct StateMachine<E: Env> {
    /// Shared with the task that frees what was compacted.
    mvcc: SharedMvcc,
    archive: Arc<Archive>,
    /// The last entry applied.
    applied: LogIndex,
    extra: Extra,
    outside: Outside,
    snapshots: SnapshotStore<E>,
    current: Current,
    frame_bytes: usize,
}

/// The replicated state, locked for as long as one entry takes.
pub(crate) type SharedMvcc = Arc<Mutex<Mvcc>>;

/// Where the effects of apply go.
#[derive(Clone, Debug)]
pub(crate) struct Outside {
    pub(crate) boot: u64,
    /// What this member reads.
    pub(crate) feature_level: u32,
    /// What is known of all members.
    pub(crate) levels: Arc<Levels>,
    pub(crate) hub: Arc<WatchHub>,
    pub(crate) progress: Arc<Progress>,
}

/// The newest snapshot on disk, shared with the task that builds the next.
#[derive(Clone, Debug, Default)]
pub(crate) struct Current(Arc<Mutex<Option<SnapshotFile>>>);

impl Current {
    pub(crate) fn get(&self) -> Option<SnapshotFile> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Takes `file` unless a newer one is there: two may be written at a time, one built, one received.
    fn offer(&self, file: SnapshotFile) {
        let mut current = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if current.as_ref().is_none_or(|current| current.meta.last_log_id <= file.meta.last_log_id) {
            *current = Some(file);
        }
    }
}

/// What the proposals of an entry did, and who waits for it.
type Applied<E> = (Vec<Done>, Option<ApplyResponder<Config<E>>>);

/// What one proposal did.
#[derive(Debug)]
pub(crate) struct Done {
    effect: Effect,
    /// For its proposer, if that is this run of this member: by the number that it gave the proposal.
    answer: Option<(u64, Answer)>,
}

impl<E: Env> StateMachine<E> {
    /// The state that `found` describes, or the empty one with `archive`.
    pub(crate) fn new(
        found: Option<(SnapshotFile, Restored)>,
        archive: Arc<Archive>,
        outside: impl FnOnce(&Mvcc) -> Outside,
        snapshots: SnapshotStore<E>,
        current: Current,
        frame_bytes: usize,
    ) -> StateMachine<E> {
        let (mvcc, extra) = match found {
            Some((file, restored)) => {
                current.offer(file);
                (restored.mvcc, restored.extra)
            }
            None => (Mvcc::with_archive(archive.clone()), Extra::default()),
        };
        let outside = outside(&mvcc);
        let applied = mvcc.applied().0;
        let mvcc = Arc::new(Mutex::new(mvcc));
        let machine =
            StateMachine { mvcc, archive, applied, extra, outside, snapshots, current, frame_bytes };
        machine.note_level();
        machine.note_state();
        machine.advance(0);
        machine
    }

    /// The state, for the task that frees what was compacted.
    pub(crate) fn shared(&self) -> SharedMvcc {
        self.mvcc.clone()
    }

    pub(crate) fn view(&self) -> View {
        self.mvcc().view()
    }

    /// The revision after the last entry applied.
    pub(crate) fn newest_revision(&self) -> Revision {
        self.mvcc().revision()
    }

    /// The membership after the last entry applied.
    pub(crate) fn membership(&self) -> &Membership {
        self.extra.membership.membership()
    }

    /// The state itself, if nobody shares it.
    pub(crate) fn into_state(self) -> Option<Mvcc> {
        let mutex = Arc::into_inner(self.mvcc)?;
        Some(mutex.into_inner().unwrap_or_else(PoisonError::into_inner))
    }

    fn mvcc(&self) -> MutexGuard<'_, Mvcc> {
        lock(&self.mvcc)
    }

    /// Lets the conformance suite leave entries out, which openraft itself never does.
    #[cfg(test)]
    pub(crate) fn expect_next(&mut self, index: u64) {
        self.applied = LogIndex(log_index(index).0 - 1);
    }

    /// Applies one entry to the state, where readers see it; nobody is told yet of what its proposals did.
    pub(crate) fn apply_one(&mut self, entry: Entry) -> io::Result<Vec<Done>> {
        let at = log_index(entry.log_id.index);
        let term = Term(entry.log_id.leader_id.term);
        let applied = self.applied;
        if at.0 != applied.0 + 1 {
            return Err(io::Error::other(format!("entry {at} was to be applied after entry {applied}")));
        }
        let done = match entry.payload {
            EntryPayload::Blank => self.mvcc().entry(at, term, |_| Vec::new()),
            EntryPayload::Membership(membership) => {
                self.extra.membership = StoredMembership::new(Some(entry.log_id), membership);
                self.mvcc().entry(at, term, |_| Vec::new())
            }
            EntryPayload::Normal(proposal) => self.apply_proposal(at, term, &proposal)?,
        };
        self.applied = at;
        self.note_state();
        if self.extra.term_start.term != term {
            let revision = self.mvcc().revision();
            self.extra.term_start = TermStart { term, revision };
        }
        Ok(done)
    }

    fn apply_proposal(&mut self, at: LogIndex, term: Term, proposal: &Proposal) -> io::Result<Vec<Done>> {
        let (level, own) = (proposal.level(), self.outside.feature_level);
        if level > own {
            return Err(io::Error::other(format!(
                "entry {at} needs feature level {level}, this member reads up to {own}: give it the release, or \
                 the setting, of the others"
            )));
        }
        self.outside.levels.note(level);
        let (written_at, envelopes) = proposal
            .open()
            .map_err(|error| io::Error::other(format!("entry {at} cannot be applied: {error}")))?;
        let window = &mut self.extra.window;
        if level >= GATHERED_LEVEL {
            window.gather();
        }
        let boot = self.outside.boot;
        Ok(lock(&self.mvcc).entry(at, term, |entry| {
            entry.prefetch(envelopes.iter().map(|envelope| &envelope.command));
            let keeps_answer = envelopes.len() <= ANSWERED_PROPOSALS_MAX;
            envelopes
                .iter()
                .map(|envelope| apply_envelope(entry, window, boot, at, written_at, envelope, keeps_answer))
                .collect()
        }))
    }

    /// Makes what was applied, and readers see already, known: to watchers, then to those who wait for it.
    fn publish(&self, batch: Vec<Applied<E>>) {
        self.outside.hub.publish(batch.iter().flat_map(|(done, _)| done).map(|done| &done.effect));
        for change in batch.iter().flat_map(|(done, _)| done).filter_map(|done| done.effect.lease) {
            let (LeaseChange::Granted(StoreLease { id, .. }) | LeaseChange::Revoked(id)) = change;
            lock(&self.outside.progress.expiries).forget(id);
        }
        self.advance(batch.iter().map(|(done, _)| done.len() as u64).sum());
        let (done, responders): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
        self.outside.progress.answer(done.into_iter().flatten().filter_map(|done| done.answer));
        for responder in responders.into_iter().flatten() {
            responder.send(());
        }
    }

    /// What the state has of a higher feature level, all members have reached.
    fn note_level(&self) {
        if self.extra.window.is_gathered() {
            self.outside.levels.note(GATHERED_LEVEL);
        } else if self.mvcc().view().has_timestamps() {
            self.outside.levels.note(STAMPED_LEVEL);
        }
    }

    /// For members to compare: see [`crate::divergence`].
    fn note_state(&self) {
        let hash = self.mvcc().state_hash();
        self.outside.progress.note_state(self.applied, hash);
    }

    fn advance(&self, proposals: u64) {
        let (applied, revision) = {
            let mvcc = self.mvcc();
            (mvcc.applied().0, mvcc.revision())
        };
        self.outside.progress.advance(applied, revision, self.extra.term_start, proposals);
    }
}

/// Applies one proposal of the entry `at`, which was written at `written_at`.
fn apply_envelope(
    entry: &mut store_mvcc::Entry<'_>,
    window: &mut Window,
    boot: u64,
    at: LogIndex,
    written_at: Option<WrittenAt>,
    envelope: &Envelope,
    keeps_answer: bool,
) -> Done {
    let (id, request) = (envelope.id, envelope.author.request_id.as_str());
    let span = tracing::debug_span!(target: PROPOSAL_TARGET, "apply", boot = id.boot, sequence = id.sequence, request, index = %at);
    let _entered = span.enter();
    let mut effect = Effect::default();
    let answer = match window.seen(id) {
        Some(seen) => Answer::Seen(seen),
        None if window.is_too_late(at, envelope.not_after) => Answer::TooLate,
        None => {
            // What no leader stamped keeps no author either: a member of an earlier version could not
            // read the snapshot that has it.
            let written = written_at.map(|at| Written { at, author: Some(&envelope.author) });
            let applied = entry.apply(&envelope.command, envelope.fence, written.unwrap_or_default());
            effect = applied.effect;
            let outcome = Arc::new(applied.outcome);
            if keeps_answer {
                window.insert(at, id, outcome.clone());
            } else {
                window.insert_unanswered(at, id);
            }
            Answer::Seen(Seen::Answered(outcome))
        }
    };
    let revision = effect.record.as_ref().map(|record| record.revision.0);
    tracing::debug!(target: PROPOSAL_TARGET, revision, "applied");
    Done { effect, answer: (id.boot == boot).then_some((id.sequence, answer)) }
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
        let mut batches = entries.ready_chunks(BATCH_ENTRIES_MAX);
        while let Some(batch) = batches.next().await {
            let begun = <E::Runtime as AsyncRuntime>::Instant::now();
            let mut done = Vec::with_capacity(batch.len());
            let mut failed = None;
            for item in batch {
                match item.and_then(|(entry, responder)| Ok((self.apply_one(entry)?, responder))) {
                    Ok(applied) => done.push(applied),
                    Err(error) => {
                        failed = Some(error);
                        break;
                    }
                }
            }
            self.publish(done);
            if begun.elapsed() > SLOW_APPLY {
                self.outside.progress.slow_applies.fetch_add(1, Ordering::Relaxed);
            }
            if let Some(error) = failed {
                return Err(error);
            }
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
            current: self.current.clone(),
            frame_bytes: self.frame_bytes,
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotData) -> io::Result<()> {
        let SnapshotData { mut file, arrived } = snapshot;
        let fresh = arrived.is_some();
        let restored = match arrived {
            Some(restored) => *restored,
            None => self.snapshots.load_whole(&file.path).await?,
        };
        if restored.meta() != *meta {
            return Err(io::Error::other("the snapshot is not the one that was announced"));
        }
        if fresh {
            file = self.snapshots.adopt(file, restored.mvcc.view().applied()).await?;
        }
        self.mvcc().install(restored.mvcc);
        let applied = self.mvcc().applied().0;
        self.applied = applied;
        self.extra = restored.extra;
        self.note_level();
        self.note_state();
        self.outside.hub.reset();
        if fresh {
            tracing::info!(
                applied = applied.0,
                bytes = file.sum.bytes,
                "caught up by a snapshot of the leader"
            );
        }
        self.current.offer(file);
        self.advance(0);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot<SnapshotData>>> {
        Ok(self
            .current
            .get()
            .map(|file| Snapshot { meta: file.meta.clone(), snapshot: SnapshotData { file, arrived: None } }))
    }
}

/// Writes one state as a snapshot, while the state machine goes on.
pub(crate) struct Builder<E: Env> {
    /// From here on, and over all attempts: nothing that the view has is forgotten.
    _pin: Pin,
    view: View,
    archive: Arc<Archive>,
    extra: Extra,
    snapshots: SnapshotStore<E>,
    current: Current,
    frame_bytes: usize,
}

impl<E: Env> RaftSnapshotBuilder<Config<E>> for Builder<E> {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot<SnapshotData>> {
        let meta = SnapshotMeta {
            last_log_id: applied_log_id(self.view.applied()),
            last_membership: self.extra.membership.clone(),
        };
        let file = self.write(&meta).await?;
        self.current.offer(file.clone());
        Ok(Snapshot { meta, snapshot: SnapshotData { file, arrived: None } })
    }
}

impl<E: Env> Builder<E> {
    /// Writes the file; where the disk is full, as soon as there is room. Until then the log stays whole.
    async fn write(&self, meta: &SnapshotMeta) -> io::Result<SnapshotFile> {
        let mut complained = false;
        loop {
            let frames = self.view.snapshot(self.extra.to_bytes(), self.frame_bytes);
            match self.snapshots.write(frames, meta.clone()).await {
                Err(error) if error.kind() == io::ErrorKind::StorageFull && !self.archive.is_closed() => {
                    if !complained {
                        tracing::error!(%error, "the disk is full: the snapshot waits for room");
                    }
                    complained = true;
                    E::Runtime::sleep(ROOM_POLL).await;
                }
                written => return written,
            }
        }
    }
}

/// The answer to a proposer, out of what apply found.
pub(crate) fn outcome_of(seen: Seen) -> Outcome {
    match seen {
        Seen::Answered(outcome) => Arc::unwrap_or_clone(outcome),
        Seen::Forgotten => Err(WriteError::Unknown(
            "it was applied, but the answer was lost on the way and is no longer kept".to_owned(),
        )),
    }
}
