//! Warnings about deprecated node labels. The upstream counterpart is `pkg/api/node`.

use crate::field_ref::FieldRef;

/// Returns the release that deprecated a beta node label, and the label that replaces it.
pub(crate) fn stable_label(label: &str) -> Option<(&'static str, &'static str)> {
    Some(match label {
        "beta.kubernetes.io/arch" => ("v1.14", "kubernetes.io/arch"),
        "beta.kubernetes.io/os" => ("v1.14", "kubernetes.io/os"),
        "beta.kubernetes.io/instance-type" => ("v1.17", "node.kubernetes.io/instance-type"),
        "failure-domain.beta.kubernetes.io/region" => ("v1.17", "topology.kubernetes.io/region"),
        "failure-domain.beta.kubernetes.io/zone" => ("v1.17", "topology.kubernetes.io/zone"),
        _ => return None,
    })
}

/// Returns the advice for a deprecated node label.
pub(crate) fn deprecation_notice(label: &str) -> Option<String> {
    let advice = match label {
        "app.kubernetes.io/created-by" => "deprecated since v1.9",
        "scheduler.alpha.kubernetes.io/preferAvoidPods" => {
            "deprecated since v1.22; use Taints and Tolerations instead"
        }
        "node-role.kubernetes.io/master" => r#"use "node-role.kubernetes.io/control-plane" instead"#,
        _ => {
            return stable_label(label)
                .map(|(since, stable)| format!("deprecated since {since}; use {stable:?} instead"));
        }
    };
    Some(advice.to_owned())
}

/// Warns if a field names a deprecated node label.
pub(crate) fn label_key_warning(key: &FieldRef<'_>) -> Option<String> {
    deprecation_notice(key.text()).map(|advice| format!("{}: {} is {advice}", key.path, key.text()))
}

/// Warns about the deprecated labels in the expressions of a node selector term or a label selector.
pub(crate) fn expression_warnings(term: &FieldRef<'_>) -> Vec<String> {
    term.get("matchExpressions")
        .items()
        .iter()
        .filter_map(|item| label_key_warning(&item.get("key")))
        .collect()
}
