//! Predicates for whether a pod fits on a node. The scheduler, kubelet admission and the DaemonSet controller
//! share them so that they agree. The messages match upstream's scheduler plugins.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{Node, PodSpec, Taint, Toleration};

use crate::node_selector;
use crate::pod_resources::Resources;

/// The reason given when [`is_selected`] fails.
pub const NOT_SELECTED: &str = "node(s) didn't match Pod's node affinity/selector";
/// The reason given when [`has_free_ports`] fails.
pub const NO_FREE_PORTS: &str = "node(s) didn't have free ports for the requested pod ports";
/// The reason given when the pod's `nodeName` names a different node.
pub const NODE_NAME_MISMATCH: &str = "node(s) didn't match the requested node name";

/// Returns whether the node matches the pod's node selector and required node affinity.
pub fn is_selected(spec: &PodSpec, node: &Node) -> bool {
    let labels = node.metadata.labels.as_ref();
    let mut wanted = spec.node_selector.iter().flatten();
    let required = spec
        .affinity
        .as_ref()
        .and_then(|affinity| affinity.node_affinity.as_ref())
        .and_then(|affinity| affinity.required_during_scheduling_ignored_during_execution.as_ref());
    wanted.all(|(key, value)| labels.and_then(|labels| labels.get(key)) == Some(value))
        && required.is_none_or(|required| node_selector::matches(required, node))
}

/// Returns whether a toleration matches a taint.
pub fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    let filled = |text: &Option<String>| text.clone().filter(|text| !text.is_empty());
    filled(&toleration.effect).is_none_or(|effect| effect == taint.effect)
        && filled(&toleration.key).is_none_or(|key| key == taint.key)
        && match toleration.operator.as_deref() {
            Some("Exists") => true,
            _ => {
                filled(&toleration.key).is_some()
                    && toleration.value.clone().unwrap_or_default() == taint.value.clone().unwrap_or_default()
            }
        }
}

/// A host port as (address, protocol, port). The address 0.0.0.0 is a wildcard.
type HostPort = (String, String, i32);

fn host_ports(spec: &PodSpec) -> Vec<HostPort> {
    let sidecars =
        spec.init_containers.iter().flatten().filter(|c| c.restart_policy.as_deref() == Some("Always"));
    spec.containers
        .iter()
        .chain(sidecars)
        .flat_map(|container| container.ports.iter().flatten())
        .filter_map(|port| {
            let number = port.host_port.filter(|&number| number > 0)?;
            let address =
                port.host_ip.clone().filter(|ip| !ip.is_empty()).unwrap_or_else(|| "0.0.0.0".to_owned());
            Some((address, port.protocol.clone().unwrap_or_else(|| "TCP".to_owned()), number))
        })
        .collect()
}

/// Returns whether the pod's host ports are free of conflicts with the `others`.
pub fn has_free_ports<'a>(spec: &PodSpec, others: impl Iterator<Item = &'a PodSpec>) -> bool {
    let mut wanted: BTreeMap<(String, i32), BTreeSet<String>> = BTreeMap::new();
    for (address, protocol, port) in host_ports(spec) {
        wanted.entry((protocol, port)).or_default().insert(address);
    }
    let is_wanted = |(address, protocol, port): HostPort| {
        let Some(addresses) = wanted.get(&(protocol, port)) else { return false };
        address == "0.0.0.0" || addresses.contains("0.0.0.0") || addresses.contains(&address)
    };
    wanted.is_empty() || !others.flat_map(host_ports).any(is_wanted)
}

/// Returns whether a pod takes any port of its node.
pub fn has_host_ports(spec: &PodSpec) -> bool {
    !host_ports(spec).is_empty()
}

/// A resource that a node has too little of. CPU is in millicores and everything else in whole units.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortage {
    /// The resource name, such as `memory`.
    pub resource: String,
    /// The amount that the pod requests.
    pub requested: i64,
    /// The amount requested by the pods already on the node.
    pub used: i64,
    /// The node's allocatable amount.
    pub capacity: i64,
}

/// Returns the resources, sorted by name, for which `wanted` plus `used` exceeds `capacity`.
pub fn shortages(wanted: &Resources, used: &Resources, capacity: &Resources) -> Vec<Shortage> {
    let of = |amounts: &BTreeMap<String, i64>, name: &str| amounts.get(name).copied().unwrap_or(0);
    wanted
        .iter()
        .filter(|&(_, &requested)| requested > 0)
        .map(|(name, &requested)| Shortage {
            resource: name.clone(),
            requested,
            used: of(used, name),
            capacity: of(capacity, name),
        })
        .filter(|short| short.used.saturating_add(short.requested) > short.capacity)
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn spec(value: Value) -> PodSpec {
        serde_json::from_value(value).expect("a spec")
    }

    #[test]
    fn host_ports_conflict_on_the_same_or_wildcard_address() {
        let with = |ip: &str, protocol: &str| {
            spec(json!({ "containers": [{ "name": "c", "ports": [
                { "containerPort": 80, "hostPort": 8080, "hostIP": ip, "protocol": protocol },
            ] }] }))
        };
        let check = |a: (&str, &str), b: (&str, &str), free: bool| {
            let other = with(b.0, b.1);
            assert_eq!(has_free_ports(&with(a.0, a.1), std::iter::once(&other)), free, "{a:?} {b:?}");
        };
        check(("", "TCP"), ("", "TCP"), false);
        check(("10.0.0.1", "TCP"), ("", "TCP"), false);
        check(("10.0.0.1", "TCP"), ("10.0.0.2", "TCP"), true);
        check(("", "TCP"), ("", "UDP"), true);
    }

    #[test]
    fn node_must_match_both_selector_and_affinity() {
        let node = json!({ "metadata": { "name": "n", "labels": { "disk": "ssd" } } });
        let node: Node = serde_json::from_value(node).expect("a Node");
        let affinity = |value: &str| {
            json!({ "nodeAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": {
                "nodeSelectorTerms": [{ "matchExpressions": [
                    { "key": "disk", "operator": "In", "values": [value] },
                ] }],
            } } })
        };
        let check = |selected: &str, allowed: &str, expected: bool| {
            let spec = spec(json!({
                "containers": [], "nodeSelector": { "disk": selected }, "affinity": affinity(allowed),
            }));
            assert_eq!(is_selected(&spec, &node), expected, "{selected} {allowed}");
        };
        check("ssd", "ssd", true);
        check("tape", "ssd", false);
        check("ssd", "tape", false);
    }
}
