//! The promises with which masters keep fenced pods running while there is no quorum.
//!
//! Fencing needs a majority of the witnesses that the worker has named to have promised nothing for the whole wait.
//! Promises from so many of them that no such majority remains are therefore as good as a renewal.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::permit::Timing;

/// The endpoint of every master that takes a [`Question`] and returns an [`Answer`]. It needs no quorum.
pub const PATH: &str = "/xebec/v1/fencing";

/// The URLs of the voters' API servers, by member ID.
pub type Voters = BTreeMap<u64, String>;

/// A request to [`PATH`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Question {
    /// Changes nothing.
    Status,
    /// Asks for a promise, which a master gives only while it has no leader.
    Promise,
}

/// A response of [`PATH`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Answer {
    /// The ID of the responding master.
    pub member: u64,
    /// The voters that it knows.
    pub voters: Voters,
    /// Whether this response is a promise.
    pub is_promise: bool,
    /// See [`Promises::quiet_for`].
    pub quiet_for: Duration,
}

/// What one master has promised. A promise covers all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Promises {
    last: Duration,
}

impl Promises {
    /// Creates the state of a master that starts. Its previous process may have promised until `now`.
    pub fn after_start(now: Duration) -> Promises {
        Promises { last: now }
    }

    /// Records a promise, before it is sent.
    pub fn promise(&mut self, now: Duration) {
        self.last = self.last.max(now);
    }

    /// Returns the time for which the master has promised nothing.
    pub fn quiet_for(self, now: Duration) -> Duration {
        now.saturating_sub(self.last)
    }
}

/// The masters whose promises a worker may count: those that its Lease is certain to name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Witnesses(BTreeSet<u64>);

impl Witnesses {
    /// Records that a renewal which names `members` is about to be sent.
    pub fn propose(&mut self, members: &BTreeSet<u64>) {
        if self.0 != *members {
            self.0.clear();
        }
    }

    /// Records that the renewal was acknowledged.
    pub fn acknowledge(&mut self, members: BTreeSet<u64>) {
        self.0 = members;
    }

    /// Returns whether every majority includes one of the masters that have `promised`.
    pub fn are_blocked_by(&self, promised: &BTreeSet<u64>) -> bool {
        !self.0.is_empty() && self.0.difference(promised).count() <= self.0.len() / 2
    }
}

/// The leader's inquiry into the masters' promises.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Poll {
    started: Duration,
    /// The masters that promised nothing during the wait before `started`.
    consenting: BTreeSet<u64>,
}

impl Poll {
    /// Starts a poll, before any question is sent.
    pub fn start(now: Duration) -> Poll {
        Poll { started: now, consenting: BTreeSet::new() }
    }

    /// Records an answer. It may have been given as late as `now`, and all answers must cover the same interval.
    pub fn record(&mut self, timing: Timing, member: u64, quiet_for: Duration, now: Duration) {
        if quiet_for >= timing.wait + now.saturating_sub(self.started) {
            self.consenting.insert(member);
        }
    }

    /// Returns whether a renewal that names `witnesses`, and was first seen committed at `seen`, may be marked as
    /// fenced. That write must be conditional on the renewal.
    pub fn allows_fencing(&self, timing: Timing, seen: Duration, witnesses: &BTreeSet<u64>) -> bool {
        let has_majority = witnesses.intersection(&self.consenting).count() > witnesses.len() / 2;
        timing.is_overdue(seen, self.started) && (witnesses.is_empty() || has_majority)
    }
}
