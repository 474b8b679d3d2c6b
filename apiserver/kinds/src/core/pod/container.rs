//! Validation of containers: ports, environment, volume mounts and resources.
//!
//! The upstream counterpart is `validateContainerCommon` in `pkg/apis/core/validation`.

use std::collections::BTreeSet;

use apimachinery::{FieldError, FieldErrors, Path, names};
use resources::Quantity;

use crate::core::address::PROTOCOLS;
use crate::core::pod::local_path::validate_descending_path;
use crate::core::pod::probe::{validate_lifecycle, validate_probe};
use crate::core::pod::security_context::validate_container_security_context;
use crate::field_ref::FieldRef;

/// The type of a container. A sidecar is an init container with `restartPolicy: Always`.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum ContainerType {
    Regular,
    Init,
    Sidecar,
    Ephemeral,
}

const HOOKS_AND_PROBES: [&str; 4] = ["lifecycle", "livenessProbe", "readinessProbe", "startupProbe"];

/// Validates one container. `volumes` holds the names of the pod's volumes.
pub(crate) fn validate_container(
    item: &FieldRef<'_>,
    container_type: ContainerType,
    volumes: &BTreeSet<String>,
    errors: &mut FieldErrors,
) {
    item.get("name").require_name(errors, names::dns1123_label);
    item.get("image").require(errors);
    item.get("terminationMessagePolicy").require_one_of(errors, &["File", "FallbackToLogsOnError"]);
    validate_ports(&item.get("ports"), errors);
    for variable in item.get("env").items() {
        variable.get("name").require_name(errors, names::env_var_name);
        validate_env_value_from(&variable, errors);
    }
    validate_env_from(&item.get("envFrom"), errors);
    validate_volume_mounts(item, volumes, errors);
    item.get("imagePullPolicy").require_one_of(errors, &["Always", "IfNotPresent", "Never"]);
    validate_resource_requirements(&item.get("resources"), errors);
    validate_container_security_context(&item.get("securityContext"), errors);
    match container_type {
        ContainerType::Regular | ContainerType::Sidecar => {
            validate_lifecycle(&item.get("lifecycle"), errors);
            for name in &HOOKS_AND_PROBES[1..] {
                validate_probe(name, &item.get(name), errors);
            }
        }
        ContainerType::Init => {
            for name in HOOKS_AND_PROBES {
                if !item.get(name).is_absent() {
                    let detail = "may not be set for init containers without restartPolicy=Always";
                    item.get(name).forbidden(errors, detail);
                }
            }
            item.get("restartPolicy").one_of(errors, &["Always", "Never", "OnFailure"]);
        }
        ContainerType::Ephemeral => {
            let on_mounts = item.get("volumeMounts").items();
            let sub_paths =
                on_mounts.iter().flat_map(|mount| ["subPath", "subPathExpr"].map(|name| mount.get(name)));
            let others = ["ports", "resources", "resizePolicy", "restartPolicy", "restartPolicyRules"];
            for field in HOOKS_AND_PROBES.iter().chain(&others).map(|name| item.get(name)).chain(sub_paths) {
                if !field.is_zero() {
                    field.forbidden(errors, "cannot be set for an Ephemeral Container");
                }
            }
        }
    }
}

/// Validates a container's `resizePolicy` against the pod's restart policy.
pub(crate) fn validate_resize_policy(
    policies: &FieldRef<'_>,
    pod_restart_policy: &str,
    errors: &mut FieldErrors,
) {
    let mut seen = BTreeSet::new();
    for policy in policies.items() {
        // Upstream reports the path of the list, not of the item.
        let policy_field = |name: &str| policy.get(name).with_path(policies.path.clone());
        let (resource, restarts) = (policy_field("resourceName"), policy_field("restartPolicy"));
        if !seen.insert(resource.text()) {
            errors.push(FieldError::duplicate(&policy.path, resource.text()));
        }
        resource.require_one_of(errors, &["cpu", "memory"]);
        restarts.require_one_of(errors, &["NotRequired", "RestartContainer"]);
        if pod_restart_policy == "Never" && restarts.text() != "NotRequired" {
            restarts.invalid(errors, "must be 'NotRequired' when `restartPolicy` is 'Never'");
        }
    }
}

/// Requires container names to be unique across all container lists of a pod.
pub(crate) fn validate_unique_name(
    item: &FieldRef<'_>,
    seen: &mut BTreeSet<String>,
    errors: &mut FieldErrors,
) {
    let name = item.get("name");
    if !name.is_zero() && !seen.insert(name.text().to_owned()) {
        errors.push(FieldError::duplicate(&name.path, name.text()));
    }
}

