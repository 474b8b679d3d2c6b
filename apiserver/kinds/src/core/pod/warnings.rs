//! Warnings for pod specs that are valid but probably unintended. Most messages are upstream's.
//!
//! The upstream counterpart is `pkg/api/pod/warnings.go`.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use apimachinery::status::quote;
use apimachinery::{Path, names};
use resources::Quantity;
use serde_json::Value;

use crate::core::pod::scheduling::{PREFERRED, REQUIRED};
use crate::json::{at, entries, int, list, text};

/// Deprecated node labels, each with the release that deprecated it and its replacement.
const DEPRECATED_NODE_LABELS: [(&str, &str, &str); 5] = [
    ("beta.kubernetes.io/arch", "v1.14", "kubernetes.io/arch"),
    ("beta.kubernetes.io/os", "v1.14", "kubernetes.io/os"),
    ("beta.kubernetes.io/instance-type", "v1.17", "node.kubernetes.io/instance-type"),
    ("failure-domain.beta.kubernetes.io/region", "v1.17", "topology.kubernetes.io/region"),
    ("failure-domain.beta.kubernetes.io/zone", "v1.17", "topology.kubernetes.io/zone"),
];

/// Returns the warnings for a new Pod.
pub(crate) fn pod_warnings(pod: &Value) -> Vec<String> {
    let mut warnings = Vec::from_iter(name_warning(pod, "the Pod's hostname"));
    check_pod_spec(at(pod, &["spec"]), &Path::new("spec"), &mut warnings);
    warnings
}

/// Returns the warnings for the pod template at the path `template`.
///
/// An update produces none unless it changes the top-level field that contains the template.
pub(crate) fn template_warnings(template: &[&str], new: &Value, old: Option<&Value>) -> Vec<String> {
    let mut warnings = Vec::new();
    if old.is_none_or(|old| template.first().is_some_and(|field| new.get(field) != old.get(field))) {
        let path = Path::new(&template.join(".")).child("spec");
        check_pod_spec(at(at(new, template), &["spec"]), &path, &mut warnings);
    }
    warnings
}

/// Returns the [`template_warnings`] of a workload, preceded on create by a warning if its name, from which
/// pod names are derived, is not a DNS label.
pub(crate) fn workload_warnings(template: &[&str], new: &Value, old: Option<&Value>) -> Vec<String> {
    let name = if old.is_none() { name_warning(new, "Pod names and hostnames") } else { None };
    name.into_iter().chain(template_warnings(template, new, old)).collect()
}

fn name_warning(object: &Value, usage: &str) -> Option<String> {
    let errors = names::dns1123_label(text(object, &["metadata", "name"]));
    (!errors.is_empty()).then(|| {
        format!(
            "metadata.name: this is used in {usage}, which can result in surprising behavior; \
             a DNS label is recommended: [{}]",
            errors.join(" ")
        )
    })
}

fn check_pod_spec(spec: &Value, path: &Path, warnings: &mut Vec<String>) {
    for (label, _) in entries(spec, &["nodeSelector"]) {
        if let Some(advice) = deprecation_notice(label) {
            warnings.push(format!("{}: {advice}", path.child("nodeSelector").key(label)));
        }
    }
    check_affinity(at(spec, &["affinity"]), &path.child("affinity"), warnings);
    let spread = "topologySpreadConstraints";
    for (i, constraint) in list(spec, &[spread]).iter().enumerate() {
        let path = path.child(spread).index(i);
        check_node_label_key(constraint, "topologyKey", &path, warnings);
        check_label_selector(constraint, &path, warnings);
    }
    for (field, key) in [("hostAliases", "ip"), ("imagePullSecrets", "name")] {
        let mut seen = BTreeSet::new();
        for (i, item) in list(spec, &[field]).iter().enumerate() {
            let value = text(item, &[key]);
            if !seen.insert(value) {
                let path = path.child(field).index(i).child(key);
                warnings.push(format!("{path}: duplicate {key} {}", quote(value)));
            }
        }
    }
    check_containers(spec, path, warnings);
    check_selinux(spec, path, warnings);
}

/// Warns about the first SELinux label, because the kubelet applies none. Upstream has no such warning.
fn check_selinux(spec: &Value, path: &Path, warnings: &mut Vec<String>) {
    let has_label = |holder: &Value| {
        at(holder, &["securityContext", "seLinuxOptions"]).as_object().is_some_and(|label| !label.is_empty())
    };
    let in_container =
        |field: &str| Some(path.child(field).index(list(spec, &[field]).iter().position(has_label)?));
    let found = has_label(spec).then(|| path.clone());
    if let Some(path) = found.or_else(|| ["initContainers", "containers"].into_iter().find_map(in_container))
    {
        warnings
            .push(format!("{path}.securityContext.seLinuxOptions: stored but not enforced by this cluster"));
    }
}

fn deprecation_notice(label: &str) -> Option<String> {
    let (_, since, new) = DEPRECATED_NODE_LABELS.iter().find(|(old, ..)| *old == label)?;
    Some(format!("deprecated since {since}; use {} instead", quote(new)))
}

/// Warns if `field` names a deprecated node label.
fn check_node_label_key(value: &Value, field: &str, path: &Path, warnings: &mut Vec<String>) {
    let label = text(value, &[field]);
    if let Some(advice) = deprecation_notice(label) {
        warnings.push(format!("{}: {label} is {advice}", path.child(field)));
    }
}

