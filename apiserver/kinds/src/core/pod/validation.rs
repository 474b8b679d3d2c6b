//! Validation of Pods and pod templates. The upstream counterpart is `ValidatePodSpec` in
//! `pkg/apis/core/validation`.

use std::collections::BTreeSet;

use apimachinery::{FieldError, FieldErrors, names};
use resources::json::JsonPodSpec;
use resources::pod::containers_total;
use resources::{Quantity, Section};

use crate::core::pod::container::{
    ContainerType, validate_container, validate_resize_policy, validate_resource_requirements,
    validate_unique_host_ports, validate_unique_name,
};
use crate::core::pod::probe::validate_sleep_actions;
use crate::core::pod::scheduling::{
    validate_affinity, validate_tolerations, validate_topology_spread_constraints,
};
use crate::core::pod::security_context::validate_pod_security_context;
use crate::core::pod::volume::validate_volumes;
use crate::field_ref::FieldRef;
use crate::generic::object_meta;
use crate::json::{list, text};

/// Validates the spec of a Pod.
pub(crate) fn validate_pod(object: &FieldRef<'_>, is_create: bool, errors: &mut FieldErrors) {
    let pod_spec = object.get("spec");
    validate_pod_spec(&pod_spec, true, errors);
    if is_create {
        let ephemeral = pod_spec.get("ephemeralContainers");
        if !ephemeral.is_empty() {
            ephemeral.forbidden(errors, "cannot be set on create");
        }
        let node = pod_spec.get("nodeName");
        if !node.is_zero() && !pod_spec.get("schedulingGates").is_empty() {
            node.forbidden(errors, "cannot be set until all schedulingGates have been cleared");
        }
    }
}

/// Validates a `PodTemplateSpec`.
pub(crate) fn validate_pod_template(template: &FieldRef<'_>, errors: &mut FieldErrors) {
    // Upstream omits `metadata` from these paths.
    let of_metadata = |name: &str| template.get2("metadata", name).with_path(template.path.child(name));
    of_metadata("labels").labels(errors);
    object_meta::validate_annotations(&of_metadata("annotations"), errors);
    validate_pod_spec(&template.get("spec"), false, errors);
    let ephemeral = template.get2("spec", "ephemeralContainers");
    if !ephemeral.is_empty() {
        ephemeral.forbidden(errors, "ephemeral containers not allowed in pod template");
    }
}

fn validate_pod_spec(spec: &FieldRef<'_>, is_pod: bool, errors: &mut FieldErrors) {
    let volumes = validate_volumes(&spec.get("volumes"), errors);
    validate_containers(spec, &volumes, errors);
    validate_pod_level_resources(spec, errors);
    validate_host_network_ports(spec, is_pod, errors);
    validate_pod_security_context(spec, errors);
    spec.get("restartPolicy").require_one_of(errors, &["Always", "OnFailure", "Never"]);
    let policies = ["ClusterFirstWithHostNet", "ClusterFirst", "Default", "None"];
    spec.get("dnsPolicy").require_one_of(errors, &policies);
    if spec.get("dnsPolicy").text() == "None" && spec.get2("dnsConfig", "nameservers").is_empty() {
        let path = spec.get2("dnsConfig", "nameservers").path;
        let detail = "must provide at least one DNS nameserver when `dnsPolicy` is None";
        errors.push(FieldError::required(&path, detail));
    }
    if spec.get2("dnsConfig", "nameservers").len() > 3 {
        spec.get2("dnsConfig", "nameservers").invalid(errors, "must not have more than 3 nameservers");
    }
    for server in spec.get2("dnsConfig", "nameservers").items() {
        server.ip(errors);
    }
    spec.get("nodeSelector").labels(errors);
    for secret in spec.get("imagePullSecrets").items() {
        if secret.get("name").is_zero() {
            errors.push(FieldError::required(&secret.path.child("name"), ""));
        }
    }
    spec.get("serviceAccountName").check_name(errors, names::dns1123_subdomain);
    spec.get("nodeName").check_name(errors, names::dns1123_subdomain);
    spec.get("priorityClassName").check_name(errors, names::dns1123_subdomain);
    spec.get("runtimeClassName").check_name(errors, names::dns1123_subdomain);
    spec.get("hostname").check_name(errors, names::dns1123_label);
    spec.get("subdomain").check_name(errors, names::dns1123_label);
    let deadline = spec.get("activeDeadlineSeconds");
    if deadline.int().is_some_and(|seconds| !(1..=i64::from(i32::MAX)).contains(&seconds)) {
        deadline.invalid(errors, &names::inclusive_range(1, i64::from(i32::MAX)));
    }
    validate_tolerations(&spec.get("tolerations"), errors);
    for alias in spec.get("hostAliases").items() {
        alias.get("ip").ip(errors);
        for name in alias.get("hostnames").items() {
            errors.push_invalid(
                &alias.path.child("hostnames"),
                name.text(),
                names::dns1123_subdomain(name.text()),
            );
        }
    }
    let mut gates = BTreeSet::new();
    for gate in spec.get("schedulingGates").items() {
        gate.get("name").require_name(errors, names::qualified_name);
        if !gates.insert(gate.get("name").text()) {
            errors.push(FieldError::duplicate(&gate.path, gate.get("name").text()));
        }
    }
    for gate in spec.get("readinessGates").items() {
        let name = gate.get("conditionType");
        errors.push_invalid(&name.path, name.text(), names::qualified_name(name.text()));
    }
    spec.get("preemptionPolicy").one_of(errors, &["PreemptLowerPriority", "Never"]);
    validate_topology_spread_constraints(&spec.get("topologySpreadConstraints"), errors);
    validate_affinity(&spec.get("affinity"), errors);
    if spec.get("hostUsers").value == false && spec.get("hostNetwork").is_true() {
        spec.get("hostNetwork").forbidden(errors, "when `pod.Spec.HostUsers` is false");
    }
}

