//! The annotations that configure a pod: the mirror pod marker, the deletion cost, and the predecessors of
//! the seccomp and AppArmor fields. The upstream counterpart is `ValidatePodSpecificAnnotations`.

use std::collections::BTreeSet;

use apimachinery::{FieldError, FieldErrors};
use serde_json::{Value, json};

use crate::core::pod::container::all_containers;
use crate::core::pod::local_path::validate_descending_path;
use crate::field_ref::FieldRef;
use crate::json::{Fields, at, ensure_object, field, text};

/// The annotation that marks the mirror pod of a static pod.
const MIRROR: &str = "kubernetes.io/config.mirror";
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
const POD_SECCOMP: &str = "seccomp.security.alpha.kubernetes.io/pod";
const SECCOMP_PREFIX: &str = "container.seccomp.security.alpha.kubernetes.io/";
const APP_ARMOR_PREFIX: &str = "container.apparmor.security.beta.kubernetes.io/";

/// Annotations without effect, each with the release that removed it and the field that replaces it.
const REMOVED: [(&str, &str, &str); 3] = [
    ("scheduler.alpha.kubernetes.io/critical-pod", "v1.16", "priorityClassName"),
    ("security.alpha.kubernetes.io/sysctls", "v1.11", "sysctls"),
    ("security.alpha.kubernetes.io/unsafe-sysctls", "v1.11", "sysctls"),
];

/// Returns whether the Pod mirrors a static pod.
pub(crate) fn is_mirror_pod(pod: &FieldRef<'_>) -> bool {
    !at(pod.value, &["metadata", "annotations", MIRROR]).is_null()
}

/// Validates the annotations of a pod or a template with the given `spec`, except those that `old` has too.
pub(crate) fn validate_pod_annotations(
    annotations: &FieldRef<'_>,
    old: &Value,
    spec: &FieldRef<'_>,
    errors: &mut FieldErrors,
) {
    let mut containers: Option<BTreeSet<&str>> = None;
    for (key, value) in annotations.entries().into_iter().filter(|(key, value)| old[key] != *value.value) {
        let text = value.text();
        if key == MIRROR && spec.get("nodeName").is_zero() {
            value.invalid(errors, "must set spec.nodeName if mirror pod annotation is set");
        } else if key == DELETION_COST {
            let is_padded = text != "0" && text.starts_with(['+', '0']);
            if is_padded || text.parse::<i32>().is_err() {
                value.invalid(errors, "must be a 32bit integer");
            }
        } else if key == POD_SECCOMP || key.starts_with(SECCOMP_PREFIX) {
            let value = value.with_path(annotations.path.child(key));
            match seccomp_profile(text) {
                Some(profile) => validate_descending_path(
                    crate::json::text(&profile, &["localhostProfile"]),
                    &value.path,
                    errors,
                ),
                None => value.invalid(errors, "must be a valid seccomp profile"),
            }
        } else if let Some(container) = key.strip_prefix(APP_ARMOR_PREFIX) {
            let names = || all_containers(spec).iter().map(|item| item.get("name").text()).collect();
            if !containers.get_or_insert_with(names).contains(container) {
                errors.push(FieldError::invalid(&value.path, container, "container not found"));
            }
            if !text.is_empty() && profile_of(text).is_none() {
                value.invalid(errors, &format!("invalid AppArmor profile name: {text:?}"));
            }
        }
    }
}

/// Rejects changes to the annotations that the kubelet reads only once, and validates other changes.
pub(crate) fn validate_annotations_update(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (after, before) = (new.get2("metadata", "annotations"), old.get2("metadata", "annotations"));
    if after.value == before.value {
        return;
    }
    let keys: BTreeSet<&str> =
        after.entries().into_iter().chain(before.entries()).map(|(key, _)| key).collect();
    for key in keys.into_iter().filter(|key| after.value[key] != before.value[key]) {
        let subject = match key {
            MIRROR => "mirror pod annotation",
            _ if key.starts_with(APP_ARMOR_PREFIX) => "AppArmor annotations",
            _ => continue,
        };
        let change = if before.value[key].is_null() { "add" } else { "remove or update" };
        errors.push(FieldError::forbidden(&after.path.key(key), format!("may not {change} {subject}")));
    }
    validate_pod_annotations(&after, before.value, &new.get("spec"), errors);
}

