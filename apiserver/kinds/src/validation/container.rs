//! Containers of a Pod.

use std::collections::BTreeSet;

use apimachinery::quantity::Quantity;
use apimachinery::{FieldError, FieldErrors, Path, names};

use super::{probe, security};
use crate::field_ref::FieldRef;

/// Which of a Pod's lists a container is in; a sidecar is an init container that keeps running.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Role {
    Regular,
    Init,
    Sidecar,
    Ephemeral,
}

const PROTOCOLS: &[&str] = &["SCTP", "TCP", "UDP"];
const WATCHING: [&str; 4] = ["lifecycle", "livenessProbe", "readinessProbe", "startupProbe"];

pub(super) fn container(
    item: &FieldRef<'_>,
    role: Role,
    volumes: &BTreeSet<String>,
    errors: &mut FieldErrors,
) {
    item.get("name").require_named(errors, names::dns1123_label);
    item.get("image").require(errors);
    item.get("terminationMessagePolicy").require_one_of(errors, &["File", "FallbackToLogsOnError"]);
    ports(&item.get("ports"), errors);
    for variable in item.get("env").items() {
        variable.get("name").require_named(errors, names::env_var_name);
        value_from(&variable, errors);
    }
    env_from(&item.get("envFrom"), errors);
    mounts(item, volumes, errors);
    item.get("imagePullPolicy").require_one_of(errors, &["Always", "IfNotPresent", "Never"]);
    resources(&item.get("resources"), errors);
    security::container(&item.get("securityContext"), errors);
    match role {
        Role::Regular | Role::Sidecar => {
            probe::lifecycle(&item.get("lifecycle"), errors);
            for name in &WATCHING[1..] {
                probe::probe(name, &item.get(name), errors);
            }
        }
        Role::Init => {
            for name in WATCHING {
                if !item.get(name).is_absent() {
                    let detail = "may not be set for init containers without restartPolicy=Always";
                    item.get(name).forbidden(errors, detail);
                }
            }
            item.get("restartPolicy").one_of(errors, &["Always", "Never", "OnFailure"]);
        }
        Role::Ephemeral => {
            let on_mounts = item.get("volumeMounts").items();
            let sub_paths =
                on_mounts.iter().flat_map(|mount| ["subPath", "subPathExpr"].map(|name| mount.get(name)));
            let others = ["ports", "resources", "resizePolicy", "restartPolicy", "restartPolicyRules"];
            for place in WATCHING.iter().chain(&others).map(|name| item.get(name)).chain(sub_paths) {
                if !place.is_zero() {
                    place.forbidden(errors, "cannot be set for an Ephemeral Container");
                }
            }
        }
    }
}

/// Whether a container of a Pod with this restart policy is started anew when its resources change.
pub(super) fn resize_policy(policies: &FieldRef<'_>, pod_restarts: &str, errors: &mut FieldErrors) {
    let mut seen = BTreeSet::new();
    for policy in policies.items() {
        // As upstream, an error names the list and not its item.
        let word = |name: &str| policy.get(name).blamed_on(policies.path.clone());
        let (resource, restarts) = (word("resourceName"), word("restartPolicy"));
        if !seen.insert(resource.text()) {
            errors.push(FieldError::duplicate(&policy.path, resource.text()));
        }
        resource.require_one_of(errors, &["cpu", "memory"]);
        restarts.require_one_of(errors, &["NotRequired", "RestartContainer"]);
        if pod_restarts == "Never" && restarts.text() != "NotRequired" {
            restarts.invalid(errors, "must be 'NotRequired' when `restartPolicy` is 'Never'");
        }
    }
}

/// No two containers of a Pod have the same name, whichever list they are in.
pub(super) fn unique_name(item: &FieldRef<'_>, seen: &mut BTreeSet<String>, errors: &mut FieldErrors) {
    let name = item.get("name");
    if !name.is_zero() && !seen.insert(name.text().to_owned()) {
        errors.push(FieldError::duplicate(&name.path, name.text()));
    }
}