/// Rejects host ports that conflict among `containers`.
pub(crate) fn validate_unique_host_ports(containers: &[FieldRef<'_>], errors: &mut FieldErrors) {
    let mut seen = BTreeSet::new();
    for port in containers.iter().flat_map(|container| container.get("ports").items()) {
        let number = port.get("hostPort");
        if !number.is_zero() {
            let (protocol, ip) = (port.get("protocol").text(), port.get("hostIP").text());
            let key = format!("{protocol}/{ip}/{}", number.int().unwrap_or(0));
            if !seen.insert(key.clone()) {
                errors.push(FieldError::duplicate(&number.path, key));
            }
        }
    }
}

fn validate_ports(ports: &FieldRef<'_>, errors: &mut FieldErrors) {
    let mut seen = BTreeSet::new();
    for port in ports.items() {
        let name = port.get("name");
        if !name.is_zero() {
            let messages = names::port_name(name.text());
            if messages.is_empty() && !seen.insert(name.text()) {
                errors.push(FieldError::duplicate(&name.path, name.text()));
            }
            errors.push_invalid(&name.path, name.text(), messages);
        }
        let (container_port, host) = (port.get("containerPort"), port.get("hostPort"));
        if container_port.require(errors) {
            container_port.port_number(errors);
        }
        if !host.is_zero() {
            host.port_number(errors);
        }
        port.get("protocol").require_one_of(errors, PROTOCOLS);
    }
}

fn validate_env_value_from(variable: &FieldRef<'_>, errors: &mut FieldErrors) {
    let source = variable.get("valueFrom");
    if source.is_absent() {
        return;
    }
    let kinds = ["fieldRef", "resourceFieldRef", "configMapKeyRef", "secretKeyRef", "fileKeyRef"];
    let given = kinds.iter().filter(|name| !source.get(name).is_absent()).count();
    let report_invalid =
        |errors: &mut FieldErrors, detail: &str| errors.push(FieldError::invalid(&source.path, "", detail));
    for name in ["configMapKeyRef", "secretKeyRef"] {
        let reference = source.get(name);
        if !reference.is_absent() {
            reference.get("name").require(errors);
            reference.get("key").require_name(errors, names::config_map_key);
        }
    }
    let field = source.get("fieldRef");
    if !field.is_absent() {
        validate_field_selector(&field, ENV_FIELDS, errors);
    }
    let resource = source.get("resourceFieldRef");
    if !resource.is_absent() {
        validate_resource_field_selector(&resource, errors);
    }
    if given == 0 {
        report_invalid(
            errors,
            "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, \
             `secretKeyRef` or `fileKeyRef`",
        );
    } else if !variable.get("value").is_zero() {
        report_invalid(errors, "may not be specified when `value` is not empty");
    } else if given > 1 {
        report_invalid(errors, "may not have more than one field specified at a time");
    }
}

/// The pod fields that the downward API exposes as environment variables.
const ENV_FIELDS: &[&str] = &[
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

/// Validates a downward API reference to a field of the pod.
pub(crate) fn validate_field_selector(field: &FieldRef<'_>, known: &[&str], errors: &mut FieldErrors) {
    let path = field.get("fieldPath");
    if !path.require(errors) {
        return;
    }
    let subscript =
        path.text().strip_suffix(']').and_then(|text| text.split_once("['").or(text.split_once('[')));
    match subscript {
        Some(("metadata.annotations" | "metadata.labels", key)) => {
            let key = key.trim_end_matches('\'');
            errors.push_invalid(&path.path, key, names::qualified_name(&key.to_lowercase()));
        }
        Some((outer, _)) => {
            let detail = format!("does not support subscript: {outer}");
            path.invalid(errors, &detail);
        }
        None => path.one_of(errors, known),
    }
}

/// Validates a downward API reference to a request or limit of a container.
pub(crate) fn validate_resource_field_selector(reference: &FieldRef<'_>, errors: &mut FieldErrors) {
    let resource = reference.get("resource");
    const KNOWN: &[&str] = &[
        "limits.cpu",
        "limits.ephemeral-storage",
        "limits.memory",
        "requests.cpu",
        "requests.ephemeral-storage",
        "requests.memory",
    ];
    if resource.require(errors) && !resource.text().contains(".hugepages-") {
        resource.one_of(errors, KNOWN);
    }
}

fn validate_env_from(sources: &FieldRef<'_>, errors: &mut FieldErrors) {
    for item in sources.items() {
        item.get("prefix").check_name(errors, names::env_var_name);
        let kinds = ["configMapRef", "secretRef"];
        let given: Vec<_> =
            kinds.iter().map(|name| item.get(name)).filter(|source| !source.is_absent()).collect();
        given.iter().for_each(|source| {
            source.get("name").require(errors);
        });
        let detail = match given.len() {
            0 => "must specify one of: `configMapRef` or `secretRef`",
            1 => continue,
            _ => "may not have more than one field specified at a time",
        };
        errors.push(FieldError::invalid(&sources.path, "", detail));
    }
}

fn validate_volume_mounts(item: &FieldRef<'_>, volumes: &BTreeSet<String>, errors: &mut FieldErrors) {
    let mounts = item.get("volumeMounts");
    let mut seen = BTreeSet::new();
    for mount in mounts.items() {
        let (name, path) = (mount.get("name"), mount.get("mountPath"));
        name.require(errors);
        if !volumes.contains(name.text()) {
            errors.push(FieldError::not_found(&name.path, name.text()));
        }
        path.require(errors);
        if !seen.insert(path.text()) {
            path.invalid(errors, "must be unique");
        }
        for sub in ["subPath", "subPathExpr"] {
            validate_descending_path(mount.get(sub).text(), &mounts.path.child(sub), errors);
        }
        if !mount.get("subPath").is_zero() && !mount.get("subPathExpr").is_zero() {
            let detail = "subPathExpr and subPath are mutually exclusive";
            mount.get("subPathExpr").invalid(errors, detail);
        }
        mount.get("mountPropagation").one_of(errors, &["Bidirectional", "HostToContainer", "None"]);
    }
    for device in item.get("volumeDevices").items() {
        let name = device.get("name");
        if name.require(errors) && !volumes.contains(name.text()) {
            errors.push(FieldError::not_found(&name.path, name.text()));
        }
        device.get("devicePath").require(errors);
    }
}

/// Validates requests and limits. A request may not exceed its limit.
pub(crate) fn validate_resource_requirements(resources: &FieldRef<'_>, errors: &mut FieldErrors) {
    let quantity = |field: &FieldRef<'_>| Quantity::from_value(field.value);
    for section in ["limits", "requests"] {
        for (name, amount) in resources.get(section).entries() {
            validate_resource_name(name, &amount.path, errors);
            match quantity(&amount) {
                Some(found) if found.is_negative() => {
                    amount.invalid(errors, "must be greater than or equal to 0");
                }
                Some(found) if is_extended_resource(name) && !found.is_integer() => {
                    amount.invalid(errors, "must be an integer");
                }
                Some(_) => {}
                None => amount.invalid(
                    errors,
                    "quantities must match the regular expression \
                     '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'",
                ),
            }
        }
    }
    for (name, request) in resources.get("requests").entries() {
        let limit = resources.get("limits").get(name);
        if let (Some(requested), Some(max)) = (quantity(&request), quantity(&limit)) {
            let exact = name.contains('/') || name.starts_with("hugepages-");
            if exact && requested.millis() != max.millis() {
                let detail = format!("must be equal to {name} limit of {}", limit.text());
                push_request_error(resources, &request, detail, errors);
            } else if requested.millis() > max.millis() {
                let detail = format!("must be less than or equal to {name} limit of {}", limit.text());
                push_request_error(resources, &request, detail, errors);
            }
        }
    }
}

fn push_request_error(
    resources: &FieldRef<'_>,
    request: &FieldRef<'_>,
    detail: String,
    errors: &mut FieldErrors,
) {
    let path = resources.path.child("requests");
    errors.push(FieldError::invalid(&path, request.value.clone(), detail));
}

fn is_extended_resource(name: &str) -> bool {
    name.contains('/')
}

fn validate_resource_name(name: &str, path: &Path, errors: &mut FieldErrors) {
    let messages = names::qualified_name(name);
    let is_valid = messages.is_empty();
    errors.push_invalid(path, name, messages);
    let standard = matches!(name, "cpu" | "memory" | "ephemeral-storage") || name.starts_with("hugepages-");
    if is_valid && !name.contains('/') && !standard {
        if !matches!(name, "pods" | "storage") {
            let detail = "must be a standard resource type or fully qualified";
            errors.push(FieldError::invalid(path, name, detail));
        }
        errors.push(FieldError::invalid(path, name, "must be a standard resource for containers"));
    }
}