/// Requires a profile that is given both as an annotation and as a field to be the same.
pub(crate) fn validate_profiles_match(annotations: &Value, spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    if annotations.is_null() {
        return;
    }
    let mut compare = |key: &str, profile: FieldRef<'_>, system: &str, parse: fn(&str) -> Option<Value>| {
        let Some(annotation) = annotations[key].as_str().filter(|_| !profile.is_absent()) else { return };
        let annotated = parse(annotation).unwrap_or_default();
        if annotated["type"] != profile.value["type"] {
            profile
                .get("type")
                .forbidden(errors, &format!("{system} type in annotation and field must match"));
        } else if annotated["type"] == "Localhost" && annotated != *profile.value {
            let detail = format!("{system} profile in annotation and field must match");
            profile.get("localhostProfile").forbidden(errors, &detail);
        }
    };
    compare(POD_SECCOMP, spec.get2("securityContext", "seccompProfile"), "seccomp", seccomp_profile);
    let mut seen = BTreeSet::new();
    for container in all_containers(spec) {
        let (name, context) = (container.get("name").text(), container.get("securityContext"));
        // A repeated name is reported elsewhere, and would parse the same annotation again.
        if !seen.insert(name) {
            continue;
        }
        compare(
            &format!("{SECCOMP_PREFIX}{name}"),
            context.get("seccompProfile"),
            "seccomp",
            seccomp_profile,
        );
        let mut profile = context.get("appArmorProfile");
        if profile.is_absent() {
            profile.value = at(spec.value, &["securityContext", "appArmorProfile"]);
        }
        if !is_windows(spec.value) {
            compare(&format!("{APP_ARMOR_PREFIX}{name}"), profile, "apparmor", profile_of);
        }
    }
}

/// Copies AppArmor annotations to the fields of a new Pod's containers, which is where the kubelet reads them.
pub(crate) fn copy_app_armor_annotations(pod: &mut Fields) {
    let annotations = pod.get("metadata").and_then(|metadata| metadata.get("annotations")?.as_object());
    let mut profiles: Fields = annotations
        .into_iter()
        .flatten()
        .filter_map(|(key, value)| {
            Some((key.strip_prefix(APP_ARMOR_PREFIX)?.to_owned(), profile_of(value.as_str()?)?))
        })
        .filter(|(_, profile)| profile.get("localhostProfile").is_none_or(|name| name != ""))
        .collect();
    let Some(spec) = pod.get_mut("spec").filter(|spec| !profiles.is_empty() && !is_windows(spec)) else {
        return;
    };
    let inherited = at(spec, &["securityContext", "appArmorProfile"]).clone();
    for list in ["initContainers", "containers"] {
        let containers = spec.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten();
        for container in containers.filter_map(Value::as_object_mut) {
            // Each annotation is copied once, even to an invalid pod that repeats a container's name.
            if let Some(profile) =
                profiles.remove(field(container, "name")).filter(|profile| *profile != inherited)
                && let Some(context) = ensure_object(container, &["securityContext"])
            {
                context.entry("appArmorProfile").or_insert(profile);
            }
        }
    }
}

/// Warns about annotations that a field has replaced. `owner` is a Pod or a pod template.
pub(crate) fn annotation_warnings(owner: &FieldRef<'_>) -> Vec<String> {
    let (annotations, spec) = (owner.get2("metadata", "annotations"), owner.get("spec"));
    let mut warnings = Vec::new();
    if annotations.is_absent() {
        return warnings;
    }
    let mut warn = |key: &str, state: &str, field: &str| {
        if !annotations.value[key].is_null() {
            warnings.push(format!("{}: {state}; use the {field:?} field instead", annotations.path.key(key)));
        }
    };
    for (key, since, field) in REMOVED {
        warn(key, &format!("non-functional in {since}+"), field);
    }
    let profile = |holder: &FieldRef<'_>, name: &str| at(holder.value, &["securityContext", name]).clone();
    if profile(&spec, "seccompProfile").is_null() {
        warn(POD_SECCOMP, "non-functional in v1.27+", "seccompProfile");
    }
    // The containers of a Pod have already received the profiles of their annotations.
    let is_pod = owner.path.as_str().is_empty();
    for container in all_containers(&spec) {
        let name = container.get("name").text();
        if profile(&container, "seccompProfile").is_null() {
            warn(&format!("{SECCOMP_PREFIX}{name}"), "non-functional in v1.27+", "seccompProfile");
        }
        let key = format!("{APP_ARMOR_PREFIX}{name}");
        let is_inherited =
            profile_of(text(annotations.value, &[&key])) == Some(profile(&spec, "appArmorProfile"));
        if !is_inherited && (is_pod || profile(&container, "appArmorProfile").is_null()) {
            warn(&key, "deprecated since v1.30", "appArmorProfile");
        }
    }
    warnings
}

fn is_windows(spec: &Value) -> bool {
    text(spec, &["os", "name"]) == "windows"
}

/// Returns the field that is equivalent to the value of a seccomp or AppArmor annotation.
fn profile_of(annotation: &str) -> Option<Value> {
    match annotation {
        "runtime/default" => Some(json!({"type": "RuntimeDefault"})),
        "unconfined" => Some(json!({"type": "Unconfined"})),
        _ => annotation
            .strip_prefix("localhost/")
            .map(|name| json!({"type": "Localhost", "localhostProfile": name})),
    }
}

fn seccomp_profile(annotation: &str) -> Option<Value> {
    profile_of(if annotation == "docker/default" { "runtime/default" } else { annotation })
}
