//! Pods and the templates of Pods.

use std::collections::BTreeSet;

use apimachinery::quantity::Quantity;
use apimachinery::{FieldError, FieldErrors, names};

use super::container::{self, Role};
use super::{probe, security, volume};
use crate::defaults::requested_together;
use crate::field_ref::FieldRef;
use crate::generic::object_meta as metadata;

/// A Pod; `new` says that it is being created.
pub(super) fn pod(object: &FieldRef<'_>, new: bool, errors: &mut FieldErrors) {
    let pod_spec = object.get("spec");
    spec(&pod_spec, true, errors);
    if new {
        let debug = pod_spec.get("ephemeralContainers");
        if debug.len() > 0 {
            debug.forbidden(errors, "cannot be set on create");
        }
        let node = pod_spec.get("nodeName");
        if !node.is_zero() && pod_spec.get("schedulingGates").len() > 0 {
            node.forbidden(errors, "cannot be set until all schedulingGates have been cleared");
        }
    }
}

/// The template of Pods in another object.
pub(super) fn template(template: &FieldRef<'_>, errors: &mut FieldErrors) {
    // Upstream leaves the metadata out of these paths.
    let of_metadata = |name: &str| template.get2("metadata", name).blamed_on(template.path.child(name));
    of_metadata("labels").labels(errors);
    metadata::annotations(&of_metadata("annotations"), errors);
    spec(&template.get("spec"), false, errors);
    let debug = template.get2("spec", "ephemeralContainers");
    if debug.len() > 0 {
        debug.forbidden(errors, "ephemeral containers not allowed in pod template");
    }
}

fn spec(spec: &FieldRef<'_>, is_pod: bool, errors: &mut FieldErrors) {
    let volumes = volume::volumes(&spec.get("volumes"), errors);
    containers(spec, &volumes, errors);
    resources(spec, errors);
    host_ports(spec, is_pod, errors);
    security::pod(spec, errors);
    spec.get("restartPolicy").require_one_of(errors, &["Always", "OnFailure", "Never"]);
    let policies = ["ClusterFirstWithHostNet", "ClusterFirst", "Default", "None"];
    spec.get("dnsPolicy").require_one_of(errors, &policies);
    if spec.get("dnsPolicy").text() == "None" && spec.get2("dnsConfig", "nameservers").len() == 0 {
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
    spec.get("serviceAccountName").named(errors, names::dns1123_subdomain);
    spec.get("nodeName").named(errors, names::dns1123_subdomain);
    spec.get("priorityClassName").named(errors, names::dns1123_subdomain);
    spec.get("runtimeClassName").named(errors, names::dns1123_subdomain);
    spec.get("hostname").named(errors, names::dns1123_label);
    spec.get("subdomain").named(errors, names::dns1123_label);
    let deadline = spec.get("activeDeadlineSeconds");
    if deadline.int().is_some_and(|seconds| !(1..=i64::from(i32::MAX)).contains(&seconds)) {
        deadline.invalid(errors, &names::inclusive_range(1, i64::from(i32::MAX)));
    }
    tolerations(&spec.get("tolerations"), errors);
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
        gate.get("name").require_named(errors, names::qualified_name);
        if !gates.insert(gate.get("name").text()) {
            errors.push(FieldError::duplicate(&gate.path, gate.get("name").text()));
        }
    }
    for gate in spec.get("readinessGates").items() {
        let name = gate.get("conditionType");
        errors.push_invalid(&name.path, name.text(), names::qualified_name(name.text()));
    }
    spec.get("preemptionPolicy").one_of(errors, &["PreemptLowerPriority", "Never"]);
    spread(&spec.get("topologySpreadConstraints"), errors);
    affinity(&spec.get("affinity"), errors);
    if spec.get("hostUsers").value == false && spec.get("hostNetwork").truth() {
        spec.get("hostNetwork").forbidden(errors, "when `pod.Spec.HostUsers` is false");
    }
}

