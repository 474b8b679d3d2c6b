//! Whose votes count, and when this member may cast one.
//!
//! # Why a member that lost its data does no harm
//! Every WAL has a random [`Incarnation`], and the membership names one for each member. Every Raft request has an
//! [`Addressee`], and any other incarnation refuses it, so to Raft a member that lost its data has failed for
//! good. A member that is not named yet is either a learner, or a founder of a cluster whose only quorum is all of
//! them ([`founding_voters`](crate::founding_voters)). A leader replicates only to the first incarnation of such
//! a member that it meets, and then names that one.
//!
//! # Why two members never hold the leader lease at once
//! A follower answers a heartbeat with a promise to cast no vote for some time. It does so only for the leader that
//! its synced vote names. The leader holds the lease while a quorum's promises last, counted from when it *sent*
//! the heartbeats, and while it has cast no later vote itself. A later leader needs the vote of a member of that
//! quorum, which is cast after the promise has run out, and after which the member promises nothing more to the
//! earlier leader. A restart does not end a promise: it is bounded by a recorded timeout, for which a member
//! withholds its vote when it starts. Only the leader can [release](Voter::release) its followers, and it gives up
//! the lease first.
//!
//! A lease can thus end early, but its holder has told others how long it lasts, up to [`LEASE_NOTICE`]. No member
//! supports another lease before that much time has passed. Writes need no lease, so they do not wait.
//!
//! The argument compares durations, never clock readings. The lease lasts three quarters of a promise, so one
//! clock may run a third faster than another.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use store_api::{MemberId, Term};
use store_env::BootInstant;
use store_probes::Mutant;

use crate::quorum::{Voters, reached_by_quorum};

/// The shortest election timeout that a member chooses by itself, and the time for which it withholds its vote after
/// a restart unless it has recorded a longer one. Later releases must not lower it, for that reason.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_millis(450);

/// The longest time ahead for which the holder may count on the lease. It gets no successor sooner, even if it gives
/// the lease up.
pub const LEASE_NOTICE: Duration = Duration::from_millis(225);
/// [`LEASE_NOTICE`] on the clock of another member.
const SUCCESSION_DELAY: Duration = Duration::from_millis(300);

/// The random ID of one WAL. The counterpart is the directory ID of Kafka's KIP-853.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Incarnation(pub u64);

/// The incarnation that a request is meant for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Addressee {
    /// The one that the sender's membership names.
    Named(Incarnation),
    /// The one that the leader is going to name.
    Introduced(Incarnation),
    /// Any. Only a candidate in a cluster that is being founded may send this.
    Founder,
}

/// A vote: the candidate or leader that a member supports in a term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Ballot {
    /// The term.
    pub term: Term,
    /// The candidate.
    pub member: MemberId,
}

/// Why a member refuses a request. The messages are about that member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The request is meant for another incarnation.
    #[error("it has lost its data, and must be replaced")]
    OtherIncarnation,
    /// The sender's term is over.
    #[error("it has voted in a later term")]
    LaterTerm,
    /// The member has a leader, or has promised its last one not to vote yet.
    #[error("it follows a leader, or did so a moment ago")]
    HasLeader,
    /// The member waits for the outcome of an election, or for its vote to be synced.
    #[error("it is taking part in another election, or its disk hangs")]
    Electing,
    /// The candidate's log lacks entries.
    #[error("it has a more recent log")]
    HasNewerLog,
    /// The sender is no longer a member.
    #[error("it knows that this member was removed")]
    SenderRemoved,
}

/// What a leader knows about one follower.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Follower {
    introduced: Option<Incarnation>,
    /// The time until which its promises support the lease.
    supports_until: BootInstant,
}

/// The state of one member that safety depends on, apart from Raft's own.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Voter {
    me: MemberId,
    incarnation: Incarnation,
    /// The latest vote, from the moment at which it is decided.
    ballot: Ballot,
    is_synced: bool,
    /// The end of the latest promise, and the term of the leader that got it.
    promised_until: BootInstant,
    promised_to: Term,
    /// The latest leader whose lease this member has supported, which may be itself, and until when.
    supported: MemberId,
    supported_until: BootInstant,
    /// The time until which an earlier holder may count on this member.
    notice_until: BootInstant,
    /// The leaders of this and earlier terms will never hold the lease again.
    released: Term,
    /// The time for which this member is certain to withhold its vote after a restart.
    recorded_timeout: Duration,
    /// The followers in the term of `ballot`.
    followers: BTreeMap<MemberId, Follower>,
}

