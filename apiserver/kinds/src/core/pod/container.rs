//! Validation of containers: ports, volume mounts, resources and restart rules.
//!
//! The upstream counterpart is `validateContainerCommon` in `pkg/apis/core/validation`.

use std::collections::{BTreeMap, BTreeSet};

use apimachinery::{FieldError, FieldErrors, names};

use crate::core::address::PROTOCOLS;
use crate::core::pod::env::validate_env;
use crate::core::pod::local_path::validate_descending_path;
use crate::core::pod::probe::{validate_lifecycle, validate_probe};
use crate::core::pod::security_context::validate_container_security_context;
use crate::core::pod::volume::Volumes;
use crate::core::resource_list::{validate_container_resource_name, validate_requirements};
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

const RESTART_RULES_MAX: usize = 20;
const EXIT_CODES_MAX: usize = 255;

/// The parts of a pod spec that its containers refer to.
pub(crate) struct PodScope<'a> {
    /// The valid volumes.
    pub(crate) volumes: Volumes<'a>,
    pub(crate) declared_volumes: Volumes<'a>,
    pub(crate) claims: BTreeSet<&'a str>,
    pub(crate) has_host_users: bool,
}

/// Returns the init, regular and ephemeral containers of a pod spec.
pub(crate) fn all_containers<'a>(spec: &FieldRef<'a>) -> Vec<FieldRef<'a>> {
    ["initContainers", "containers", "ephemeralContainers"]
        .into_iter()
        .flat_map(|list| spec.get(list).items())
        .collect()
}