pub(super) fn unique_host_ports(containers: &[FieldRef<'_>], errors: &mut FieldErrors) {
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

fn ports(ports: &FieldRef<'_>, errors: &mut FieldErrors) {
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
        let (inside, host) = (port.get("containerPort"), port.get("hostPort"));
        if inside.require(errors) {
            inside.port_number(errors);
        }
        if !host.is_zero() {
            host.port_number(errors);
        }
        port.get("protocol").require_one_of(errors, PROTOCOLS);
    }
}

fn value_from(variable: &FieldRef<'_>, errors: &mut FieldErrors) {
    let source = variable.get("valueFrom");
    if source.is_absent() {
        return;
    }
    let kinds = ["fieldRef", "resourceFieldRef", "configMapKeyRef", "secretKeyRef", "fileKeyRef"];
    let given = kinds.iter().filter(|name| !source.get(name).is_absent()).count();
    let say =
        |errors: &mut FieldErrors, detail: &str| errors.push(FieldError::invalid(&source.path, "", detail));
    for name in ["configMapKeyRef", "secretKeyRef"] {
        let reference = source.get(name);
        if !reference.is_absent() {
            reference.get("name").require(errors);
            reference.get("key").require_named(errors, names::config_map_key);
        }
    }
    let field = source.get("fieldRef");
    if !field.is_absent() {
        field_ref(&field, ENV_FIELDS, errors);
    }
    let resource = source.get("resourceFieldRef");
    if !resource.is_absent() {
        resource_ref(&resource, errors);
    }
    if given == 0 {
        say(
            errors,
            "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, `secretKeyRef` or `fileKeyRef`",
        );
    } else if !variable.get("value").is_zero() {
        say(errors, "may not be specified when `value` is not empty");
    } else if given > 1 {
        say(errors, "may not have more than one field specified at a time");
    }
}

/// The fields of a Pod that an environment variable can show.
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

/// The fields of a Pod that a file can show.
pub(super) const FILE_FIELDS: &[&str] =
    &["metadata.annotations", "metadata.labels", "metadata.name", "metadata.namespace", "metadata.uid"];

/// A reference to a field of the Pod itself.
pub(super) fn field_ref(field: &FieldRef<'_>, known: &[&str], errors: &mut FieldErrors) {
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

/// A reference to a request or limit of a container.
pub(super) fn resource_ref(reference: &FieldRef<'_>, errors: &mut FieldErrors) {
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

fn env_from(sources: &FieldRef<'_>, errors: &mut FieldErrors) {
    for item in sources.items() {
        item.get("prefix").named(errors, names::env_var_name);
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

fn mounts(item: &FieldRef<'_>, volumes: &BTreeSet<String>, errors: &mut FieldErrors) {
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
            descending(mount.get(sub).text(), &mounts.path.child(sub), errors);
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

/// A relative path that does not climb.
pub(super) fn descending(path: &str, place: &Path, errors: &mut FieldErrors) {
    if path.starts_with('/') {
        errors.push(FieldError::invalid(place, path, "must be a relative path"));
    }
    if path.split('/').any(|part| part == "..") {
        errors.push(FieldError::invalid(place, path, "must not contain '..'"));
    }
}

/// Requests and limits; a request is at most the limit.
pub(super) fn resources(resources: &FieldRef<'_>, errors: &mut FieldErrors) {
    let quantity = |place: &FieldRef<'_>| Quantity::from_value(place.value);
    for section in ["limits", "requests"] {
        for (name, amount) in resources.get(section).entries() {
            resource_name(name, &amount.path, errors);
            match quantity(&amount) {
                Some(found) if found.is_negative() => {
                    amount.invalid(errors, "must be greater than or equal to 0");
                }
                Some(found) if countable(name) && !found.is_integer() => {
                    amount.invalid(errors, "must be an integer");
                }
                Some(_) => {}
                None => amount.invalid(
                    errors,
                    "quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'",
                ),
            }
        }
    }
    for (name, request) in resources.get("requests").entries() {
        let limit = resources.get("limits").get(name);
        if let (Some(wanted), Some(most)) = (quantity(&request), quantity(&limit)) {
            let exact = name.contains('/') || name.starts_with("hugepages-");
            if exact && wanted.millis() != most.millis() {
                let detail = format!("must be equal to {name} limit of {}", limit.text());
                request_error(resources, &request, detail, errors);
            } else if wanted.millis() > most.millis() {
                let detail = format!("must be less than or equal to {name} limit of {}", limit.text());
                request_error(resources, &request, detail, errors);
            }
        }
    }
}

fn request_error(resources: &FieldRef<'_>, request: &FieldRef<'_>, detail: String, errors: &mut FieldErrors) {
    let path = resources.path.child("requests");
    errors.push(FieldError::invalid(&path, request.value.clone(), detail));
}

fn countable(name: &str) -> bool {
    name.contains('/')
}

fn resource_name(name: &str, path: &Path, errors: &mut FieldErrors) {
    let messages = names::qualified_name(name);
    let legal = messages.is_empty();
    errors.push_invalid(path, name, messages);
    let standard = matches!(name, "cpu" | "memory" | "ephemeral-storage") || name.starts_with("hugepages-");
    if legal && !name.contains('/') && !standard {
        if !matches!(name, "pods" | "storage") {
            let detail = "must be a standard resource type or fully qualified";
            errors.push(FieldError::invalid(path, name, detail));
        }
        errors.push(FieldError::invalid(path, name, "must be a standard resource for containers"));
    }
}
