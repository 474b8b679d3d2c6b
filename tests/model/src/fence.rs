//! One pod on one worker, with its label, the Lease, the leader and the controller. Requests are delayed or lost at
//! will, the worker may stand still for any time, and its cache never learns of the pod's deletion.

use std::collections::BTreeSet;
use std::time::Duration;

use fencing::{Permit, Phase, Poll, Record, Timing};
use stateright::{Model, Property};

use crate::{Bounds, Rule};

/// The step of the clock, and the time that killing a pod may take.
const TICK: Duration = Duration::from_secs(1);
const TIMING: Timing = Timing { permit: Duration::from_secs(2), wait: Duration::from_secs(3) };
/// Leaves time for a late renewal to be fenced.
const END: Duration = Duration::from_secs(4);
const UID: &str = "pod";

pub(crate) struct Fence(pub(crate) Bounds);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct State {
    now: Duration,
    faults: u8,
    is_labeled: bool,
    is_running: bool,
    /// Whether the controller may have sent the pod's deletion.
    is_doomed: bool,
    is_deleted: bool,
    lease: Lease,
    /// When the leader saw the last renewal.
    seen: Duration,
    /// The leader's write in flight: the Lease on which it has decided.
    verdict: Option<Lease>,
    /// The worker's write in flight: the Lease as it has modified it.
    request: Option<Lease>,
    /// An earlier write that the worker has stopped waiting for.
    abandoned: Option<Abandoned>,
    renewals: u8,
    step: Step,
    permit: Option<Permit>,
    /// Whether the worker runs a release without fencing.
    is_downgraded: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Lease {
    version: u8,
    renewal: i64,
    record: Option<Record>,
}

/// Where a renewal is that has timed out.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Abandoned {
    Request(Lease),
    Acknowledgment,
}

