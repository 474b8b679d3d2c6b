//! Validation of tolerations, topology spread constraints and affinity.
//!
//! The upstream counterpart is `pkg/apis/core/validation`.

use std::collections::BTreeSet;

use apimachinery::{FieldError, FieldErrors, names};

use crate::field_ref::FieldRef;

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
pub(crate) fn validate_topology_spread_constraints(constraints: &FieldRef<'_>, errors: &mut FieldErrors) {
    let mut seen = BTreeSet::new();
    for item in constraints.items() {
        let skew = item.get("maxSkew");
        if skew.int().unwrap_or(0) <= 0 {
            errors.push(FieldError::invalid(
                &skew.path,
                skew.int().unwrap_or(0),
                "must be greater than zero",
            ));
        }
        let key = item.get("topologyKey");
        if key.is_zero() {
            key.required(errors, "can not be empty");
        }
        key.check_name(errors, names::qualified_name);
        let unsatisfiable = item.get("whenUnsatisfiable");
        unsatisfiable.one_of(errors, &["DoNotSchedule", "ScheduleAnyway"]);
        let pair = (key.text(), unsatisfiable.text());
        if !seen.insert(pair) {
            let text = format!("{{{}, {}}}", pair.0, pair.1);
            errors.push(FieldError::duplicate(&item.path.child("{topologyKey, whenUnsatisfiable}"), text));
        }
        let domains = item.get("minDomains");
        if domains.int().is_some_and(|count| count <= 0) {
            domains.invalid(errors, "must be greater than 0");
        }
        if !domains.is_absent() && unsatisfiable.text() != "DoNotSchedule" {
            domains.invalid(
                errors,
                "can only use minDomains if whenUnsatisfiable=DoNotSchedule, not ScheduleAnyway",
            );
        }
        item.get("labelSelector").selector(errors);
    }
}

/// Validates node affinity, pod affinity and pod anti-affinity.
pub(crate) fn validate_affinity(affinity: &FieldRef<'_>, errors: &mut FieldErrors) {
    let node = affinity.get("nodeAffinity");
    let required = node.get(REQUIRED);
    if !required.is_absent() && required.get("nodeSelectorTerms").is_empty() {
        required.get("nodeSelectorTerms").required(errors, "must have at least one node selector term");
    }
    let terms = required.get("nodeSelectorTerms").items();
    let weighted = node.get(PREFERRED).items();
    weighted.iter().for_each(|item| validate_weight(item, errors));
    for term in terms.into_iter().chain(weighted.iter().map(|item| item.get("preference"))) {
        for item in term.get("matchExpressions").items().into_iter().chain(term.get("matchFields").items()) {
            validate_node_selector_requirement(&item, errors);
        }
    }
    for name in ["podAffinity", "podAntiAffinity"] {
        let weighted = affinity.get(name).get(PREFERRED).items();
        weighted.iter().for_each(|item| validate_weight(item, errors));
        let required = affinity.get(name).get(REQUIRED).items();
        for term in required.into_iter().chain(weighted.iter().map(|item| item.get("podAffinityTerm"))) {
            term.get("labelSelector").selector(errors);
            term.get("namespaceSelector").selector(errors);
            let key = term.get("topologyKey");
            if key.is_zero() {
                key.required(errors, "can not be empty");
            }
            key.check_name(errors, names::qualified_name);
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
    let key = item.get("key");
    errors.push_invalid(&key.path, key.text(), names::qualified_name(key.text()));
}
