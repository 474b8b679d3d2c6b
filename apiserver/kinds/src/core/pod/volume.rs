//! Validation of pod volumes and volume sources. The upstream counterpart is `ValidateVolumes` in
//! `pkg/apis/core/validation`.

use std::collections::BTreeSet;

use apimachinery::{FieldError, FieldErrors, names};
use resources::Quantity;

use crate::core::persistent_volume_claim::validate_claim_spec;
use crate::core::pod::container::{VOLUME_FIELDS, validate_field_selector, validate_resource_field_selector};
use crate::core::pod::local_path::validate_descending_path;
use crate::field_ref::FieldRef;

/// Validates the volumes of a pod and returns their names.
pub(crate) fn validate_volumes(volumes: &FieldRef<'_>, errors: &mut FieldErrors) -> BTreeSet<String> {
    let mut seen = BTreeSet::new();
    for volume in volumes.items() {
        let name = volume.get("name");
        name.require_name(errors, names::dns1123_label);
        if !seen.insert(name.text().to_owned()) {
            errors.push(FieldError::duplicate(&name.path, name.text()));
        }
        let fields = volume.value.as_object().into_iter().flatten();
        let sources: Vec<&str> = fields
            .filter(|(field, value)| *field != "name" && !value.is_null())
            .map(|(field, _)| field.as_str())
            .collect();
        match sources.as_slice() {
            [] => volume.required(errors, "must specify a volume type"),
            [first, others @ ..] => {
                validate_volume_source(first, &volume.get(first), errors);
                for other in others {
                    volume.get(other).forbidden(errors, "may not specify more than 1 volume type");
                }
            }
        }
    }
    seen
}

/// Validates the volume source stored in the field `kind`, such as `hostPath`.
pub(crate) fn validate_volume_source(kind: &str, source: &FieldRef<'_>, errors: &mut FieldErrors) {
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
            validate_key_to_path_items(source, errors);
        }
        "configMap" => {
            source.get("name").require(errors);
            validate_key_to_path_items(source, errors);
        }
        "downwardAPI" => validate_downward_api(source, errors),
        "projected" => validate_projected(source, errors),
        "persistentVolumeClaim" => {
            source.get("claimName").require(errors);
        }
        "ephemeral" => {
            let template = source.get("volumeClaimTemplate");
            if template.require(errors) {
                validate_claim_spec(&template.get("spec"), errors);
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
    validate_file_mode(&source.get("defaultMode"), errors);
}

fn validate_file_mode(mode: &FieldRef<'_>, errors: &mut FieldErrors) {
    if mode.int().is_some_and(|mode| !(0..=0o777).contains(&mode)) {
        mode.invalid(errors, "must be a number between 0 and 0777 (octal), both inclusive");
    }
}

fn validate_key_to_path_items(source: &FieldRef<'_>, errors: &mut FieldErrors) {
    for item in source.get("items").items() {
        item.get("key").require(errors);
        if item.get("path").require(errors) {
            validate_descending_path(item.get("path").text(), &item.path.child("path"), errors);
        }
        validate_file_mode(&item.get("mode"), errors);
    }
}

fn validate_downward_api(source: &FieldRef<'_>, errors: &mut FieldErrors) {
    for item in source.get("items").items() {
        if item.get("path").require(errors) {
            validate_descending_path(item.get("path").text(), &item.path.child("path"), errors);
        }
        let (field, resource) = (item.get("fieldRef"), item.get("resourceFieldRef"));
        if !field.is_absent() {
            validate_field_selector(&field, VOLUME_FIELDS, errors);
            if !resource.is_absent() {
                item.invalid(errors, "fieldRef and resourceFieldRef can not be specified simultaneously");
            }
        } else if !resource.is_absent() {
            if resource.get("containerName").is_zero() {
                resource.get("containerName").required(errors, "");
            }
            validate_resource_field_selector(&resource, errors);
        } else {
            item.required(errors, "one of fieldRef and resourceFieldRef is required");
        }
        validate_file_mode(&item.get("mode"), errors);
    }
}

fn validate_projected(source: &FieldRef<'_>, errors: &mut FieldErrors) {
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
                validate_key_to_path_items(&item.get(name), errors);
            }
            Some("downwardAPI") => validate_downward_api(&item.get("downwardAPI"), errors),
            Some("serviceAccountToken") => {
                let token = item.get("serviceAccountToken");
                let seconds = token.get("expirationSeconds");
                if seconds.int().is_some_and(|seconds| seconds < 600) {
                    seconds.invalid(errors, "may not specify a duration less than 10 minutes");
                }
                if token.get("path").require(errors) {
                    validate_descending_path(token.get("path").text(), &token.path.child("path"), errors);
                }
            }
            _ => {}
        }
    }
}
