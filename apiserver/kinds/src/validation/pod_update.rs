//! What may change in a Pod.

use apimachinery::{FieldError, FieldErrors};
use serde_json::Value;

use super::pod;
use crate::field_ref::FieldRef;
use crate::json::same;

const CHANGEABLE: &str = "`spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)";

pub(super) fn pod(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    super::pod_parts::same_mirror(new, old, errors);
    let (now, before) = (new.get("spec"), old.get("spec"));
    for list in ["containers", "initContainers"] {
        let (now, before) = (now.get(list), before.get(list));
        if now.len() != before.len() {
            now.forbidden(errors, "pod updates may not add or remove containers");
            return;
        }
        for image in now.items().iter().map(|container| container.get("image")) {
            if image.text().trim() != image.text() {
                image.invalid(errors, "must not have leading or trailing whitespace");
            }
        }
    }
    if !deadline(&now.get("activeDeadlineSeconds"), &before.get("activeDeadlineSeconds"), errors) {
        return;
    }
    tolerations(&now.get("tolerations"), &before.get("tolerations"), errors);
    let gates = before.get("schedulingGates").items();
    for gate in now.get("schedulingGates").items() {
        if !gates.iter().any(|old| old.value == gate.value) {
            let detail = "only deletion is allowed, but found new scheduling gate '".to_owned()
                + gate.get("name").text()
                + "'";
            gate.forbidden(errors, &detail);
        }
    }
    let masked = mask(now.value, before.value, !gates.is_empty());
    let changed: Vec<String> = differences(&masked, before.value);
    if !changed.is_empty() {
        let detail = format!(
            "pod updates may not change fields other than {CHANGEABLE}\nchanged: {}",
            changed.join(", ")
        );
        now.forbidden(errors, &detail);
    }
}

/// From absent to a positive number, or to a smaller one.
fn deadline(now: &FieldRef<'_>, before: &FieldRef<'_>, errors: &mut FieldErrors) -> bool {
    match (now.int(), before.int()) {
        (Some(now_seconds), Some(old_seconds)) if now_seconds > old_seconds => {
            now.invalid(errors, "must be less than or equal to previous value");
            false
        }
        (None, Some(_)) => {
            now.invalid(errors, "must not update from a positive integer to nil value");
            true
        }
        _ => true,
    }
}

fn tolerations(now: &FieldRef<'_>, before: &FieldRef<'_>, errors: &mut FieldErrors) {
    let without_seconds = |place: &FieldRef<'_>| {
        let mut value = place.value.clone();
        value.as_object_mut().map(|fields| fields.remove("tolerationSeconds"));
        value
    };
    let kept: Vec<Value> = now.items().iter().map(without_seconds).collect();
    if before.items().iter().any(|old| !kept.contains(&without_seconds(old))) {
        now.forbidden(errors, "existing toleration can not be modified except its tolerationSeconds");
    } else {
        pod::tolerations(now, errors);
    }
}

/// The new spec with what may change set back to the old.
fn mask(now: &Value, before: &Value, gated: bool) -> Value {
    let mut masked = now.clone();
    for list in ["containers", "initContainers"] {
        let items = masked.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten();
        for (index, container) in items.enumerate() {
            container["image"] = before[list][index]["image"].clone();
        }
    }
    let Some(fields) = masked.as_object_mut() else { return masked };
    let mut open = vec!["activeDeadlineSeconds", "tolerations", "schedulingGates"];
    if gated {
        open.push("nodeSelector");
        open.push("affinity");
    }
    if before["terminationGracePeriodSeconds"].as_i64().is_some_and(|seconds| seconds < 0)
        && fields.get("terminationGracePeriodSeconds").and_then(Value::as_i64) == Some(1)
    {
        open.push("terminationGracePeriodSeconds");
    }
    for name in open {
        match before.get(name) {
            Some(value) => fields.insert(name.to_owned(), value.clone()),
            None => fields.remove(name),
        };
    }
    masked
}

fn differences(now: &Value, before: &Value) -> Vec<String> {
    let empty = serde_json::Map::new();
    let (now, before) = (now.as_object().unwrap_or(&empty), before.as_object().unwrap_or(&empty));
    let mut names: Vec<&String> = now.keys().chain(before.keys()).collect();
    names.sort();
    names.dedup();
    let of =
        |fields: &serde_json::Map<String, Value>, name: &str| fields.get(name).cloned().unwrap_or_default();
    names
        .into_iter()
        .filter(|name| !same(&of(now, name), &of(before, name)))
        .map(|name| format!("spec.{name}"))
        .collect()
}

/// What a status may not do.
pub(super) fn status(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    super::pod_parts::same_mirror(new, old, errors);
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
        let (now, before) = (new.get2("status", "phase"), old.get2("status", "phase"));
        let ended = |phase: &str| matches!(phase, "Succeeded" | "Failed");
        if ended(before.text()) && !ended(now.text()) {
            errors.push(FieldError::forbidden(
                &now.path,
                format!("may not be transitioned from {} to {}", before.text(), now.text()),
            ));
        }
    }
}
