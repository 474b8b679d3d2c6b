//! A worker that has an armed pod and lives on promises, while a leader tries to fence it. Any master may promise or
//! restart at any time, which covers every partition and every full disk. The worker's process may restart too.

use std::collections::BTreeSet;
use std::time::Duration;

use fencing::{Permit, Poll, Promises, Timing, Witnesses};
use stateright::{Model, Property};

use crate::{Bounds, Rule};

const TICK: Duration = Duration::from_secs(1);
/// Promises must not use up any of the margin, so there is none.
const TIMING: Timing = Timing { permit: Duration::from_secs(2), wait: Duration::from_secs(2) };
const NODE: &str = "node";
const OTHER_NODE: &str = "other";

pub(crate) struct QuorumLoss(pub(crate) Bounds);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct State {
    now: Duration,
    faults: u8,
    masters: Vec<Promises>,
    permit: Permit,
    witnesses: Witnesses,
    /// The voters and the witnesses that the worker has last saved.
    saved: (BTreeSet<u64>, Witnesses),
    round: Option<Round>,
    /// The witnesses that the committed renewal names.
    named: BTreeSet<u64>,
    /// When the leader saw that renewal.
    seen: Duration,
    poll: Option<Poll>,
    poll_started: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Round {
    sent: Duration,
    /// The masters whose promises are in flight. They arrive when the round ends, which may be any time later.
    promised: BTreeSet<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Action {
    Tick,
    StartRound,
    Promise(u8),
    EndRound,
    StartPoll,
    Answer(u8),
    Restart(u8),
    /// A master promises to another node, and forgets to whom its earlier promises went.
    PromiseToOther(u8),
    RestartWorker,
    /// A renewal that names other witnesses commits, and its acknowledgment is lost. Only the new voters were saved.
    ChangeWitnesses,
}

impl QuorumLoss {
    fn end_round(&self, state: &mut State) -> Option<()> {
        let Round { sent, promised } = state.round.take()?;
        let suffices = match self.0.has(Rule::PromisesBlockEveryMajority) {
            true => state.witnesses.are_decided_by(&promised),
            false => !promised.is_empty(),
        };
        if suffices {
            let sent = if self.0.has(Rule::PromiseCountsFromAsking) { sent } else { state.now };
            let now = if self.0.has(Rule::PromisesReviveNothing) { state.now } else { Duration::ZERO };
            state.permit.extend(TIMING, sent, now);
        }
        Some(())
    }

    fn is_fenced(&self, state: &State) -> bool {
        let asked = if self.0.has(Rule::MajorityConsents) { &state.named } else { &BTreeSet::from([0]) };
        state.poll.as_ref().is_some_and(|poll| poll.allows_fencing(TIMING, state.seen, asked))
    }
}

impl Model for QuorumLoss {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let now = Duration::ZERO;
        let named: BTreeSet<u64> = (0..).take(self.0.voters).collect();
        let mut witnesses = Witnesses::default();
        witnesses.acknowledge(named.clone());
        vec![State {
            now,
            faults: 0,
            masters: vec![Promises::after_start(now); self.0.voters],
            permit: Permit::confirmed(TIMING, now),
            saved: (named.clone(), witnesses.clone()),
            witnesses,
            round: None,
            named,
            seen: now,
            poll: None,
            poll_started: now,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        actions.extend([Action::StartRound, Action::EndRound, Action::RestartWorker]);
        if state.now.as_secs() <= self.0.terms {
            actions.push(Action::Tick);
        }
        // A poll changes nothing, so one at any time stands for all.
        if state.poll.is_none() && TIMING.is_overdue(state.seen, state.now) {
            actions.push(Action::StartPoll);
        }
        let masters = (0..).take(self.0.voters);
        actions.extend(masters.clone().flat_map(|master| [Action::Promise(master), Action::Answer(master)]));
        if state.faults < self.0.faults {
            actions
                .extend(masters.flat_map(|master| [Action::Restart(master), Action::PromiseToOther(master)]));
            actions.push(Action::ChangeWitnesses);
        }
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        let now = state.now;
        match action {
            Action::Tick => state.now += TICK,
            Action::StartRound => {
                let promised = match state.round.take() {
                    Some(abandoned) if !self.0.has(Rule::PromiseCountsForItsRound) => abandoned.promised,
                    _ => BTreeSet::new(),
                };
                state.round = Some(Round { sent: now, promised });
            }
            Action::Promise(master) => {
                state.round.as_mut()?.promised.insert(master.into());
                state.masters[usize::from(master)].promise(NODE, now);
            }
            Action::EndRound => self.end_round(&mut state)?,
            Action::StartPoll => {
                state.poll = Some(Poll::start(now));
                state.poll_started = now;
            }
            Action::Answer(master) => {
                let quiet_for = state.masters[usize::from(master)].ages(now).of(NODE);
                let received =
                    if self.0.has(Rule::AnswersCoverOneInterval) { now } else { state.poll_started };
                state.poll.as_mut()?.record(TIMING, master.into(), quiet_for, received);
            }
            Action::Restart(master) => {
                state.faults += 1;
                let last = if self.0.has(Rule::StartCountsAsPromise) { now } else { Duration::ZERO };
                state.masters[usize::from(master)] = Promises::after_start(last);
            }
            Action::PromiseToOther(master) => {
                state.faults += 1;
                let promises = &mut state.masters[usize::from(master)];
                promises.forget_before(now.saturating_sub(TICK));
                promises.promise(OTHER_NODE, now);
            }
            Action::RestartWorker => {
                let (voters, witnesses) = &state.saved;
                state.round = None;
                state.witnesses = witnesses.clone();
                if self.0.has(Rule::SavedWitnessesMatchVoters) {
                    state.witnesses.propose(voters);
                }
            }
            // It would make the write of a running poll fail.
            Action::ChangeWitnesses if state.poll.is_some() => return None,
            Action::ChangeWitnesses => {
                state.faults += 1;
                state.named = BTreeSet::from([0]);
                state.seen = now;
                if self.0.has(Rule::VotersAreSavedFirst) {
                    state.saved.0 = state.named.clone();
                }
                if self.0.has(Rule::WitnessesAreCommitted) {
                    state.witnesses.propose(&state.named);
                }
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("a fenced node has no permit", |model: &Self, state: &State| {
                !model.is_fenced(state) || state.permit.has_expired(state.now)
            }),
            Property::sometimes("a node is fenced", |model: &Self, state: &State| model.is_fenced(state)),
            Property::sometimes("promises outlast the wait", |_, state: &State| {
                state.now > TIMING.wait && state.permit.allows_start(state.now)
            }),
        ]
    }
}
