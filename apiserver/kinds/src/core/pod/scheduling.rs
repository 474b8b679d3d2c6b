//! Validation of tolerations, topology spread constraints and affinity.
//!
//! The upstream counterpart is `pkg/apis/core/validation`.

use std::collections::{BTreeMap, BTreeSet};

use apimachinery::{FieldError, FieldErrors, names};
use serde_json::{Value, json};

use crate::core::pod::size::has_oversized_inter_pod_rules;
use crate::field_ref::FieldRef;
use crate::json::{Fields, at, list};

/// The field that holds hard affinity terms.
pub(crate) const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";

/// The field that holds weighted affinity terms.
pub(crate) const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

/// Validates a list of tolerations.
pub(crate) fn validate_tolerations(tolerations: &FieldRef<'_>, errors: &mut FieldErrors) {
    for item in tolerations.items() {
        let (key, operator, value, effect) =
            (item.get("key"), item.get("operator"), item.get("value"), item.get("effect"));
        key.check_name(errors, names::qualified_name);
        if key.is_zero() && operator.text() != "Exists" {
            let detail =
                "operator must be Exists when `key` is empty, which means \"match all values and all keys\"";
            errors.push(FieldError::invalid(&operator.path, operator.text(), detail));
        }
        if !item.get("tolerationSeconds").is_absent() && effect.text() != "NoExecute" {
            let detail = "effect must be 'NoExecute' when `tolerationSeconds` is set";
            errors.push(FieldError::invalid(&effect.path, effect.text(), detail));
        }
        match operator.text() {
            "" | "Equal" => {
                let messages = names::label_value(value.text());
                if !messages.is_empty() {
                    errors.push(FieldError::invalid(&operator.path, value.text(), messages.join(";")));
                }
            }
            "Exists" if !value.is_zero() => {
                let detail = "value must be empty when `operator` is 'Exists'";
                errors.push(FieldError::invalid(&operator.path, value.text(), detail));
            }
            "Exists" => {}
            _ => operator.one_of(errors, &["Equal", "Exists"]),
        }
        effect.one_of(errors, &["NoSchedule", "PreferNoSchedule", "NoExecute"]);
    }
}

/// Validates `topologySpreadConstraints`.
pub(crate) fn validate_topology_spread_constraints<'a>(constraints: &FieldRef<'a>, errors: &mut FieldErrors) {
    let key_of = |item: &FieldRef<'a>| (item.get("topologyKey").text(), item.get("whenUnsatisfiable").text());
    let last: BTreeMap<_, _> = constraints.items().iter().map(key_of).zip(0..).collect();
    for (index, item) in constraints.items().into_iter().enumerate() {
        item.get("maxSkew").require_positive(errors, "must be greater than zero");
        item.get("topologyKey").required_if_empty(errors, "can not be empty");
        let unsatisfiable = item.get("whenUnsatisfiable");
        unsatisfiable.given_one_of(errors, &["DoNotSchedule", "ScheduleAnyway"]);
        let pair = key_of(&item);
        if last.get(&pair) != Some(&index) {
            let text = format!("{{{}, {}}}", pair.0, pair.1);
            errors.push(FieldError::duplicate(&item.path.child("{topologyKey, whenUnsatisfiable}"), text));
        }
        let domains = item.get("minDomains");
        domains.at_least(errors, 1, "must be greater than 0");
        if !domains.is_absent() && unsatisfiable.text() != "DoNotSchedule" {
            domains.invalid(
                errors,
                "can only use minDomains if whenUnsatisfiable=DoNotSchedule, not ScheduleAnyway",
            );
        }
        for policy in ["nodeAffinityPolicy", "nodeTaintsPolicy"] {
            item.get(policy).given_one_of(errors, &["Honor", "Ignore"]);
        }
        validate_label_keys(&item, errors);
        item.get("labelSelector").selector(errors);
    }
}

/// Validates node affinity, pod affinity and pod anti-affinity.
pub(crate) fn validate_affinity(affinity: &FieldRef<'_>, errors: &mut FieldErrors) {
    let node = affinity.get("nodeAffinity");
    let required = node.get(REQUIRED);
    if !required.is_absent() {
        validate_node_selector(&required, errors);
    }
    for item in node.get(PREFERRED).items() {
        validate_weight(&item, errors);
        validate_node_selector_term(&item.get("preference"), errors);
    }
    for name in ["podAffinity", "podAntiAffinity"] {
        let weighted = affinity.get(name).get(PREFERRED).items();
        weighted.iter().for_each(|item| validate_weight(item, errors));
        let required = affinity.get(name).get(REQUIRED).items();
        for term in required.into_iter().chain(weighted.iter().map(|item| item.get("podAffinityTerm"))) {
            term.get("labelSelector").selector(errors);
            term.get("namespaceSelector").selector(errors);
            let key = term.get("topologyKey");
            key.required_if_empty(errors, "can not be empty");
            key.check_given_name(errors, names::qualified_name);
            for namespace in term.get("namespaces").items() {
                namespace
                    .with_path(term.path.child("namespace"))
                    .check_given_name(errors, names::dns1123_label);
            }
            validate_label_keys(&term, errors);
        }
    }
}

