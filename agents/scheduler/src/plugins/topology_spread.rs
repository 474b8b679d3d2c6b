//! Topology spread constraints. The upstream counterpart is the `PodTopologySpread` plugin.

use client::k8s_openapi::api::core::v1::{Pod, TopologySpreadConstraint};
use client::kube::ResourceExt;
use client::label_selector::selects;
use client::node_fit::is_selected;

use crate::plugins::inter_pod_affinity::{Domains, domain, recount};
use crate::plugins::node_fit::{FilterFailure, untolerated};
use crate::pod_info::Selectable;
use crate::snapshot::{NodeView, controller};

/// Returns whether a node is eligible under the constraint's node inclusion policies, which default to
/// `nodeAffinityPolicy: Honor` and `nodeTaintsPolicy: Ignore`.
fn counts(constraint: &TopologySpreadConstraint, pod: &Pod, node: &NodeView) -> bool {
    let Some(spec) = &pod.spec else { return true };
    let honors_affinity = constraint.node_affinity_policy.as_deref() != Some("Ignore");
    let honors_taints = constraint.node_taints_policy.as_deref() == Some("Honor");
    let tolerated = untolerated(spec, node).all(|taint| taint.effect == "PreferNoSchedule");
    (!honors_affinity || is_selected(spec, &node.node)) && (!honors_taints || tolerated)
}

/// A constraint and its precomputed pod counts.
pub struct Spread<'a> {
    constraint: &'a TopologySpreadConstraint,
    /// The number of matching pods per domain.
    domains: Domains<'a>,
    /// The global minimum, or 0 if there are fewer than `minDomains` domains.
    least: i64,
    /// The minimum without one domain that has the global minimum, or 0 if there are fewer than `minDomains` domains.
    second_least: i64,
    /// Whether the incoming pod matches the constraint's selector.
    is_in_group: bool,
}

/// Returns the pod's constraints with the given `whenUnsatisfiable`. Only nodes that have all their topology
/// keys are counted.
pub fn constraints<'a>(pod: &'a Pod, when: &str, nodes: &[&'a NodeView]) -> Vec<Spread<'a>> {
    let all = pod.spec.as_ref().and_then(|spec| spec.topology_spread_constraints.as_deref());
    let all = all.unwrap_or_default().iter().filter(|constraint| constraint.when_unsatisfiable == when);
    let is_labelled =
        |node: &&NodeView| all.clone().all(|constraint| domain(node, &constraint.topology_key).is_some());
    let nodes: Vec<&NodeView> = nodes.iter().copied().filter(is_labelled).collect();
    all.map(|constraint| Spread::new(constraint, pod, &nodes)).collect()
}

impl<'a> Spread<'a> {
    fn new(constraint: &'a TopologySpreadConstraint, pod: &Pod, nodes: &[&'a NodeView]) -> Spread<'a> {
        let mut domains = Domains::new();
        for &node in nodes {
            let Some(domain) = domain(node, &constraint.topology_key) else { continue };
            if counts(constraint, pod, node) {
                let matching =
                    node.pods.iter().filter(|other| in_group(constraint, pod, other.selectable())).count();
                *domains.entry(domain).or_insert(0) += i64::try_from(matching).unwrap_or(i64::MAX);
            }
        }
        let is_enough =
            constraint.min_domains.is_none_or(|min| domains.len() >= usize::try_from(min).unwrap_or(0));
        let mut ascending: Vec<i64> =
            if is_enough { domains.values().copied().collect() } else { vec![0, 0] };
        ascending.sort_unstable();
        let least = ascending.first().copied().unwrap_or(0);
        let second_least = ascending.get(1).copied().unwrap_or(i64::MAX);
        let is_in_group = in_group(constraint, pod, Selectable::of(pod));
        Spread { constraint, domains, least, second_least, is_in_group }
    }

    /// Returns the counts for filtering `node` alone, after replacing its part `before` by `after`.
    pub fn updated(&self, node: &'a NodeView, before: &Spread<'a>, after: &Spread<'a>) -> Spread<'a> {
        let domains = recount(node, [self, before, after].map(|spread| &spread.domains));
        let elsewhere = if self.around(node) == Some(self.least) { self.second_least } else { self.least };
        let least = domains.values().next().map_or(self.least, |own| elsewhere.min(*own));
        Spread { domains, least, ..*self }
    }

    /// Returns the number of matching pods in the node's domain, or `None` if the node lacks the topology
    /// key.
    fn around(&self, node: &NodeView) -> Option<i64> {
        let domain = domain(node, &self.constraint.topology_key)?;
        Some(self.domains.get(&domain).copied().unwrap_or(0))
    }
}

fn in_group(constraint: &TopologySpreadConstraint, pod: &Pod, other: Selectable<'_>) -> bool {
    let same = |key: &String| pod.labels().get(key).is_none_or(|value| other.labels.get(key) == Some(value));
    Selectable::of(pod).namespace == other.namespace
        && !other.is_terminating
        && selects(constraint.label_selector.as_ref(), other.labels)
        && constraint.match_label_keys.iter().flatten().all(same)
}

/// Returns why `node` violates the hard constraints, if it does.
///
/// For example, with `maxSkew: 1` and zones that hold 2, 1 and 1 pods, the first zone would reach a skew of
/// 2, so only the other two are feasible.
pub fn failure(hard: &[Spread<'_>], node: &NodeView) -> Option<FilterFailure> {
    for spread in hard {
        let Some(domain_count) = spread.around(node) else {
            return Some(FilterFailure::unresolvable(
                "node(s) didn't match pod topology spread constraints (missing required label)",
            ));
        };
        let skew = domain_count + i64::from(spread.is_in_group) - spread.least;
        if skew > i64::from(spread.constraint.max_skew) {
            return Some(FilterFailure::resolvable("node(s) didn't match pod topology spread constraints"));
        }
    }
    None
}

/// Returns the number of matching pods in the node's domains under the soft constraints; lower is better. A
/// pod without constraints is spread across hosts by its controller.
pub fn crowding(pod: &Pod, soft: &[Spread<'_>], node: &NodeView) -> i64 {
    if pod.spec.as_ref().is_some_and(|spec| spec.topology_spread_constraints.is_some()) {
        // Rank a node without the topology key last, or it would always appear empty.
        let worst = || 1 + soft.iter().filter_map(|spread| spread.domains.values().max()).sum::<i64>();
        return soft.iter().map(|spread| spread.around(node)).sum::<Option<i64>>().unwrap_or_else(worst);
    }
    controller(pod).and_then(|uid| node.controlled.get(uid)).copied().unwrap_or(0)
}
