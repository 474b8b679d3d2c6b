//! Which answers confirm a linearizable read (the Raft dissertation, section 6.4).
//!
//! A read is safe if no later leader had been elected when it began. A member that answers a heartbeat has not voted
//! in a later term by then. If a quorum answers heartbeats that were *sent after the read began*, no quorum can have
//! elected a later leader before the read. An answer to an earlier heartbeat proves nothing, however late it arrives.
//!
//! Rounds are therefore numbered, and an answer is recorded with the number of its own request. No clock is involved.

use std::collections::BTreeMap;

use store_api::{MemberId, Term};

use crate::quorum::{Voters, is_quorum};

/// One confirmation of a leadership. Later rounds compare greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Round {
    /// The term whose leadership is to be confirmed.
    pub term: Term,
    number: u64,
}

/// The rounds that a leader has begun, and the latest that each follower has answered.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ReadRounds {
    latest: Round,
    answered: BTreeMap<MemberId, Round>,
}

impl ReadRounds {
    /// Begins a round for a read that has arrived at the leader of `term`.
    pub fn begin(&mut self, term: Term) -> Round {
        if term > self.latest.term {
            self.latest.term = term;
            self.answered.clear();
        }
        self.latest.number += 1;
        Round { term, ..self.latest }
    }

    /// Returns the round of a heartbeat that is sent now.
    pub fn latest(&self) -> Round {
        self.latest
    }

    /// Records that `from` has agreed to a heartbeat that was sent in `round`.
    pub fn record_answer(&mut self, from: MemberId, round: Round) {
        let answered = self.answered.entry(from).or_default();
        *answered = round.max(*answered);
    }

    /// Returns whether `member` has agreed to a heartbeat of the same term that was sent after `round` began.
    pub fn has_answered(&self, member: MemberId, round: Round) -> bool {
        self.answered.get(&member).is_some_and(|answered| answered.term == round.term && *answered >= round)
    }

    /// Returns whether `leader` and the members that have answered `round` are a quorum.
    pub fn is_confirmed(&self, round: Round, leader: MemberId, voters: &Voters) -> bool {
        is_quorum(voters, |member| member == leader || self.has_answered(member, round))
    }
}
