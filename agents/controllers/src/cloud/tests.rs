//! Allocation, and the decisions of the cloud controllers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use client::ObjectKey;
use client::k8s_openapi::api::core::v1::{Node, Service};
use client::load_balancer::{CONDITION, EXTERNAL_ANNOTATION, UNINITIALIZED_TAINT};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::builtin::Allocator;
use super::provider::{Instance, LoadBalancers, Outcome, Provider};
use super::{node, service};
use crate::framework::action::Action;

fn ip(last: u8) -> Ipv4Addr {
    Ipv4Addr::new(192, 0, 2, last)
}

fn balanced(name: &str, spec: Value, address: Option<u8>) -> Service {
    let ingress: Vec<Value> = address.iter().map(|last| json!({"ip": ip(*last)})).collect();
    let service =
        json!({"metadata": {"name": name}, "spec": spec, "status": {"loadBalancer": {"ingress": ingress}}});
    serde_json::from_value(service).expect("a valid Service")
}

fn summary(outcome: Outcome) -> String {
    outcome
        .ingress
        .first()
        .and_then(|ingress| ingress.ip.clone())
        .unwrap_or_else(|| outcome.reason.to_owned())
}

#[test]
fn each_address_of_the_pool_has_one_owner() {
    let mut allocator = Allocator::new(vec![ip(0)..=ip(3), ip(9)..=ip(9)], Vec::new());
    let nodes = BTreeSet::from([ip(2)]);
    let mut assign = |name, spec, address| summary(allocator.assign(&balanced(name, spec, address), &nodes));
    assert_eq!(assign("old", json!({}), Some(3)), "192.0.2.3");
    // An assignment counts before it is written.
    assert_eq!(assign("a", json!({}), None), "192.0.2.1");
    assert_eq!(assign("a", json!({}), None), "192.0.2.1");
    for wrong in ["192.0.2.1", "192.0.2.2", "192.0.2.50", "::1"] {
        assert_eq!(assign("b", json!({"loadBalancerIP": wrong}), None), "AddressUnavailable");
    }
    // The previous address is free only once the status no longer has it.
    let moved = json!({"loadBalancerIP": ip(9)});
    assert_eq!(assign("old", moved.clone(), Some(3)), "192.0.2.9");
    assert_eq!(assign("b", json!({}), None), "PoolExhausted");
    assert_eq!(assign("old", moved, Some(9)), "192.0.2.9");
    assert_eq!(assign("b", json!({}), None), "192.0.2.3");
}

#[test]
fn each_port_of_the_nodes_has_one_owner() {
    let mut allocator = Allocator::new(Vec::new(), vec![22..=22, 6443..=6443, 10250..=10250, 30000..=32767]);
    let mut assign = |name, ports: Value| {
        summary(allocator.on_nodes(&balanced(name, json!({"ports": ports}), None), &[ip(1)]))
    };
    assert_eq!(assign("a", json!([{"port": 80}])), "192.0.2.1");
    assert_eq!(assign("b", json!([{"port": 443}, {"port": 80}])), "PortUnavailable");
    assert_eq!(assign("c", json!([{"port": 443}, {"port": 80, "protocol": "UDP"}])), "192.0.2.1");
    for reserved in [22, 6443, 10250, 30080] {
        assert_eq!(assign("d", json!([{"port": reserved}])), "PortUnavailable");
    }
}

#[test]
fn without_a_provider_only_its_own_services_are_handed_back() {
    let patch = |finalizers: &[&str], conditions: Value| {
        let service = json!({
            "metadata": {"finalizers": finalizers}, "spec": {"type": "LoadBalancer"}, "status": {"conditions": conditions},
        });
        let service = serde_json::from_value(service).expect("a valid Service");
        match service::plan(&ObjectKey::default(), Some(&service), None, Timestamp::UNIX_EPOCH).actions.pop()
        {
            Some(Action::Patch { patch, .. }) => patch,
            _ => Value::Null,
        }
    };
    let cleanup = ["service.kubernetes.io/load-balancer-cleanup"];
    let time = "2026-01-01T00:00:00Z";
    let ours = json!([{"type": CONDITION, "status": "True", "reason": "R", "message": "", "lastTransitionTime": time}]);
    assert_eq!(patch(&cleanup, json!([])), Value::Null);
    assert_eq!(patch(&cleanup, ours.clone())["metadata"]["finalizers"], json!([]));
    assert_eq!(patch(&[], ours)["status"], json!({"loadBalancer": {"ingress": []}, "conditions": []}));
}

/// A provider on which only the machine `present` exists.
struct OneMachine;

impl Provider for OneMachine {
    fn name(&self) -> &'static str {
        "test"
    }

    fn instance(&self, node: &Node) -> Option<Instance> {
        let id = node.metadata.name.clone().filter(|name| name == "present")?;
        Some(Instance { id, labels: BTreeMap::new() })
    }

    fn ensure_route(&self, _: &Node, _: &str) -> bool {
        true
    }

    fn load_balancers(&self) -> Option<Arc<dyn LoadBalancers>> {
        None
    }
}

#[test]
fn nodes_are_initialized_routed_and_deleted() {
    let plan = |metadata: Value, spec: Value, ready: &str| {
        let node = json!({"metadata": metadata, "spec": spec, "status": {"conditions": [{"type": "Ready", "status": ready}]}});
        let node: Node = serde_json::from_value(node).expect("a valid Node");
        node::plan(&node, &OneMachine, Timestamp::UNIX_EPOCH).actions.pop()
    };
    let (present, gone) = (json!({"name": "present"}), json!({"name": "gone"}));
    let tainted = json!({"taints": [{"key": UNINITIALIZED_TAINT, "effect": "NoSchedule"}]});
    let initialized = json!({"providerID": "test://present", "taints": []});
    assert!(
        matches!(plan(present.clone(), tainted.clone(), "True"), Some(Action::Patch { patch, .. }) if patch["spec"] == initialized)
    );
    assert_eq!(
        plan(json!({"name": "present", "annotations": {EXTERNAL_ANNOTATION: ""}}), tainted, "True"),
        None
    );

    let ours = json!({"providerID": "test://x", "podCIDR": "10.244.0.0/24"});
    assert!(matches!(plan(present, ours.clone(), "True"), Some(Action::Patch { subresource: "status", .. })));
    assert!(matches!(plan(gone.clone(), ours.clone(), "Unknown"), Some(Action::Delete { .. })));
    assert_eq!(plan(gone.clone(), ours, "True"), None);
    assert_eq!(plan(gone, json!({"providerID": "other://x"}), "Unknown"), None);
}
