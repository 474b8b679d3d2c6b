//! Filters that depend on a single node. The upstream counterparts are the `NodeUnschedulable`, `NodeName`,
//! `TaintToleration`, `NodeAffinity`, `NodePorts` and `NodeResourcesFit` plugins.

use client::k8s_openapi::api::core::v1::{NodeSelectorTerm, Pod, PodSpec, Taint};
use client::kube::ResourceExt;
use client::{node_fit, node_selector};

use crate::snapshot::{NodeView, Resources};

/// The reason why a node fails a filter.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FilterFailure {
    /// Upstream's message, such as `Insufficient cpu`.
    pub reason: String,
    /// Whether preemption could resolve the failure. `false` corresponds to upstream's
    /// `UnschedulableAndUnresolvable`.
    pub resolvable: bool,
}

impl FilterFailure {
    pub(crate) fn unresolvable(reason: impl Into<String>) -> FilterFailure {
        FilterFailure { reason: reason.into(), resolvable: false }
    }

    pub(crate) fn resolvable(reason: impl Into<String>) -> FilterFailure {
        FilterFailure { reason: reason.into(), resolvable: true }
    }
}

/// Returns the reasons of the first filter that `node` fails; empty if it passes all. `requests` are the
/// pod's resource requests.
pub fn failures(pod: &Pod, requests: &Resources, node: &NodeView) -> Vec<FilterFailure> {
    let Some(spec) = &pod.spec else { return Vec::new() };
    let one = |failure: Option<FilterFailure>| failure.into_iter().collect::<Vec<_>>();
    let filters: [&dyn Fn() -> Vec<FilterFailure>; 6] = [
        &|| one(unschedulable(spec, node)),
        &|| one(node_name(spec, node)),
        &|| one(taints(spec, node)),
        &|| one(node_affinity(spec, node)),
        &|| one(ports(spec, node)),
        &|| insufficient(requests, node),
    ];
    filters.iter().map(|filter| filter()).find(|failures| !failures.is_empty()).unwrap_or_default()
}

fn unschedulable(spec: &PodSpec, node: &NodeView) -> Option<FilterFailure> {
    let marked = node.node.spec.as_ref().and_then(|spec| spec.unschedulable).unwrap_or(false);
    let taint = Taint {
        key: "node.kubernetes.io/unschedulable".to_owned(),
        effect: "NoSchedule".to_owned(),
        ..Taint::default()
    };
    (marked && !is_tolerated(&taint, spec)).then(|| FilterFailure::unresolvable("node(s) were unschedulable"))
}

fn node_name(spec: &PodSpec, node: &NodeView) -> Option<FilterFailure> {
    let wanted = spec.node_name.as_deref().filter(|name| !name.is_empty())?;
    (wanted != node.node.name_any()).then(|| FilterFailure::unresolvable(node_fit::NODE_NAME_MISMATCH))
}

fn taints(spec: &PodSpec, node: &NodeView) -> Option<FilterFailure> {
    let taints = node.node.spec.as_ref().and_then(|spec| spec.taints.as_ref());
    taints
        .into_iter()
        .flatten()
        .filter(|taint| matches!(taint.effect.as_str(), "NoSchedule" | "NoExecute"))
        .find(|taint| !is_tolerated(taint, spec))
        .map(|taint| {
            let value = taint.value.as_deref().unwrap_or_default();
            FilterFailure::unresolvable(format!("node(s) had untolerated taint {{{}: {value}}}", taint.key))
        })
}

/// Returns whether the pod tolerates `taint`.
pub fn is_tolerated(taint: &Taint, spec: &PodSpec) -> bool {
    spec.tolerations.iter().flatten().any(|toleration| node_fit::tolerates(toleration, taint))
}

fn node_affinity(spec: &PodSpec, node: &NodeView) -> Option<FilterFailure> {
    (!node_fit::is_selected(spec, &node.node)).then(|| FilterFailure::unresolvable(node_fit::NOT_SELECTED))
}

/// Returns whether a node matches a term. An empty term matches nothing.
pub fn term_matches(term: &NodeSelectorTerm, node: &NodeView) -> bool {
    node_selector::term_matches(term, &node.node)
}

fn ports(spec: &PodSpec, node: &NodeView) -> Option<FilterFailure> {
    let others = node.pods.iter().filter(|pod| pod.has_host_ports).filter_map(|pod| pod.spec.as_ref());
    (!node_fit::has_free_ports(spec, others)).then(|| FilterFailure::resolvable(node_fit::NO_FREE_PORTS))
}

/// Returns one failure per insufficient resource.
pub fn insufficient(wanted: &Resources, node: &NodeView) -> Vec<FilterFailure> {
    node_fit::shortages(wanted, &node.requested, &node.allocatable)
        .into_iter()
        .map(|short| {
            let reason = match short.resource.as_str() {
                "pods" => "Too many pods".to_owned(),
                name => format!("Insufficient {name}"),
            };
            let resolvable = short.requested <= short.capacity;
            FilterFailure { reason, resolvable }
        })
        .collect()
}