fn validate_containers(spec: &FieldRef<'_>, volumes: &BTreeSet<String>, errors: &mut FieldErrors) {
    let regular = spec.get("containers");
    if regular.is_empty() {
        regular.required(errors, "");
    }
    let restart_policy = spec.get("restartPolicy").text();
    let grace = spec.get("terminationGracePeriodSeconds");
    let mut seen = BTreeSet::new();
    for item in regular.items() {
        validate_container(&item, ContainerType::Regular, volumes, errors);
        validate_sleep_actions(&item.get("lifecycle"), &grace, errors);
        validate_resize_policy(&item.get("resizePolicy"), restart_policy, errors);
        validate_unique_name(&item, &mut seen, errors);
    }
    validate_unique_host_ports(&regular.items(), errors);
    for item in spec.get("initContainers").items() {
        let sidecar = item.get("restartPolicy").text() == "Always";
        let container_type = if sidecar { ContainerType::Sidecar } else { ContainerType::Init };
        validate_container(&item, container_type, volumes, errors);
        validate_sleep_actions(&item.get("lifecycle"), &grace, errors);
        validate_resize_policy(&item.get("resizePolicy"), restart_policy, errors);
        validate_unique_name(&item, &mut seen, errors);
        validate_unique_host_ports(std::slice::from_ref(&item), errors);
    }
    let targets: BTreeSet<&str> =
        list(spec.value, &["containers"]).iter().map(|item| text(item, &["name"])).collect();
    for item in spec.get("ephemeralContainers").items() {
        validate_container(&item, ContainerType::Ephemeral, volumes, errors);
        validate_unique_name(&item, &mut seen, errors);
        let target = item.get("targetContainerName");
        if !target.is_zero() && !targets.contains(target.text()) {
            errors.push(FieldError::not_found(&target.path, target.text()));
        }
    }
}

/// Validates that pod-level resources cover the requests and limits of the containers (KEP-2837).
fn validate_pod_level_resources(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let pod_level = spec.get("resources");
    if pod_level.is_absent() {
        return;
    }
    let totals = containers_total(&JsonPodSpec(spec.value), Section::Requests);
    validate_resource_requirements(&pod_level, errors);
    for (name, request) in pod_level.get("requests").entries() {
        if let (Some(pod_request), Some(needed)) =
            (Quantity::from_value(request.value), totals.get(name).copied())
            && needed > pod_request
        {
            let detail = format!("must be greater than or equal to aggregate container requests of {needed}");
            request.invalid(errors, &detail);
        }
    }
    for (index, item) in spec.get("containers").items().iter().enumerate() {
        for (name, limit) in item.get2("resources", "limits").entries() {
            let pod_limit = Quantity::from_value(pod_level.get2("limits", name).value);
            if let (Some(container_limit), Some(pod_limit)) = (Quantity::from_value(limit.value), pod_limit)
                && container_limit > pod_limit
            {
                let path = pod_level.path.child("containers").index(index).key(name).child("limits");
                let detail = format!("must be less than or equal to pod limits of {pod_limit}");
                limit.with_path(path).invalid(errors, &detail);
            }
        }
    }
}

fn validate_host_network_ports(spec: &FieldRef<'_>, is_pod: bool, errors: &mut FieldErrors) {
    if !spec.get("hostNetwork").is_true() {
        return;
    }
    for container in spec.get("containers").items() {
        for port in container.get("ports").items() {
            let (host, container_port) = (port.get("hostPort"), port.get("containerPort"));
            let is_set = !host.is_zero();
            if (is_pod || is_set) && host.int().unwrap_or(0) != container_port.int().unwrap_or(0) {
                let detail = "must match `containerPort` when `hostNetwork` is true";
                errors.push(FieldError::invalid(&host.path, host.int().unwrap_or(0), detail));
            }
        }
    }
}
