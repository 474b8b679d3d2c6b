//! The leader lease: acquisition, renewal and expiry, as pure bookkeeping over timestamps supplied by the
//! caller. Every AppendEntries RPC that a quorum acknowledges renews it ([`LeaseTracker::record_ack`]).
//!
//! # Why two members never hold the lease at once
//! The leader of term `T` holds the lease for `lease` (half of `election_max`) from the time at which it
//! *sent* an append that a quorum then acknowledged. Suppose that the leader of a later term acquires the
//! lease within that time. A quorum voted for the later leader, so some voter `V` is in both quorums. `V`
//! acknowledged before it voted, because a voter that knows the later term rejects the earlier one.
//! - If `V` is not the later leader: `V` rejects vote requests for `election_max` after an acknowledgment, so
//!   it voted after the lease had expired. A restart changes nothing, because a member also rejects vote
//!   requests for `election_max` after it starts. A leadership transfer bypasses this rule, so the leader
//!   gives up the lease for the rest of its term before it starts one ([`LeaseTracker::suspend`]).
//! - If `V` is the later leader: openraft lets a candidate vote for itself even if it has heard from the
//!   leader since it began campaigning. A new leader therefore acquires the lease no earlier than `lease`
//!   after it last acknowledged another leader ([`LeaseTracker::record_leader_contact`]).
//!
//! The argument compares durations only, never clock readings. In the first case, clock rates may differ by a
//! factor of two. In the second, both durations are equal, and the tolerated drift is the time that an
//! election takes.
//!
//! If the cluster has ever changed its election timeout, the earlier leader's may be up to 1.5 times `V`'s
//! (see [`crate::leadership::election_timeout`]), so its lease lasts up to 3/4 of `V`'s `election_max`. In
//! the first case, `V` still rejects votes for longer than that. In the second, `V` then waits for its full
//! `election_max`.
//!
//! If a member's timeout is overridden, the earlier leader's may exceed `V`'s by any factor. `V` then promises,
//! before it acknowledges, to behave in both cases as if it ran the leader's timeout
//! ([`LeaseTracker::promise`]; see [`crate::leadership::timeout_override`]).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use store_api::{MemberId, Term};
use store_env::BootInstant;
use store_probes::Mutant;

/// Determines whether this member holds the leader lease.
#[derive(Debug)]
pub(crate) struct LeaseTracker {
    me: MemberId,
    lease: Duration,
    /// The voter sets. A quorum is a majority of each.
    voters: Vec<BTreeSet<MemberId>>,
    /// The last time this member acknowledged another leader. A restart counts as an acknowledgment.
    acknowledged: Option<BootInstant>,
    /// The election timeouts, longer than its own, that this member has promised to honor, and when it last did.
    promises: BTreeMap<Duration, BootInstant>,
    leading: Option<Leading>,
    /// The highest term in which this member has stepped down. Late acknowledgments up to this term are
    /// ignored.
    stepped_down: Term,
    /// Whether a leadership transfer is being started.
    suspended: bool,
    /// The highest term in which a leadership transfer may have been started.
    transfer_term: Term,
}

/// State for the term in which this member is the leader.
#[derive(Debug)]
struct Leading {
    term: Term,
    /// For each peer, the send time of the latest append it acknowledged.
    acks: BTreeMap<MemberId, BootInstant>,
}

impl LeaseTracker {
    pub(crate) fn new(me: MemberId, lease: Duration) -> LeaseTracker {
        LeaseTracker {
            me,
            lease,
            voters: Vec::new(),
            acknowledged: None,
            promises: BTreeMap::new(),
            leading: None,
            stepped_down: Term(0),
            suspended: false,
            transfer_term: Term(0),
        }
    }

    /// Sets the voters: one set, or two during joint consensus.
    pub(crate) fn set_voters(&mut self, voters: Vec<BTreeSet<MemberId>>) {
        self.voters = voters;
    }

    /// Records that this member is the leader of `term`.
    pub(crate) fn lead(&mut self, term: Term) {
        if term > self.stepped_down && self.leading.as_ref().is_none_or(|leading| leading.term < term) {
            self.leading = Some(Leading { term, acks: BTreeMap::new() });
        }
    }

    /// Records that this member will never again lead in `term` or an earlier one.
    pub(crate) fn step_down(&mut self, term: Term) {
        self.stepped_down = self.stepped_down.max(term);
        if self.leading.as_ref().is_some_and(|leading| leading.term <= term) {
            self.leading = None;
        }
    }

    /// Records that `peer` acknowledged an append sent at `sent` in `term`. This is what renews the lease.
    pub(crate) fn record_ack(&mut self, term: Term, peer: MemberId, sent: BootInstant) {
        self.lead(term);
        if let Some(leading) = self.leading.as_mut().filter(|leading| leading.term == term) {
            let newest = leading.acks.entry(peer).or_insert(sent);
            *newest = (*newest).max(sent);
        }
    }

