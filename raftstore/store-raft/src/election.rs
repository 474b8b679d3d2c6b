//! This member's instances of the state machines of `store-election`, which the log store, the RPC clients and
//! handlers and the leadership monitor share.
//!
//! Only this module locks the [`Voter`]. Each event is one method of [`Election`], which takes the lock once, so no
//! other event can come between the steps of a decision.

use std::time::Duration;

use parking_lot::Mutex;
use store_api::{MemberId, Term};
use store_election::{Addressee, Ballot, Incarnation, Refusal, Timer, Voter, Voters};
use store_env::BootInstant;
use store_probes::Mutant;

use crate::encoding::rpc::VoteCall;

/// The round-trip time from which replication is pipelined. Below it, larger batches gain more than overlap does.
const PIPELINE_DISTANCE_MIN: Duration = Duration::from_millis(10);
/// Rounds per round trip in a pipeline. A write waits for at most this fraction of one before it is sent.
const ROUNDS_PER_TRIP: u32 = 24;
/// The least time between two rounds. A follower works off a queue of appends at about this pace, so with closer
/// rounds one that has formed would never drain.
const SPACING_MIN: Duration = Duration::from_millis(2);
/// Maximum number of rounds, and of appends to one follower, in flight.
pub(crate) const PIPELINE_DEPTH: usize = 48;
/// The payload in flight from which nothing more is pipelined. Such a link is limited by its bandwidth rather than its
/// latency. It is less than one frame of the transport, so that no append overtakes a larger one.
pub(crate) const PIPELINE_BYTES: usize = 1_000_000;

/// The election state. Neither lock is held across an await, or while the other is taken.
#[derive(Debug)]
pub(crate) struct Election {
    voter: Mutex<Voter>,
    pub(crate) timer: Mutex<Timer>,
}

/// The result of [`Election::begin_vote`].
pub(crate) struct VoteStart {
    /// Whether this member has cast the same ballot before.
    pub(crate) is_saved: bool,
    /// The time before which the vote must not be written.
    pub(crate) not_before: BootInstant,
}

/// The result of [`Election::answer_heartbeat`].
pub(crate) struct HeartbeatAnswer {
    /// The time that the leader may rely on.
    pub(crate) promised: Result<Duration, Refusal>,
    /// Whether a current leader names another incarnation of this member, which means that it has lost its data.
    pub(crate) is_replaced: bool,
}

/// What this member may do in an election at one moment.
pub(crate) struct Standing {
    /// The term in which this member still stands by its candidacy, if any.
    pub(crate) candidacy: Option<Term>,
    /// Whether it could vote without a wait.
    pub(crate) is_free: bool,
    /// Whether its entry in the membership refers to this incarnation.
    pub(crate) is_addressee: bool,
}

impl Election {
    pub(crate) fn new(voter: Voter, timer: Timer) -> Election {
        Election { voter: Mutex::new(voter), timer: Mutex::new(timer) }
    }

    /// Returns this member's incarnation.
    pub(crate) fn incarnation(&self) -> Incarnation {
        self.voter.lock().incarnation()
    }

    /// Returns this member's standing at `now`. `own` is how the membership addresses it, if it is a member.
    pub(crate) fn standing(&self, now: BootInstant, own: Option<Addressee>) -> Standing {
        let voter = self.voter.lock();
        let term = voter.ballot().term;
        Standing {
            candidacy: voter.may_lead(term).then_some(term),
            is_free: voter.check_free(now).is_ok(),
            is_addressee: own.is_some_and(|own| voter.check_addressee(own).is_ok()),
        }
    }

    /// Returns whether this member still stands by its candidacy in `term`.
    pub(crate) fn may_lead(&self, term: Term) -> bool {
        self.voter.lock().may_lead(term)
    }

    /// Returns the end of the lease, if this member holds it at `now` as the leader of `term`.
    pub(crate) fn lease(&self, now: BootInstant, term: Term, voters: &Voters) -> Option<BootInstant> {
        self.voter.lock().lease(now, term, voters)
    }

    /// Checks that entries or a snapshot are meant for this incarnation.
    pub(crate) fn check_addressee(&self, to: Addressee) -> Result<(), Refusal> {
        self.voter.lock().check_addressee(to)
    }

    /// Checks that a poll is meant for this incarnation, and that it could vote at `now` without a wait.
    pub(crate) fn check_poll(&self, now: BootInstant, to: Addressee) -> Result<(), Refusal> {
        let voter = self.voter.lock();
        voter.check_addressee(to)?;
        if Mutant::PromiseIgnored.is_active() {
            return Ok(());
        }
        voter.check_free(now)
    }

    /// Checks that a candidate may be given to openraft. A vote would wait for any promise anyway, but it would also
    /// depose a leader that works. A candidate in a transfer ends the promises to the previous leader instead.
    pub(crate) fn admit_candidate(&self, now: BootInstant, call: &VoteCall) -> Result<(), Refusal> {
        let mut voter = self.voter.lock();
        voter.check_candidate(call.to, call.vote.term)?;
        if call.transfer {
            voter.release(Term(call.vote.term.0.saturating_sub(1)));
            return Ok(());
        }
        let is_promised = voter.check_free(now) == Err(Refusal::HasLeader);
        drop(voter);
        if (is_promised || self.timer.lock().is_working_leader(now)) && !Mutant::PromiseIgnored.is_active() {
            return Err(Refusal::HasLeader);
        }
        Ok(())
    }

