//! Linearizable reads on a leader that may have been deposed, with heartbeats and their answers in flight.
//!
//! The first member leads term 1 and never learns of a successor, which is the worst case. There is no clock: any
//! message may take any time, and the others may vote for a successor at any moment.

use std::collections::BTreeSet;
use std::time::Duration;

use stateright::{Model, Property};
use store_api::{MemberId, Term};
use store_election::{Ballot, DEFAULT_TIMEOUT, Incarnation, ReadRounds, Round, Voter, is_quorum};
use store_env::BootInstant;

use crate::{Bounds, Rule};

const LEADER: Ballot = Ballot { term: Term(1), member: MemberId(0) };
const SUCCESSOR: Ballot = Ballot { term: Term(2), member: MemberId(1) };
const NOW: BootInstant = BootInstant(0);

/// A message between the leader and the member with this index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Message {
    Heartbeat(usize, Round),
    Agreement(usize, Round),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Read {
    round: Round,
    /// Whether the successor had been elected when the read began, and so may have overwritten the value.
    is_stale: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct State {
    members: Vec<Voter>,
    rounds: ReadRounds,
    reads: Vec<Read>,
    /// Every message that was ever sent. Each can arrive late, repeatedly or never.
    in_flight: BTreeSet<Message>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    BeginRead,
    Deliver(Message),
    VoteForSuccessor(usize),
}

pub(crate) struct Reads(pub(crate) Bounds);

impl State {
    fn voters(&self) -> [BTreeSet<MemberId>; 1] {
        [(0..self.members.len() as u64).map(MemberId).collect()]
    }

    fn has_successor(&self) -> bool {
        is_quorum(&self.voters(), |id| self.members[id.0 as usize].ballot() == SUCCESSOR)
    }

    fn served_reads(&self) -> impl Iterator<Item = &Read> {
        self.reads.iter().filter(|read| self.rounds.is_confirmed(read.round, LEADER.member, &self.voters()))
    }
}

impl Model for Reads {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        let member = |id| Voter::start(MemberId(id), Incarnation(0), Some(LEADER), DEFAULT_TIMEOUT, NOW);
        let members = (0..self.0.voters as u64).map(member).collect();
        vec![State { members, rounds: ReadRounds::default(), reads: Vec::new(), in_flight: BTreeSet::new() }]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        if state.reads.len() as u64 <= self.0.terms {
            steps.push(Step::BeginRead);
        }
        steps.extend(state.in_flight.iter().copied().map(Step::Deliver));
        steps.extend((1..self.0.voters).map(Step::VoteForSuccessor));
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let mut state = before.clone();
        match step {
            Step::BeginRead => {
                let round = match state.reads.last() {
                    Some(earlier) if !self.0.has(Rule::ReadBeginsRound) => earlier.round,
                    _ => state.rounds.begin(LEADER.term),
                };
                state.reads.push(Read { round, is_stale: before.has_successor() });
                state.in_flight.extend((1..self.0.voters).map(|to| Message::Heartbeat(to, round)));
            }
            Step::Deliver(Message::Heartbeat(to, round)) => {
                let agrees = state.members[to].promise(NOW, LEADER, Duration::ZERO).is_ok();
                if agrees || !self.0.has(Rule::VoteEndsAgreement) {
                    state.in_flight.insert(Message::Agreement(to, round));
                }
            }
            Step::Deliver(Message::Agreement(from, round)) => {
                let round =
                    if self.0.has(Rule::AnswerCountsForItsRound) { round } else { state.rounds.latest() };
                state.rounds.record_answer(MemberId(from as u64), round);
            }
            Step::VoteForSuccessor(at) => {
                state.members[at].begin_vote(SUCCESSOR, false);
                state.members[at].finish_vote();
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("no stale read is served", |_, state: &State| {
                state.served_reads().all(|read| !read.is_stale)
            }),
            Property::sometimes(
                "a deposed leader serves an early read and holds back a late one",
                |_, state: &State| {
                    state.served_reads().next().is_some() && state.reads.iter().any(|read| read.is_stale)
                },
            ),
        ]
    }
}
