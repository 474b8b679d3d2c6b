//! Preemption: selects lower-priority pods to evict so that a pod fits. The upstream counterpart is the
//! `DefaultPreemption` plugin.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use client::k8s_openapi::api::core::v1::Pod;
use client::k8s_openapi::api::policy::v1::PodDisruptionBudget;
use client::kube::ResourceExt;
use client::label_selector;
use jiff::Timestamp;

use crate::algorithm::{Filters, Unschedulable};
use crate::plugins::node_fit::FilterFailure;
use crate::pod_info::PodInfo;
use crate::snapshot::{ClusterView, nominated_node, priority};

/// The reason of a victim's `DisruptionTarget` condition.
pub const PREEMPTED: &str = "PreemptionByScheduler";

/// A candidate node and its victims.
#[derive(Clone, Debug)]
pub struct Preemption {
    /// The node to nominate.
    pub node: String,
    /// The pods to evict, most important first.
    pub victims: Vec<Arc<Pod>>,
    /// The number of victims whose eviction violates a PodDisruptionBudget.
    pub violations: usize,
    /// Lower-priority pods that lose their nomination to the node.
    pub displaced: Vec<Arc<Pod>>,
}

/// The reason why no preemption takes place.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoPreemption {
    /// The pod is not eligible to preempt.
    #[error("{0}")]
    NotEligible(&'static str),
    /// Preemption would not help on any node.
    #[error("{0}")]
    NotHelpful(Unschedulable),
}

/// Returns the cheapest preemption that makes `pod` fit. As upstream, candidates are ranked by fewest PDB
/// violations, lowest top victim priority, lowest priority sum, fewest victims, and finally the latest start
/// time of the top victim.
pub fn preemption(
    pod: &Pod,
    view: &ClusterView,
    why: &Unschedulable,
    budgets: &[Arc<PodDisruptionBudget>],
) -> Result<Preemption, NoPreemption> {
    if let Some(reason) = ineligible(pod, view, why) {
        return Err(NoPreemption::NotEligible(reason));
    }
    let filters = Filters::new(pod, view);
    let mut found = Vec::new();
    let mut failures = BTreeMap::new();
    for (name, reasons) in &why.failures {
        match preemption_on(name, &filters, reasons, budgets) {
            Ok(preemption) => found.push(preemption),
            Err(reasons) => {
                failures.insert(name.clone(), reasons);
            }
        }
    }
    found
        .into_iter()
        .min_by_key(cost)
        .ok_or(NoPreemption::NotHelpful(Unschedulable { failures, unready: None }))
}

/// Returns why the pod may not preempt. A pod that already preempted waits for its victims to terminate.
fn ineligible(pod: &Pod, view: &ClusterView, why: &Unschedulable) -> Option<&'static str> {
    if pod.spec.as_ref().and_then(|spec| spec.preemption_policy.as_deref()) == Some("Never") {
        return Some("not eligible due to preemptionPolicy=Never.");
    }
    let name = nominated_node(pod)?;
    let (node, reasons) = (view.nodes.get(name)?, why.failures.get(name)?);
    let ends = |other: &Arc<PodInfo>| other.priority < priority(pod) && is_preempted(other);
    (can_help(reasons) && node.pods.iter().any(ends))
        .then_some("not eligible due to a terminating pod on the nominated node.")
}

fn can_help(reasons: &[FilterFailure]) -> bool {
    reasons.iter().all(|failure| failure.resolvable)
}

/// Returns whether a pod is terminating because of preemption.
fn is_preempted(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    pod.metadata.deletion_timestamp.is_some()
        && conditions.any(|condition| {
            condition.type_ == "DisruptionTarget"
                && condition.status == "True"
                && condition.reason.as_deref() == Some(PREEMPTED)
        })
}

/// Selects the victims on one node: removes all lower-priority pods, then adds back as many as possible,
/// starting with PDB-protected pods and in order of importance.
fn preemption_on(
    name: &str,
    filters: &Filters<'_>,
    reasons: &[FilterFailure],
    budgets: &[Arc<PodDisruptionBudget>],
) -> Result<Preemption, Vec<FilterFailure>> {
    let Some(node) = filters.view.nodes.get(name).filter(|_| can_help(reasons)) else {
        return Err(vec![FilterFailure::unresolvable("Preemption is not helpful for scheduling")]);
    };
    let is_lower = |other: &Pod| priority(other) < priority(filters.pod);
    let lower = |pods: &[Arc<Pod>]| pods.iter().filter(|other| is_lower(other)).cloned().collect::<Vec<_>>();
    let may_go = |other: &PodInfo| other.priority < priority(filters.pod);
    let mut candidates: Vec<Arc<Pod>> =
        node.pods.iter().filter(|other| may_go(other)).map(|other| Arc::clone(&other.whole)).collect();
    if candidates.is_empty() {
        return Err(vec![FilterFailure::unresolvable("No preemption victims found for incoming pod")]);
    }
    let mut left = node.without(may_go);
    let still = filters.failures_if(&left);
    if !still.is_empty() {
        return Err(still);
    }
    let mut must_go = |other: &Arc<Pod>| {
        let with_reprieved = left.with([other.clone()]);
        let fits = filters.failures_if(&with_reprieved).is_empty();
        if fits {
            left = with_reprieved;
        }
        !fits
    };
    candidates.sort_by_key(|other| importance(other));
    let (mut victims, mut others) = by_budget(candidates, budgets);
    victims.retain(&mut must_go);
    let violations = victims.len();
    others.retain(must_go);
    victims.append(&mut others);
    victims.sort_by_key(|victim| importance(victim));
    Ok(Preemption { node: name.to_owned(), victims, violations, displaced: lower(&node.nominated) })
}

