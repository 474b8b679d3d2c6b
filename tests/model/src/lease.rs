//! The leader lease, across delayed heartbeats, slow votes, restarts, changes of the timeout and transfers.
//!
//! All logs are equal, so any member can win. The first member has just been elected. Time passes in ticks of half
//! the default timeout, which is the coarsest grid on which a lease outlasts a tick.

use std::time::Duration;

use stateright::{Model, Property};
use store_api::{MemberId, Term};
use store_election::{Ballot, DEFAULT_TIMEOUT, Incarnation, Voter, is_quorum};
use store_env::BootInstant;

use crate::{Bounds, Rule};

const TICKS_MAX: u32 = 3;
/// What leaders ask for. A member must record it before it may promise more than the default.
const LONG_TIMEOUT: Duration = DEFAULT_TIMEOUT.saturating_mul(2);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Member {
    voter: Voter,
    /// What its disk holds.
    ballot: Ballot,
    timeout: Duration,
    /// A vote that it has decided on, and the time from which it may write it.
    casting: Option<(Ballot, BootInstant)>,
    /// Whether it has run without a restart since it voted for itself.
    is_campaigning: bool,
    /// The members that have voted for it in that term, one bit each.
    votes: u8,
}

/// An answer to a heartbeat that is still on its way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Answer {
    leader: Ballot,
    from: usize,
    sent: BootInstant,
    promised: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct State {
    ticks: u32,
    members: Vec<Member>,
    in_flight: Option<Answer>,
    faults: u8,
    /// The members that have held the lease during this tick, one bit each. A tick is as long as
    /// [`store_election::LEASE_NOTICE`], so all of them may still count on it.
    holders: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Tick,
    Heartbeat {
        from: usize,
        to: usize,
        is_answer_late: bool,
    },
    DeliverLate,
    Campaign(usize),
    RequestVote {
        from: usize,
        to: usize,
    },
    WriteVote(usize),
    Restart(usize),
    /// The member records the default timeout in place of the long one.
    Lower(usize),
    /// The leader releases one follower, as a transfer does.
    Transfer {
        from: usize,
        to: usize,
    },
}

pub(crate) struct Lease(pub(crate) Bounds);

fn id(index: usize) -> MemberId {
    MemberId(index as u64 + 1)
}

impl State {
    fn now(&self) -> BootInstant {
        BootInstant(0).plus(DEFAULT_TIMEOUT / 2 * self.ticks)
    }

    fn voters(&self) -> [std::collections::BTreeSet<MemberId>; 1] {
        [(0..self.members.len()).map(id).collect()]
    }

    fn leads(&self, at: usize) -> bool {
        let member = &self.members[at];
        member.is_campaigning && is_quorum(&self.voters(), |voter| member.votes & (1 << (voter.0 - 1)) != 0)
    }

    fn holds_lease(&self, at: usize) -> bool {
        let member = &self.members[at];
        self.leads(at) && member.voter.lease(self.now(), member.ballot.term, &self.voters()).is_some()
    }
}

impl Lease {
    fn begin_vote(&self, member: &mut Member, ballot: Ballot) -> Option<()> {
        if ballot.term <= member.voter.ballot().term || member.casting.is_some() {
            return None;
        }
        let mut voter = member.voter.clone();
        let not_before = voter.begin_vote(ballot, false);
        if self.0.has(Rule::VoteEndsPromises) {
            member.voter = voter;
        }
        member.casting =
            Some((ballot, if self.0.has(Rule::VoteWaits) { not_before } else { BootInstant(0) }));
        member.is_campaigning = false;
        member.votes = 0;
        Some(())
    }

    fn write_vote(state: &mut State, at: usize) -> Option<()> {
        let now = state.now();
        let member = &mut state.members[at];
        let (ballot, _) = member.casting.take_if(|(_, not_before)| now >= *not_before)?;
        member.voter.begin_vote(ballot, false);
        member.voter.finish_vote();
        member.ballot = ballot;
        member.is_campaigning = ballot.member == id(at);
        let candidate = &mut state.members[ballot.member.0 as usize - 1];
        if candidate.is_campaigning && candidate.ballot == ballot {
            candidate.votes |= 1 << at;
        }
        Some(())
    }

    fn deliver(&self, state: &mut State, answer: Answer) {
        let sent = if self.0.has(Rule::LeaseCountsFromSending) { answer.sent } else { state.now() };
        let leader = &mut state.members[answer.leader.member.0 as usize - 1];
        leader.voter.record_promise(answer.leader.term, id(answer.from), sent, answer.promised);
    }
}

impl Model for Lease {
    type State = State;
    type Action = Step;

