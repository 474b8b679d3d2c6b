//! A worker with an armed pod is copied at any moment, from its disk or with its memory and its requests in flight.
//! Either copy may stand still for any time, which also covers a suspension. The quorum comes and goes, replicas lag,
//! and masters restart.

use std::collections::BTreeSet;
use std::time::Duration;

use fencing::{Claim, Holder, Poll, Promises, Right, Sightings, Stamp, Tenure, Timing, Witnesses};
use stateright::{Model, Property};

use crate::{Bounds, Rule};

const TICK: Duration = Duration::from_secs(1);
/// The model `fence` covers the margin, so there is none here.
const TIMING: Timing = Timing { permit: Duration::from_secs(2), wait: Duration::from_secs(2) };
/// Leaves time for a takeover after one extension.
const END: Duration = Duration::from_secs(3);
const NODE: &str = "node";

pub(crate) struct Clones(pub(crate) Bounds);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct State {
    now: Duration,
    faults: u8,
    requests: u64,
    has_quorum: bool,
    lease: Holder,
    committed_at: Duration,
    masters: Vec<Master>,
    hosts: Vec<Host>,
    /// The time until which both copies may have permits.
    overlap_end: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Master {
    sightings: Sightings,
    promises: Promises,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Host {
    tenure: Tenure,
    renewal: Option<Renewal>,
    round: Option<Round>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Renewal {
    /// The sequence number of the Lease on which the write is conditional.
    replaces: u64,
    holder: Holder,
    is_committed: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Round {
    sent: Duration,
    claim: Claim,
    promised: BTreeSet<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Action {
    Tick,
    CopyDisk,
    CopyMemory,
    Renew(usize),
    Commit(usize),
    Acknowledge(usize),
    StartRound(usize),
    Promise { host: usize, master: usize },
    EndRound(usize),
    ToggleQuorum,
    Restart(usize),
}

impl Clones {
    fn witnesses(&self) -> BTreeSet<u64> {
        (0..).take(self.0.voters).collect()
    }

    fn draw_stamp(&self, state: &mut State) -> Stamp {
        state.requests += 1;
        if self.0.has(Rule::StampsAreFresh) { state.requests } else { 0 }
    }

    fn renew(&self, state: &mut State, index: usize) {
        let right = state.hosts[index].tenure.right(Some(&state.lease), true, state.now);
        if right != Right::Renew && self.0.has(Rule::HolderIsChecked) {
            if right == Right::Wait {
                state.hosts[index].tenure.give_up();
            }
            if !self.may_take_over(state, index, right) {
                return;
            }
        }
        let stamp = self.draw_stamp(state);
        let host = &mut state.hosts[index];
        let holder = host.tenure.propose(Some(&state.lease), state.now, stamp, String::new(), 0);
        host.renewal = Some(Renewal { replaces: state.lease.sequence, holder, is_committed: false });
    }

    /// All masters answer at once. The model `promises` covers polls whose answers are delayed.
    fn may_take_over(&self, state: &State, index: usize, right: Right) -> bool {
        if right == Right::Resume && !state.hosts[index].tenure.may_resume(TIMING, &state.lease, state.now) {
            return false;
        }
        let mut poll = Poll::start(state.now);
        for (id, master) in (0..).zip(&state.masters) {
            poll.record(TIMING, id, master.promises.quiet_for(Some(NODE), state.now), state.now);
        }
        let polls =
            self.0.has(if right == Right::Wait { Rule::TakeoverPolls } else { Rule::ResumptionPolls });
        let witnesses = if polls { self.witnesses() } else { BTreeSet::new() };
        let waits = right == Right::Wait && self.0.has(Rule::TakeoverWaits);
        poll.allows_takeover(TIMING, waits.then_some(state.committed_at), &witnesses)
    }

    fn commit(&self, state: &mut State, index: usize) -> Option<()> {
        let renewal = state.hosts[index].renewal.as_mut()?;
        if renewal.replaces != state.lease.sequence {
            return None;
        }
        renewal.is_committed = true;
        // A commit proves only that a majority knows of the previous one. The last master is the leader.
        for master in state.masters.iter_mut().rev().take(self.0.voters / 2 + 1) {
            master.sightings.observe(Some(state.lease.clone()), Duration::ZERO);
        }
        state.lease = renewal.holder.clone();
        state.committed_at = state.now;
        state.masters.last_mut()?.sightings.observe(Some(state.lease.clone()), Duration::ZERO);
        Some(())
    }

    fn end_round(&self, host: &mut Host, now: Duration) -> Option<()> {
        let round = host.round.take()?;
        let mut witnesses = Witnesses::default();
        witnesses.acknowledge(self.witnesses());
        let is_half = 2 * round.promised.len() == self.0.voters;
        if witnesses.are_decided_by(&round.promised) || (is_half && !self.0.has(Rule::TiesAreBroken)) {
            host.tenure.extend(TIMING, round.sent, now);
            return Some(());
        }
        // A round that fails is the same as one that never ends.
        None
    }
}

impl State {
    /// A fault of the masters during the overlap can change the winner, which starts the overlap again.
    fn count_fault(&mut self) {
        self.faults += 1;
        if self.now < self.overlap_end {
            self.overlap_end = self.now + TIMING.permit;
        }
    }

    fn has_permit(&self, index: usize) -> bool {
        self.hosts.get(index).is_some_and(|host| !host.tenure.has_lapsed(self.now))
    }
}

impl Model for Clones {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let now = Duration::ZERO;
        let mut host = Host::default();
        let lease = host.tenure.propose(None, now, 0, String::new(), 0);
        host.tenure.acknowledge(TIMING, &lease, now);
        let state = State {
            now,
            faults: 0,
            requests: 0,
            has_quorum: true,
            lease,
            committed_at: now,
            masters: vec![
                Master { sightings: Sightings::default(), promises: Promises::after_start(now) };
                self.0.voters
            ],
            hosts: vec![host],
            overlap_end: now,
        };
        vec![State { has_quorum: false, ..state.clone() }, state]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.now < END {
            actions.push(Action::Tick);
        }
        // The overlap of a later copy would outlast the search.
        if state.hosts.len() == 1 && state.now + TIMING.permit <= END {
            actions.extend([Action::CopyDisk, Action::CopyMemory]);
        }
        for (host, Host { renewal, round, .. }) in state.hosts.iter().enumerate() {
            let may_send = state.requests <= self.0.terms;
            if may_send {
                actions.push(Action::Renew(host));
            }
            match renewal {
                Some(renewal) if renewal.is_committed => actions.push(Action::Acknowledge(host)),
                Some(_) if state.has_quorum => actions.push(Action::Commit(host)),
                _ => {}
            }
            // A round at the start would extend nothing.
            if may_send && !state.now.is_zero() && state.has_permit(host) {
                actions.push(Action::StartRound(host));
            }
            let Some(round) = round else { continue };
            actions.push(Action::EndRound(host));
            for master in 0..self.0.voters {
                if !state.has_quorum && !round.promised.contains(&(master as u64)) {
                    actions.push(Action::Promise { host, master });
                }
            }
        }
        if state.faults < self.0.faults {
            actions.push(Action::ToggleQuorum);
            actions.extend((0..self.0.voters).map(Action::Restart));
        }
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        let now = state.now;
        match action {
            Action::Tick => state.now += TICK,
            Action::CopyDisk if self.0.has(Rule::BootForgetsStamps) => state.hosts.push(Host::default()),
            Action::CopyDisk => state.hosts.push(state.hosts[0].clone()),
            Action::CopyMemory => {
                state.hosts.push(state.hosts[0].clone());
                state.overlap_end = now + TIMING.permit;
            }
            Action::Renew(host) => self.renew(&mut state, host),
            Action::Commit(host) => self.commit(&mut state, host)?,
            Action::Acknowledge(host) => {
                let renewal = state.hosts[host].renewal.take()?;
                let received = if self.0.has(Rule::LateAcknowledgmentResumesNothing) {
                    now
                } else {
                    renewal.holder.sent
                };
                state.hosts[host].tenure.acknowledge(TIMING, &renewal.holder, received);
            }
            Action::StartRound(host) => {
                let stamp = self.draw_stamp(&mut state);
                let host = &mut state.hosts[host];
                host.tenure.start_round(stamp);
                host.round =
                    Some(Round { sent: now, claim: host.tenure.claim().clone(), promised: BTreeSet::new() });
            }
            Action::Promise { host, master } => {
                let round = state.hosts[host].round.as_mut()?;
                let is_granted = state.masters[master].sightings.promise(TIMING, &round.claim, now);
                if is_granted || !self.0.has(Rule::PromisesGoToOneCopy) {
                    state.masters[master].promises.promise(NODE, now);
                    round.promised.insert(master as u64);
                }
            }
            Action::EndRound(host) => self.end_round(&mut state.hosts[host], now)?,
            Action::ToggleQuorum => {
                state.count_fault();
                state.has_quorum = !state.has_quorum;
            }
            Action::Restart(master) => {
                state.count_fault();
                state.masters[master] =
                    Master { sightings: Sightings::default(), promises: Promises::after_start(now) };
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("only one copy has a permit", |_, state: &State| {
                state.now < state.overlap_end || !(state.has_permit(0) && state.has_permit(1))
            }),
            Property::sometimes("a booted copy takes over", |_, state: &State| {
                state.overlap_end.is_zero() && state.has_permit(1)
            }),
            Property::sometimes("a copy outlasts the overlap on promises", |_, state: &State| {
                state.lease.sequence == 1 && state.now >= state.overlap_end && state.has_permit(1)
            }),
        ]
    }
}
