//! Validation of `ObjectMeta`. The upstream counterpart is `k8s.io/apimachinery/pkg/api/validation`.

use std::collections::BTreeSet;

use apimachinery::{FieldError, FieldErrors, names};
use serde_json::Value;

use crate::field_ref::FieldRef;
use crate::name_rule::NameRule;

/// The maximum total size of an object's annotations, including keys.
const ANNOTATIONS_BYTES_MAX: usize = 256 * 1024;

pub(crate) fn validate_create(
    name_rule: NameRule,
    namespaced: bool,
    plain_finalizers: bool,
    metadata: &FieldRef<'_>,
    errors: &mut FieldErrors,
) {
    let (name, prefix) = (metadata.get("name"), metadata.get("generateName"));
    if !prefix.is_zero() {
        errors.push_invalid(&prefix.path, prefix.text(), name_rule.check(prefix.text(), true));
    }
    if name.is_zero() {
        name.required(errors, "name or generateName is required");
    } else if name_rule != NameRule::FromSpec {
        errors.push_invalid(&name.path, name.text(), name_rule.check(name.text(), false));
    }
    let namespace = metadata.get("namespace");
    if namespaced {
        namespace.require_name(errors, names::dns1123_label);
    } else if !namespace.is_zero() {
        namespace.forbidden(errors, "not allowed on this type");
    }
    metadata.get("generation").non_negative(errors);
    validate_common(metadata, plain_finalizers, errors);
}

pub(crate) fn validate_update(
    new: &FieldRef<'_>,
    old: &FieldRef<'_>,
    plain_finalizers: bool,
    errors: &mut FieldErrors,
) {
    if !old.get("deletionTimestamp").is_absent() {
        let finalizers = new.get("finalizers");
        let before: BTreeSet<&str> = old.get("finalizers").items().iter().map(FieldRef::text).collect();
        let mut added: Vec<String> = finalizers
            .items()
            .iter()
            .filter(|item| !before.contains(item.text()))
            .map(|item| format!("{:?}", item.text()))
            .collect();
        if !added.is_empty() {
            added.sort();
            let list = added.join(", ");
            finalizers.forbidden(
                errors,
                &format!(
                    "no new finalizers can be added if the object is being deleted, found \
                     new finalizers []string{{{list}}}"
                ),
            );
        }
    }
    for name in
        ["name", "namespace", "uid", "creationTimestamp", "deletionTimestamp", "deletionGracePeriodSeconds"]
    {
        new.get(name).require_unchanged(&old.get(name), errors);
    }
    validate_common(new, plain_finalizers, errors);
}

/// Finalizers need a domain unless the kind has `plain_finalizers`.
fn validate_common(metadata: &FieldRef<'_>, plain_finalizers: bool, errors: &mut FieldErrors) {
    metadata.get("labels").labels(errors);
    validate_annotations(&metadata.get("annotations"), errors);
    validate_owners(&metadata.get("ownerReferences"), errors);
    let validate = if plain_finalizers { validate_finalizer_syntax } else { validate_finalizers };
    validate(&metadata.get("finalizers"), errors);
}

/// Validates the annotations of an object or a pod template.
pub(crate) fn validate_annotations(annotations: &FieldRef<'_>, errors: &mut FieldErrors) {
    let mut bytes = 0;
    for (key, value) in annotations.entries() {
        errors.push_invalid(&annotations.path, key, names::qualified_name(&key.to_lowercase()));
        bytes += key.len() + value.len();
    }
    if bytes > ANNOTATIONS_BYTES_MAX {
        errors.push(FieldError::too_long(&annotations.path, ANNOTATIONS_BYTES_MAX));
    }
}

/// Validates the metadata of a claim template, which may have only labels and annotations.
pub(crate) fn validate_template_metadata(metadata: &FieldRef<'_>, errors: &mut FieldErrors) {
    for (name, _) in metadata.entries() {
        match name {
            "labels" => metadata.get(name).labels(errors),
            "annotations" => validate_annotations(&metadata.get(name), errors),
            _ => metadata.get(name).forbidden(errors, "cannot be set"),
        }
    }
}

fn validate_owners(references: &FieldRef<'_>, errors: &mut FieldErrors) {
    let mut controller: Option<String> = None;
    for owner in references.items() {
        if errors.is_full() {
            return;
        }
        let text = |name: &str| owner.get(name).text();
        let version = text("apiVersion").rsplit('/').next().unwrap_or_default();
        let empty = |errors: &mut FieldErrors, name: &str, detail: &str| {
            errors.push(FieldError::invalid(&references.path.child(name), text(name), detail));
        };
        if version.is_empty() {
            empty(errors, "apiVersion", "version must not be empty");
        }
        for name in ["kind", "name", "uid"] {
            if text(name).is_empty() {
                empty(errors, name, "must not be empty");
            }
        }
        if text("kind") == "Event" && text("apiVersion") == "v1" {
            let detail = "/v1, Kind=Event is disallowed from being an owner";
            errors.push(FieldError::invalid(&references.path, owner.value.clone(), detail));
        }
        if owner.get("controller").is_true() {
            let name = format!("{}/{}", text("kind"), text("name"));
            match &controller {
                Some(first) => references.invalid(
                    errors,
                    &format!(
                        "Only one reference can have Controller set to true. Found \"true\" \
                         in references for {first} and {name}"
                    ),
                ),
                None => controller = Some(name),
            }
        }
    }
}

/// Validates the finalizers of an object or of a Namespace's spec.
pub(crate) fn validate_finalizers(finalizers: &FieldRef<'_>, errors: &mut FieldErrors) {
    const PLAIN: [&str; 3] = ["kubernetes", "orphan", "foregroundDeletion"];
    for item in finalizers.items() {
        let name = item.text();
        if !name.contains('/') && !PLAIN.contains(&name) {
            let detail = "name is neither a standard finalizer name nor is it fully qualified";
            // Upstream omits the index for the finalizers in a spec.
            let path =
                if finalizers.path.as_str().starts_with("spec") { &finalizers.path } else { &item.path };
            errors.push(FieldError::invalid(path, name, detail));
        }
    }
    validate_finalizer_syntax(finalizers, errors);
}

fn validate_finalizer_syntax(finalizers: &FieldRef<'_>, errors: &mut FieldErrors) {
    for name in finalizers.items().iter().map(FieldRef::text) {
        errors.push_invalid(&finalizers.path, name, names::qualified_name(name));
    }
    let has = |name: &str| finalizers.items().iter().any(|item| item.value == &Value::from(name));
    if has("orphan") && has("foregroundDeletion") {
        finalizers.invalid(errors, "finalizer orphan and foregroundDeletion cannot be both set");
    }
}
