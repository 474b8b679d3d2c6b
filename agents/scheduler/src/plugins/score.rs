//! Scores the feasible nodes, using the weights of upstream's default score plugins.

use client::k8s_openapi::api::core::v1::Pod;
use client::node_selector::term_matches;

use crate::plugins::node_fit::untolerated;
use crate::plugins::{inter_pod_affinity, topology_spread};
use crate::snapshot::{ClusterView, NodeView, nonzero_requests};

const FULL: i64 = 100;
const TAINTS_WEIGHT: i64 = 3;
const NODE_AFFINITY_WEIGHT: i64 = 2;
const POD_AFFINITY_WEIGHT: i64 = 2;
const SPREAD_WEIGHT: i64 = 2;
const DEVICES_WEIGHT: i64 = 2;

/// Returns the score of each of `nodes`; higher is better.
pub fn scores(pod: &Pod, nodes: &[&NodeView], view: &ClusterView) -> Vec<i64> {
    let raw = |of: &dyn Fn(&NodeView) -> i64| nodes.iter().map(|node| of(node)).collect::<Vec<i64>>();
    let requested = nonzero_requests(pod);
    let everywhere = view.influencing(pod);
    let near = inter_pod_affinity::preferences(pod, &everywhere, view);
    let soft = topology_spread::constraints(pod, "ScheduleAnyway", &everywhere);
    let parts = [
        (1, raw(&|node| least_allocated(requested, node))),
        (1, raw(&|node| balanced(requested, node))),
        (1, raw(&|node| view.volumes.free_capacity(node))),
        (TAINTS_WEIGHT, reversed(raw(&|node| intolerable_preferences(pod, node)))),
        (NODE_AFFINITY_WEIGHT, scaled(raw(&|node| preferred_nodes(pod, node)))),
        (POD_AFFINITY_WEIGHT, scaled(raw(&|node| inter_pod_affinity::sum_for_node(node, &near)))),
        (SPREAD_WEIGHT, reversed(raw(&|node| topology_spread::crowding(pod, &soft, node)))),
        (
            DEVICES_WEIGHT,
            scaled(raw(&|node| view.devices.as_ref().map_or(0, |devices| -devices.compromises(node)))),
        ),
    ];
    (0..nodes.len()).map(|i| parts.iter().map(|(weight, part)| weight * part[i]).sum()).collect()
}

/// Normalizes scores to the range 0..=100.
fn scaled(raw: Vec<i64>) -> Vec<i64> {
    let (least, most) = (raw.iter().min().copied().unwrap_or(0), raw.iter().max().copied().unwrap_or(0));
    if least == most {
        return vec![0; raw.len()];
    }
    raw.into_iter().map(|score| (score - least) * FULL / (most - least)).collect()
}

/// Normalizes scores for which lower is better.
fn reversed(raw: Vec<i64>) -> Vec<i64> {
    let most = raw.iter().max().copied().unwrap_or(0);
    if most == 0 {
        return vec![FULL; raw.len()];
    }
    raw.into_iter().map(|score| FULL - score * FULL / most).collect()
}

/// Returns the requested and allocatable CPU and memory of `node` after adding a pod's requests.
fn usage((cpu, memory): (i64, i64), node: &NodeView) -> [(i64, i64); 2] {
    let (cpu_used, memory_used) = node.nonzero_requested;
    let has = |name: &str| node.allocatable.get(name).copied().unwrap_or(0);
    [(cpu_used.saturating_add(cpu), has("cpu")), (memory_used.saturating_add(memory), has("memory"))]
}

fn least_allocated(requested: (i64, i64), node: &NodeView) -> i64 {
    let free = |(used, has): (i64, i64)| {
        if used > has || has == 0 { 0 } else { (i128::from(has - used) * 100 / i128::from(has)) as i64 }
    };
    let [cpu, memory] = usage(requested, node);
    i64::midpoint(free(cpu), free(memory))
}

/// Prefers nodes with similar CPU and memory utilization (`NodeResourcesBalancedAllocation`).
fn balanced(requested: (i64, i64), node: &NodeView) -> i64 {
    let share = |(used, has): (i64, i64)| {
        if has == 0 { 1000 } else { (i128::from(used) * 1000 / i128::from(has)).min(1000) as i64 }
    };
    let [cpu, memory] = usage(requested, node);
    FULL - (share(cpu) - share(memory)).abs() / 20
}

fn intolerable_preferences(pod: &Pod, node: &NodeView) -> i64 {
    let Some(spec) = &pod.spec else { return 0 };
    let soft = untolerated(spec, node).filter(|taint| taint.effect == "PreferNoSchedule");
    i64::try_from(soft.count()).unwrap_or(i64::MAX)
}

fn preferred_nodes(pod: &Pod, node: &NodeView) -> i64 {
    let affinity = pod.spec.as_ref().and_then(|spec| spec.affinity.as_ref()?.node_affinity.as_ref());
    affinity
        .and_then(|affinity| affinity.preferred_during_scheduling_ignored_during_execution.as_ref())
        .into_iter()
        .flatten()
        .filter(|preferred| term_matches(&preferred.preference, &node.node))
        .map(|preferred| i64::from(preferred.weight))
        .sum()
}
