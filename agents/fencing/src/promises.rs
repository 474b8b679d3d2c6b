//! The promises with which masters keep fenced pods running while the store accepts no renewals.
//!
//! Fencing needs a majority of the witnesses that the worker has named to have promised nothing for the whole wait.
//! Promises from so many of them that no such majority remains are therefore as good as a renewal.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::holder::{Claim, Stamp};
use crate::permit::Timing;

/// The endpoint of every master that takes a [`Question`] and returns an [`Answer`]. It needs no quorum.
pub const PATH: &str = "/xebec/v1/fencing";

/// The URLs of the voters' API servers, by member ID.
pub type Voters = BTreeMap<u64, String>;

/// A request to [`PATH`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Question {
    /// Changes nothing.
    Status,
    /// Asks for a promise, which a master gives only while it has no leader or no disk space.
    Promise,
    /// Like `Status`, from a worker. Promises to other nodes do not count in the answer.
    NodeStatus,
    /// Like `Promise`, from one copy of a worker. A master promises to only one copy.
    PromiseTo(Claim),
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
    /// The time for which the master has promised nothing to any node, or for [`Question::NodeStatus`], to that node.
    pub quiet_for: Duration,
    /// The same for each node. It is not sent to workers, nor by masters before 0.4.0.
    pub promise_ages: Option<PromiseAges>,
    /// Whether the master has refused a promise because another copy of the worker holds the fence.
    #[serde(default)]
    pub has_rival: bool,
    /// For [`Question::NodeStatus`]; see [`crate::Sightings::renewal_age`].
    pub renewal_age: Option<(Stamp, Duration)>,
    /// Set if the master is the only voter and holds the leader lease.
    pub only_master: Option<OnlyMaster>,
}

/// How far the only master of a cluster has come. No other master can notice its rollback, so its workers do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OnlyMaster {
    /// The cluster ID, which every restore and recovery changes.
    pub cluster: String,
    /// The URL of its API server.
    pub url: String,
    /// Its Raft term.
    pub term: u64,
    /// The revision at which that term began.
    pub since: u64,
    /// Its current revision.
    pub revision: u64,
}

/// What one master has promised. A promise covers only the node that has asked for it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Promises {
    /// The time of the latest promise to each node that has had one recently.
    recent: BTreeMap<String, Duration>,
    /// No other node has had a promise after this time.
    forgotten_until: Duration,
}

impl Promises {
    /// Creates the state of a master that starts. Its previous process may have promised to any node until `now`.
    pub fn after_start(now: Duration) -> Promises {
        Promises { recent: BTreeMap::new(), forgotten_until: now }
    }

    /// Records a promise to `node`, before it is sent.
    pub fn promise(&mut self, node: &str, now: Duration) {
        self.recent.insert(node.to_owned(), now);
    }

    /// Forgets to whom the promises before `time` went. They then count for every node.
    pub fn forget_before(&mut self, time: Duration) {
        self.recent.retain(|_, promised| *promised >= time);
        self.forgotten_until = self.forgotten_until.max(time);
    }

    /// Returns the time for which the master has promised nothing to `node`, or with `None`, to any node.
    pub fn quiet_for(&self, node: Option<&str>, now: Duration) -> Duration {
        let last = match node {
            Some(node) => self.recent.get(node),
            None => self.recent.values().max(),
        };
        now.saturating_sub(*last.unwrap_or(&self.forgotten_until))
    }

    /// Returns the report for the leader.
    pub fn ages(&self, now: Duration) -> PromiseAges {
        PromiseAges { promises: self.clone(), now }
    }
}

/// A master's [`Promises`], with the reading of its clock that lets another host tell their ages.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PromiseAges {
    promises: Promises,
    now: Duration,
}

impl PromiseAges {
    /// Returns the time for which the master had promised nothing to `node`.
    pub fn of(&self, node: &str) -> Duration {
        self.promises.quiet_for(Some(node), self.now)
    }
}

/// The masters whose promises a worker may count: those that its Lease is certain to name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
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

    /// Returns whether the answers of `masters` decide a round. Such a set shares a master with every majority, so the
    /// leader cannot fence, and with every other such set, so a clone cannot win a round too.
    pub fn are_decided_by(&self, masters: &BTreeSet<u64>) -> bool {
        // An only master is its own quorum. Counting no promise of it spares workers the wait after its restart.
        if self.0.len() < 2 {
            return false;
        }
        let count = self.0.intersection(masters).count();
        let breaks_tie = self.0.first().is_some_and(|first| masters.contains(first));
        2 * count > self.0.len() || (2 * count == self.0.len() && breaks_tie)
    }
}

/// An inquiry into the masters' promises to one node, by the leader or by a worker that waits for its Lease.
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
        timing.is_overdue(seen, self.started) && (witnesses.is_empty() || self.has_majority(witnesses))
    }

    /// Returns whether a worker may replace a renewal that names `witnesses`. `seen` is a time by which that renewal
    /// had committed, or `None` if it is the worker's own. The write must be conditional on the renewal.
    pub fn allows_takeover(&self, timing: Timing, seen: Option<Duration>, witnesses: &BTreeSet<u64>) -> bool {
        let is_overdue = seen.is_none_or(|seen| timing.is_overdue(seen, self.started));
        is_overdue && (witnesses.len() < 2 || self.has_majority(witnesses))
    }

    fn has_majority(&self, witnesses: &BTreeSet<u64>) -> bool {
        witnesses.intersection(&self.consenting).count() > witnesses.len() / 2
    }
}
