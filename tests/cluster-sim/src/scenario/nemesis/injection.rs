//! One fault in progress: its choice of victims, and its entry in the history.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use checker::Fault;
use fastrand::Rng;
use testbed::Link;
use tokio::time::sleep;

use crate::node::Node;
use crate::scenario::context::Context;
use crate::scenario::plan::{PlannedFault, pick};
use crate::scenario::workload::FENCED;
use crate::world::net;

/// How long `xebec status` may stay healthy without a master, a worker that has fenced pods, and any other worker. The
/// last two follow from the fence's 21 s and the nodes' grace period of 50 s.
pub(in crate::scenario) const MASTER_UNNOTICED_MAX: Duration = Duration::from_secs(10);
const FENCED_WORKER_UNNOTICED_MAX: Duration = Duration::from_secs(30);
const WORKER_UNNOTICED_MAX: Duration = Duration::from_secs(60);

/// What overlapping faults must know of each other, by the number of the fault.
#[derive(Default)]
pub(super) struct Shared {
    claims: RefCell<BTreeMap<usize, Vec<usize>>>,
    cuts: RefCell<BTreeMap<usize, Vec<Link>>>,
}

/// A fault in progress. Dropping it ends it.
pub(super) struct Injection<'a> {
    pub(super) context: &'a Context,
    pub(super) random: Rng,
    pub(super) duration: Duration,
    planned: &'a PlannedFault,
    shared: &'a Shared,
    /// The fault's index in the history, once it has begun.
    entry: Option<usize>,
    /// Set if `xebec status` must notice the fault.
    unnoticed_max: Option<Duration>,
}

impl<'a> Injection<'a> {
    pub(super) fn new(context: &'a Context, shared: &'a Shared, planned: &'a PlannedFault) -> Injection<'a> {
        let (random, duration) = (Rng::with_seed(planned.seed), planned.duration);
        Injection { context, random, duration, planned, shared, entry: None, unnoticed_max: None }
    }

    pub(super) fn milliseconds(&mut self, range: Range<u64>) -> Duration {
        Duration::from_millis(self.random.u64(range))
    }

    pub(super) fn holder(&self) -> Arc<Node> {
        self.context.cluster.node(self.context.likely_holder())
    }

    /// Chooses a master, and usually the holder.
    pub(super) fn master(&mut self) -> Arc<Node> {
        let any = pick(&mut self.random, &self.context.cluster.masters());
        if self.random.bool() { self.holder() } else { any }
    }

    pub(super) fn worker(&mut self) -> Arc<Node> {
        pick(&mut self.random, &self.context.cluster.workers())
    }

    pub(super) fn node(&mut self) -> Arc<Node> {
        if self.random.bool() { self.master() } else { self.worker() }
    }

    /// Reserves the processes of `nodes`, or returns `false` if another fault has one of them. Two faults would undo each
    /// other, or stop both a worker and its fence enforcer, which CONSISTENCY.md rules out.
    pub(super) fn claim(&self, nodes: &[Arc<Node>]) -> bool {
        let mut claims = self.shared.claims.borrow_mut();
        let wanted = indexes(nodes);
        let is_free = !claims.values().flatten().any(|index| wanted.contains(index));
        if is_free {
            claims.insert(self.planned.number, wanted);
        }
        is_free
    }

    /// Replaces the links that this fault cuts.
    pub(super) fn cut(&self, links: Vec<Link>) {
        let mut cuts = self.shared.cuts.borrow_mut();
        cuts.insert(self.planned.number, links);
        net::partition(&cuts.values().flatten().copied().collect::<Vec<_>>());
    }

    /// Requires `xebec status` to notice that `nodes` are out of action.
    pub(super) fn expect_notice(&mut self, nodes: &[Arc<Node>]) {
        let limit = |node: &Arc<Node>| match node.machine() {
            None => MASTER_UNNOTICED_MAX,
            Some(_) if runs_fenced_pod(node) => FENCED_WORKER_UNNOTICED_MAX,
            Some(_) => WORKER_UNNOTICED_MAX,
        };
        self.unnoticed_max = nodes.iter().map(limit).min();
    }

    /// Records the fault as `action`, followed by the names of `victims`.
    pub(super) fn begin(&mut self, action: &str, victims: &[Arc<Node>]) {
        let names: Vec<&str> = victims.iter().map(|node| node.host.name()).collect();
        let description = format!("#{} {action} {}", self.planned.number, names.join(", "));
        let mut fault = Fault { nemesis: self.planned.kind.name(), description, ..Fault::default() };
        for node in victims {
            match node.machine() {
                Some(_) => fault.workers.push(node.name.clone()),
                None => fault.members.push(node.host.index() as u64 + 1),
            }
            if node.is_held_down() {
                fault.down.push(node.name.clone());
            }
        }
        let nodes = self.context.cluster.nodes();
        for (from, to) in self.shared.cuts.borrow().get(&self.planned.number).into_iter().flatten() {
            if let (Some(from), Some(to)) = (nodes.get(*from), nodes.get(*to)) {
                fault.cut.push((from.host.name().to_owned(), to.host.name().to_owned()));
            }
        }
        self.entry = Some(self.context.recorder.begin_fault_because(fault, ""));
    }

    /// Records the fault, and waits for its duration.
    pub(super) async fn last(&mut self, action: &str, victims: &[Arc<Node>]) {
        self.begin(action, victims);
        sleep(self.duration).await;
    }

    /// Ends the fault's entry, its claim and its cuts.
    pub(super) fn end(&mut self) {
        self.shared.claims.borrow_mut().remove(&self.planned.number);
        self.cut(Vec::new());
        let Some(entry) = self.entry.take() else { return };
        let Context { recorder, cluster, .. } = self.context;
        recorder.end_fault(entry);
        let Fault { description, from, members, workers, .. } = recorder.history().faults[entry].clone();
        recorder.note(format!("over: {description}"));
        // A clone may stand in for a worker that is out of action.
        let is_cloned = |node: &Arc<Node>| workers.contains(&node.name) && node.host.name() != node.name;
        if let Some(limit) = self.unnoticed_max
            && (!members.is_empty() || !cluster.nodes().iter().any(is_cloned))
        {
            self.context.record_outage(&description, from, limit);
        }
    }
}

impl Drop for Injection<'_> {
    fn drop(&mut self) {
        self.end();
    }
}

pub(super) fn runs_fenced_pod(node: &Node) -> bool {
    let mut runs = node.machine().into_iter().flat_map(|machine| machine.runs());
    runs.any(|run| run.ended.is_none() && run.pod.starts_with(FENCED))
}

pub(super) fn indexes(nodes: &[Arc<Node>]) -> Vec<usize> {
    nodes.iter().map(|node| node.host.index()).collect()
}