    /// Decides on a vote. `has_won` is whether the candidate is known to be the leader.
    pub(crate) fn begin_vote(&self, ballot: Ballot, has_won: bool) -> VoteStart {
        let mut voter = self.voter.lock();
        let is_saved = voter.ballot() == ballot;
        VoteStart { is_saved, not_before: voter.begin_vote(ballot, has_won) }
    }

    /// Records that the latest vote is on the disk.
    pub(crate) fn finish_vote(&self, now: BootInstant, sync_latency: Duration, random: u64) {
        self.timer.lock().record_vote(now, sync_latency, random);
        self.voter.lock().finish_vote();
    }

    /// Answers a heartbeat in which `leader` asks for a promise of `timeout`.
    pub(crate) fn answer_heartbeat(
        &self,
        now: BootInstant,
        to: Addressee,
        leader: Ballot,
        timeout: Duration,
    ) -> HeartbeatAnswer {
        let mut voter = self.voter.lock();
        if let Err(refusal) = voter.check_addressee(to) {
            let is_replaced = matches!(to, Addressee::Named(_)) && leader.term >= voter.ballot().term;
            return HeartbeatAnswer { promised: Err(refusal), is_replaced };
        }
        let promised = voter.promise(now, leader, timeout);
        drop(voter);
        if promised.is_ok() {
            self.timer.lock().record_heartbeat(now, timeout);
        }
        HeartbeatAnswer { promised, is_replaced: false }
    }

    /// Records the answer to a heartbeat that this member sent at `sent` as the leader of `term`.
    pub(crate) fn record_promise(&self, term: Term, from: MemberId, sent: BootInstant, promised: Duration) {
        self.voter.lock().record_promise(term, from, sent, promised);
    }

    /// Gives up the lease of `term` for good. The leader calls this before it transfers its leadership.
    pub(crate) fn release(&self, term: Term) {
        self.voter.lock().release(term);
    }

    /// Ends the promises to `leader`, which is transferring its leadership. Returns false, and changes nothing, if
    /// this member's latest vote is not for that leader.
    pub(crate) fn accept_transfer(&self, leader: Ballot) -> bool {
        let mut voter = self.voter.lock();
        if voter.ballot() != leader {
            return false;
        }
        voter.release(leader.term);
        true
    }

    /// Returns the incarnation of `member` that the leader of `term` replicates to, and must name.
    pub(crate) fn introduced(&self, term: Term, member: MemberId) -> Option<Incarnation> {
        self.voter.lock().introduced(term, member)
    }

    /// Records the incarnation that `member` has reported. Returns the first one that it reported in `term`, or `None`
    /// if this member is no longer the leader of that term.
    pub(crate) fn introduce(
        &self,
        term: Term,
        member: MemberId,
        reported: Incarnation,
    ) -> Option<Incarnation> {
        let mut voter = self.voter.lock();
        voter.introduce(term, member, reported);
        voter.introduced(term, member)
    }

    /// Forgets a member that is no longer in the membership.
    pub(crate) fn forget(&self, member: MemberId) {
        self.voter.lock().forget(member);
    }

    /// Returns the timeout to write to the disk, if the recorded one is shorter than `needed`, or if `may_lower` is
    /// set and it is much longer than `wanted`.
    pub(crate) fn begin_record(
        &self,
        now: BootInstant,
        needed: Duration,
        wanted: Duration,
        may_lower: bool,
    ) -> Option<Duration> {
        let mut voter = self.voter.lock();
        let recorded = voter.recorded_timeout();
        if needed > recorded || (may_lower && wanted < recorded * 7 / 8) {
            return Some(voter.begin_record(now, wanted));
        }
        None
    }

    /// Records that the result of [`Election::begin_record`] is on the disk.
    pub(crate) fn finish_record(&self, timeout: Duration) {
        self.voter.lock().finish_record(timeout);
    }

    /// Returns the time between two overlapping rounds of replication, or `None` if a quorum is too near for that.
    pub(crate) fn pipeline_spacing(&self) -> Option<Duration> {
        let distance = self.timer.lock().distance();
        (distance >= PIPELINE_DISTANCE_MIN).then(|| SPACING_MIN.max(distance / ROUNDS_PER_TRIP))
    }

    /// Returns how many rounds may be in flight: those of two round trips, since the estimate of one is low. Further
    /// writes had better wait in one batch here than in many at a follower.
    pub(crate) fn rounds_max(&self) -> usize {
        let Some(spacing) = self.pipeline_spacing() else { return 1 };
        let per_trip = self.timer.lock().distance().as_micros() / spacing.as_micros();
        (2 * per_trip as usize).clamp(1, PIPELINE_DEPTH)
    }
}