    /// Records that this member acknowledged another leader, or may have done so before a restart.
    pub(crate) fn record_leader_contact(&mut self, now: BootInstant) {
        self.acknowledged = Some(self.acknowledged.map_or(now, |before| before.max(now)));
    }

    /// Promises to honor a leader's election `timeout` from `now` on.
    pub(crate) fn promise(&mut self, now: BootInstant, timeout: Duration) {
        self.promises.retain(|timeout, made| now < made.plus(*timeout));
        let made = self.promises.entry(timeout).or_insert(now);
        *made = (*made).max(now);
    }

    /// Returns the longest timeout whose promise has not run out. While there is one, this member must not vote.
    pub(crate) fn longest_promise(&self, now: BootInstant) -> Option<Duration> {
        let running = self.promises.iter().rfind(|(timeout, made)| now < made.plus(**timeout));
        running.map(|(timeout, _)| *timeout)
    }

    /// Gives up the lease in preparation for a leadership transfer.
    pub(crate) fn suspend(&mut self) {
        self.suspended = true;
    }

    /// Records that a transfer was started in `term` or earlier. The lease is never held again in those
    /// terms, even if the transfer appears to fail, because the target may act on it late.
    pub(crate) fn transfer_started(&mut self, term: Term) {
        self.suspended = false;
        self.transfer_term = self.transfer_term.max(term);
    }

    /// Returns the term and expiry of the lease if this member holds it at `now`. `mixed_timeouts` is whether
    /// members may be running different election timeouts.
    pub(crate) fn held(&self, now: BootInstant, mixed_timeouts: bool) -> Option<(Term, BootInstant)> {
        let leading = self.leading.as_ref().filter(|leading| leading.term > self.transfer_term)?;
        if self.suspended {
            return None;
        }
        let must_wait = |lease: Duration, since: BootInstant| {
            now < since.plus(if mixed_timeouts { lease * 2 } else { lease })
        };
        if self.acknowledged.is_some_and(|acknowledged| must_wait(self.lease, acknowledged))
            || self.promises.iter().any(|(timeout, made)| must_wait(*timeout / 2, *made))
        {
            return None;
        }
        let sent = self.acknowledged_by_quorum(leading, now)?;
        let until = sent.plus(self.lease);
        (now < until).then_some((leading.term, until))
    }

    /// Returns the remaining time of the lease for display, or zero if this member does not hold it.
    pub(crate) fn remaining(&self, now: BootInstant) -> Duration {
        self.held(now, false).map_or(Duration::ZERO, |(_, until)| until.since(now))
    }

    /// Returns this member and the peers that acknowledged an append sent at or after `since`. Empty unless
    /// this member is the leader.
    pub(crate) fn acked_since(&self, since: BootInstant) -> BTreeSet<MemberId> {
        let Some(leading) = &self.leading else { return BTreeSet::new() };
        let recently_acked = leading.acks.iter().filter(|(_, sent)| **sent >= since).map(|(id, _)| *id);
        recently_acked.chain([self.me]).collect()
    }

    /// Returns whether there is evidence of a working leader at or after `since`: an acknowledgment from a
    /// quorum if this member leads, and contact with the leader otherwise.
    pub(crate) fn has_leader_since(&self, since: BootInstant, now: BootInstant) -> bool {
        let last_contact = match &self.leading {
            Some(leading) => self.acknowledged_by_quorum(leading, now),
            None => self.acknowledged,
        };
        last_contact.is_some_and(|last_contact| last_contact >= since)
    }

