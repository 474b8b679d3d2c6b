//! Volumes of a Pod, PersistentVolumes and their claims.

use std::collections::BTreeSet;

use apimachinery::quantity::Quantity;
use apimachinery::{FieldError, FieldErrors, names};
use serde_json::Value;

use super::container::{FILE_FIELDS, descending, field_ref, resource_ref};
use super::storage;
use crate::Kind;
use crate::field_ref::FieldRef;
use crate::json::same;

/// Checks the volumes of a Pod and answers the names that can be mounted.
pub(super) fn volumes(volumes: &FieldRef<'_>, errors: &mut FieldErrors) -> BTreeSet<String> {
    let mut seen = BTreeSet::new();
    for volume in volumes.items() {
        let name = volume.get("name");
        name.require_named(errors, names::dns1123_label);
        if !seen.insert(name.text().to_owned()) {
            errors.push(FieldError::duplicate(&name.path, name.text()));
        }
        let fields = volume.value.as_object().into_iter().flatten();
        let sources: Vec<&str> = fields
            .filter(|(field, value)| *field != "name" && !value.is_null())
            .map(|(field, _)| field.as_str())
            .collect();
        match sources.as_slice() {
            [] => volume.missing(errors, "must specify a volume type"),
            [first, others @ ..] => {
                source(first, &volume.get(first), errors);
                for other in others {
                    volume.get(other).forbidden(errors, "may not specify more than 1 volume type");
                }
            }
        }
    }
    seen
}

pub(super) fn source(kind: &str, source: &FieldRef<'_>, errors: &mut FieldErrors) {
    match kind {
        "hostPath" => {
            let path = source.get("path");
            if path.require(errors) && path.text().split('/').any(|part| part == "..") {
                path.invalid(errors, "must not contain '..'");
            }
            let types = [
                "BlockDevice",
                "CharDevice",
                "Directory",
                "DirectoryOrCreate",
                "File",
                "FileOrCreate",
                "Socket",
            ];
            source.get("type").one_of(errors, &types);
        }
        "secret" => {
            source.get("secretName").require(errors);
            files(source, errors);
        }
        "configMap" => {
            source.get("name").require(errors);
            files(source, errors);
        }
        "downwardAPI" => downward(source, errors),
        "projected" => projected(source, errors),
        "persistentVolumeClaim" => {
            source.get("claimName").require(errors);
        }
        "ephemeral" => {
            let template = source.get("volumeClaimTemplate");
            if template.require(errors) {
                persistent_spec(&template.get("spec"), true, errors);
            }
        }
        "emptyDir" => {
            let limit = source.get("sizeLimit");
            if Quantity::from_value(limit.value).is_some_and(|quantity| quantity.is_negative()) {
                limit.forbidden(errors, "SizeLimit field must be a valid resource quantity");
            }
        }
        "nfs" => {
            source.get("server").require(errors);
            let path = source.get("path");
            if path.require(errors) && !path.text().starts_with('/') {
                path.invalid(errors, "must be an absolute path");
            }
        }
        _ => {}
    }
    mode(&source.get("defaultMode"), errors);
}

fn mode(mode: &FieldRef<'_>, errors: &mut FieldErrors) {
    if mode.int().is_some_and(|mode| !(0..=0o777).contains(&mode)) {
        mode.invalid(errors, "must be a number between 0 and 0777 (octal), both inclusive");
    }
}

/// The files made of single keys.
fn files(source: &FieldRef<'_>, errors: &mut FieldErrors) {
    for item in source.get("items").items() {
        item.get("key").require(errors);
        if item.get("path").require(errors) {
            descending(item.get("path").text(), &item.path.child("path"), errors);
        }
        mode(&item.get("mode"), errors);
    }
}

fn downward(source: &FieldRef<'_>, errors: &mut FieldErrors) {
    for item in source.get("items").items() {
        if item.get("path").require(errors) {
            descending(item.get("path").text(), &item.path.child("path"), errors);
        }
        let (field, resource) = (item.get("fieldRef"), item.get("resourceFieldRef"));
        if !field.is_absent() {
            field_ref(&field, FILE_FIELDS, errors);
            if !resource.is_absent() {
                item.invalid(errors, "fieldRef and resourceFieldRef can not be specified simultaneously");
            }
        } else if !resource.is_absent() {
            if resource.get("containerName").is_zero() {
                resource.get("containerName").missing(errors, "");
            }
            resource_ref(&resource, errors);
        } else {
            item.missing(errors, "one of fieldRef and resourceFieldRef is required");
        }
        mode(&item.get("mode"), errors);
    }
}

