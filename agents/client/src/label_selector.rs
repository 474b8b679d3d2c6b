//! Label selector matching. The upstream counterpart is `k8s.io/apimachinery/pkg/labels`.
//!
//! A selector is evaluated in place. Converting it to kube's `Selector` copies all of it, and callers match one selector
//! against every pod of a namespace or of the cluster.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

/// Returns whether `selector` matches `labels`. A missing or invalid selector matches nothing.
pub fn selects(selector: Option<&LabelSelector>, labels: &BTreeMap<String, String>) -> bool {
    let Some(selector) = selector else { return false };
    selector.match_labels.iter().flatten().all(|(key, value)| labels.get(key) == Some(value))
        && selector.match_expressions.iter().flatten().all(|requirement| {
            let value = labels.get(&requirement.key);
            match (requirement.operator.as_str(), &requirement.values) {
                ("In", Some(values)) => value.is_some_and(|value| values.contains(value)),
                ("NotIn", Some(values)) => value.is_none_or(|value| !values.contains(value)),
                ("Exists", _) => value.is_some(),
                ("DoesNotExist", _) => value.is_none(),
                _ => false,
            }
        })
}

/// Returns whether a selector has no requirement, and so matches everything.
pub fn is_empty(selector: &LabelSelector) -> bool {
    selector.match_labels.as_ref().is_none_or(BTreeMap::is_empty)
        && selector.match_expressions.as_ref().is_none_or(Vec::is_empty)
}