impl Voter {
    /// Creates the state of a member that starts at `now`, from the vote and the timeout on its disk.
    pub fn start(
        me: MemberId,
        incarnation: Incarnation,
        ballot: Option<Ballot>,
        recorded_timeout: Duration,
        now: BootInstant,
    ) -> Voter {
        let recorded_timeout = recorded_timeout.max(DEFAULT_TIMEOUT);
        let may_have_promised = ballot.is_some_and(|ballot| ballot.member != me);
        let notice_until = ballot.map_or(BootInstant(0), |_| now.plus(SUCCESSION_DELAY));
        let promised_until = if may_have_promised { now.plus(recorded_timeout) } else { BootInstant(0) };
        let ballot = ballot.unwrap_or_default();
        Voter {
            me,
            incarnation,
            ballot,
            is_synced: true,
            promised_until,
            promised_to: ballot.term,
            supported: ballot.member,
            supported_until: promised_until,
            notice_until,
            released: Term(0),
            recorded_timeout,
            followers: BTreeMap::new(),
        }
    }

    /// Returns this member's incarnation.
    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// Returns the latest vote, which may not be synced yet.
    pub fn ballot(&self) -> Ballot {
        self.ballot
    }

    /// Checks that a request is meant for this member.
    pub fn check_addressee(&self, to: Addressee) -> Result<(), Refusal> {
        match to {
            Addressee::Named(other) | Addressee::Introduced(other)
                if other != self.incarnation && !Mutant::IncarnationIgnored.is_active() =>
            {
                Err(Refusal::OtherIncarnation)
            }
            _ => Ok(()),
        }
    }

    /// Checks that a candidate in `term` may be given to Raft, which decides on the vote.
    pub fn check_candidate(&self, to: Addressee, term: Term) -> Result<(), Refusal> {
        self.check_addressee(to)?;
        // Raft would repeat its vote for a founder that has lost its data and campaigns in the same term again.
        if to == Addressee::Founder && term <= self.ballot.term {
            return Err(Refusal::LaterTerm);
        }
        Ok(())
    }

    /// Records the incarnation that a member without a name has reported to the leader of `term`, unless it has
    /// reported one before.
    pub fn introduce(&mut self, term: Term, member: MemberId, incarnation: Incarnation) {
        if self.ballot == (Ballot { term, member: self.me }) {
            self.followers.entry(member).or_default().introduced.get_or_insert(incarnation);
        }
    }

    /// Returns the incarnation of `member` that the leader of `term` replicates to, and must name.
    pub fn introduced(&self, term: Term, member: MemberId) -> Option<Incarnation> {
        if self.ballot != (Ballot { term, member: self.me }) {
            return None;
        }
        if member == self.me { Some(self.incarnation) } else { self.followers.get(&member)?.introduced }
    }

    /// Forgets a member that is no longer in the membership.
    pub fn forget(&mut self, member: MemberId) {
        self.followers.remove(&member);
    }

    /// Decides on a vote, which ends this member's own lease and its promises from now on. Returns the time before
    /// which the vote must not be written. `has_won` is whether the candidate is known to be the leader.
    pub fn begin_vote(&mut self, ballot: Ballot, has_won: bool) -> BootInstant {
        if has_won {
            self.release(Term(ballot.term.0.saturating_sub(1)));
        }
        if ballot == self.ballot {
            return BootInstant(0);
        }
        self.ballot = ballot;
        self.is_synced = false;
        self.followers.clear();
        self.promised_until
    }

    /// Records that the latest vote is on the disk.
    pub fn finish_vote(&mut self) {
        self.is_synced = true;
    }