    /// Returns the latest time such that a quorum acknowledged an append sent then or later.
    fn acknowledged_by_quorum(&self, leading: &Leading, now: BootInstant) -> Option<BootInstant> {
        let of_set = |set: &BTreeSet<MemberId>| {
            let mut times: Vec<BootInstant> = set
                .iter()
                .filter_map(|id| if *id == self.me { Some(now) } else { leading.acks.get(id).copied() })
                .collect();
            times.sort_unstable_by(|a, b| b.cmp(a));
            times.get(if Mutant::LeaseWithoutQuorum.is_active() { 1 } else { set.len() / 2 }).copied()
        };
        let times: Option<Vec<BootInstant>> = self.voters.iter().map(of_set).collect();
        times?.into_iter().min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_millis(225);

    fn at(ms: u64) -> BootInstant {
        BootInstant(1_000_000_000).plus(Duration::from_millis(ms))
    }

    fn voters(ids: &[u64]) -> BTreeSet<MemberId> {
        ids.iter().copied().map(MemberId).collect()
    }

    fn tracker() -> LeaseTracker {
        let mut tracker = LeaseTracker::new(MemberId(1), LEASE);
        tracker.set_voters(vec![voters(&[1, 2, 3])]);
        tracker
    }

    #[track_caller]
    fn check_held(tracker: &LeaseTracker, now: u64, until: Option<u64>) {
        assert_eq!(tracker.held(at(now), false).map(|(_, until)| until), until.map(at), "at {now} ms");
    }

    #[test]
    fn lease_runs_from_send_time_acknowledged_by_quorum() {
        let mut tracker = tracker();
        tracker.lead(Term(2));
        check_held(&tracker, 0, None);
        tracker.record_ack(Term(2), MemberId(2), at(100));
        check_held(&tracker, 110, Some(325));
        tracker.record_ack(Term(2), MemberId(3), at(150));
        tracker.record_ack(Term(2), MemberId(3), at(120));
        check_held(&tracker, 160, Some(375));
        check_held(&tracker, 374, Some(375));
        check_held(&tracker, 375, None);
    }

    #[test]
    fn acks_from_an_earlier_term_are_ignored() {
        let mut tracker = tracker();
        tracker.record_ack(Term(2), MemberId(2), at(100));
        tracker.lead(Term(3));
        check_held(&tracker, 110, None);
        tracker.record_ack(Term(2), MemberId(3), at(105));
        check_held(&tracker, 110, None);
        tracker.step_down(Term(3));
        tracker.record_ack(Term(3), MemberId(3), at(108));
        check_held(&tracker, 110, None);
    }

    #[test]
    fn joint_consensus_needs_acks_from_both_sets() {
        let mut tracker = tracker();
        tracker.set_voters(vec![voters(&[1, 2, 3]), voters(&[1, 3, 4])]);
        tracker.record_ack(Term(2), MemberId(2), at(100));
        check_held(&tracker, 110, None);
        tracker.record_ack(Term(2), MemberId(4), at(90));
        check_held(&tracker, 110, Some(315));
    }

    #[test]
    fn new_leader_waits_for_previous_lease_to_expire() {
        let mut tracker = tracker();
        tracker.record_leader_contact(at(100));
        tracker.record_ack(Term(2), MemberId(2), at(200));
        check_held(&tracker, 324, None);
        check_held(&tracker, 325, Some(425));
        // With mixed timeouts, the previous leader's lease may be longer than this member's.
        tracker.record_ack(Term(2), MemberId(2), at(400));
        assert_eq!(tracker.held(at(549), true), None);
        assert!(tracker.held(at(550), true).is_some());
    }

    #[test]
    fn promise_delays_votes_and_the_lease() {
        let mut tracker = tracker();
        let long = Duration::from_secs(2);
        tracker.promise(at(100), long);
        tracker.promise(at(200), long / 4);
        tracker.record_ack(Term(2), MemberId(2), at(1050));
        check_held(&tracker, 1099, None);
        check_held(&tracker, 1100, Some(1275));
        assert_eq!(
            [300, 2099, 2100].map(|now| tracker.longest_promise(at(now))),
            [Some(long), Some(long), None]
        );
    }

    #[test]
    fn transfer_ends_the_lease_for_the_term() {
        let mut tracker = tracker();
        tracker.record_ack(Term(2), MemberId(2), at(100));
        tracker.suspend();
        check_held(&tracker, 105, None);
        tracker.transfer_started(Term(2));
        tracker.record_ack(Term(2), MemberId(2), at(120));
        check_held(&tracker, 121, None);
        tracker.record_ack(Term(3), MemberId(2), at(130));
        check_held(&tracker, 131, Some(355));
    }

    #[test]
    fn tracks_recently_acknowledging_peers() {
        let mut tracker = tracker();
        assert_eq!(tracker.acked_since(at(0)), voters(&[]));
        tracker.record_ack(Term(2), MemberId(2), at(100));
        tracker.record_ack(Term(2), MemberId(4), at(150));
        assert_eq!(tracker.acked_since(at(100)), voters(&[1, 2, 4]));
        assert_eq!(tracker.acked_since(at(101)), voters(&[1, 4]));
    }

    #[test]
    fn leader_contact_needs_an_append_or_a_quorum_of_acks() {
        let mut tracker = tracker();
        assert!(!tracker.has_leader_since(at(0), at(50)));
        tracker.record_leader_contact(at(100));
        assert!(tracker.has_leader_since(at(100), at(150)));
        assert!(!tracker.has_leader_since(at(101), at(150)));
        tracker.lead(Term(2));
        assert!(!tracker.has_leader_since(at(100), at(150)));
        tracker.record_ack(Term(2), MemberId(3), at(160));
        assert!(tracker.has_leader_since(at(160), at(200)));
        assert!(!tracker.has_leader_since(at(161), at(200)));
    }

    #[test]
    fn single_voter_always_holds_the_lease() {
        let mut tracker = LeaseTracker::new(MemberId(1), LEASE);
        tracker.set_voters(vec![voters(&[1])]);
        tracker.lead(Term(1));
        check_held(&tracker, 5000, Some(5225));
    }
}