/// Returns a sort key that orders by descending priority, then by start time.
fn importance(pod: &Pod) -> (Reverse<i32>, Timestamp) {
    let start_timestamp = pod.status.as_ref().and_then(|status| status.start_time.as_ref());
    (Reverse(priority(pod)), start_timestamp.map_or(Timestamp::MAX, |time| time.0))
}

/// Splits `pods` into those whose eviction would violate a PDB and the rest. Pods consume the allowed
/// disruptions in the given order.
fn by_budget(pods: Vec<Arc<Pod>>, budgets: &[Arc<PodDisruptionBudget>]) -> (Vec<Arc<Pod>>, Vec<Arc<Pod>>) {
    let allowed = |budget: &Arc<PodDisruptionBudget>| budget.status.as_ref()?.disruptions_allowed;
    let mut allowed: Vec<i32> = budgets.iter().map(|budget| allowed(budget).unwrap_or(0)).collect();
    pods.into_iter().partition(|pod| {
        let mut is_kept = false;
        for (_, left) in budgets.iter().zip(&mut allowed).filter(|(budget, _)| is_charged(budget, pod)) {
            *left -= 1;
            is_kept |= *left < 0;
        }
        is_kept
    })
}

/// Returns whether evicting `pod` consumes a disruption from `budget`. An empty selector matches nothing
/// here.
fn is_charged(budget: &PodDisruptionBudget, pod: &Pod) -> bool {
    let counted = budget.status.as_ref().and_then(|status| status.disrupted_pods.as_ref());
    if budget.namespace() != pod.namespace()
        || counted.is_some_and(|counted| counted.contains_key(&pod.name_any()))
    {
        return false;
    }
    let selector = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    label_selector::selects(selector.filter(|selector| !label_selector::is_empty(selector)), pod.labels())
}

/// Returns the ranking key of a candidate; lower is better.
fn cost(preemption: &Preemption) -> (usize, i32, i64, usize, Reverse<Timestamp>) {
    let victims = &preemption.victims;
    let first = victims.first().map(|first| importance(first));
    let (Reverse(highest), start_timestamp) = first.unwrap_or((Reverse(i32::MIN), Timestamp::MAX));
    // Offset by the minimum priority, so that an extra victim never lowers the sum.
    let sum: i64 = victims.iter().map(|victim| i64::from(priority(victim)) - i64::from(i32::MIN)).sum();
    (preemption.violations, highest, sum, victims.len(), Reverse(start_timestamp))
}

#[cfg(test)]
mod tests {
    use client::k8s_openapi::api::core::v1::Node;
    use serde_json::{Value, json};

    use super::*;
    use crate::algorithm::{Rotation, schedule};

