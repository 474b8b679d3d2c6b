//! What workers receive of the kinds that each of them watches in full (ADR 29). There is no upstream counterpart.
//!
//! A projection is a valid object of its kind, on which a worker decides as it would on the whole one.

use kinds::Kind;
use serde_json::{Value, json};

const LINK_ANNOTATION: &str = "xebec.io/link-subnet";

/// The part of a kind that workers use.
#[derive(Clone, Copy, Debug)]
pub struct Projection {
    /// Reduces an object.
    pub apply: fn(&Value) -> Value,
    /// Whether most updates leave it unchanged, so that it pays to detect those and wake no watch.
    pub(crate) is_stable: bool,
}

impl Projection {
    /// Returns the projection of `kind`, if it has one.
    pub fn of(kind: &Kind) -> Option<Projection> {
        match (kind.gvk.group.as_str(), kind.plural.as_str()) {
            ("", "nodes") => Some(Projection { apply: node, is_stable: true }),
            ("discovery.k8s.io", "endpointslices") => {
                Some(Projection { apply: endpoint_slice, is_stable: false })
            }
            _ => None,
        }
    }
}

fn pick(object: &Value, fields: &[&str]) -> Value {
    fields.iter().filter_map(|field| Some((*field, object.get(field)?.clone()))).collect()
}

fn of_type<'a>(list: &'a Value, name: &str) -> Option<&'a Value> {
    list.as_array()?.iter().find(|item| item["type"] == name)
}

/// Keeps what is needed to route to a node's pods and to probe that route.
fn node(node: &Value) -> Value {
    let mut metadata = pick(&node["metadata"], &["name", "creationTimestamp", "resourceVersion"]);
    metadata["annotations"] = pick(&node["metadata"]["annotations"], &[LINK_ANNOTATION]);
    let status = &node["status"];
    let mut conditions = Vec::new();
    if let Some(ready) = of_type(&status["conditions"], "Ready") {
        conditions.push(pick(ready, &["type", "status"]));
        // The times change with every report. Workers use them only to ignore a condition that is no longer reported.
        if let Some(network) = of_type(&status["conditions"], "NetworkProblem")
            && network["lastHeartbeatTime"] == ready["lastHeartbeatTime"]
        {
            conditions.push(pick(network, &["type", "status", "reason"]));
        }
    }
    let addresses = Vec::from_iter(of_type(&status["addresses"], "InternalIP"));
    json!({
        "metadata": metadata,
        "spec": pick(&node["spec"], &["podCIDR"]),
        "status": {"addresses": addresses, "conditions": conditions},
    })
}

/// Drops the references to pods, which are half of a slice, and most metadata.
fn endpoint_slice(slice: &Value) -> Value {
    let mut projected = pick(slice, &["addressType", "endpoints", "ports"]);
    projected["metadata"] = pick(&slice["metadata"], &["namespace", "name", "labels", "resourceVersion"]);
    let endpoints = projected.get_mut("endpoints").and_then(Value::as_array_mut);
    for endpoint in endpoints.into_iter().flatten().filter_map(Value::as_object_mut) {
        endpoint.remove("targetRef");
    }
    projected
}