/// Validates one container.
pub(crate) fn validate_container(
    item: &FieldRef<'_>,
    container_type: ContainerType,
    pod: &PodScope<'_>,
    errors: &mut FieldErrors,
) {
    item.get("name").require_name(errors, names::dns1123_label);
    item.get("image").require(errors);
    item.get("terminationMessagePolicy").require_one_of(errors, &["File", "FallbackToLogsOnError"]);
    validate_ports(&item.get("ports"), errors);
    validate_env(item, &pod.declared_volumes, errors);
    validate_volume_mounts(item, &pod.volumes, errors);
    item.get("imagePullPolicy").require_one_of(errors, &["Always", "IfNotPresent", "Never"]);
    validate_requirements(&item.get("resources"), validate_container_resource_name, errors);
    validate_claim_references(&item.get2("resources", "claims"), &pod.claims, errors);
    validate_container_security_context(&item.get("securityContext"), pod.has_host_users, errors);
    if container_type != ContainerType::Ephemeral {
        validate_restart_rules(item, errors);
    }
    match container_type {
        ContainerType::Regular | ContainerType::Sidecar => {
            validate_lifecycle(&item.get("lifecycle"), errors);
            for name in &HOOKS_AND_PROBES[1..] {
                validate_probe(name, &item.get(name), errors);
            }
        }
        ContainerType::Init => {
            for policy in item.get("resizePolicy").items().iter().map(|policy| policy.get("restartPolicy")) {
                if policy.text() == "RestartContainer" {
                    policy.invalid(
                        errors,
                        "must not be set to 'RestartContainer' for non-sidecar initContainers",
                    );
                }
            }
            for name in HOOKS_AND_PROBES {
                if !item.get(name).is_absent() {
                    let detail = "may not be set for init containers without restartPolicy=Always";
                    item.get(name).forbidden(errors, detail);
                }
            }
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
            restarts.invalid(errors, "must be 'NotRequired' when pod `restartPolicy` is 'Never'");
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

fn validate_volume_mounts(item: &FieldRef<'_>, volumes: &Volumes<'_>, errors: &mut FieldErrors) {
    let (mounts, devices) = (item.get("volumeMounts"), item.get("volumeDevices"));
    let (device_names, device_paths) = (column(&devices, "name"), column(&devices, "devicePath"));
    let is_privileged = item.get2("securityContext", "privileged").is_true();
    let mut seen = BTreeSet::new();
    for mount in mounts.items() {
        let (name, path) = (mount.get("name"), mount.get("mountPath"));
        name.require(errors);
        if !volumes.contains_key(name.text()) {
            errors.push(FieldError::not_found(&name.path, name.text()));
        }
        path.require(errors);
        if !seen.insert(path.text()) {
            path.invalid(errors, "must be unique");
        }
        if device_names.contains(name.text()) {
            name.invalid(errors, "must not already exist in volumeDevices");
        }
        if device_paths.contains(path.text()) {
            path.invalid(errors, "must not already exist as a path in volumeDevices");
        }
        if !mount.get("subPath").is_zero() && !mount.get("subPathExpr").is_zero() {
            let detail = "subPathExpr and subPath are mutually exclusive";
            mount.get("subPathExpr").invalid(errors, detail);
        }
        // Upstream reports these without the index of the mount.
        validate_mount_options(&mount.with_path(mounts.path.clone()), is_privileged, errors);
    }
    validate_volume_devices(&devices, &mounts, volumes, errors);
}

fn column<'a>(list: &FieldRef<'a>, field: &str) -> BTreeSet<&'a str> {
    list.items().iter().map(|item| item.get(field).text()).collect()
}

fn validate_mount_options(mount: &FieldRef<'_>, is_privileged: bool, errors: &mut FieldErrors) {
    for sub_path in [mount.get("subPath"), mount.get("subPathExpr")] {
        validate_descending_path(sub_path.text(), &sub_path.path, errors);
    }
    let (propagation, recursive) = (mount.get("mountPropagation"), mount.get("recursiveReadOnly"));
    propagation.given_one_of(errors, &["Bidirectional", "HostToContainer", "None"]);
    if propagation.text() == "Bidirectional" && !is_privileged {
        propagation
            .forbidden(errors, "Bidirectional mount propagation is available only to privileged containers");
    }
    recursive.given_one_of(errors, &["Disabled", "Enabled", "IfPossible"]);
    if matches!(recursive.text(), "Enabled" | "IfPossible") {
        if !mount.get("readOnly").is_true() {
            recursive.forbidden(errors, "may only be specified when readOnly is true");
        }
        if !propagation.is_absent() && propagation.text() != "None" {
            recursive
                .forbidden(errors, "may only be specified when mountPropagation is None or not specified");
        }
    }
}

fn validate_volume_devices(
    devices: &FieldRef<'_>,
    mounts: &FieldRef<'_>,
    volumes: &Volumes<'_>,
    errors: &mut FieldErrors,
) {
    let (mount_names, mount_paths) = (column(mounts, "name"), column(mounts, "mountPath"));
    let (mut names, mut paths) = (BTreeSet::new(), BTreeSet::new());
    for device in devices.items() {
        let (name, path) = (device.get("name"), device.get("devicePath"));
        if name.require(errors) && !names.insert(name.text()) {
            name.invalid(errors, "must be unique");
        }
        match volumes.get(name.text()).copied() {
            Some("persistentVolumeClaim" | "ephemeral") => {}
            Some(_) => name.invalid(
                errors,
                "can only use volume source type of PersistentVolumeClaim or Ephemeral for block mode",
            ),
            None => errors.push(FieldError::not_found(&name.path, name.text())),
        }
        path.require(errors);
        if path.text().split('/').any(|part| part == "..") {
            path.invalid(errors, "can not contain backsteps ('..')");
        } else if !paths.insert(path.text()) {
            path.invalid(errors, "must be unique");
        }
        if mount_names.contains(name.text()) {
            name.invalid(errors, "must not already exist in volumeMounts");
        }
        if mount_paths.contains(path.text()) {
            path.invalid(errors, "must not already exist as a path in volumeMounts");
        }
    }
}

/// Validates the references of a container to the pod's `resourceClaims`.
fn validate_claim_references(references: &FieldRef<'_>, claims: &BTreeSet<&str>, errors: &mut FieldErrors) {
    let mut seen: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for reference in references.items() {
        let (name, request) =
            (reference.get("name").with_path(reference.path.clone()), reference.get("request"));
        if !name.require(errors) {
            continue;
        }
        request.check_name(errors, names::dns1123_label);
        // A reference without a request stands for all requests of the claim.
        let requests = seen.entry(name.text()).or_default();
        let overlaps = requests.contains("") || (request.is_zero() && !requests.is_empty());
        if !requests.insert(request.text()) || overlaps {
            name.duplicate(errors);
        }
        if !claims.contains(name.text()) {
            errors.push(FieldError::not_found(&name.path, name.text()));
        }
    }
}

/// Validates the container's own restart policy and rules (KEP-5307).
fn validate_restart_rules(item: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (policy, rules) = (item.get("restartPolicy"), item.get("restartPolicyRules"));
    if policy.is_absent() && !rules.is_empty() {
        policy.required(errors, "must specify restartPolicy when restart rules are used");
    }
    policy.given_one_of(errors, &["Always", "Never", "OnFailure"]);
    rules.at_most(errors, RESTART_RULES_MAX);
    for rule in rules.items() {
        rule.get("action").supported(errors, &["Restart", "RestartAllContainers"]);
        let codes = rule.get("exitCodes");
        if codes.is_absent() {
            codes.required(errors, "must be specified");
            continue;
        }
        codes.get("operator").supported(errors, &["In", "NotIn"]);
        codes.get("values").at_most(errors, EXIT_CODES_MAX);
    }
}
