//! Preservation of allocated cluster IPs and node ports across updates, and removal of fields that a new
//! Service type does not use.
//!
//! The upstream counterparts are `patchAllocatedValues` and `dropTypeDependentFields` in
//! `pkg/registry/core/service`.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::json::{Fields, at, by_key, ensure_object, field, int, is_zero, list, text};

/// Restores allocated values that the update omits.
pub(crate) fn preserve_allocated_values(new: &mut Value, old: &Value) {
    let Some(fields) = new.as_object_mut() else { return };
    let Some(spec) = ensure_object(fields, &["spec"]) else { return };
    let (new_type, old_type) = (field(spec, "type").to_owned(), text(old, &["spec", "type"]));
    if has_cluster_ip(&new_type) && has_cluster_ip(old_type) {
        let before = |name: &str| old.get("spec").and_then(|spec| spec.get(name)).cloned();
        for name in ["clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy"] {
            // If the client changed `clusterIP`, do not restore the old `clusterIPs`.
            let other_address = name == "clusterIPs" && spec.get("clusterIP") != before("clusterIP").as_ref();
            let is_omitted = spec.get(name).is_none_or(|value| name != "ipFamilyPolicy" && is_zero(value));
            if is_omitted
                && !other_address
                && let Some(value) = before(name)
            {
                spec.insert(name.to_owned(), value);
            }
        }
        if spec.get("clusterIP") != before("clusterIP").as_ref()
            && spec.get("clusterIPs") == before("clusterIPs").as_ref()
            && let Some(ip) = spec.get("clusterIP").cloned()
            && let Some(first) = spec.get_mut("clusterIPs").and_then(|ips| ips.get_mut(0))
        {
            *first = ip;
        }
    }
    default_cluster_ips(spec);
    if has_node_ports(&new_type) && has_node_ports(old_type) {
        preserve_node_ports(spec, list(old, &["spec", "ports"]));
    }
    if let Some(number) = old.pointer("/spec/healthCheckNodePort")
        && spec.get("healthCheckNodePort").is_none_or(is_zero)
        && new_type == "LoadBalancer"
        && field(spec, "externalTrafficPolicy") == "Local"
    {
        spec.insert("healthCheckNodePort".to_owned(), number.clone());
    }
    drop_type_dependent_fields(fields, old);
}

/// Gives each port without a node port the one that the old port of the same name had, unless another port
/// now uses it.
fn preserve_node_ports(spec: &mut Fields, before: &[Value]) {
    let Some(ports) = spec.get_mut("ports").and_then(Value::as_array_mut) else { return };
    let before = by_key(before, "name");
    let taken: BTreeSet<i64> = ports.iter().filter_map(node_port).collect();
    for port in ports.iter_mut().filter(|port| node_port(port).is_none()) {
        let same_name = before.get(text(port, &["name"])).copied();
        if let Some(number) = same_name.and_then(node_port).filter(|number| !taken.contains(number)) {
            port["nodePort"] = json!(number);
        }
    }
}

fn node_port(port: &Value) -> Option<i64> {
    int(port, &["nodePort"]).filter(|number| *number != 0)
}

/// Defaults `clusterIPs` to a list containing `clusterIP`.
pub(crate) fn default_cluster_ips(spec: &mut Fields) {
    if spec.get("clusterIPs").is_none_or(is_zero)
        && let Some(ip) = spec.get("clusterIP").filter(|ip| !is_zero(ip)).cloned()
    {
        spec.insert("clusterIPs".to_owned(), json!([ip]));
    }
}

/// Removes fields that no longer apply after a change of type or of external accessibility, unless the update
/// changes them too.
fn drop_type_dependent_fields(fields: &mut Fields, old: &Value) {
    let Some(spec) = ensure_object(fields, &["spec"]) else { return };
    let (new_type, old_type) = (field(spec, "type").to_owned(), text(old, &["spec", "type"]));
    let mut unused: Vec<&str> = Vec::new();
    if new_type == "ExternalName" && has_cluster_ip(old_type) {
        unused.extend(["clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy"]);
    }
    if !has_node_ports(&new_type) && has_node_ports(old_type) {
        let before: BTreeSet<i64> = list(old, &["spec", "ports"]).iter().filter_map(node_port).collect();
        for port in spec.get_mut("ports").and_then(Value::as_array_mut).into_iter().flatten() {
            if node_port(port).is_some_and(|number| before.contains(&number)) {
                port.as_object_mut().map(|port| port.remove("nodePort"));
            }
        }
    }
    let was_accessible = is_externally_accessible(old_type, at(old, &["spec", "externalIPs"]));
    if was_accessible && !is_externally_accessible(&new_type, spec.get("externalIPs").unwrap_or(&Value::Null))
    {
        unused.push("externalTrafficPolicy");
    }
    if old_type == "LoadBalancer" && new_type != "LoadBalancer" {
        unused.extend(["allocateLoadBalancerNodePorts", "loadBalancerClass", "healthCheckNodePort"]);
    } else if new_type != "LoadBalancer" || field(spec, "externalTrafficPolicy") != "Local" {
        unused.push("healthCheckNodePort");
    }
    for name in unused {
        if spec.get(name) == old.pointer(&format!("/spec/{name}")) {
            spec.remove(name);
        }
    }
    if new_type != "LoadBalancer"
        && let Some(status) = ensure_object(fields, &["status"])
    {
        status.insert("loadBalancer".to_owned(), json!({}));
    }
}

fn is_externally_accessible(service_type: &str, external_ips: &Value) -> bool {
    has_node_ports(service_type) || (service_type == "ClusterIP" && !is_zero(external_ips))
}

fn has_cluster_ip(service_type: &str) -> bool {
    matches!(service_type, "ClusterIP" | "NodePort" | "LoadBalancer")
}

fn has_node_ports(service_type: &str) -> bool {
    matches!(service_type, "NodePort" | "LoadBalancer")
}
