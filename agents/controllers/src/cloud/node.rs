//! Cloud node controller: initializes Nodes, reports their routes, and deletes those whose machine is gone. The
//! upstream counterparts are `controllers/node`, `controllers/route` and `controllers/nodelifecycle`.

use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::api::core::v1::Node;
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use client::kube::ResourceExt;
use client::load_balancer::{EXTERNAL_ANNOTATION, UNINITIALIZED_TAINT};
use client::{Informer, Informers};
use jiff::Timestamp;
use serde_json::json;

use super::provider::Provider;
use crate::framework::action::Action;
use crate::framework::builder::Builder;
use crate::framework::controller::{Plan, Runnable};
use crate::util::lookup::taints;

/// Interval at which the provider is asked about a node that is not ready or not routed.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const NETWORK_UNAVAILABLE: &str = "NetworkUnavailable";

pub(super) fn controller(informers: &Informers, provider: Arc<dyn Provider>) -> Runnable {
    let mut builder = Builder::new("cloud-node-controller", informers);
    let nodes = builder.cache::<Node>();
    builder.start_with(&nodes, Informer::keys);
    let name = provider.name();
    builder.enqueue_if(&nodes, move |node| is_managed(node, name));
    builder.plan_with(move |key, now| {
        nodes.get(key).map(|node| plan(&node, provider.as_ref(), now)).unwrap_or_default()
    })
}

fn is_uninitialized(node: &Node) -> bool {
    taints(node).any(|taint| taint.key == UNINITIALIZED_TAINT)
}

/// Returns whether a node belongs to the provider `name`, or waits for any provider.
fn is_managed(node: &Node, name: &str) -> bool {
    match node.spec.as_ref().and_then(|spec| spec.provider_id.as_deref()?.split_once("://")) {
        Some((scheme, _)) => scheme == name,
        None => is_uninitialized(node) && !node.annotations().contains_key(EXTERNAL_ANNOTATION),
    }
}

pub(super) fn plan(node: &Node, provider: &dyn Provider, now: Timestamp) -> Plan {
    let Some(spec) = node.spec.as_ref().filter(|_| is_managed(node, provider.name())) else {
        return Plan::default();
    };
    let conditions = node.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    let has =
        |kind: &str, status: &str| conditions.iter().any(|one| one.type_ == kind && one.status == status);
    let is_ready = has("Ready", "True");
    let mut plan = Plan { actions: Vec::new(), requeue_after: (!is_ready).then_some(POLL_INTERVAL) };
    let Some(instance) = provider.instance(node) else {
        // A ready node exists, whatever the provider claims.
        if !is_ready {
            let message =
                format!("Deleting node {} because it does not exist in the cloud provider", node.name_any());
            plan.actions = vec![Action::normal(node, "DeletingNode", message), Action::delete(node, "")];
        }
        return plan;
    };
    if is_uninitialized(node) {
        let taints: Vec<_> =
            spec.taints.iter().flatten().filter(|taint| taint.key != UNINITIALIZED_TAINT).collect();
        let id = spec.provider_id.clone().unwrap_or_else(|| format!("{}://{}", provider.name(), instance.id));
        let patch =
            json!({"metadata": {"labels": instance.labels}, "spec": {"providerID": id, "taints": taints}});
        plan.actions.push(Action::patch_version(node, "", patch));
    } else if let Some(cidr) = spec.pod_cidr.as_deref().filter(|_| !has(NETWORK_UNAVAILABLE, "False")) {
        if !provider.ensure_route(node, cidr) {
            return Plan { requeue_after: Some(POLL_INTERVAL), ..plan };
        }
        let mut all: Vec<_> =
            conditions.iter().filter(|one| one.type_ != NETWORK_UNAVAILABLE).map(|one| json!(one)).collect();
        all.push(json!({
            "type": NETWORK_UNAVAILABLE, "status": "False", "reason": "RouteCreated",
            "message": "RouteController created a route", "lastTransitionTime": Time(now), "lastHeartbeatTime": Time(now),
        }));
        plan.actions.push(Action::patch_version(node, "status", json!({"status": {"conditions": all}})));
    }
    plan
}
