//! The ledger of the writes that one request has proposed to the store.
//!
//! A proposal cannot be withdrawn: it may commit whether or not anyone still waits for it. Whoever ends a request
//! therefore closes its ledger first, and learns from it whether there is an outcome to wait for.

use std::sync::OnceLock;

use apimachinery::ApiError;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The proposals of one request.
#[derive(Debug, Default)]
pub struct Proposals {
    tally: Mutex<Tally>,
    finished: Notify,
    deadline: OnceLock<Instant>,
}

/// The number of a request's proposals in each state. Those that had no effect are not counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Proposals whose outcome is being awaited.
    pub pending: u64,
    /// Proposals that took effect.
    pub applied: u64,
    /// Proposals that may or may not take effect.
    pub indeterminate: u64,
    /// Whether further proposals are refused.
    pub is_closed: bool,
}

/// What became of a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// It took effect.
    Applied,
    /// It did not take effect, and never will.
    Rejected,
    /// It may or may not take effect.
    Indeterminate,
}

impl Proposals {
    /// Registers a write that is about to be proposed. Fails with 504 if the ledger is closed.
    pub fn begin(&self) -> Result<Proposal<'_>, ApiError> {
        let mut tally = self.tally.lock();
        tally.is_closed |= self.deadline.get().is_some_and(|deadline| Instant::now() >= *deadline);
        if tally.is_closed {
            return Err(ApiError::timeout("the request ended before the write was proposed", 0));
        }
        tally.pending += 1;
        Ok(Proposal { ledger: self, effect: Effect::Indeterminate })
    }

    /// Refuses all further proposals.
    pub fn close(&self) {
        self.tally.lock().is_closed = true;
    }

    /// Refuses proposals from `deadline` on. A timer is not enough for that, because it fires late on a busy server. Only
    /// the first call has an effect.
    pub fn close_at(&self, deadline: Instant) {
        self.deadline.get_or_init(|| deadline);
    }

    /// Returns the current counts.
    pub fn tally(&self) -> Tally {
        *self.tally.lock()
    }

    /// Waits until no proposal is pending, and returns the counts at that time.
    pub async fn settled(&self) -> Tally {
        loop {
            let finished = self.finished.notified();
            let tally = self.tally();
            if tally.pending == 0 {
                return tally;
            }
            finished.await;
        }
    }
}

/// A pending proposal. If it is dropped before it has finished, it counts as indeterminate.
#[derive(Debug)]
#[must_use]
pub struct Proposal<'a> {
    ledger: &'a Proposals,
    effect: Effect,
}

impl Proposal<'_> {
    /// Records the outcome.
    pub fn finish(mut self, effect: Effect) {
        self.effect = effect;
    }
}

impl Drop for Proposal<'_> {
    fn drop(&mut self) {
        let mut tally = self.ledger.tally.lock();
        tally.pending -= 1;
        match self.effect {
            Effect::Applied => tally.applied += 1,
            Effect::Rejected => {}
            Effect::Indeterminate => tally.indeterminate += 1,
        }
        drop(tally);
        self.ledger.finished.notify_waiters();
    }
}
