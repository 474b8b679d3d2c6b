//! This member's view of leadership: the current leader, the leader lease and the peers that are reachable.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use store_api::{LeaderLease, MemberId, Term};
use store_election::LEASE_NOTICE;
use store_env::{BootInstant, Env};
use tokio::sync::watch;

use crate::state::ReplicaState;

/// Number of election timeouts without an acknowledgment after which a member is considered unreachable.
pub(crate) const UNREACHABLE_AFTER: u32 = 2;
/// Number of election timeouts without leader contact after which a member reports that there is no leader.
const LEADERLESS_AFTER: u32 = 4;

/// Tracks leadership as seen by this member. [`crate::leadership::monitor`] keeps it up to date.
pub(crate) struct Leadership<E: Env> {
    pub(crate) state: Arc<ReplicaState<E>>,
    /// Incremented whenever the holder or term of the leader lease changes.
    pub(crate) lease_changes: watch::Sender<u64>,
    /// Number of leader changes since startup.
    pub(crate) leader_changes: AtomicU64,
    /// Set when the member is about to stop, and must not become the leader.
    pub(crate) is_retiring: AtomicBool,
    /// Set when a leader has named another incarnation of this member.
    pub(crate) is_replaced: AtomicBool,
    /// The term and the end of the leader lease, as the leader last announced them.
    pub(crate) announced: Mutex<(Term, BootInstant)>,
    /// Why each voter did not agree to the latest heartbeat or poll.
    pub(crate) objections: Mutex<BTreeMap<MemberId, String>>,
}

impl<E: Env> Leadership<E> {
    pub(crate) fn new(state: Arc<ReplicaState<E>>) -> Self {
        Leadership {
            state,
            lease_changes: watch::Sender::new(0),
            leader_changes: AtomicU64::new(0),
            is_retiring: AtomicBool::new(false),
            is_replaced: AtomicBool::new(false),
            announced: Mutex::default(),
            objections: Mutex::default(),
        }
    }

    /// Returns the term in which openraft is the leader.
    pub(crate) fn raft_leads(&self) -> Option<Term> {
        let receiver = self.state.raft.server_metrics();
        let metrics = receiver.borrow_watched();
        (metrics.state == ServerState::Leader).then_some(Term(metrics.vote.leader_id.term))
    }

    /// Returns the term and expiry of the leader lease if this member holds it.
    pub(crate) fn lease_held(&self, now: BootInstant) -> Option<(Term, BootInstant)> {
        let (term, voters) = (self.raft_leads()?, self.state.voters());
        Some((term, self.state.election.lease(now, term, &voters)?))
    }

    /// Returns the term in which this member holds the leader lease, once it has applied that term's first
    /// entry. Until then, its state may be stale.
    pub(crate) fn serving_term(&self, now: BootInstant) -> Option<Term> {
        let applied_term = self.state.storage.progress.term_start().term;
        self.lease_held(now).map(|(term, _)| term).filter(|term| *term == applied_term)
    }

    /// Returns whether there has been no contact with a leader for several election timeouts.
    pub(crate) fn is_leaderless(&self) -> bool {
        let (now, timer) = (self.state.env.now(), self.state.election.timer.lock());
        timer.leaderless_for(now) > timer.timeout(now) * LEADERLESS_AFTER
    }

    /// Returns whether this member is leaderless, and too few voters answer it for an election to succeed.
    pub(crate) fn is_cut_off(&self) -> bool {
        let is_silent = self.state.election.timer.lock().is_cut_off(LEADERLESS_AFTER);
        // An only voter needs no answers, however long its disk delays its election.
        is_silent && !self.state.membership().voter_ids().eq([self.state.config.member.id.0])
    }

    /// Returns the leader to report to clients: the one that openraft `named`, unless there has been no
    /// contact for a long time. openraft keeps naming the last leader on both sides of a partition.
    pub(crate) fn reported_leader(&self, named: Option<u64>) -> Option<MemberId> {
        named.filter(|_| !self.is_leaderless()).map(MemberId)
    }

    /// Explains why there is no leader, as far as this member can tell.
    pub(crate) fn explain_no_leader(&self) -> String {
        let voters = self.state.membership().voter_ids().count();
        let mut text = match voters {
            0 => return "this member has no data, and no leader has contacted it".to_owned(),
            _ if self.state.is_founding() => format!("the first election needs all {voters} initial members"),
            _ => format!("an election needs {} of {voters} voters", voters / 2 + 1),
        };
        for (id, objection) in self.objections.lock().clone() {
            let _ = write!(text, "; {}: {objection}", self.state.member_name(id));
        }
        let sync = self.state.storage.log.sync_latency();
        if sync >= Duration::from_secs(1) {
            let _ = write!(text, "; an fsync of this member takes {:.1} s", sync.as_secs_f64());
        }
        text
    }

    /// Returns the leader lease as seen by this member.
    pub(crate) fn leader_lease(&self) -> Option<LeaderLease> {
        let leader = self.state.leader()?;
        // The lease's starting revision is unknown until the term's first entry is applied locally.
        let start = self.state.storage.progress.term_start();
        if start.term != leader.term || self.state.stop_reason().is_some() {
            return None;
        }
        let now = self.state.env.now();
        let remaining = if leader.is_self {
            let (term, until) = self.lease_held(now)?;
            if term != leader.term {
                return None;
            }
            until.since(now).min(LEASE_NOTICE)
        } else {
            let (term, until) = *self.announced.lock();
            if term == leader.term { until.since(now) } else { Duration::ZERO }
        };
        Some(LeaderLease {
            holder: leader.member,
            term: leader.term,
            since_revision: start.revision,
            is_self: leader.is_self,
            remaining,
            expires_at: self.state.env.wall_clock() + remaining,
        })
    }

    /// Returns this member and the peers that recently acknowledged it. Empty unless this member is the
    /// leader.
    pub(crate) fn live(&self) -> BTreeSet<MemberId> {
        let since = self.state.env.now().minus(self.state.election_timeout() * UNREACHABLE_AFTER);
        self.state.election.timer.lock().followers_since(since)
    }
}