    /// Returns a state in which no member has recorded the long timeout, and one in which all have.
    fn init_states(&self) -> Vec<State> {
        let ballot = Ballot { term: Term(1), member: id(0) };
        let member = |at, timeout| {
            let believed = if self.0.has(Rule::PromiseIsRecorded) { timeout } else { LONG_TIMEOUT };
            let mut voter = Voter::start(id(at), Incarnation(0), None, believed, BootInstant(0));
            voter.begin_vote(ballot, true);
            voter.finish_vote();
            let votes = if at == 0 { u8::MAX } else { 0 };
            Member { voter, ballot, timeout, casting: None, is_campaigning: at == 0, votes }
        };
        let state = |timeout| {
            let members = (0..self.0.voters).map(|at| member(at, timeout)).collect();
            State { ticks: 0, members, in_flight: None, faults: 0, holders: 0 }
        };
        vec![state(DEFAULT_TIMEOUT), state(LONG_TIMEOUT)]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        let may_fail = state.faults < self.0.faults;
        steps.extend((state.ticks < TICKS_MAX).then_some(Step::Tick));
        steps.extend(state.in_flight.map(|_| Step::DeliverLate));
        for (at, member) in state.members.iter().enumerate() {
            steps.extend(member.casting.map(|_| Step::WriteVote(at)));
            if member.voter.ballot().term.0 < self.0.terms {
                steps.push(Step::Campaign(at));
            }
            if may_fail {
                steps.push(Step::Restart(at));
                steps.extend((member.timeout == LONG_TIMEOUT).then_some(Step::Lower(at)));
            }
            let leads = state.leads(at);
            for to in (0..self.0.voters).filter(|to| *to != at && member.is_campaigning) {
                if !leads {
                    steps.push(Step::RequestVote { from: at, to });
                    continue;
                }
                steps.push(Step::Heartbeat { from: at, to, is_answer_late: false });
                if state.in_flight.is_none() {
                    steps.push(Step::Heartbeat { from: at, to, is_answer_late: true });
                }
                steps.extend(may_fail.then_some(Step::Transfer { from: at, to }));
            }
        }
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let (mut state, now) = (before.clone(), before.now());
        match step {
            Step::Tick => {
                state.ticks += 1;
                state.holders = 0;
            }
            Step::Heartbeat { from, to, is_answer_late } => {
                let leader = state.members[from].ballot;
                let follower = &mut state.members[to];
                let mut promised = follower.voter.promise(now, leader, LONG_TIMEOUT).ok()?;
                if !self.0.has(Rule::SuccessorWaits)
                    && follower.ballot == leader
                    && follower.casting.is_none()
                {
                    promised = promised.max(DEFAULT_TIMEOUT);
                }
                let answer = Answer { leader, from: to, sent: now, promised };
                if !is_answer_late {
                    self.deliver(&mut state, answer);
                } else if !promised.is_zero() {
                    state.in_flight = Some(answer);
                }
            }
            Step::DeliverLate => {
                let answer = state.in_flight.take()?;
                self.deliver(&mut state, answer);
            }
            Step::Campaign(at) => {
                let term = Term(state.members[at].voter.ballot().term.0 + 1);
                self.begin_vote(&mut state.members[at], Ballot { term, member: id(at) })?;
            }
            Step::RequestVote { from, to } => {
                let ballot = state.members[from].ballot;
                self.begin_vote(&mut state.members[to], ballot)?;
            }
            Step::WriteVote(at) => Lease::write_vote(&mut state, at)?,
            Step::Restart(at) => {
                let Member { ballot, timeout, .. } = state.members[at];
                let mut voter = Voter::start(id(at), Incarnation(0), Some(ballot), timeout, now);
                if !self.0.has(Rule::RestartWaits) {
                    voter.release(ballot.term);
                }
                state.members[at] =
                    Member { voter, ballot, timeout, casting: None, is_campaigning: false, votes: 0 };
                // A call ends with the process that made it.
                state.in_flight.take_if(|answer| answer.leader.member == id(at));
                state.faults += 1;
            }
            Step::Lower(at) => {
                let member = &mut state.members[at];
                let needed = member.voter.begin_record(now, DEFAULT_TIMEOUT);
                member.timeout = if self.0.has(Rule::RecordCoversPromise) { needed } else { DEFAULT_TIMEOUT };
                member.voter.finish_record(member.timeout);
                state.faults += 1;
            }
            Step::Transfer { from, to } => {
                let term = state.members[from].ballot.term;
                if self.0.has(Rule::LeaderReleasesFirst) {
                    state.members[from].voter.release(term);
                }
                state.members[to].voter.release(term);
                state.faults += 1;
            }
        }
        for at in 0..self.0.voters {
            state.holders |= u8::from(state.holds_lease(at)) << at;
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("two members never hold the lease at once", |_, state: &State| {
                state.holders.count_ones() < 2
            }),
            Property::sometimes("the lease moves", |_, state: &State| state.holds_lease(1)),
        ]
    }
}