fn containers(spec: &FieldRef<'_>, volumes: &BTreeSet<String>, errors: &mut FieldErrors) {
    let regular = spec.get("containers");
    if regular.len() == 0 {
        regular.missing(errors, "");
    }
    let restarts = spec.get("restartPolicy").text();
    let grace = spec.get("terminationGracePeriodSeconds");
    let mut seen = BTreeSet::new();
    for item in regular.items() {
        container::container(&item, Role::Regular, volumes, errors);
        probe::sleeps(&item.get("lifecycle"), &grace, errors);
        container::resize_policy(&item.get("resizePolicy"), restarts, errors);
        container::unique_name(&item, &mut seen, errors);
    }
    container::unique_host_ports(&regular.items(), errors);
    for item in spec.get("initContainers").items() {
        let sidecar = item.get("restartPolicy").text() == "Always";
        let role = if sidecar { Role::Sidecar } else { Role::Init };
        container::container(&item, role, volumes, errors);
        probe::sleeps(&item.get("lifecycle"), &grace, errors);
        container::resize_policy(&item.get("resizePolicy"), restarts, errors);
        container::unique_name(&item, &mut seen, errors);
        container::unique_host_ports(std::slice::from_ref(&item), errors);
    }
    for item in spec.get("ephemeralContainers").items() {
        container::container(&item, Role::Ephemeral, volumes, errors);
        container::unique_name(&item, &mut seen, errors);
        let target = item.get("targetContainerName");
        let known = || regular.items().iter().any(|other| other.get("name").text() == target.text());
        if !target.is_zero() && !known() {
            errors.push(FieldError::not_found(&target.path, target.text()));
        }
    }
}

/// What a Pod asks for as a whole has room for what its containers ask for.
fn resources(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (whole, Some(fields)) = (spec.get("resources"), spec.value.as_object()) else { return };
    container::resources(&whole, errors);
    for (name, request) in whole.get("requests").entries() {
        if let (Some(room), Some(needed)) =
            (Quantity::from_value(request.value), requested_together(fields, name))
            && needed > room
        {
            let detail = format!("must be greater than or equal to aggregate container requests of {needed}");
            request.invalid(errors, &detail);
        }
    }
    for (index, item) in spec.get("containers").items().iter().enumerate() {
        for (name, limit) in item.get2("resources", "limits").entries() {
            let most = Quantity::from_value(whole.get2("limits", name).value);
            if let (Some(own), Some(most)) = (Quantity::from_value(limit.value), most)
                && own > most
            {
                let path = whole.path.child("containers").index(index).key(name).child("limits");
                let detail = format!("must be less than or equal to pod limits of {most}");
                limit.blamed_on(path).invalid(errors, &detail);
            }
        }
    }
}

fn host_ports(spec: &FieldRef<'_>, is_pod: bool, errors: &mut FieldErrors) {
    if !spec.get("hostNetwork").truth() {
        return;
    }
    for container in spec.get("containers").items() {
        for port in container.get("ports").items() {
            let (host, inside) = (port.get("hostPort"), port.get("containerPort"));
            let says = !host.is_zero();
            if (is_pod || says) && host.int().unwrap_or(0) != inside.int().unwrap_or(0) {
                let detail = "must match `containerPort` when `hostNetwork` is true";
                errors.push(FieldError::invalid(&host.path, host.int().unwrap_or(0), detail));
            }
        }
    }
}

/// Also used when tolerations are added to a Pod.
pub(super) fn tolerations(tolerations: &FieldRef<'_>, errors: &mut FieldErrors) {
    for item in tolerations.items() {
        let (key, operator, value, effect) =
            (item.get("key"), item.get("operator"), item.get("value"), item.get("effect"));
        key.named(errors, names::qualified_name);
        if key.is_zero() && operator.text() != "Exists" {
            let detail =
                "operator must be Exists when `key` is empty, which means \"match all values and all keys\"";
            errors.push(FieldError::invalid(&operator.path, operator.text(), detail));
        }
        if !item.get("tolerationSeconds").is_absent() && effect.text() != "NoExecute" {
            let detail = "effect must be 'NoExecute' when `tolerationSeconds` is set";
            errors.push(FieldError::invalid(&effect.path, effect.text(), detail));
        }
        match operator.text() {
            "" | "Equal" => {
                let messages = names::label_value(value.text());
                if !messages.is_empty() {
                    errors.push(FieldError::invalid(&operator.path, value.text(), messages.join(";")));
                }
            }
            "Exists" if !value.is_zero() => {
                let detail = "value must be empty when `operator` is 'Exists'";
                errors.push(FieldError::invalid(&operator.path, value.text(), detail));
            }
            "Exists" => {}
            _ => operator.one_of(errors, &["Equal", "Exists"]),
        }
        effect.one_of(errors, &["NoSchedule", "PreferNoSchedule", "NoExecute"]);
    }
}

