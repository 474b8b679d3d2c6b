//! Topology spread constraints: Pods of a group evenly over zones, hosts, or any other label.

use client::k8s_openapi::api::core::v1::{Pod, TopologySpreadConstraint};
use client::kube::ResourceExt;

use crate::affinity::{Domains, domain, selects};
use crate::fit::{Misfit, is_tolerated, term_matches};
use crate::view::{NodeView, controller};

/// Whether a node counts for a constraint: by default those that the Pod's node affinity allows,
/// whatever their taints (`nodeAffinityPolicy: Honor`, `nodeTaintsPolicy: Ignore`).
fn counts(constraint: &TopologySpreadConstraint, pod: &Pod, node: &NodeView) -> bool {
    let Some(spec) = &pod.spec else { return true };
    let labels = node.node.labels();
    let honors_affinity = constraint.node_affinity_policy.as_deref() != Some("Ignore");
    let selected = spec.node_selector.iter().flatten().all(|(key, value)| labels.get(key) == Some(value));
    let required = spec.affinity.as_ref().and_then(|a| a.node_affinity.as_ref());
    let required = required.and_then(|a| a.required_during_scheduling_ignored_during_execution.as_ref());
    let allowed = required.is_none_or(|r| r.node_selector_terms.iter().any(|term| term_matches(term, node)));
    let honors_taints = constraint.node_taints_policy.as_deref() == Some("Honor");
    let taints = node.node.spec.as_ref().and_then(|spec| spec.taints.as_ref());
    let tolerated = taints
        .into_iter()
        .flatten()
        .filter(|taint| taint.effect != "PreferNoSchedule")
        .all(|taint| is_tolerated(taint, spec));
    (!honors_affinity || (selected && allowed)) && (!honors_taints || tolerated)
}

/// A constraint of a Pod, with what was counted for it once for all nodes.
pub struct Spread<'a> {
    constraint: &'a TopologySpreadConstraint,
    /// How many Pods of the group each domain holds.
    domains: Domains<'a>,
    /// How many the emptiest domain holds; none if there are too few domains.
    least: i64,
    /// Whether the Pod is itself of the group.
    is_in_group: bool,
}

/// The constraints of a Pod that have this `whenUnsatisfiable`. Only nodes count that have the labels of all of them.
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
                let matching = node.pods.iter().filter(|other| in_group(constraint, pod, other)).count();
                *domains.entry(domain).or_insert(0) += i64::try_from(matching).unwrap_or(i64::MAX);
            }
        }
        let is_enough =
            constraint.min_domains.is_none_or(|min| domains.len() >= usize::try_from(min).unwrap_or(0));
        let least = if is_enough { domains.values().min().copied().unwrap_or(0) } else { 0 };
        Spread { constraint, domains, least, is_in_group: in_group(constraint, pod, pod) }
    }

    /// How many Pods of the group the node's domain holds; `None` if the node is in none.
    fn around(&self, node: &NodeView) -> Option<i64> {
        let domain = domain(node, &self.constraint.topology_key)?;
        Some(self.domains.get(&domain).copied().unwrap_or(0))
    }
}

fn in_group(constraint: &TopologySpreadConstraint, pod: &Pod, other: &Pod) -> bool {
    let same =
        |key: &String| pod.labels().get(key).is_none_or(|value| other.labels().get(key) == Some(value));
    pod.metadata.namespace == other.metadata.namespace
        && other.metadata.deletion_timestamp.is_none()
        && selects(constraint.label_selector.as_ref(), other.labels())
        && constraint.match_label_keys.iter().flatten().all(same)
}

/// Why the node does not do for the hard constraints, if it does not.
///
/// Example: maxSkew 1 over zones with 2, 1 and 1 Pods: the first zone would be 2 ahead, so that the
/// Pod may go to the second or third only.
pub fn misfit(hard: &[Spread<'_>], node: &NodeView) -> Option<Misfit> {
    for spread in hard {
        let Some(there) = spread.around(node) else {
            return Some(Misfit::lasting(
                "node(s) didn't match pod topology spread constraints (missing required label)",
            ));
        };
        let skew = there + i64::from(spread.is_in_group) - spread.least;
        if skew > i64::from(spread.constraint.max_skew) {
            return Some(Misfit::passing("node(s) didn't match pod topology spread constraints"));
        }
    }
    None
}

/// How crowded the node's domains are for the soft constraints; lower is better. Pods without
/// constraints of their own spread over hosts with those of the same owner.
pub fn crowding(pod: &Pod, soft: &[Spread<'_>], node: &NodeView) -> i64 {
    if pod.spec.as_ref().is_some_and(|spec| spec.topology_spread_constraints.is_some()) {
        // A node that lacks a label is worse than the most crowded one, or it would seem empty for ever.
        let worst = || 1 + soft.iter().filter_map(|spread| spread.domains.values().max()).sum::<i64>();
        return soft.iter().map(|spread| spread.around(node)).sum::<Option<i64>>().unwrap_or_else(worst);
    }
    controller(pod).and_then(|uid| node.controlled.get(uid)).copied().unwrap_or(0)
}
