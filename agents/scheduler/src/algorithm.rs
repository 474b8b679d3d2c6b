//! The scheduling algorithm: filter the nodes, score them, and pick the best. The upstream counterpart is
//! `pkg/scheduler/schedule_one.go`.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Bound;
use std::sync::Arc;

use client::k8s_openapi::api::core::v1::Pod;

use crate::plugins::inter_pod_affinity::Affinity;
use crate::plugins::node_fit::FilterFailure;
use crate::plugins::topology_spread::Spread;
use crate::plugins::volume_binding::ClaimUses;
use crate::plugins::{node_fit, node_volume_limits, score, topology_spread, volume_binding};
use crate::snapshot::{ClusterView, NodeView, Resources, nominated_node, priority, requests};

/// The reasons why a pod fits no node (upstream's `FitError`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unschedulable {
    /// The filter failures, by node name.
    pub failures: BTreeMap<String, Vec<FilterFailure>>,
    /// A reason that rules out every node, such as a missing claim.
    pub unready: Option<String>,
}

impl Unschedulable {
    /// Rules out every node for one reason.
    pub(crate) fn everywhere(why: String, view: &ClusterView) -> Unschedulable {
        let unresolvable = |name: &String| (name.clone(), vec![FilterFailure::unresolvable(why.clone())]);
        Unschedulable { failures: view.nodes.keys().map(unresolvable).collect(), unready: Some(why) }
    }
}

impl fmt::Display for Unschedulable {
    /// Uses upstream's format: `0/3 nodes are available: 1 node(s) were unschedulable, 2 Insufficient cpu.`
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.failures.is_empty() {
            return f.write_str("no nodes available to schedule pods");
        }
        if let Some(why) = &self.unready {
            return write!(f, "0/{} nodes are available: {why}.", self.failures.len());
        }
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for failure in self.failures.values().flatten() {
            *counts.entry(&failure.reason).or_insert(0) += 1;
        }
        let mut reasons: Vec<String> =
            counts.iter().map(|(reason, count)| format!("{count} {reason}")).collect();
        reasons.sort();
        write!(f, "0/{} nodes are available: {}.", self.failures.len(), reasons.join(", "))
    }
}

/// The filters for one pod. Cluster-wide state is computed once, not per node.
pub struct Filters<'a> {
    pub(crate) pod: &'a Pod,
    pub(crate) view: &'a ClusterView,
    requests: Resources,
    others: PreFilterState<'a>,
}

/// The cluster-wide state that the filters need.
struct PreFilterState<'a> {
    claims_held: ClaimUses,
    spread: Vec<Spread<'a>>,
    affinity: Affinity<'a>,
}

