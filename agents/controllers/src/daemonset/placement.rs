//! Node eligibility for daemon pods. The upstream counterpart is `NodeShouldRunDaemonPod` in
//! `pkg/controller/daemon`.

use client::k8s_openapi::api::core::v1::{Node, Pod, PodSpec, Toleration};
use client::node_fit::{is_selected, tolerates};
use serde_json::{Value, json};

use crate::util::pod::node_name;

/// Returns the tolerations that are added to every daemon pod.
pub fn added_tolerations(spec: &PodSpec) -> Vec<Toleration> {
    let mut all = vec![
        ("node.kubernetes.io/not-ready", "NoExecute"),
        ("node.kubernetes.io/unreachable", "NoExecute"),
        ("node.kubernetes.io/disk-pressure", "NoSchedule"),
        ("node.kubernetes.io/memory-pressure", "NoSchedule"),
        ("node.kubernetes.io/pid-pressure", "NoSchedule"),
        ("node.kubernetes.io/unschedulable", "NoSchedule"),
    ];
    if spec.host_network == Some(true) {
        all.push(("node.kubernetes.io/network-unavailable", "NoSchedule"));
    }
    let toleration = |(key, effect): (&str, &str)| Toleration {
        key: Some(key.to_owned()),
        operator: Some("Exists".to_owned()),
        effect: Some(effect.to_owned()),
        ..Toleration::default()
    };
    all.into_iter().map(toleration).collect()
}

/// Returns whether a daemon pod should be started on `node`, and whether an existing one may keep running.
pub fn should_run(spec: &PodSpec, node: &Node) -> (bool, bool) {
    let name = node.metadata.name.as_deref().unwrap_or_default();
    let wants_other = spec.node_name.as_deref().is_some_and(|wanted| !wanted.is_empty() && wanted != name);
    if wants_other || !is_selected(spec, node) {
        return (false, false);
    }
    let added = added_tolerations(spec);
    let tolerations = || spec.tolerations.iter().flatten().chain(&added);
    let taints = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    let tolerates_all = |effects: &[&str]| {
        let mut counting = taints.iter().filter(|taint| effects.contains(&taint.effect.as_str()));
        counting.all(|taint| tolerations().any(|toleration| tolerates(toleration, taint)))
    };
    (tolerates_all(&["NoSchedule", "NoExecute"]), tolerates_all(&["NoExecute"]))
}

/// Returns the pod's affinity restricted to one node. The scheduler performs the binding.
pub fn pinned_affinity(spec: &PodSpec, node: &str) -> Value {
    let mut affinity = json!(spec.affinity.clone().unwrap_or_default());
    let pin = json!([{"key": "metadata.name", "operator": "In", "values": [node]}]);
    let required = "requiredDuringSchedulingIgnoredDuringExecution";
    let terms = &affinity["nodeAffinity"][required]["nodeSelectorTerms"];
    let mut terms = terms.as_array().cloned().unwrap_or_default();
    if terms.is_empty() {
        terms.push(json!({}));
    }
    for term in &mut terms {
        term["matchFields"] = pin.clone();
    }
    affinity["nodeAffinity"][required]["nodeSelectorTerms"] = json!(terms);
    affinity
}

/// Returns the node that a daemon pod is bound to or pinned to.
pub fn target_node(pod: &Pod) -> Option<String> {
    let bound = node_name(pod);
    if !bound.is_empty() {
        return Some(bound.to_owned());
    }
    let affinity = pod.spec.as_ref()?.affinity.as_ref()?.node_affinity.as_ref()?;
    let required = affinity.required_during_scheduling_ignored_during_execution.as_ref()?;
    let mut fields = required.node_selector_terms.iter().flat_map(|term| term.match_fields.iter().flatten());
    let name = fields.find(|field| field.key == "metadata.name" && field.operator == "In")?;
    name.values.as_ref()?.first().cloned()
}
