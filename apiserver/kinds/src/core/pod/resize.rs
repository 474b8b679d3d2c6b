//! The `resize` subresource of a Pod: in-place vertical scaling (KEP-1287).

use apimachinery::{FieldError, FieldErrors, Path};
use resources::QosClass;
use resources::json::JsonPodSpec;
use serde_json::Value;

use crate::core::pod::annotations::is_mirror_pod;
use crate::core::pod::defaults::default_pod_level_resources;
use crate::core::pod::validation::validate_pod;
use crate::field_ref::FieldRef;
use crate::generic::prepare::restore_all_except;
use crate::json::{by_key, ensure_object, is_zero, list, semantic_eq, text};

const ONLY_CPU_AND_MEMORY: &str = "only cpu and memory resources are mutable";

/// Restores everything in `new` except its metadata, resources and resize policies.
///
/// Containers keep the order of the request so that validation can detect reordering.
pub(crate) fn prepare_resize(new: &mut Value, old: &Value) {
    let requested = new.clone();
    restore_all_except(new, old, &["metadata"]);
    let Some(spec) = new.get_mut("spec").and_then(Value::as_object_mut) else { return };
    if let Some(resources) = requested["spec"].get("resources") {
        spec.insert("resources".into(), resources.clone());
    }
    for name in ["containers", "initContainers"] {
        // Each container is copied at most once, however often the request names it.
        let mut before = by_key(list(old, &["spec", name]), "name");
        let containers = list(&requested, &["spec", name]).iter().map(|container| {
            let Some(existing) = before.remove(text(container, &["name"])) else {
                return container.clone();
            };
            let mut merged = existing.clone();
            for field in ["resources", "resizePolicy"] {
                if let Some(value) = container.get(field) {
                    merged[field] = value.clone();
                }
            }
            merged
        });
        spec.insert(name.into(), Value::Array(containers.collect()));
    }
    default_pod_level_resources(&mut new["spec"]);
}

/// Allows only the CPU and memory of containers to change, within the Pod's QoS class.
pub(crate) fn validate_resize(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    let is_windows = old.get("spec").get2("os", "name").text() == "windows";
    let unsupported = [(is_mirror_pod(old), "static"), (is_windows, "windows")];
    if let Some((_, pod_type)) = unsupported.into_iter().find(|(applies, _)| *applies) {
        *errors = FieldErrors::new();
        errors.push(FieldError::forbidden(&Path::root(), format!("{pod_type} pods cannot be resized")));
        return;
    }
    validate_pod(new, false, errors);
    let (after, before) = (new.get("spec"), old.get("spec"));
    let class = old.get2("status", "qosClass").text();
    let previous = if class.is_empty() { QosClass::of(&JsonPodSpec(before.value)).as_str() } else { class };
    if QosClass::of(&JsonPodSpec(after.value)).as_str() != previous {
        let detail = "Pod QOS Class may not change as a result of resizing";
        errors.push(FieldError::invalid(&after.path, previous, detail));
    }
    if !node_supports_resize(old) {
        after.forbidden(errors, "Pod running on node without support for resize");
    }
    let count = errors.len();
    for list in ["containers", "initContainers"] {
        validate_container_order(list, &after.get(list), &before.get(list), errors);
    }
    if errors.len() > count {
        return;
    }
    validate_resources_not_removed(
        &after.get("resources"),
        &before.get("resources"),
        "pod-level resource",
        errors,
    );
    let mut masked = after.value.clone();
    mask_cpu_and_memory(&mut masked, before.value);
    for list in ["initContainers", "containers"] {
        for (index, (item, previous)) in
            after.get(list).items().iter().zip(before.get(list).items()).enumerate()
        {
            validate_resources_not_removed(
                &item.get("resources"),
                &previous.get("resources"),
                "resource",
                errors,
            );
            let masked = &mut masked[list][index];
            mask_cpu_and_memory(masked, previous.value);
            // Upstream treats the resize policy like the resources that may not change.
            let is_mutable = semantic_eq(masked, previous.value);
            if list == "containers" {
                if !is_mutable {
                    after.forbidden(errors, ONLY_CPU_AND_MEMORY);
                }
                continue;
            }
            if !is_mutable {
                item.forbidden(
                    errors,
                    "only cpu and memory resources for init or sidecar containers are mutable",
                );
            }
            let needs_restart = item
                .get("resizePolicy")
                .items()
                .iter()
                .any(|policy| policy.get("restartPolicy").text() == "RestartContainer");
            if needs_restart
                && item.get("restartPolicy").text() != "Always"
                && !semantic_eq(item.value, previous.value)
            {
                item.forbidden(
                    errors,
                    "non-sidecar init containers with a resize policy of RestartContainer cannot be resized",
                );
            }
        }
    }
    if errors.is_empty() && !semantic_eq(&masked, before.value) {
        after.forbidden(errors, ONLY_CPU_AND_MEMORY);
    }
}

/// Infers support from the kubelet reporting resources for running containers. Assumes support if none is
/// running.
fn node_supports_resize(pod: &FieldRef<'_>) -> bool {
    let statuses = pod.get2("status", "containerStatuses").items();
    let running = statuses.iter().find(|status| !status.get2("state", "running").is_absent());
    running.is_none_or(|status| !status.get("resources").is_absent())
}

fn validate_container_order(
    list: &str,
    after: &FieldRef<'_>,
    before: &FieldRef<'_>,
    errors: &mut FieldErrors,
) {
    if after.len() != before.len() {
        after.forbidden(errors, &format!("{list} may not be added or removed on resize"));
        return;
    }
    for (item, previous) in after.items().iter().zip(before.items()) {
        if item.get("name").text() != previous.get("name").text() {
            let detail = format!("{list} may not be renamed or reordered on resize");
            item.get("name").forbidden(errors, &detail);
        }
    }
}

fn validate_resources_not_removed(
    after: &FieldRef<'_>,
    before: &FieldRef<'_>,
    subject: &str,
    errors: &mut FieldErrors,
) {
    for section in ["requests", "limits"] {
        let (after, before) = (after.get(section), before.get(section));
        if before.entries().iter().any(|(name, _)| after.get(name).is_absent()) {
            after.forbidden(errors, &format!("{subject} {section} cannot be removed"));
        }
    }
}

/// Resets the CPU and memory of `item` to those of `before`, so that only other differences remain.
fn mask_cpu_and_memory(item: &mut Value, before: &Value) {
    let Some(fields) = item.as_object_mut() else { return };
    for section in ["requests", "limits"] {
        let Some(amounts) = ensure_object(fields, &["resources", section]) else { continue };
        for name in ["cpu", "memory"] {
            match &before["resources"][section][name] {
                Value::Null => amounts.remove(name),
                previous => amounts.insert(name.to_owned(), previous.clone()),
            };
        }
        if amounts.is_empty() {
            ensure_object(fields, &["resources"]).map(|resources| resources.remove(section));
        }
    }
    if fields.get("resources").is_some_and(is_zero) {
        fields.remove("resources");
    }
}