impl<'a> PreFilterState<'a> {
    /// Computes the state from the pods on `nodes`.
    fn new(pod: &'a Pod, view: &'a ClusterView, nodes: &[&'a NodeView]) -> PreFilterState<'a> {
        PreFilterState {
            claims_held: volume_binding::conflicting_claims(pod, nodes, view),
            spread: topology_spread::constraints(pod, "DoNotSchedule", nodes),
            affinity: Affinity::new(pod, nodes, view),
        }
    }

    /// Returns the state for filtering `changed`, which replaces the node of the same name. Preemption needs it for every
    /// candidate victim, so this reads only that node's pods, as upstream's `AddPod` and `RemovePod` do.
    fn updated(&self, pod: &'a Pod, view: &'a ClusterView, changed: &'a NodeView) -> PreFilterState<'a> {
        let original = changed.node.metadata.name.as_ref().and_then(|name| view.nodes.get(name));
        let before = PreFilterState::new(pod, view, original.map(Arc::as_ref).as_slice());
        let mut after = PreFilterState::new(pod, view, &[changed]);
        for (name, uses) in &mut after.claims_held {
            *uses += self.claims_held[name] - before.claims_held[name];
        }
        let spreads = self.spread.iter().zip(&before.spread).zip(&after.spread);
        PreFilterState {
            spread: spreads.map(|((all, before), after)| all.updated(changed, before, after)).collect(),
            affinity: self.affinity.updated(changed, &before.affinity, &after.affinity),
            claims_held: after.claims_held,
        }
    }
}

impl<'a> Filters<'a> {
    /// Prepares the filters for `pod`.
    pub fn new(pod: &'a Pod, view: &'a ClusterView) -> Filters<'a> {
        let others = PreFilterState::new(pod, view, &view.influencing(pod));
        Filters { pod, view, requests: requests(pod), others }
    }

    /// Returns why the pod does not fit `node`; empty if it fits.
    ///
    /// Nominated pods of equal or higher priority count as running on the node. The pod must also fit without
    /// them, because they may end up elsewhere and so cannot satisfy its affinity.
    pub fn failures(&self, node: &NodeView) -> Vec<FilterFailure> {
        self.with_nominated(node, false)
    }

    /// Like [`Filters::failures`], but for a hypothetical state of a node.
    pub fn failures_if(&self, changed: &NodeView) -> Vec<FilterFailure> {
        self.with_nominated(changed, true)
    }

    fn with_nominated(&self, node: &NodeView, is_changed: bool) -> Vec<FilterFailure> {
        let takes_precedence = |other: &&Arc<Pod>| {
            priority(other) >= priority(self.pod) && other.metadata.uid != self.pod.metadata.uid
        };
        let first: Vec<Arc<Pod>> = node.nominated.iter().filter(takes_precedence).cloned().collect();
        if !first.is_empty() {
            let failures = self.filter(&node.with(first), true);
            if !failures.is_empty() {
                return failures;
            }
        }
        self.filter(node, is_changed)
    }

    fn filter(&self, node: &NodeView, is_changed: bool) -> Vec<FilterFailure> {
        let devices = self.view.devices.as_deref();
        let reduced = devices.map(|devices| devices.requests_on(node, self.requests.clone()));
        let alone = node_fit::failures(self.pod, reduced.as_ref().unwrap_or(&self.requests), node);
        if !alone.is_empty() {
            return alone;
        }
        let changed = is_changed.then(|| self.others.updated(self.pod, self.view, node));
        let others = changed.as_ref().unwrap_or(&self.others);
        volume_binding::failure(self.pod, node, self.view, &others.claims_held)
            .or_else(|| {
                node_volume_limits::failure(self.pod, node, self.view.volumes.attachments.as_deref()?)
            })
            .or_else(|| topology_spread::failure(&others.spread, node))
            .or_else(|| others.affinity.failure(node))
            .or_else(|| devices?.failure(node).map(FilterFailure::unresolvable))
            .into_iter()
            .collect()
    }
}

/// The state that gives all nodes an equal chance over successive attempts.
#[derive(Debug, Default)]
pub struct Rotation {
    /// The node at which the last search stopped early. The next one starts after it.
    last_examined: String,
    /// Picks among equal scores.
    tie_break: usize,
}

/// Returns the number of feasible nodes at which a search stops. This is upstream's default for
/// `percentageOfNodesToScore`: from half of a small cluster down to 5% of a large one, and at least 100.
fn feasible_nodes_wanted(nodes: usize) -> usize {
    (nodes * 50_usize.saturating_sub(nodes / 125).max(5) / 100).max(100)
}

/// Selects a node for `pod`: its nominated node if that fits, otherwise the highest-scoring one of a sample of
/// the feasible nodes. A pod is unschedulable only if no node at all fits.
pub fn schedule(pod: &Pod, view: &ClusterView, rotation: &mut Rotation) -> Result<String, Unschedulable> {
    if let Some(why) = view.volumes.unready(pod) {
        return Err(Unschedulable::everywhere(why, view));
    }
    let filters = Filters::new(pod, view);
    let nominated = nominated_node(pod).and_then(|name| view.nodes.get_key_value(name));
    if let Some((name, _)) = nominated.filter(|(_, node)| filters.failures(node).is_empty()) {
        return Ok(name.clone());
    }
    let (mut rejected, mut fitting) = (Vec::new(), Vec::new());
    let wanted = feasible_nodes_wanted(view.nodes.len());
    let last = rotation.last_examined.as_str();
    let ranges = [(Bound::Excluded(last), Bound::Unbounded), (Bound::Unbounded, Bound::Included(last))];
    for (name, node) in ranges.map(|range| view.nodes.range::<str, _>(range)).into_iter().flatten() {
        let failures = filters.failures(node);
        if !failures.is_empty() {
            rejected.push((name, failures));
            continue;
        }
        fitting.push((name, node.as_ref()));
        if fitting.len() == wanted {
            rotation.last_examined.clone_from(name);
            break;
        }
    }
    if let Some(why) = view.devices.as_ref().and_then(|devices| devices.selector_error()) {
        return Err(Unschedulable::everywhere(why, view));
    }
    let (names, nodes): (Vec<&String>, Vec<&NodeView>) = fitting.into_iter().unzip();
    let scores = score::scores(pod, &nodes, view);
    let Some(best) = scores.iter().max() else {
        let failures = rejected.into_iter().map(|(name, failures)| (name.clone(), failures)).collect();
        return Err(Unschedulable { failures, unready: None });
    };
    let winners: Vec<&String> =
        names.into_iter().zip(&scores).filter(|(_, score)| *score == best).map(|(name, _)| name).collect();
    let chosen = winners[rotation.tie_break % winners.len()];
    rotation.tie_break = rotation.tie_break.wrapping_add(1);
    Ok(chosen.clone())
}

#[cfg(test)]
mod tests;