/// How far the worker's current renewal has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Step {
    #[default]
    Idle,
    Sent(Renewal),
    Committed(Renewal),
    Acknowledged(Renewal),
    FoundUndeleted(Renewal),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Renewal {
    sent: Duration,
    lists_pod: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Action {
    Tick,
    Start,
    Renew,
    CommitRenewal,
    /// The worker receives a response, or has its read served.
    Continue,
    /// The abandoned request, or its acknowledgment, arrives.
    DeliverAbandoned,
    Decide,
    CommitVerdict,
    Delete,
    Release,
    Fault(Fault),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Fault {
    /// The current renewal times out, and stays in flight beside later ones.
    Abandon,
    Relabel,
    Reboot,
    Downgrade,
    ChangeLeader,
}

impl State {
    fn is_in(&self, phase: Phase) -> bool {
        self.lease.record.as_ref().is_some_and(|record| record.phase == phase)
    }

    fn write(&mut self, lease: Lease) {
        self.lease = Lease { version: self.lease.version + 1, ..lease };
    }

    fn advance(&mut self, mut lease: Lease, phase: Phase) -> Option<()> {
        lease.record.as_mut()?.phase = phase;
        self.write(lease);
        Some(())
    }

    fn may_start(&self) -> bool {
        match self.permit {
            Some(permit) => permit.allows_start(self.now),
            None => !self.is_labeled || self.is_downgraded,
        }
    }
}

impl Fence {
    fn renew(&self, state: &mut State) {
        state.renewals += 1;
        let mut lease = Lease { renewal: state.renewals.into(), ..state.lease.clone() };
        if state.is_labeled && self.0.has(Rule::EnforcedBeforeListed) {
            state.permit.get_or_insert(Permit::provisional(TIMING, state.now));
        }
        if !state.is_labeled && !self.0.has(Rule::EnforcedUntilUnlisted) {
            state.permit = None;
        }
        if state.is_in(Phase::Fenced) && self.0.has(Rule::FenceEndsRenewals) {
            state.step = Step::Idle;
        } else {
            let pods = state.is_labeled.then(|| UID.to_owned()).into_iter().collect();
            lease.record = Some(Record {
                phase: Phase::Armed,
                pods,
                witnesses: BTreeSet::new(),
                renewal: lease.renewal,
            });
            state.step = Step::Sent(Renewal { sent: state.now, lists_pod: state.is_labeled });
        }
        state.request = Some(lease);
    }

    fn commit_renewal(&self, state: &mut State) -> Option<()> {
        let lease = state.request.take()?;
        if lease.version != state.lease.version && self.0.has(Rule::RenewalIsConditional) {
            state.step = Step::Idle;
            return Some(());
        }
        state.write(lease);
        state.seen = state.now;
        if let Step::Sent(renewal) = state.step {
            state.step = Step::Committed(renewal);
        }
        Some(())
    }

    fn continue_renewal(&self, state: &mut State) -> Option<()> {
        state.step = match state.step {
            Step::Idle | Step::Sent(_) => return None,
            Step::Committed(mut renewal) => {
                if !self.0.has(Rule::PermitCountsFromSending) {
                    renewal.sent = state.now;
                }
                let permit = state.permit.as_mut()?;
                permit.extend(TIMING, renewal.sent, state.now);
                if !renewal.lists_pod && !permit.has_expired(state.now) {
                    state.permit = None;
                    Step::Idle
                } else if permit.allows_start(state.now) {
                    Step::Idle
                } else {
                    Step::Acknowledged(renewal)
                }
            }
            Step::Acknowledged(_) if state.is_deleted && self.0.has(Rule::OwnershipIsConfirmed) => Step::Idle,
            Step::Acknowledged(renewal) => Step::FoundUndeleted(renewal),
            Step::FoundUndeleted(renewal) => {
                state.permit = Some(Permit::confirmed(TIMING, renewal.sent));
                Step::Idle
            }
        };
        Some(())
    }

    fn deliver_abandoned(&self, state: &mut State) -> Option<()> {
        match (state.abandoned.take()?, state.step) {
            (Abandoned::Request(lease), _) if lease.version == state.lease.version => {
                state.write(lease);
                state.seen = state.now;
                state.abandoned = Some(Abandoned::Acknowledgment);
            }
            (Abandoned::Acknowledgment, Step::Sent(renewal))
                if !self.0.has(Rule::AcknowledgmentCountsForItsRenewal) =>
            {
                state.step = Step::Committed(renewal);
            }
            _ => {}
        }
        Some(())
    }

    fn may_fence(&self, state: &State) -> bool {
        let Some(record @ Record { phase: Phase::Armed, .. }) = &state.lease.record else { return false };
        let timing = if self.0.has(Rule::Margin) { TIMING } else { Timing { wait: TIMING.permit, ..TIMING } };
        (record.applies_to(state.lease.renewal) || !self.0.has(Rule::RecordNamesRenewal))
            && Poll::start(state.now).allows_fencing(timing, state.seen, &record.witnesses)
    }

    fn must_delete(&self, state: &State) -> bool {
        let is_listed = state.lease.record.as_ref().is_some_and(|record| record.pods.contains(UID));
        !state.is_deleted && (is_listed || (state.is_labeled && !self.0.has(Rule::OnlyArmedPodsAreReplaced)))
    }

    fn inject(&self, state: &mut State, fault: Fault) -> Option<()> {
        state.faults += 1;
        match fault {
            Fault::Abandon => {
                state.abandoned = Some(Abandoned::Request(state.request.take()?));
                state.step = Step::Idle;
            }
            Fault::Relabel => state.is_labeled = !state.is_labeled,
            Fault::Reboot => {
                state.is_running = false;
                state.step = Step::Idle;
                let has_marker = state.permit.is_some() && self.0.has(Rule::RebootExpiresPermits);
                state.permit = has_marker.then_some(Permit::EXPIRED);
            }
            // The older worker renews before the node is fenced, and keeps the annotation that it finds.
            Fault::Downgrade if state.is_in(Phase::Armed) && !state.is_deleted => {
                state.is_downgraded = true;
                state.permit = None;
                state.step = Step::Idle;
                state.write(Lease { renewal: -1, ..state.lease.clone() });
                state.seen = state.now;
            }
            Fault::Downgrade => return None,
            Fault::ChangeLeader if self.0.has(Rule::LeaderTimesRenewalItself) => state.seen = state.now,
            // It trusts a timestamp from another host's clock.
            Fault::ChangeLeader => state.seen = Duration::ZERO,
        }
        Some(())
    }
}

impl Model for Fence {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        [true, false].map(|is_labeled| State { is_labeled, ..State::default() }).into()
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        actions.extend([Action::Tick, Action::Start, Action::Renew, Action::CommitRenewal, Action::Continue]);
        actions.extend([Action::DeliverAbandoned, Action::Fault(Fault::Abandon)]);
        actions.extend([Action::Decide, Action::CommitVerdict, Action::Delete, Action::Release]);
        actions.extend(
            [Fault::Relabel, Fault::Reboot, Fault::Downgrade, Fault::ChangeLeader].map(Action::Fault),
        );
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        match action {
            Action::Tick if state.now < END => {
                if state.permit.is_some_and(|permit| permit.has_expired(state.now)) {
                    state.is_running = false;
                }
                state.now += TICK;
            }
            Action::Start if state.may_start() || !self.0.has(Rule::StartNeedsPermit) => {
                state.is_running = true
            }
            Action::Renew if !state.is_downgraded && u64::from(state.renewals) <= self.0.terms => {
                self.renew(&mut state)
            }
            Action::CommitRenewal => self.commit_renewal(&mut state)?,
            Action::Continue => self.continue_renewal(&mut state)?,
            Action::DeliverAbandoned => self.deliver_abandoned(&mut state)?,
            Action::Decide if self.may_fence(&state) => state.verdict = Some(state.lease.clone()),
            Action::CommitVerdict => {
                let lease = state.verdict.take()?;
                if lease.version == state.lease.version || !self.0.has(Rule::FenceIsConditional) {
                    state.advance(lease, Phase::Fenced)?;
                }
            }
            Action::Delete if state.is_doomed => state.is_deleted = true,
            Action::Release
                if state.is_in(Phase::Fenced)
                    && (!state.is_doomed
                        || state.is_deleted
                        || !self.0.has(Rule::ReleaseFollowsDeletion)) =>
            {
                state.advance(state.lease.clone(), Phase::Released)?;
            }
            Action::Fault(fault) if state.faults < self.0.faults => self.inject(&mut state, fault)?,
            _ => return None,
        }
        state.is_doomed |= state.is_in(Phase::Fenced) && self.must_delete(&state);
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("a replaced pod does not run", |_, state: &State| {
                !(state.is_deleted && state.is_running)
            }),
            Property::sometimes("a worker returns after its pod was replaced", |_, state: &State| {
                state.is_deleted && state.is_in(Phase::Armed)
            }),
            Property::sometimes("a fenced pod runs to the end", |_, state: &State| {
                state.now == END && state.is_running && state.permit.is_some() && state.may_start()
            }),
        ]
    }
}
