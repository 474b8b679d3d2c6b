//! A worker without fenced pods is cloned, so either copy can take its unarmed Lease at once. A fenced pod is then bound to
//! the node, and deleted with a grace period. Either copy may stand still for any time, and its writes may arrive late.
//!
//! The masters always have a quorum here. The model `clones` covers promises, and copies of a running machine.

use std::time::Duration;

use fencing::{Holder, Permit, Right, Tenure, Timing};
use stateright::{Model, Property};

use crate::{Bounds, Rule};

const TICK: Duration = Duration::from_secs(1);
/// The model `fence` covers the margin, so there is none here.
const TIMING: Timing = Timing { permit: Duration::from_secs(2), wait: Duration::from_secs(2) };
/// Leaves time for a takeover, and for a pod to run after it.
const END: Duration = Duration::from_secs(3);

pub(crate) struct Endings(pub(crate) Bounds);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct State {
    now: Duration,
    renewals: u64,
    lease: Holder,
    is_armed: bool,
    committed_at: Duration,
    pod: Pod,
    /// The original and its clone.
    hosts: [Host; 2],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Pod {
    Live,
    Terminating,
    /// It has a terminal phase or is gone, so its replacement may run.
    Ended,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Host {
    tenure: Tenure,
    renewal: Option<Renewal>,
    /// When the latest acknowledged renewal was sent, if it listed the pod.
    listed_at: Option<Duration>,
    permit: Option<Permit>,
    has_container: bool,
    ending: Ending,
}

/// How far a host has come in reporting the pod's end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Ending {
    #[default]
    NotWanted,
    AwaitsRenewal,
    Sent,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Renewal {
    /// The sequence number of the Lease on which the write is conditional.
    replaces: u64,
    holder: Holder,
    lists_pod: bool,
    /// Whether the host already wanted to end the pod when it sent this.
    is_awaited: bool,
    is_committed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Action {
    Tick,
    Delete,
    Renew { host: usize, lists_pod: bool },
    Commit(usize),
    Acknowledge(usize),
    Start(usize),
    Stop(usize),
    WantEnd(usize),
    End(usize),
}

impl Host {
    fn has_permit(&self, now: Duration) -> bool {
        self.permit.is_some_and(|permit| permit.allows_start(now))
    }

    fn runs_pod(&self, now: Duration) -> bool {
        self.has_container && self.has_permit(now)
    }

    fn acknowledge(&mut self, now: Duration) -> Option<()> {
        let renewal = self.renewal.take_if(|renewal| renewal.is_committed)?;
        if self.tenure.acknowledge(TIMING, &renewal.holder, now) {
            self.listed_at = renewal.lists_pod.then_some(renewal.holder.sent);
            if let (Some(permit), Some(sent)) = (&mut self.permit, self.listed_at) {
                permit.extend(TIMING, sent, now);
            }
            if renewal.is_awaited {
                self.ending = Ending::Sent;
            }
        }
        Some(())
    }
}

impl State {
    fn renew(&mut self, index: usize, lists_pod: bool) {
        let (now, host) = (self.now, &mut self.hosts[index]);
        let right = host.tenure.right(Some(&self.lease), self.is_armed, now);
        if matches!(right, Right::Take | Right::Wait) {
            (host.permit, host.listed_at) = (None, None);
        }
        if right == Right::Wait {
            host.tenure.give_up();
        }
        let may_renew = match right {
            Right::Renew | Right::Take => true,
            Right::Resume => host.tenure.may_resume(TIMING, &self.lease, now),
            Right::Wait => TIMING.is_overdue(self.committed_at, now),
        };
        if may_renew {
            self.renewals += 1;
            host.renewal = Some(Renewal {
                replaces: self.lease.sequence,
                holder: host.tenure.propose(Some(&self.lease), now, self.renewals, String::new(), 0),
                lists_pod,
                is_awaited: host.ending == Ending::AwaitsRenewal,
                is_committed: false,
            });
        }
    }

    fn commit(&mut self, index: usize) -> Option<()> {
        let renewal = self.hosts[index].renewal.as_mut()?;
        if renewal.replaces != self.lease.sequence {
            return None;
        }
        renewal.is_committed = true;
        (self.lease, self.is_armed, self.committed_at) =
            (renewal.holder.clone(), renewal.lists_pod, self.now);
        Some(())
    }
}

impl Endings {
    fn may_end_at_once(&self, host: &Host, now: Duration) -> bool {
        if !self.0.has(Rule::EndNeedsPermitOrRenewal) {
            host.tenure.has_held()
        } else if !self.0.has(Rule::RenewalFollowsDecision) {
            !host.tenure.has_lapsed(now)
        } else {
            host.has_permit(now)
        }
    }
}

impl Model for Endings {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let now = Duration::ZERO;
        let mut original = Host::default();
        let lease = original.tenure.propose(None, now, 0, String::new(), 0);
        original.tenure.acknowledge(TIMING, &lease, now);
        let hosts = [original, Host::default()];
        vec![State { now, renewals: 0, lease, is_armed: false, committed_at: now, pod: Pod::Live, hosts }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.now < END {
            actions.push(Action::Tick);
        }
        if state.pod == Pod::Live {
            actions.push(Action::Delete);
        }
        for (index, host) in state.hosts.iter().enumerate() {
            if state.renewals <= self.0.terms {
                actions.push(Action::Renew { host: index, lists_pod: true });
                // A host without a permit may not have seen the pod yet.
                if !host.has_permit(state.now) && host.listed_at.is_none() {
                    actions.push(Action::Renew { host: index, lists_pod: false });
                }
            }
            actions.extend([Action::Commit(index), Action::Acknowledge(index), Action::Stop(index)]);
            let is_idle = !host.runs_pod(state.now);
            match (state.pod, host.ending) {
                (Pod::Live, _) => actions.push(Action::Start(index)),
                (Pod::Terminating, Ending::NotWanted) if is_idle => actions.push(Action::WantEnd(index)),
                (Pod::Terminating, Ending::Sent) => actions.push(Action::End(index)),
                _ => {}
            }
        }
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        let now = state.now;
        match action {
            Action::Tick => state.now += TICK,
            Action::Delete => state.pod = Pod::Terminating,
            Action::Renew { host, lists_pod } => state.renew(host, lists_pod),
            Action::Commit(host) => state.commit(host)?,
            Action::Acknowledge(host) => state.hosts[host].acknowledge(now)?,
            Action::Start(host) => {
                let host = &mut state.hosts[host];
                host.permit = Some(Permit::confirmed(TIMING, host.listed_at?));
                host.has_container = true;
            }
            Action::Stop(host) => state.hosts[host].has_container = false,
            Action::WantEnd(host) => {
                let host = &mut state.hosts[host];
                host.ending =
                    if self.may_end_at_once(host, now) { Ending::Sent } else { Ending::AwaitsRenewal };
            }
            Action::End(_) => state.pod = Pod::Ended,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("a pod that has ended runs nowhere", |_, state: &State| {
                state.pod != Pod::Ended || !state.hosts.iter().any(|host| host.runs_pod(state.now))
            }),
            Property::sometimes("the original ends a pod that ran on its clone", |_, state: &State| {
                state.hosts[0].ending == Ending::Sent && state.hosts[1].has_container
            }),
            Property::sometimes("a pod ends without a permit", |_, state: &State| {
                state.pod == Pod::Ended && state.hosts.iter().all(|host| host.permit.is_none())
            }),
        ]
    }
}
