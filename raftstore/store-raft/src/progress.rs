//! How far this member has applied, and who waits for that.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::AtomicU64;
use std::sync::{Mutex, MutexGuard, PoisonError};

use store_api::{LogIndex, Revision, Term};
use tokio::sync::oneshot;

use crate::duties::Expiries;
use crate::window::Seen;

/// The most waiters kept before those that gave up are swept out.
const SWEEP_AT: usize = 1024;
/// After how many of the last entries the hash of the state is known.
const STATES_KEPT: usize = 1024;

/// The answer to a proposal of this member, as its own apply found it.
#[derive(Clone, Debug)]
pub(crate) enum Answer {
    /// Applied, here or in an earlier copy.
    Seen(Seen),
    /// This copy came after the index up to which it was valid, and did nothing.
    TooLate,
}

/// A term and the revision after its first applied entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct TermStart {
    pub(crate) term: Term,
    pub(crate) revision: Revision,
}

/// What apply tells everybody else. Callers hold no lock while they wait.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    inner: Mutex<Inner>,
    /// How often applying a batch took longer than etcd warns of.
    pub(crate) slow_applies: AtomicU64,
    /// When store leases are due. Apply takes out those that come or go: an id may be granted again at once.
    pub(crate) expiries: Mutex<Expiries>,
}

#[derive(Debug, Default)]
struct Inner {
    applied: LogIndex,
    revision: Revision,
    term_start: TermStart,
    /// The last entries that were applied, each with the hash of the state after it.
    states: VecDeque<(LogIndex, u64)>,
    /// Proposals that were applied, since the start.
    proposals_applied: u64,
    stopped: bool,
    next_ticket: u64,
    by_index: BTreeMap<(LogIndex, u64), oneshot::Sender<()>>,
    by_revision: BTreeMap<(Revision, u64), oneshot::Sender<()>>,
    /// The proposals of this run, by sequence number.
    proposals: BTreeMap<u64, oneshot::Sender<Answer>>,
}

/// Waits for the answer to a proposal; stops waiting when dropped.
pub(crate) struct Pending<'a> {
    progress: &'a Progress,
    sequence: u64,
    pub(crate) answer: oneshot::Receiver<Answer>,
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        self.progress.lock().proposals.remove(&self.sequence);
    }
}

impl Progress {
    /// Everything up to here is applied and visible to readers, `proposals` more than before.
    pub(crate) fn advance(
        &self,
        applied: LogIndex,
        revision: Revision,
        term_start: TermStart,
        proposals: u64,
    ) {
        let mut ready = Vec::new();
        {
            let mut inner = self.lock();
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

    /// Remembers the hash of the state after the entry `applied`.
    pub(crate) fn note_state(&self, applied: LogIndex, hash: u64) {
        let mut inner = self.lock();
        if inner.states.len() >= STATES_KEPT {
            inner.states.pop_front();
        }
        inner.states.push_back((applied, hash));
    }

    /// The last entry whose state is known, and the hash of that.
    pub(crate) fn last_state(&self) -> Option<(LogIndex, u64)> {
        self.lock().states.back().copied()
    }

    /// The hash of the state after the entry `at`, if that is one of the last.
    pub(crate) fn state_after(&self, at: LogIndex) -> Option<u64> {
        let inner = self.lock();
        inner.states.iter().rev().find(|(applied, _)| *applied == at).map(|(_, hash)| *hash)
    }

    /// Answers proposals of this run, by sequence number, where somebody still waits.
    pub(crate) fn answer(&self, answers: impl Iterator<Item = (u64, Answer)>) {
        let mut waiters = Vec::new();
        {
            let mut inner = self.lock();
            waiters.extend(
                answers.filter_map(|(sequence, answer)| Some((inner.proposals.remove(&sequence)?, answer))),
            );
        }
        for (waiter, answer) in waiters {
            waiter.send(answer).ok();
        }
    }

    /// Registers a proposal before it is proposed.
    pub(crate) fn expect(&self, sequence: u64) -> Pending<'_> {
        let (sender, answer) = oneshot::channel();
        let mut inner = self.lock();
        if !inner.stopped {
            inner.proposals.insert(sequence, sender);
        }
        Pending { progress: self, sequence, answer }
    }

    /// How many proposals wait for their answer.
    pub(crate) fn waiting(&self) -> u64 {
        self.lock().proposals.len() as u64
    }

    /// Ready when the entry at `index` is applied; an error when the replica stopped.
    pub(crate) fn reach_index(&self, index: LogIndex) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        let mut inner = self.lock();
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

    /// Ready when `revision` is applied; an error when the replica stopped.
    pub(crate) fn reach_revision(&self, revision: Revision) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        let mut inner = self.lock();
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
        self.lock().applied
    }

    /// How many proposals were applied here since the start.
    pub(crate) fn proposals_applied(&self) -> u64 {
        self.lock().proposals_applied
    }

    pub(crate) fn term_start(&self) -> TermStart {
        self.lock().term_start
    }

    /// Lets all who wait, now and later, know that nothing more comes.
    pub(crate) fn stop(&self) {
        let mut inner = self.lock();
        inner.stopped = true;
        let dropped = (
            std::mem::take(&mut inner.by_index),
            std::mem::take(&mut inner.by_revision),
            std::mem::take(&mut inner.proposals),
        );
        drop(inner);
        drop(dropped);
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // No statement between two consistent states can panic.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Inner {
    fn ticket(&mut self) -> u64 {
        self.next_ticket += 1;
        self.next_ticket
    }
}