fn projected(source: &FieldRef<'_>, errors: &mut FieldErrors) {
    for item in source.get("sources").items() {
        let fields = item.value.as_object().into_iter().flatten();
        let given: Vec<&str> =
            fields.filter(|(_, value)| !value.is_null()).map(|(name, _)| name.as_str()).collect();
        if given.len() > 1 {
            item.get(given[1]).forbidden(errors, "may not specify more than 1 volume type");
        }
        match given.first().copied() {
            Some(name @ ("secret" | "configMap")) => {
                item.get(name).get("name").require(errors);
                files(&item.get(name), errors);
            }
            Some("downwardAPI") => downward(&item.get("downwardAPI"), errors),
            Some("serviceAccountToken") => {
                let token = item.get("serviceAccountToken");
                let seconds = token.get("expirationSeconds");
                if seconds.int().is_some_and(|seconds| seconds < 600) {
                    seconds.invalid(errors, "may not specify a duration less than 10 minutes");
                }
                if token.get("path").require(errors) {
                    descending(token.get("path").text(), &token.path.child("path"), errors);
                }
            }
            _ => {}
        }
    }
}

const MODES: &[&str] = &["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"];

pub(super) fn persistent(kind: &Kind, object: &FieldRef<'_>, errors: &mut FieldErrors) {
    persistent_spec(&object.get("spec"), kind.gvk.kind == "PersistentVolumeClaim", errors);
}

/// The spec of a claim, or of a volume. Also used for the claims of a StatefulSet.
pub(super) fn persistent_spec(spec: &FieldRef<'_>, claim: bool, errors: &mut FieldErrors) {
    let modes = spec.get("accessModes");
    if modes.len() == 0 {
        modes.missing(errors, if claim { "at least 1 access mode is required" } else { "" });
    }
    // As upstream, an error names the list and not its item.
    modes.items().iter().for_each(|mode| mode.blamed_on(modes.path.clone()).one_of(errors, MODES));
    let (alone, others): (Vec<_>, Vec<_>) =
        modes.items().into_iter().partition(|mode| mode.text() == "ReadWriteOncePod");
    if !alone.is_empty() && !others.is_empty() {
        modes.forbidden(errors, "may not use ReadWriteOncePod with other access modes");
    }
    spec.get("volumeMode").one_of(errors, &["Block", "Filesystem"]);
    let (resources, capacity) = (spec.get("resources"), spec.get("capacity"));
    let (amounts, path) =
        if claim { (resources.get("requests"), &resources.path) } else { (capacity.clone(), &capacity.path) };
    let amount = amounts.get("storage").blamed_on(path.key("storage"));
    if claim {
        if amount.is_absent() {
            amount.missing(errors, "");
        }
    } else {
        capacity.require(errors);
        if amount.is_absent() || capacity.len() > 1 {
            errors.push(FieldError::not_supported(path, capacity.value.clone(), &["storage"]));
        }
    }
    if Quantity::from_value(amount.value).is_some_and(|size| size.is_negative() || size.is_zero()) {
        amount.invalid(errors, "must be greater than zero");
    }
    spec.get("storageClassName").named(errors, names::dns1123_subdomain);
    if claim {
        spec.get("selector").selector(errors);
    } else {
        spec.get("persistentVolumeReclaimPolicy").one_of(errors, &["Delete", "Recycle", "Retain"]);
        storage::volume_source(spec, errors);
    }
}

pub(super) fn claim_changes(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    let [now_named, named] = [new, old]
        .map(|claim| claim.get("metadata").get2("annotations", "volume.beta.kubernetes.io/storage-class"));
    // Quotas count by it. It may go once the field says the same.
    if !(now_named.is_absent() && named.value == new.get2("spec", "storageClassName").value) {
        now_named.unchanged(&named, errors);
    }
    // A claim that was made before there was a default class gets it later.
    let gets_class = old.get2("spec", "storageClassName").is_absent()
        && (named.is_absent() || named.value == new.get2("spec", "storageClassName").value);
    // Only a claim that has its volume can be resized, or given other attributes.
    let is_bound = new.get2("status", "phase").text() == "Bound";
    let strip = |place: &FieldRef<'_>| {
        let mut spec = place.get("spec").value.clone();
        let requests = spec.pointer_mut("/resources/requests").and_then(Value::as_object_mut);
        if let Some(requests) = requests.filter(|_| is_bound) {
            requests.remove("storage");
        }
        if let Some(fields) = spec.as_object_mut() {
            if is_bound {
                fields.remove("volumeAttributesClassName");
            }
            if old.get2("spec", "volumeName").is_zero() {
                fields.remove("volumeName");
            }
            if gets_class {
                fields.remove("storageClassName");
            }
        }
        spec
    };
    if !same(&strip(new), &strip(old)) {
        new.get("spec").forbidden(
            errors,
            "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims",
        );
    }
    let size = |place: &FieldRef<'_>| Quantity::from_value(place.value).unwrap_or(Quantity::ZERO);
    let now = new.get2("spec", "resources").get2("requests", "storage");
    let before = old.get2("spec", "resources").get2("requests", "storage");
    // A request can be taken back as long as the volume has not grown to it.
    if size(&now) < size(&before) && size(&now) <= size(&old.get2("status", "capacity").get("storage")) {
        now.forbidden(errors, "field can not be less than status.capacity");
    }
    storage::volume_mode_changes(new, old, errors);
}