    /// Returns a pod that requests one CPU by default.
    fn pod(name: &str, priority: i32, more: Value) -> Arc<Pod> {
        let cpu = more["cpu"].as_str().unwrap_or("1");
        let pod = json!({
            "metadata": {"name": name, "namespace": "ns", "uid": name, "labels": {"app": name},
                "deletionTimestamp": more["deletionTimestamp"]},
            "spec": {"priority": priority, "nodeName": more["nodeName"], "preemptionPolicy": more["preemptionPolicy"],
                "containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]},
            "status": more["status"],
        });
        Arc::new(serde_json::from_value(pod).expect("a Pod"))
    }

    fn on(node: &str) -> Value {
        json!({ "nodeName": node })
    }

    /// Returns a cluster of nodes with two CPUs each.
    fn cluster(nodes: &[&str], pods: Vec<Arc<Pod>>) -> ClusterView {
        let node = |name: &&str| {
            let node =
                json!({"metadata": {"name": name}, "status": {"allocatable": {"cpu": "2", "pods": "10"}}});
            Arc::new(serde_json::from_value::<Node>(node).expect("a Node"))
        };
        ClusterView::of(nodes.iter().map(node).collect(), pods)
    }

    /// Returns a PDB that selects the named pods.
    fn budget(names: &[&str], allowed: i32) -> Arc<PodDisruptionBudget> {
        let chosen = json!([{"key": "app", "operator": "In", "values": names}]);
        let budget = json!({
            "metadata": {"name": "b", "namespace": "ns"},
            "spec": {"selector": {"matchExpressions": chosen}}, "status": {"disruptionsAllowed": allowed},
        });
        Arc::new(serde_json::from_value(budget).expect("a budget"))
    }

    fn names(pods: &[Arc<Pod>]) -> String {
        pods.iter().map(|pod| pod.name_any()).collect::<Vec<_>>().join(" ")
    }

    /// Runs preemption for a pod that does not fit.
    fn run_preemption(
        incoming: &Pod,
        view: &ClusterView,
        budgets: &[Arc<PodDisruptionBudget>],
    ) -> Result<Preemption, String> {
        let why = schedule(incoming, view, &mut Rotation::default()).expect_err("the nodes are full");
        preemption(incoming, view, &why, budgets).map_err(|reason| reason.to_string())
    }

    #[test]
    fn fewest_lowest_priority_victims_are_chosen() {
        let view = cluster(&["a"], vec![pod("low", 1, on("a")), pod("mid", 5, on("a"))]);
        let check = |priority, expected: Result<&str, &str>| {
            let found = run_preemption(&pod("incoming", priority, json!({})), &view, &[]);
            let found = found.map(|preemption| names(&preemption.victims));
            assert_eq!(found.as_deref().map_err(String::as_str), expected);
        };
        check(10, Ok("low"));
        check(3, Ok("low"));
        check(1, Err("0/1 nodes are available: 1 No preemption victims found for incoming pod."));
    }

    #[test]
    fn node_with_lowest_preemption_cost_is_chosen() {
        // The priority and start second of a node's two pods.
        type Two = [(i32, u32); 2];
        let check = |a: Two, b: Two, budgets: &[Arc<PodDisruptionBudget>], expected: &str| {
            let pods = [("a", a), ("b", b)].into_iter().flat_map(|(node, two)| {
                two.into_iter().enumerate().map(move |(i, (priority, second))| {
                    let status = json!({"startTime": format!("2026-01-01T00:00:{second:02}Z")});
                    pod(&format!("{node}{i}"), priority, json!({"nodeName": node, "status": status}))
                })
            });
            let view = cluster(&["a", "b"], pods.collect());
            let found = run_preemption(&pod("incoming", 9, json!({"cpu": "2"})), &view, budgets);
            assert_eq!(found.expect("a preemption").node, expected, "{a:?} {b:?}");
        };
        check([(1, 0), (1, 0)], [(5, 0), (5, 0)], &[], "a");
        check([(1, 0), (1, 0)], [(5, 0), (5, 0)], &[budget(&["a0"], 0)], "b");
        check([(5, 0), (4, 0)], [(5, 0), (3, 0)], &[], "b");
        check([(5, 0), (10, 0)], [(5, 0), (5, 0)], &[], "b");
        check([(5, 1), (5, 9)], [(5, 2), (5, 3)], &[], "b");
    }

    #[test]
    fn pdb_protected_pods_are_evicted_last() {
        let view = cluster(&["a"], vec![pod("x", 1, on("a")), pod("y", 2, on("a"))]);
        let check = |budget, victim: &str, violations| {
            let found =
                run_preemption(&pod("incoming", 9, json!({})), &view, &[budget]).expect("a preemption");
            assert_eq!((names(&found.victims).as_str(), found.violations), (victim, violations));
        };
        check(budget(&["x"], 0), "y", 0);
        check(budget(&["x"], 1), "x", 0);
        check(budget(&["x", "y"], 0), "x", 1);
        // The more important pod consumes the allowed disruption, so the PDB protects the other.
        check(budget(&["x", "y"], 1), "y", 0);
    }

    #[test]
    fn preemptor_waits_for_terminating_victims() {
        let ending = json!({"nodeName": "a", "deletionTimestamp": "2026-01-01T00:00:00Z",
            "status": {"conditions": [{"type": "DisruptionTarget", "status": "True", "reason": PREEMPTED}]}});
        let view = cluster(&["a"], vec![pod("ending", 1, ending), pod("low", 1, on("a"))]);
        let check = |more, expected: Result<(), &str>| {
            let found = run_preemption(&pod("incoming", 9, more), &view, &[]).map(|_| ());
            assert_eq!(found, expected.map_err(str::to_owned));
        };
        let waits = "not eligible due to a terminating pod on the nominated node.";
        check(json!({"status": {"nominatedNodeName": "a"}}), Err(waits));
        check(json!({}), Ok(()));
        check(json!({"preemptionPolicy": "Never"}), Err("not eligible due to preemptionPolicy=Never."));
    }

    #[test]
    fn only_lower_priority_nominations_are_displaced() {
        let check = |priority, expected: Result<&str, &str>| {
            let next = pod("next", priority, json!({"status": {"nominatedNodeName": "a"}}));
            let view = cluster(&["a"], vec![pod("low", 1, on("a")), pod("high", 20, on("a")), next]);
            let found = run_preemption(&pod("incoming", 9, json!({})), &view, &[]);
            let found = found.map(|preemption| names(&preemption.displaced));
            assert_eq!(found.as_deref().map_err(String::as_str), expected);
        };
        check(5, Ok("next"));
        check(9, Err("0/1 nodes are available: 1 Insufficient cpu."));
    }
}
