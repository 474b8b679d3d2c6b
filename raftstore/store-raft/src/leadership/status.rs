//! This member's view of leadership: the current leader, the leader lease and the peers that are reachable.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use store_api::{LeaderLease, MemberId, Term, election_timeout};
use store_env::{BootInstant, Env};
use tokio::sync::watch;

use crate::leadership::leader_lease::LeaseTracker;
use crate::state::ReplicaState;

/// Number of election timeouts without an acknowledgment after which a member is considered unreachable.
pub(crate) const UNREACHABLE_AFTER: u32 = 2;

/// The leader lease as last announced by the leader.
#[derive(Clone, Copy, Debug, Default)]
struct AnnouncedLease {
    term: Term,
    until: BootInstant,
}

/// Tracks leadership as seen by this member. [`crate::leadership::monitor`] keeps it up to date.
pub(crate) struct Leadership<E: Env> {
    pub(crate) state: Arc<ReplicaState<E>>,
    /// Shared with the Raft clients, which record acknowledgments in it.
    pub(crate) tracker: Arc<Mutex<LeaseTracker>>,
    /// Incremented whenever the holder or term of the leader lease changes.
    pub(crate) lease_changes: watch::Sender<u64>,
    /// Number of leader changes since startup.
    pub(crate) leader_changes: AtomicU64,
    /// Whether there has been no contact with a leader for several election timeouts.
    pub(crate) leaderless: AtomicBool,
    announced: Mutex<AnnouncedLease>,
}

impl<E: Env> Leadership<E> {
    pub(crate) fn new(state: Arc<ReplicaState<E>>, tracker: Arc<Mutex<LeaseTracker>>) -> Self {
        Leadership {
            state,
            tracker,
            lease_changes: watch::Sender::new(0),
            leader_changes: AtomicU64::new(0),
            leaderless: AtomicBool::new(false),
            announced: Mutex::default(),
        }
    }

    /// Returns the term and expiry of the leader lease if this member holds it. Callers must first check that
    /// the term's first entry is applied, so that any change of the election timeout is visible.
    pub(crate) fn lease_held(&self, now: BootInstant) -> Option<(Term, BootInstant)> {
        let mixed_timeouts = self.state.storage.reader.setting(election_timeout::CURRENT_SETTING).version > 0;
        self.tracker.lock().held(now, mixed_timeouts)
    }

    /// Returns the term in which this member holds the leader lease, once it has applied that term's first
    /// entry. Until then, its state may be stale.
    pub(crate) fn serving_term(&self, now: BootInstant) -> Option<Term> {
        let applied_term = self.state.storage.progress.term_start().term;
        self.lease_held(now).map(|(term, _)| term).filter(|term| *term == applied_term)
    }

    /// Records an acknowledged append from the leader of `term`, whose lease has `lease_left` remaining.
    pub(crate) fn record_leader_append(&self, term: Term, lease_left: Duration) {
        let now = self.state.env.now();
        self.tracker.lock().record_leader_contact(now);
        let mut announced = self.announced.lock();
        if term >= announced.term {
            *announced = AnnouncedLease { term, until: now.plus(lease_left) };
        }
    }

    /// Returns the leader to report to clients: the one that openraft `named`, unless there has been no
    /// contact for a long time. openraft keeps naming the last leader on both sides of a partition.
    pub(crate) fn reported_leader(&self, named: Option<u64>) -> Option<MemberId> {
        named.filter(|_| !self.leaderless.load(Ordering::Relaxed)).map(MemberId)
    }

    /// Updates the lease tracker with the current voters and this member's role.
    pub(crate) fn update_tracker(&self) {
        let voters = self.state.voters();
        let (state, vote) = {
            let receiver = self.state.raft.server_metrics();
            let metrics = receiver.borrow_watched();
            (metrics.state, metrics.vote)
        };
        let term = vote.leader_id.term;
        let mut tracker = self.tracker.lock();
        tracker.set_voters(voters);
        if state == ServerState::Leader {
            tracker.lead(Term(term));
        } else if vote.leader_id.voted_for == self.state.config.member.id.0 {
            // This member is a candidate or has just been elected.
            tracker.step_down(Term(term.saturating_sub(1)));
        } else {
            tracker.step_down(Term(term));
        }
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
            until.since(now)
        } else {
            let announced = *self.announced.lock();
            if announced.term == leader.term { announced.until.since(now) } else { Duration::ZERO }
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
        let timings = &self.state.config.timings;
        let since = self.state.env.now().minus(timings.election_max * UNREACHABLE_AFTER);
        self.tracker.lock().acked_since(since)
    }
}