/// Warns about a null selector, which matches nothing, whereas an empty one matches everything.
fn check_label_selector(value: &Value, path: &Path, warnings: &mut Vec<String>) {
    if at(value, &["labelSelector"]).is_null() {
        warnings.push(format!(
            "{}: a null labelSelector results in matching no pod",
            path.child("labelSelector")
        ));
    }
}

fn check_affinity(affinity: &Value, path: &Path, warnings: &mut Vec<String>) {
    let (nodes, nodes_path) = (at(affinity, &["nodeAffinity"]), path.child("nodeAffinity"));
    let mut node_term = |term: &Value, path: &Path| {
        for (i, expression) in list(term, &["matchExpressions"]).iter().enumerate() {
            check_node_label_key(expression, "key", &path.child("matchExpressions").index(i), warnings);
        }
    };
    for (i, term) in list(nodes, &[REQUIRED, "nodeSelectorTerms"]).iter().enumerate() {
        node_term(term, &nodes_path.child(REQUIRED).child("nodeSelectorTerms").index(i));
    }
    for (i, term) in list(nodes, &[PREFERRED]).iter().enumerate() {
        node_term(at(term, &["preference"]), &nodes_path.child(PREFERRED).index(i).child("preference"));
    }
    for field in ["podAffinity", "podAntiAffinity"] {
        let path = path.child(field);
        for (i, term) in list(affinity, &[field, REQUIRED]).iter().enumerate() {
            check_label_selector(term, &path.child(REQUIRED).index(i), warnings);
        }
        for (i, term) in list(affinity, &[field, PREFERRED]).iter().enumerate() {
            let path = path.child(PREFERRED).index(i).child("podAffinityTerm");
            check_label_selector(at(term, &["podAffinityTerm"]), &path, warnings);
        }
    }
}

fn check_containers(spec: &Value, path: &Path, warnings: &mut Vec<String>) {
    // The first port with each number and each name; later ports are compared against it.
    let (mut numbers, mut names) = (BTreeMap::new(), BTreeMap::new());
    for field in ["initContainers", "containers", "ephemeralContainers"] {
        for (i, container) in list(spec, &[field]).iter().enumerate() {
            let path = path.child(field).index(i);
            check_fractional_bytes(container, &path, warnings);
            check_duplicate_env(container, &path, warnings);
            for (i, port) in list(container, &["ports"]).iter().enumerate() {
                let path = path.child("ports").index(i);
                match numbers.entry((int(port, &["containerPort"]), text(port, &["protocol"]))) {
                    Entry::Vacant(entry) => {
                        entry.insert((port, path.clone()));
                    }
                    Entry::Occupied(entry) => {
                        let (first, first_path) = entry.get();
                        let conflict = port_conflict(port, first);
                        warnings.extend(
                            conflict.map(|conflict| {
                                format!("{path}: {conflict} port definition with {first_path}")
                            }),
                        );
                    }
                }
                match names.entry(text(port, &["name"])) {
                    Entry::Occupied(entry) if !entry.key().is_empty() => warnings.push(format!(
                        "{path}: duplicate port name {} with {first}, services and probes that select \
                         ports by name will use {first}",
                        quote(entry.key()),
                        first = entry.get()
                    )),
                    Entry::Occupied(_) => {}
                    Entry::Vacant(entry) => {
                        entry.insert(path);
                    }
                }
            }
        }
    }
}

/// Classifies the conflict between two ports with the same number and protocol.
fn port_conflict(port: &Value, first: &Value) -> Option<&'static str> {
    let host = |port| (text(port, &["hostIP"]), int(port, &["hostPort"]).unwrap_or(0));
    let ((ip, number), (first_ip, first_number)) = (host(port), host(first));
    if (ip, number) == (first_ip, first_number) {
        Some("duplicate")
    } else if number == 0 || first_number == 0 {
        Some("overlapping")
    } else {
        let is_ambiguous = number == first_number && ip.is_empty() != first_ip.is_empty();
        is_ambiguous.then_some("dangerously ambiguous")
    }
}

/// Warns about fractional byte counts, such as `100m` of memory where `100M` was intended.
fn check_fractional_bytes(container: &Value, path: &Path, warnings: &mut Vec<String>) {
    for part in ["limits", "requests"] {
        for resource in ["memory", "ephemeral-storage"] {
            let amount = Quantity::from_value(at(container, &["resources", part, resource]));
            if let Some(amount) = amount.filter(|amount| !amount.is_integer()) {
                warnings.push(format!(
                    "{}: fractional byte value {} is invalid, must be an integer",
                    path.child("resources").child(part).key(resource),
                    quote(&amount.to_string())
                ));
            }
        }
    }
}

/// Warns about a redefined variable unless the new value extends the previous one.
fn check_duplicate_env(container: &Value, path: &Path, warnings: &mut Vec<String>) {
    let mut seen = BTreeSet::new();
    for (i, variable) in list(container, &["env"]).iter().enumerate() {
        let name = text(variable, &["name"]);
        if seen.insert(name) {
            continue;
        }
        let (value, before) = (text(variable, &["value"]), format!("$({name})"));
        if value == before || !value.contains(&before) {
            warnings.push(format!(
                "{}: hides previous definition of {}, which may be dropped when using apply",
                path.child("env").index(i),
                quote(name)
            ));
        }
    }
}