    /// Checks that a vote could be cast at `now` without a wait.
    pub fn check_free(&self, now: BootInstant) -> Result<(), Refusal> {
        if now < self.promised_until {
            return Err(Refusal::HasLeader);
        }
        if self.is_synced { Ok(()) } else { Err(Refusal::Electing) }
    }

    /// Answers a heartbeat in which `leader` asks for a promise of `timeout`. Returns the time that the leader may
    /// rely on, which can be shorter or zero.
    pub fn promise(
        &mut self,
        now: BootInstant,
        leader: Ballot,
        timeout: Duration,
    ) -> Result<Duration, Refusal> {
        if leader.term < self.ballot.term || leader.term <= self.released {
            return Err(Refusal::LaterTerm);
        }
        self.release(Term(leader.term.0 - 1));
        if leader != self.ballot || !self.is_synced {
            return Ok(Duration::ZERO);
        }
        let promised = timeout.min(self.recorded_timeout);
        self.promised_until = self.promised_until.max(now.plus(promised));
        self.promised_to = leader.term;
        Ok(if self.support(now, leader.member, promised) { promised } else { Duration::ZERO })
    }

    /// Supports the lease of `holder`, which has been elected by `now`, for `time`. Returns false if the previous
    /// holder may still count on this member.
    fn support(&mut self, now: BootInstant, holder: MemberId, time: Duration) -> bool {
        if self.supported != holder {
            self.notice_until = self.notice_until.max(self.supported_until.min(now.plus(SUCCESSION_DELAY)));
            self.supported = holder;
            self.supported_until = BootInstant(0);
        }
        self.supported_until = self.supported_until.max(now.plus(time));
        now >= self.notice_until
    }

    /// Records the answer to a heartbeat that this member sent at `sent` as the leader of `term`.
    pub fn record_promise(&mut self, term: Term, from: MemberId, sent: BootInstant, promised: Duration) {
        if self.ballot == (Ballot { term, member: self.me }) && self.support(sent, self.me, promised) {
            let follower = self.followers.entry(from).or_default();
            follower.supports_until = follower.supports_until.max(sent.plus(promised * 3 / 4));
        }
    }

    /// Returns the end of the lease, if this member holds it at `now` as the leader of `term`.
    pub fn lease(&self, now: BootInstant, term: Term, voters: &Voters) -> Option<BootInstant> {
        let supports_another =
            now < self.notice_until || (self.supported != self.me && now < self.supported_until);
        if !self.may_lead(term) || supports_another {
            return None;
        }
        let by_followers = self.followers.values().map(|follower| follower.supports_until).max();
        let own = now.plus(DEFAULT_TIMEOUT * 3 / 4).max(by_followers.unwrap_or_default());
        let until = reached_by_quorum(voters, |member| {
            if member == self.me { Some(own) } else { Some(self.followers.get(&member)?.supports_until) }
        });
        until.filter(|until| now < *until)
    }

    /// Returns whether this member still stands by its candidacy in `term`.
    pub fn may_lead(&self, term: Term) -> bool {
        self.ballot == (Ballot { term, member: self.me }) && term > self.released
    }

    /// Ends the lease of the leader of `term` for good, and with it the promises to that leader. The leader calls
    /// this before it transfers its leadership, and the others when they hear of the transfer.
    pub fn release(&mut self, term: Term) {
        self.released = self.released.max(term);
        if self.promised_to <= term {
            self.promised_until = BootInstant(0);
        }
    }

    /// Returns the time for which this member is certain to withhold its vote after a restart.
    pub fn recorded_timeout(&self) -> Duration {
        self.recorded_timeout
    }

    /// Prepares to record another timeout, and returns the one to write: `wanted`, unless a promise needs more.
    pub fn begin_record(&mut self, now: BootInstant, wanted: Duration) -> Duration {
        let timeout = wanted.max(self.promised_until.since(now)).max(DEFAULT_TIMEOUT);
        // Until the write has completed, a restart may find either value.
        self.recorded_timeout = self.recorded_timeout.min(timeout);
        timeout
    }

    /// Records that the result of [`Voter::begin_record`] is on the disk.
    pub fn finish_record(&mut self, timeout: Duration) {
        self.recorded_timeout = timeout;
    }
}
