//! Warnings for pod specs that are valid but probably unintended. Most messages are upstream's.
//!
//! The upstream counterpart is `pkg/api/pod/warnings.go`.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use apimachinery::status::quote;
use apimachinery::{Path, names};

use serde_json::Value;

use crate::core::address::non_canonical_warning;
use crate::core::node_labels::{deprecation_notice, expression_warnings, label_key_warning};
use crate::core::pod::annotations::annotation_warnings;
use crate::core::pod::scheduling::{PREFERRED, REQUIRED};
use crate::core::pod::volume_warnings::volume_warnings;
use crate::core::resource_list::fractional_bytes_warning;
use crate::field_ref::FieldRef;
use crate::json::{at, entries, int, list, text};

/// The number of earlier ports with the same number that a port is compared with.
const COMPARED_PORTS_MAX: usize = 4;

/// Returns the warnings for a new Pod.
pub(crate) fn pod_warnings(pod: &Value) -> Vec<String> {
    let mut warnings = Vec::from_iter(name_warning(pod, "the Pod's hostname"));
    check_pod(&FieldRef::root(pod), &mut warnings);
    warnings
}

/// Returns the warnings for the pod template at the path `template`.
///
/// An update produces none unless it changes the top-level field that contains the template.
pub(crate) fn template_warnings(template: &[&str], new: &Value, old: Option<&Value>) -> Vec<String> {
    let mut warnings = Vec::new();
    if old.is_none_or(|old| template.first().is_some_and(|field| new.get(field) != old.get(field))) {
        check_pod(
            &FieldRef { value: at(new, template), path: Path::new(&template.join(".")) },
            &mut warnings,
        );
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

/// Checks a Pod or a pod template.
fn check_pod(owner: &FieldRef<'_>, warnings: &mut Vec<String>) {
    let spec = owner.get("spec");
    check_pod_spec(spec.value, &spec.path, warnings);
    warnings.extend(annotation_warnings(owner));
    warnings.extend(spec.get("volumes").items().iter().flat_map(volume_warnings));
    for name in
        spec.get("imagePullSecrets").items().iter().map(|secret| secret.get("name")).filter(FieldRef::is_zero)
    {
        warnings.push(format!("{}: invalid empty name \"\"", name.path));
    }
    check_fractional_bytes(&spec.get("overhead"), warnings);
    let grace = spec.get("terminationGracePeriodSeconds");
    if grace.int().is_some_and(i64::is_negative) {
        warnings.push(format!(
            "{}: must be >= 0; negative values are invalid and will be treated as 1",
            grace.path
        ));
    }
    warnings.extend(spec.get2("dnsConfig", "nameservers").items().iter().filter_map(non_canonical_warning));
    warnings.extend(
        spec.get("hostAliases").items().iter().filter_map(|alias| non_canonical_warning(&alias.get("ip"))),
    );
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
        warnings.extend(label_key_warning(
            &FieldRef { value: constraint, path: path.clone() }.get("topologyKey"),
        ));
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
    let nodes = FieldRef { value: affinity, path: path.clone() }.get("nodeAffinity");
    warnings.extend(nodes.get2(REQUIRED, "nodeSelectorTerms").items().iter().flat_map(expression_warnings));
    for term in nodes.get(PREFERRED).items().iter().map(|item| item.get("preference")) {
        warnings.extend(expression_warnings(&term));
        // Unlike in a required term, a value that no label can have is allowed here.
        for value in term.get("matchExpressions").items().iter().flat_map(|item| item.get("values").items()) {
            let reasons = names::label_value(value.text());
            warnings.extend(
                reasons.iter().map(|reason| format!("{}: {} is invalid, {reason}", value.path, value.text())),
            );
        }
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
    // The first few ports with each number and the first with each name; later ports are compared against them.
    let (mut numbers, mut names) = (BTreeMap::new(), BTreeMap::new());
    for field in ["initContainers", "containers", "ephemeralContainers"] {
        for (i, container) in list(spec, &[field]).iter().enumerate() {
            let path = path.child(field).index(i);
            for part in ["limits", "requests"] {
                check_fractional_bytes(
                    &FieldRef { value: container, path: path.clone() }.get2("resources", part),
                    warnings,
                );
            }
            check_duplicate_env(container, &path, warnings);
            for (i, port) in list(container, &["ports"]).iter().enumerate() {
                let path = path.child("ports").index(i);
                let (ip, protocol) = (text(port, &["hostIP"]), text(port, &["protocol"]));
                let number = int(port, &["containerPort"]).unwrap_or(0);
                if !ip.is_empty() && int(port, &["hostPort"]).unwrap_or(0) == 0 {
                    let name = text(port, &["name"]);
                    warnings.push(format!("{path}: hostIP set without hostPort: {{Name:{name} HostPort:0 ContainerPort:{number} \
                     Protocol:{protocol} HostIP:{ip}}}"));
                }
                let earlier: &mut Vec<(&Value, Path)> = numbers.entry((number, protocol)).or_default();
                for (other, other_path) in &*earlier {
                    let conflict = port_conflict(port, other);
                    warnings.extend(
                        conflict
                            .map(|conflict| format!("{path}: {conflict} port definition with {other_path}")),
                    );
                }
                if earlier.len() < COMPARED_PORTS_MAX {
                    earlier.push((port, path.clone()));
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

fn check_fractional_bytes(amounts: &FieldRef<'_>, warnings: &mut Vec<String>) {
    warnings.extend(
        ["memory", "ephemeral-storage"].iter().filter_map(|name| fractional_bytes_warning(amounts, name)),
    );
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
