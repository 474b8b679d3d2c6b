//! Apply progress, and notification of the tasks that wait for an index, a revision or a proposal's result.
//! The etcd counterpart is `pkg/wait`.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64};

use parking_lot::Mutex;
use store_api::{LogIndex, Revision, Term};
use tokio::sync::oneshot;

use crate::encoding::raft_types::StoredMembership;
use crate::storage::lease_deadlines::LeaseDeadlines;
use crate::storage::proposal_dedup::Seen;

/// Number of waiters at which canceled ones are removed.
const SWEEP_AT: usize = 1024;
/// Number of recent entries whose state hash is kept.
const STATES_KEPT: usize = 1024;

/// The result of applying one of this member's proposals locally.
#[derive(Clone, Debug)]
pub(crate) enum ApplyResult {
    /// The proposal took effect, in this entry or as an earlier duplicate.
    Seen(Seen),
    /// This copy was appended after its `not_after` index and had no effect.
    Expired,
}

/// A term and the revision after its first applied entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct TermStart {
    pub(crate) term: Term,
    pub(crate) revision: Revision,
}

/// The progress that the state machine publishes. Waiters hold no lock while they wait.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    inner: Mutex<Inner>,
    /// Number of batches that took longer to apply than etcd's warning threshold.
    pub(crate) slow_applies: AtomicU64,
    /// Whether another member's state hash has differed from this one's, and no quorum has confirmed it since.
    pub(crate) is_disputed: AtomicBool,
    /// Store lease deadlines. Apply clears the deadline on every grant and revocation, because a lease ID can
    /// be reused immediately.
    pub(crate) deadlines: Mutex<LeaseDeadlines>,
    /// The latest applied membership.
    pub(crate) membership: Mutex<StoredMembership>,
}

#[derive(Debug, Default)]
struct Inner {
    applied: LogIndex,
    revision: Revision,
    term_start: TermStart,
    /// The most recently applied entries, each with the state hash after it.
    states: VecDeque<(LogIndex, u64)>,
    /// Number of proposals applied since startup.
    proposals_applied: u64,
    stopped: bool,
    next_ticket: u64,
    by_index: BTreeMap<(LogIndex, u64), oneshot::Sender<()>>,
    by_revision: BTreeMap<(Revision, u64), oneshot::Sender<()>>,
    /// Waiters for this member's proposals, by sequence number.
    proposals: BTreeMap<u64, oneshot::Sender<ApplyResult>>,
}

/// A registration for the result of a proposal, canceled on drop.
pub(crate) struct Pending<'a> {
    progress: &'a Progress,
    sequence: u64,
    pub(crate) result: oneshot::Receiver<ApplyResult>,
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        self.progress.inner.lock().proposals.remove(&self.sequence);
    }
}

impl Progress {
    /// Records that everything up to `applied` is visible to readers, including `proposals` new proposals,
    /// and wakes the waiters.
    pub(crate) fn advance(
        &self,
        applied: LogIndex,
        revision: Revision,
        term_start: TermStart,
        proposals: u64,
    ) {
        let mut ready = Vec::new();
        {
            let mut inner = self.inner.lock();
            inner.applied = applied;
            inner.revision = revision;
            inner.term_start = term_start;
            inner.proposals_applied += proposals;
            let later = inner.by_index.split_off(&(LogIndex(applied.0 + 1), 0));
            ready.extend(std::mem::replace(&mut inner.by_index, later).into_values());
            let later = inner.by_revision.split_off(&(revision.next(), 0));
            ready.extend(std::mem::replace(&mut inner.by_revision, later).into_values());
        }
        for waiter in ready {
            waiter.send(()).ok();
        }
    }

    /// Records the state hash after entry `applied`.
    pub(crate) fn record_state_hash(&self, applied: LogIndex, hash: u64) {
        let mut inner = self.inner.lock();
        if inner.states.len() >= STATES_KEPT {
            inner.states.pop_front();
        }
        inner.states.push_back((applied, hash));
    }

    /// Returns the last applied index and the state hash after it.
    pub(crate) fn last_state_hash(&self) -> Option<(LogIndex, u64)> {
        self.inner.lock().states.back().copied()
    }

    /// Returns the state hash after entry `at`, if it is recent enough.
    pub(crate) fn state_hash_after(&self, at: LogIndex) -> Option<u64> {
        let inner = self.inner.lock();
        inner.states.iter().rev().find(|(applied, _)| *applied == at).map(|(_, hash)| *hash)
    }

    /// Delivers results, keyed by sequence number, to the proposers that are still waiting.
    pub(crate) fn deliver(&self, results: impl Iterator<Item = (u64, ApplyResult)>) {
        let mut waiters = Vec::new();
        {
            let mut inner = self.inner.lock();
            waiters.extend(
                results.filter_map(|(sequence, result)| Some((inner.proposals.remove(&sequence)?, result))),
            );
        }
        for (waiter, result) in waiters {
            waiter.send(result).ok();
        }
    }

    /// Registers a waiter for a proposal. Must be called before proposing.
    pub(crate) fn register(&self, sequence: u64) -> Pending<'_> {
        let (sender, result) = oneshot::channel();
        let mut inner = self.inner.lock();
        if !inner.stopped {
            inner.proposals.insert(sequence, sender);
        }
        Pending { progress: self, sequence, result }
    }

    /// Returns the sequence numbers of the proposals waiting for a result.
    pub(crate) fn waiting_sequences(&self) -> Vec<u64> {
        self.inner.lock().proposals.keys().copied().collect()
    }

    /// Returns the number of proposals waiting for a result.
    pub(crate) fn waiting(&self) -> u64 {
        self.inner.lock().proposals.len() as u64
    }

    /// Returns a future that completes when entry `index` is applied, or fails if the replica stops.
    pub(crate) fn wait_for_index(&self, index: LogIndex) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        let mut inner = self.inner.lock();
        if inner.applied >= index {
            sender.send(()).ok();
        } else if !inner.stopped {
            if inner.by_index.len() >= SWEEP_AT {
                inner.by_index.retain(|_, waiter| !waiter.is_closed());
            }
            let ticket = inner.ticket();
            inner.by_index.insert((index, ticket), sender);
        }
        receiver
    }

    /// Returns a future that completes when `revision` is applied, or fails if the replica stops.
    pub(crate) fn wait_for_revision(&self, revision: Revision) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        let mut inner = self.inner.lock();
        if inner.revision >= revision {
            sender.send(()).ok();
        } else if !inner.stopped {
            if inner.by_revision.len() >= SWEEP_AT {
                inner.by_revision.retain(|_, waiter| !waiter.is_closed());
            }
            let ticket = inner.ticket();
            inner.by_revision.insert((revision, ticket), sender);
        }
        receiver
    }

    pub(crate) fn applied(&self) -> LogIndex {
        self.inner.lock().applied
    }

    /// Returns the number of proposals applied since startup.
    pub(crate) fn proposals_applied(&self) -> u64 {
        self.inner.lock().proposals_applied
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.inner.lock().stopped
    }

    pub(crate) fn term_start(&self) -> TermStart {
        self.inner.lock().term_start
    }

    /// Fails all current and future waiters.
    pub(crate) fn stop(&self) {
        let mut inner = self.inner.lock();
        inner.stopped = true;
        let dropped = (
            std::mem::take(&mut inner.by_index),
            std::mem::take(&mut inner.by_revision),
            std::mem::take(&mut inner.proposals),
        );
        drop(inner);
        drop(dropped);
    }
}

impl Inner {
    fn ticket(&mut self) -> u64 {
        self.next_ticket += 1;
        self.next_ticket
    }
}
