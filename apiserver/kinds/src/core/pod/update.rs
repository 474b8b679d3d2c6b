//! Validation of Pod updates and status updates.
//!
//! The upstream counterparts are `ValidatePodUpdate` and `ValidatePodStatusUpdate` in
//! `pkg/apis/core/validation`.

use std::collections::HashSet;

use apimachinery::{FieldError, FieldErrors};
use serde_json::Value;

use crate::core::pod::scheduling::validate_tolerations;
use crate::field_ref::FieldRef;
use crate::json::semantic_eq;

const UPDATABLE_FIELDS: &str = "`spec.containers[*].image`,`spec.initContainers[*].image`,\
    `spec.activeDeadlineSeconds`,`spec.tolerations` \
    (only additions to existing tolerations),`spec.terminationGracePeriodSeconds` (allow it \
    to be set to 1 if it was previously negative)";

/// The annotation that marks the mirror pod of a static pod.
const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";

/// Rejects changes to immutable fields of a Pod.
pub(crate) fn validate_pod_update(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    validate_mirror_annotation_update(new, old, errors);
    let (after, before) = (new.get("spec"), old.get("spec"));
    for list in ["containers", "initContainers"] {
        let (after, before) = (after.get(list), before.get(list));
        if after.len() != before.len() {
            after.forbidden(errors, "pod updates may not add or remove containers");
            return;
        }
        for image in after.items().iter().map(|container| container.get("image")) {
            if image.text().trim() != image.text() {
                image.invalid(errors, "must not have leading or trailing whitespace");
            }
        }
    }
    if !validate_deadline_update(
        &after.get("activeDeadlineSeconds"),
        &before.get("activeDeadlineSeconds"),
        errors,
    ) {
        return;
    }
    validate_tolerations_update(&after.get("tolerations"), &before.get("tolerations"), errors);
    let gates: HashSet<&Value> =
        before.get("schedulingGates").items().iter().map(|gate| gate.value).collect();
    for gate in after.get("schedulingGates").items() {
        if !gates.contains(gate.value) {
            let detail = "only deletion is allowed, but found new scheduling gate '".to_owned()
                + gate.get("name").text()
                + "'";
            gate.forbidden(errors, &detail);
        }
    }
    let masked = mask_updatable_fields(after.value, before.value, !gates.is_empty());
    let changed: Vec<String> = changed_fields(&masked, before.value);
    if !changed.is_empty() {
        let detail = format!(
            "pod updates may not change fields other than {UPDATABLE_FIELDS}\nchanged: {}",
            changed.join(", ")
        );
        after.forbidden(errors, &detail);
    }
}

/// Allows `activeDeadlineSeconds` to be set or decreased. Returns `false` if it was increased.
fn validate_deadline_update(after: &FieldRef<'_>, before: &FieldRef<'_>, errors: &mut FieldErrors) -> bool {
    match (after.int(), before.int()) {
        (Some(now_seconds), Some(old_seconds)) if now_seconds > old_seconds => {
            after.invalid(errors, "must be less than or equal to previous value");
            false
        }
        (None, Some(_)) => {
            after.invalid(errors, "must not update from a positive integer to nil value");
            true
        }
        _ => true,
    }
}

fn validate_tolerations_update(after: &FieldRef<'_>, before: &FieldRef<'_>, errors: &mut FieldErrors) {
    let without_seconds = |field: &FieldRef<'_>| {
        let mut value = field.value.clone();
        value.as_object_mut().map(|fields| fields.remove("tolerationSeconds"));
        value
    };
    let kept: HashSet<Value> = after.items().iter().map(without_seconds).collect();
    if before.items().iter().any(|old| !kept.contains(&without_seconds(old))) {
        after.forbidden(errors, "existing toleration can not be modified except its tolerationSeconds");
    } else {
        validate_tolerations(after, errors);
    }
}

/// Returns the new spec with every updatable field reset to its old value.
fn mask_updatable_fields(after: &Value, before: &Value, gated: bool) -> Value {
    let mut masked = after.clone();
    for list in ["containers", "initContainers"] {
        let items = masked.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten();
        for (index, container) in items.enumerate() {
            container["image"] = before[list][index]["image"].clone();
        }
    }
    let Some(fields) = masked.as_object_mut() else { return masked };
    let mut updatable = vec!["activeDeadlineSeconds", "tolerations", "schedulingGates"];
    if gated {
        updatable.push("nodeSelector");
        updatable.push("affinity");
    }
    if before["terminationGracePeriodSeconds"].as_i64().is_some_and(|seconds| seconds < 0)
        && fields.get("terminationGracePeriodSeconds").and_then(Value::as_i64) == Some(1)
    {
        updatable.push("terminationGracePeriodSeconds");
    }
    for name in updatable {
        match before.get(name) {
            Some(value) => fields.insert(name.to_owned(), value.clone()),
            None => fields.remove(name),
        };
    }
    masked
}

fn changed_fields(after: &Value, before: &Value) -> Vec<String> {
    let empty = serde_json::Map::new();
    let (after, before) = (after.as_object().unwrap_or(&empty), before.as_object().unwrap_or(&empty));
    let mut names: Vec<&String> = after.keys().chain(before.keys()).collect();
    names.sort();
    names.dedup();
    let of =
        |fields: &serde_json::Map<String, Value>, name: &str| fields.get(name).cloned().unwrap_or_default();
    names
        .into_iter()
        .filter(|name| !semantic_eq(&of(after, name), &of(before, name)))
        .map(|name| format!("spec.{name}"))
        .collect()
}

/// Validates a status update.
pub(crate) fn validate_pod_status_update(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    validate_mirror_annotation_update(new, old, errors);
    let node = new.get2("spec", "nodeName");
    let nominated = new.get2("status", "nominatedNodeName");
    if !nominated.is_zero() && node.is_zero() {
        errors.push_invalid(
            &nominated.path,
            nominated.text(),
            apimachinery::names::dns1123_subdomain(nominated.text()),
        );
    }
    if new.get2("spec", "restartPolicy").text() == "Always" {
        let (after, before) = (new.get2("status", "phase"), old.get2("status", "phase"));
        let is_terminal = |phase: &str| matches!(phase, "Succeeded" | "Failed");
        if is_terminal(before.text()) && !is_terminal(after.text()) {
            errors.push(FieldError::forbidden(
                &after.path,
                format!("may not be transitioned from {} to {}", before.text(), after.text()),
            ));
        }
    }
}

/// Rejects changes to the mirror pod annotation, because the kubelet neither runs nor evicts mirror pods.
fn validate_mirror_annotation_update(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (after, before) = (new.get2("metadata", "annotations"), old.get2("metadata", "annotations"));
    if after.get(MIRROR_ANNOTATION).value != before.get(MIRROR_ANNOTATION).value {
        let change = if is_mirror_pod(old) { "remove or update" } else { "add" };
        errors.push(FieldError::forbidden(
            &after.path.key(MIRROR_ANNOTATION),
            format!("may not {change} mirror pod annotation"),
        ));
    }
}

/// Returns whether the Pod mirrors a static pod.
pub(crate) fn is_mirror_pod(pod: &FieldRef<'_>) -> bool {
    !pod.get2("metadata", "annotations").get(MIRROR_ANNOTATION).is_absent()
}
