//! Pre-votes in a bare majority that has lost its leader.
//!
//! Messages arrive in any order. The clock stands still, so the model covers the time until the first postponement ends.
//! The simulator covers what follows. All logs are equal, so the member with the higher ID outranks the other.

use std::collections::BTreeSet;
use std::time::Duration;

use stateright::{Model, Property};
use store_api::MemberId;
use store_election::{Action, Answer, Situation, Timer};
use store_env::BootInstant;

use crate::{Bounds, Rule};

/// The election timeout, which has just passed. It is too short for a timer to take the gap for a stall.
const TIMEOUT: Duration = Timer::TICK;
const START: BootInstant = BootInstant(0);

/// A message between the members with these indexes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Message {
    Poll { from: usize, to: usize },
    Agreement { from: usize, to: usize },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct State {
    timers: Vec<Timer>,
    candidates: BTreeSet<usize>,
    /// Every message that was ever sent. Each can arrive late, repeatedly or never.
    in_flight: BTreeSet<Message>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Tick(usize),
    Deliver(Message),
}

pub(crate) struct PreVotes(pub(crate) Bounds);

impl PreVotes {
    /// Returns a member of the lost minority, which can send polls but receives nothing.
    fn deaf_member(&self) -> MemberId {
        MemberId(self.0.voters as u64 - 1)
    }
}

impl Model for PreVotes {
    type State = State;
    type Action = Step;

    /// Any set of members may have yielded to the deaf member already.
    fn init_states(&self) -> Vec<State> {
        let majority = self.0.voters as u64 / 2 + 1;
        let state = |yielded_mask: u64| {
            let timer = |id: u64| {
                let mut timer = Timer::start(MemberId(id), TIMEOUT, None, START);
                if yielded_mask & (1 << id) != 0 {
                    assert_eq!(timer.answer_poll(START, self.deaf_member(), Duration::ZERO, true), Ok(()));
                }
                timer
            };
            State {
                timers: (0..majority).map(timer).collect(),
                candidates: BTreeSet::new(),
                in_flight: BTreeSet::new(),
            }
        };
        (0..1 << majority).map(state).collect()
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        steps.extend((0..state.timers.len()).map(Step::Tick));
        steps.extend(state.in_flight.iter().copied().map(Step::Deliver));
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let mut state = before.clone();
        let now = START.plus(TIMEOUT);
        let situation = Situation {
            now,
            voters: &[(0..self.0.voters as u64).map(MemberId).collect()],
            leads: None,
            is_free: true,
            is_candidate: true,
            sync_latency: Duration::ZERO,
            blocked_for: Duration::ZERO,
        };
        match step {
            Step::Tick(from) => match state.timers[from].tick(&situation) {
                Action::Poll => {
                    let peers = (0..state.timers.len()).filter(|to| *to != from);
                    state.in_flight.extend(peers.map(|to| Message::Poll { from, to }));
                }
                Action::Campaign => {
                    state.candidates.insert(from);
                }
                Action::Wait | Action::Heartbeat { .. } => {}
            },
            Step::Deliver(Message::Poll { from, to }) => {
                // Nobody defers to a member that does not answer.
                let sender =
                    if self.0.has(Rule::RivalGoesFirst) { MemberId(from as u64) } else { self.deaf_member() };
                if state.timers[to].answer_poll(now, sender, Duration::ZERO, from > to).is_ok() {
                    state.in_flight.insert(Message::Agreement { from: to, to: from });
                }
            }
            Step::Deliver(Message::Agreement { from, to }) => {
                let answer = Answer { sent: now, agrees: true, sync_latency: Duration::ZERO };
                state.timers[to].record_answer(&situation, None, MemberId(from as u64), answer);
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("at most one member campaigns", |_, state: &State| state.candidates.len() <= 1),
            Property::sometimes("the lowest member campaigns", |_, state: &State| {
                state.candidates.contains(&0)
            }),
            Property::sometimes("one campaigns after all have agreed to each other", |_, state: &State| {
                let links = state.timers.len() * (state.timers.len() - 1);
                state.in_flight.len() == 2 * links && !state.candidates.is_empty()
            }),
        ]
    }
}