fn spread(constraints: &FieldRef<'_>, errors: &mut FieldErrors) {
    let mut seen = BTreeSet::new();
    for item in constraints.items() {
        let skew = item.get("maxSkew");
        if skew.int().unwrap_or(0) <= 0 {
            errors.push(FieldError::invalid(
                &skew.path,
                skew.int().unwrap_or(0),
                "must be greater than zero",
            ));
        }
        let key = item.get("topologyKey");
        if key.is_zero() {
            key.missing(errors, "can not be empty");
        }
        key.named(errors, names::qualified_name);
        let unsatisfiable = item.get("whenUnsatisfiable");
        unsatisfiable.one_of(errors, &["DoNotSchedule", "ScheduleAnyway"]);
        let pair = (key.text(), unsatisfiable.text());
        if !seen.insert(pair) {
            let text = format!("{{{}, {}}}", pair.0, pair.1);
            errors.push(FieldError::duplicate(&item.path.child("{topologyKey, whenUnsatisfiable}"), text));
        }
        let domains = item.get("minDomains");
        if domains.int().is_some_and(|count| count <= 0) {
            domains.invalid(errors, "must be greater than 0");
        }
        if !domains.is_absent() && unsatisfiable.text() != "DoNotSchedule" {
            domains.invalid(
                errors,
                "can only use minDomains if whenUnsatisfiable=DoNotSchedule, not ScheduleAnyway",
            );
        }
        item.get("labelSelector").selector(errors);
    }
}

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

fn affinity(affinity: &FieldRef<'_>, errors: &mut FieldErrors) {
    let node = affinity.get("nodeAffinity");
    let needed = node.get(REQUIRED);
    if !needed.is_absent() && needed.get("nodeSelectorTerms").len() == 0 {
        needed.get("nodeSelectorTerms").missing(errors, "must have at least one node selector term");
    }
    let terms = needed.get("nodeSelectorTerms").items();
    let weighted = node.get(PREFERRED).items();
    weighted.iter().for_each(|item| weight(item, errors));
    for term in terms.into_iter().chain(weighted.iter().map(|item| item.get("preference"))) {
        for item in term.get("matchExpressions").items().into_iter().chain(term.get("matchFields").items()) {
            node_requirement(&item, errors);
        }
    }
    for name in ["podAffinity", "podAntiAffinity"] {
        let weighted = affinity.get(name).get(PREFERRED).items();
        weighted.iter().for_each(|item| weight(item, errors));
        let needed = affinity.get(name).get(REQUIRED).items();
        for term in needed.into_iter().chain(weighted.iter().map(|item| item.get("podAffinityTerm"))) {
            term.get("labelSelector").selector(errors);
            term.get("namespaceSelector").selector(errors);
            let key = term.get("topologyKey");
            if key.is_zero() {
                key.missing(errors, "can not be empty");
            }
            key.named(errors, names::qualified_name);
        }
    }
}

fn weight(item: &FieldRef<'_>, errors: &mut FieldErrors) {
    let weight = item.get("weight").int().unwrap_or(0);
    if !(1..=100).contains(&weight) {
        errors.push(FieldError::invalid(&item.path.child("weight"), weight, "must be in the range 1-100"));
    }
}

fn node_requirement(item: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (operator, values) = (item.get("operator"), item.get("values"));
    match operator.text() {
        "In" | "NotIn" if values.len() == 0 => {
            values.missing(errors, "must be specified when `operator` is 'In' or 'NotIn'");
        }
        "Exists" | "DoesNotExist" if values.len() > 0 => {
            values.forbidden(errors, "may not be specified when `operator` is 'Exists' or 'DoesNotExist'");
        }
        "Gt" | "Lt" if values.len() != 1 => {
            values.missing(errors, "must be specified single value when `operator` is 'Lt' or 'Gt'");
        }
        "In" | "NotIn" | "Exists" | "DoesNotExist" | "Gt" | "Lt" => {}
        _ => operator.invalid(errors, "not a valid selector operator"),
    }
    let key = item.get("key");
    errors.push_invalid(&key.path, key.text(), names::qualified_name(key.text()));
}