/// Validates `matchLabelKeys` and `mismatchLabelKeys` of an affinity term or a spread constraint (KEP-3633).
fn validate_label_keys(term: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (selector, matching, differing) =
        (term.get("labelSelector"), term.get("matchLabelKeys"), term.get("mismatchLabelKeys"));
    for keys in [&matching, &differing].into_iter().filter(|keys| !keys.is_empty()) {
        if selector.is_absent() {
            keys.forbidden(errors, "must not be specified when labelSelector is not set");
        } else {
            keys.items().iter().for_each(|key| key.check_given_name(errors, names::qualified_name));
        }
    }
    // The requirement that a key is merged into may be the selector's only use of it.
    let mut used: BTreeSet<&str> =
        selector.get("matchLabels").entries().into_iter().map(|(key, _)| key).collect();
    let expressions = selector.get("matchExpressions").items();
    let reused: BTreeSet<&str> = expressions
        .iter()
        .map(|expression| expression.get("key").text())
        .filter(|key| !used.insert(key))
        .collect();
    let last: BTreeMap<&str, usize> = matching.items().iter().map(FieldRef::text).zip(0..).collect();
    let differing: BTreeSet<&str> = differing.items().iter().map(FieldRef::text).collect();
    for (index, key) in matching.items().iter().enumerate() {
        if reused.contains(key.text()) && last.get(key.text()) == Some(&index) {
            key.with_path(term.path.index(index))
                .invalid(errors, "exists in both matchLabelKeys and labelSelector");
        }
        if differing.contains(key.text()) {
            key.invalid(errors, "exists in both matchLabelKeys and mismatchLabelKeys");
        }
    }
}

/// Merges the pod's values of `matchLabelKeys` and `mismatchLabelKeys` into the selectors of a new Pod.
///
/// This runs before validation, and copies a label's value for each key that names it. It therefore skips the label values
/// and the numbers of keys that validation will reject.
pub(crate) fn merge_label_keys(pod: &mut Fields) {
    let labels = pod.get("metadata").map(|metadata| at(metadata, &["labels"]).clone()).unwrap_or_default();
    let value_of =
        |key: &str| labels.get(key)?.as_str().filter(|value| value.len() <= names::LABEL_VALUE_MAX);
    let Some(spec) = pod.get_mut("spec").filter(|spec| !has_oversized_inter_pod_rules(spec)) else { return };
    let mut merge_all = |terms: &str, selector_owner: &str| {
        let terms = spec.pointer_mut(terms).and_then(Value::as_array_mut).into_iter().flatten();
        for term in terms.filter_map(|term| term.pointer_mut(selector_owner)) {
            let mut added = Vec::new();
            for (field, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
                let keys = list(term, &[field]).iter().filter_map(Value::as_str);
                let given = keys.filter_map(|key| Some((key, value_of(key)?)));
                added.extend(
                    given.map(|(key, value)| json!({"key": key, "operator": operator, "values": [value]})),
                );
            }
            if !added.is_empty() && term["labelSelector"].is_object() {
                let all = [list(term, &["labelSelector", "matchExpressions"]), &added].concat();
                term["labelSelector"]["matchExpressions"] = Value::Array(all);
            }
        }
    };
    merge_all("/topologySpreadConstraints", "");
    for name in ["podAffinity", "podAntiAffinity"] {
        merge_all(&format!("/affinity/{name}/{REQUIRED}"), "");
        merge_all(&format!("/affinity/{name}/{PREFERRED}"), "/podAffinityTerm");
    }
}

/// Validates the required node affinity of a pod or a volume.
pub(crate) fn validate_node_selector(selector: &FieldRef<'_>, errors: &mut FieldErrors) {
    let terms = selector.get("nodeSelectorTerms");
    terms.required_if_empty(errors, "must have at least one node selector term");
    for term in terms.items() {
        validate_node_selector_term(&term, errors);
        for value in term.get("matchExpressions").items().iter().flat_map(|item| item.get("values").items()) {
            value.check_name(errors, names::label_value);
        }
    }
}

fn validate_node_selector_term(term: &FieldRef<'_>, errors: &mut FieldErrors) {
    for item in term.get("matchExpressions").items() {
        validate_node_selector_requirement(&item, errors);
    }
    for item in term.get("matchFields").items() {
        let (key, operator, values) = (item.get("key"), item.get("operator"), item.get("values"));
        if !matches!(operator.text(), "In" | "NotIn") {
            operator.invalid(errors, "not a valid selector operator");
        } else if values.len() != 1 {
            let detail = "must be only one value when `operator` is 'In' or 'NotIn' for node field selector";
            values.required(errors, detail);
        }
        if key.text() == "metadata.name" {
            values.items().iter().for_each(|name| name.check_given_name(errors, names::dns1123_subdomain));
        } else {
            key.invalid(errors, "not a valid field selector key");
        }
    }
}

fn validate_weight(item: &FieldRef<'_>, errors: &mut FieldErrors) {
    let weight = item.get("weight").int().unwrap_or(0);
    if !(1..=100).contains(&weight) {
        errors.push(FieldError::invalid(&item.path.child("weight"), weight, "must be in the range 1-100"));
    }
}

fn validate_node_selector_requirement(item: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (operator, values) = (item.get("operator"), item.get("values"));
    match operator.text() {
        "In" | "NotIn" if values.is_empty() => {
            values.required(errors, "must be specified when `operator` is 'In' or 'NotIn'");
        }
        "Exists" | "DoesNotExist" if !values.is_empty() => {
            values.forbidden(errors, "may not be specified when `operator` is 'Exists' or 'DoesNotExist'");
        }
        "Gt" | "Lt" if values.len() != 1 => {
            values.required(errors, "must be specified single value when `operator` is 'Lt' or 'Gt'");
        }
        "In" | "NotIn" | "Exists" | "DoesNotExist" | "Gt" | "Lt" => {}
        _ => operator.invalid(errors, "not a valid selector operator"),
    }
    item.get("key").valid_name(errors, names::qualified_name);
}
