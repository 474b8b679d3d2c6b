//! Validation of downward API references. The upstream counterpart is `pkg/apis/core/validation`.

use apimachinery::{FieldError, FieldErrors, names};

use crate::field_ref::FieldRef;

/// The pod fields that the downward API exposes as environment variables.
pub(crate) const ENV_FIELDS: &[&str] = &[
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];

/// The pod fields that the downward API exposes as files.
pub(crate) const VOLUME_FIELDS: &[&str] =
    &["metadata.annotations", "metadata.labels", "metadata.name", "metadata.namespace", "metadata.uid"];

/// Field labels of a pod that are exposed in neither way.
const OTHER_FIELDS: &[&str] = &["spec.restartPolicy", "spec.schedulerName", "status.phase"];

const RESOURCES: &[&str] = &[
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
];

const BYTE_DIVISORS: &[&str] =
    &["1", "1k", "1M", "1G", "1T", "1P", "1E", "1Ki", "1Mi", "1Gi", "1Ti", "1Pi", "1Ei"];

/// Validates a reference to a field of the pod.
pub(crate) fn validate_field_selector(field: &FieldRef<'_>, exposed: &[&str], errors: &mut FieldErrors) {
    let (path, version) = (field.get("fieldPath"), field.get("apiVersion").text());
    if !path.require(errors) {
        return;
    }
    let label = if path.text() == "spec.host" { "spec.nodeName" } else { path.text() };
    let reason = match label.strip_suffix("']").and_then(|text| text.split_once("['")) {
        _ if !matches!(version, "" | "v1") => format!("unsupported pod version: {version}"),
        Some(("metadata.labels", key)) => {
            return errors.push_invalid(&field.path, key, names::qualified_name(key));
        }
        Some(("metadata.annotations", key)) => {
            return errors.push_invalid(&field.path, key, names::qualified_name(&key.to_lowercase()));
        }
        Some(_) => format!("field label does not support subscript: {label}"),
        None if exposed.contains(&label) => return,
        None if [ENV_FIELDS, VOLUME_FIELDS, OTHER_FIELDS].iter().any(|known| known.contains(&label)) => {
            return path.one_of(errors, exposed);
        }
        None => format!("field label not supported: {label}"),
    };
    path.invalid(errors, &format!("error converting fieldPath: {reason}"));
}

/// Validates a reference to a request or limit of a container.
pub(crate) fn validate_resource_field_selector(reference: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (resource, divisor) = (reference.get("resource"), reference.get("divisor"));
    let name = ["limits.", "requests."].iter().find_map(|section| resource.text().strip_prefix(section));
    let (divisors, described) = match name.unwrap_or_default() {
        "cpu" => (&["1m", "1"][..], "cpu"),
        "memory" => (BYTE_DIVISORS, "memory"),
        "ephemeral-storage" => (BYTE_DIVISORS, "local ephemeral storage"),
        name if name.starts_with("hugepages-") => (BYTE_DIVISORS, "hugepages"),
        _ => return resource.require_one_of(errors, RESOURCES),
    };
    if !matches!(divisor.text(), "" | "0") && !divisors.contains(&divisor.text()) {
        let listed = divisors.join(if divisors.len() == 2 { " and " } else { ", " });
        let detail = format!("only divisor's values {listed} are supported with the {described} resource");
        errors.push(FieldError::invalid(&divisor.path, resource.text(), detail));
    }
}
