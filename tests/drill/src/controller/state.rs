//! What the proxy, the nemesis and the steps of one run share, and the decision when a planned fault begins.

use std::collections::BTreeMap;

use checker::controllers::{Request, Trace};
use tokio_util::sync::CancellationToken;

use super::plan::{Action, Fault};
use crate::recorder::Recorder;

/// A fault that outlasts a request.
#[derive(Clone)]
pub(super) struct Lasting {
    pub(super) fault: Fault,
    /// Its index in the history.
    pub(super) index: usize,
    /// Canceled when the request that triggered it has come as far as it may.
    pub(super) ready: CancellationToken,
    /// Canceled when that request may go on.
    pub(super) release: CancellationToken,
    /// The last step that may begin during it.
    pub(super) last_step: usize,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) trace: Trace,
    /// The faults that have not begun, each with the number of requests that it has let pass.
    pending: Vec<(Fault, usize)>,
    pub(super) injected: Vec<Fault>,
    /// The faults whose request came during another fault. They stay pending, and may still hit a later request.
    pub(super) skipped: Vec<Fault>,
    pub(super) lasting: Option<Lasting>,
    /// The number of steps that have begun.
    pub(super) step: usize,
    /// The bearer token of each replica so far. Their number is that of the newest replica.
    pub(super) tokens: Vec<String>,
    /// The replica that last wrote a Lease.
    pub(super) leader: Option<usize>,
    /// The time of the last request, response or watch event.
    pub(super) active_at: u64,
    /// The time at which the last fault ended.
    pub(super) healed_at: u64,
    /// The controller's writes since the last step or fault.
    pub(super) recent_writes: usize,
    /// The revision before which the watches of a resource, or of all if it is empty, have expired.
    pub(super) compacted: BTreeMap<String, u64>,
    /// The revision of the member that the controller is connected to, while that lags.
    pub(super) lag: Option<u64>,
}

impl State {
    pub(super) fn new(faults: &[Fault]) -> State {
        State { pending: faults.iter().map(|fault| (fault.clone(), 0)).collect(), ..State::default() }
    }

    /// Begins the fault that is due at `request`, if any.
    pub(super) fn trigger_at(&mut self, request: &mut Request, recorder: &Recorder) -> Option<Action> {
        let can_last = self.lasting.is_none() && request.replica == self.tokens.len();
        let mut due = None;
        for (index, (fault, passed)) in self.pending.iter_mut().enumerate() {
            if fault.matches(request) {
                *passed += 1;
                let may_begin = due.is_none() && (can_last || !fault.nemesis().is_lasting());
                if *passed > fault.skip && may_begin {
                    due = Some(index);
                } else if *passed == fault.skip + 1 {
                    self.skipped.push(fault.clone());
                }
            }
        }
        let (fault, _) = self.pending.remove(due?);
        request.fault = Some(fault.describe("this request"));
        self.begin(&fault, &format!("`{} {}`", request.verb, request.target), recorder);
        Some(fault.action)
    }

    /// Begins a fault that is due before `step`, unless another one lasts.
    pub(super) fn trigger_before(
        &mut self,
        step: usize,
        is_watched: impl Fn(&str) -> bool,
        recorder: &Recorder,
    ) {
        let is_due = |fault: &Fault| {
            fault.action.precedes_step()
                && fault.step <= step
                && (fault.resource.is_empty() || is_watched(&fault.resource))
        };
        if self.lasting.is_none()
            && let Some(index) = self.pending.iter().position(|(fault, _)| is_due(fault))
        {
            // A replay without the faults that delayed this one must begin it at the same step.
            let (mut fault, _) = self.pending.remove(index);
            fault.step = step;
            self.begin(
                &fault,
                if fault.resource.is_empty() { "all resources" } else { &fault.resource },
                recorder,
            );
        }
    }

    fn begin(&mut self, fault: &Fault, subject: &str, recorder: &Recorder) {
        let entry = checker::Fault {
            nemesis: fault.nemesis().name().to_owned(),
            description: fault.describe(subject),
            ..checker::Fault::default()
        };
        let index = recorder.begin_fault_because(entry, fault.action.cause());
        self.injected.push(fault.clone());
        self.healed_at = recorder.now();
        if fault.nemesis().is_lasting() {
            let (ready, release) = (CancellationToken::new(), CancellationToken::new());
            if fault.action != Action::Kill {
                ready.cancel();
            }
            self.lasting = Some(Lasting { fault: fault.clone(), index, ready, release, last_step: 0 });
        }
    }

    /// Ends the lasting fault.
    pub(super) fn heal(&mut self, recorder: &Recorder) {
        if let Some(lasting) = self.lasting.take() {
            recorder.end_fault(lasting.index);
            self.healed_at = recorder.now();
            self.recent_writes = 0;
        }
    }
}
