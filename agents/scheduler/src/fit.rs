//! What a node must have for a Pod, looking at nothing but that node: name, resources, ports,
//! selectors, taints.

use client::k8s_openapi::api::core::v1::{NodeSelectorTerm, Pod, PodSpec, Taint};
use client::kube::ResourceExt;
use client::{node_fit, node_selector};

use crate::view::{NodeView, Resources};

/// Why a node does not take a Pod, in upstream's words, and whether evicting other Pods could help.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Misfit {
    /// As in `0/3 nodes are available: 3 Insufficient cpu.`
    pub reason: String,
    /// Whether the reason may go when Pods leave the node.
    pub evicting_helps: bool,
}

impl Misfit {
    pub(crate) fn lasting(reason: impl Into<String>) -> Misfit {
        Misfit { reason: reason.into(), evicting_helps: false }
    }

    pub(crate) fn passing(reason: impl Into<String>) -> Misfit {
        Misfit { reason: reason.into(), evicting_helps: true }
    }
}

/// All reasons of the first filter that the node fails; empty if it passes all of this module. `requests` are
/// the Pod's.
pub fn misfits(pod: &Pod, requests: &Resources, node: &NodeView) -> Vec<Misfit> {
    let Some(spec) = &pod.spec else { return Vec::new() };
    let one = |misfit: Option<Misfit>| misfit.into_iter().collect::<Vec<_>>();
    let filters: [&dyn Fn() -> Vec<Misfit>; 6] = [
        &|| one(unschedulable(spec, node)),
        &|| one(node_name(spec, node)),
        &|| one(taints(spec, node)),
        &|| one(node_affinity(spec, node)),
        &|| one(ports(spec, node)),
        &|| insufficient(requests, node),
    ];
    filters.iter().map(|filter| filter()).find(|misfits| !misfits.is_empty()).unwrap_or_default()
}

fn unschedulable(spec: &PodSpec, node: &NodeView) -> Option<Misfit> {
    let marked = node.node.spec.as_ref().and_then(|spec| spec.unschedulable).unwrap_or(false);
    let taint = Taint {
        key: "node.kubernetes.io/unschedulable".to_owned(),
        effect: "NoSchedule".to_owned(),
        ..Taint::default()
    };
    (marked && !is_tolerated(&taint, spec)).then(|| Misfit::lasting("node(s) were unschedulable"))
}

fn node_name(spec: &PodSpec, node: &NodeView) -> Option<Misfit> {
    let wanted = spec.node_name.as_deref().filter(|name| !name.is_empty())?;
    (wanted != node.node.name_any()).then(|| Misfit::lasting(node_fit::NODE_NAME_MISMATCH))
}

fn taints(spec: &PodSpec, node: &NodeView) -> Option<Misfit> {
    let taints = node.node.spec.as_ref().and_then(|spec| spec.taints.as_ref());
    taints
        .into_iter()
        .flatten()
        .filter(|taint| matches!(taint.effect.as_str(), "NoSchedule" | "NoExecute"))
        .find(|taint| !is_tolerated(taint, spec))
        .map(|taint| {
            let value = taint.value.as_deref().unwrap_or_default();
            Misfit::lasting(format!("node(s) had untolerated taint {{{}: {value}}}", taint.key))
        })
}

/// Whether one of the Pod's tolerations covers the taint.
pub fn is_tolerated(taint: &Taint, spec: &PodSpec) -> bool {
    spec.tolerations.iter().flatten().any(|toleration| node_fit::tolerates(toleration, taint))
}

fn node_affinity(spec: &PodSpec, node: &NodeView) -> Option<Misfit> {
    (!node_fit::is_selected(spec, &node.node)).then(|| Misfit::lasting(node_fit::NOT_SELECTED))
}

/// Whether a node matches a term; a term without requirements matches nothing.
pub fn term_matches(term: &NodeSelectorTerm, node: &NodeView) -> bool {
    node_selector::term_matches(term, &node.node)
}

fn ports(spec: &PodSpec, node: &NodeView) -> Option<Misfit> {
    let others = node.pods.iter().filter_map(|pod| pod.spec.as_ref());
    (!node_fit::has_free_ports(spec, others)).then(|| Misfit::passing(node_fit::NO_FREE_PORTS))
}

/// One reason per resource that does not suffice.
pub fn insufficient(wanted: &Resources, node: &NodeView) -> Vec<Misfit> {
    node_fit::shortages(wanted, &node.requested, &node.allocatable)
        .into_iter()
        .map(|short| {
            let reason = match short.resource.as_str() {
                "pods" => "Too many pods".to_owned(),
                name => format!("Insufficient {name}"),
            };
            let evicting_helps = short.requested <= short.capacity;
            Misfit { reason, evicting_helps }
        })
        .collect()
}
