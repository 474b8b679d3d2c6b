//! Tests that an object which cannot be written does not hold up the objects of others that share its sync.

use std::collections::BTreeSet;

use fencing::{ANNOTATION, LEASE_NAMESPACE, Phase, Record};

use super::convergence::{STATEFUL_SET, field, start_one};
use super::*;
use crate::framework::workload;
use crate::{fenced_pods, node_ipam, pod_gc, statefulset, taint_eviction};

/// The response to a write that an admission policy denies.
const DENIED: u16 = 403;
/// The response to a write that would take an object beyond the size limit.
const TOO_LARGE: u16 = 413;

/// Returns a server with the running pods `a` and `b` on `node`. Every change of `a`, which sorts first, gets `code`.
fn server_with_pods(code: u16) -> FakeApiServer {
    let server = FakeApiServer::default();
    server.state().rejected.insert("a", code);
    for name in ["a", "b"] {
        let status = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
        server.create(POD, name, json!({"spec": {"nodeName": "node", "containers": []}, "status": status}));
    }
    server
}

fn remaining_pods(server: &FakeApiServer) -> Vec<Value> {
    server.list(POD).iter().map(|pod| pod["metadata"]["name"].clone()).collect()
}

#[tokio::test(start_paused = true)]
async fn pod_garbage_collector_continues_and_keeps_its_period() {
    let server = FakeApiServer::default();
    server.state().rejected.insert("a", DENIED);
    // No kubelet finishes a terminating pod that has no node.
    let create = |name| {
        let metadata = json!({"deletionTimestamp": "2026-01-01T00:00:00Z", "finalizers": ["a.b/c"]});
        let pod = json!({"metadata": metadata, "spec": {"containers": []}, "status": {"phase": "Pending"}});
        server.create(POD, name, pod);
    };
    create("a");
    create("b");
    let _lease = start_one(&server, pod_gc::controller).await;
    advance(3600).await;
    create("c");
    advance(30).await;
    let phases = ["a", "b", "c"].map(|name| field(&server, POD, name, "/status/phase"));
    assert_eq!(phases, ["Pending", "Failed", "Failed"]);
}

#[tokio::test(start_paused = true)]
async fn other_pods_are_evicted_when_their_toleration_ends() {
    let server = server_with_pods(DENIED);
    server.create(NODE, "node", json!({"spec": {"taints": [{"key": "lost", "effect": "NoExecute"}]}}));
    let _lease = start_one(&server, taint_eviction::controller).await;
    assert_eq!(remaining_pods(&server), ["a"]);

    server.state().rejected.clear();
    advance(5).await;
    assert!(remaining_pods(&server).is_empty(), "the failed eviction is retried");
}

/// Returns a server with a tainted node. A webhook times out for its pods `a-0` to `a-99`, but not for `b-0` to `b-9`.
fn server_with_hanging_webhook() -> FakeApiServer {
    let server = FakeApiServer::default();
    server.state().webhook_hangs_for = Some("a-");
    for name in (0..100).map(|n| format!("a-{n}")).chain((0..10).map(|n| format!("b-{n}"))) {
        let pod = json!({"spec": {"nodeName": "node", "containers": []}, "status": {"phase": "Running"}});
        server.create(POD, &name, pod);
    }
    server.create(NODE, "node", json!({"spec": {"taints": [{"key": "lost", "effect": "NoExecute"}]}}));
    server
}

#[tokio::test(start_paused = true)]
async fn removing_a_taint_cancels_the_evictions_that_a_webhook_has_delayed() {
    let server = server_with_hanging_webhook();
    let _lease = start_one(&server, taint_eviction::controller).await;
    advance(15).await;
    let before = remaining_pods(&server);
    server.update(NODE, "node", |node| node["spec"] = json!({}));
    server.state().webhook_hangs_for = None;
    advance(60).await;
    assert_eq!(remaining_pods(&server).len(), before.len());
}

#[tokio::test(start_paused = true)]
async fn other_pods_are_evicted_while_a_webhook_times_out() {
    let server = server_with_hanging_webhook();
    let _lease = start_one(&server, taint_eviction::controller).await;
    advance(60).await;
    assert_eq!(remaining_pods(&server).len(), 100);

    server.state().webhook_hangs_for = None;
    advance(60).await;
    assert!(remaining_pods(&server).is_empty(), "the failed evictions are retried");
}

#[tokio::test(start_paused = true)]
async fn other_pods_of_a_lost_node_become_unready() {
    let server = server_with_pods(DENIED);
    server.create(NODE, "node", json!({"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}}));
    let _lease = start_one(&server, |informers| node_lifecycle::controller(informers, GRACE)).await;
    advance(1).await;
    let ready = ["a", "b"].map(|name| field(&server, POD, name, "/status/conditions/0/status"));
    assert_eq!(ready, ["True", "False"]);
}

/// Fences `node` with both pods, and returns the remaining pods and the phase that the Lease has reached.
async fn fence(code: u16) -> (Vec<Value>, Phase) {
    let server = server_with_pods(code);
    server.create(NODE, "node", json!({"spec": {}}));
    let pods = ["a", "b"].map(str::to_owned).into();
    let record = Record { phase: Phase::Fenced, pods, witnesses: BTreeSet::new(), renewal: 0 };
    let lease = json!({
        "metadata": {"namespace": LEASE_NAMESPACE, "annotations": {ANNOTATION: record.encode()}},
        "spec": {"renewTime": "1970-01-01T00:00:00.000000Z"},
    });
    server.create(LEASE, "node", lease);
    let _lease = start_one(&server, fenced_pods::controller).await;
    advance(5).await;
    let annotations = field(&server, LEASE, "node", "/metadata/annotations");
    let record = Record::parse(annotations[ANNOTATION].as_str().expect("an annotation"), 0);
    (remaining_pods(&server), record.expect("a record").phase)
}

#[tokio::test(start_paused = true)]
async fn other_fenced_pods_are_replaced_but_the_node_is_not_released() {
    assert_eq!(fence(DENIED).await, (vec![json!("a")], Phase::Fenced));
}

#[tokio::test(start_paused = true)]
async fn fenced_pod_at_the_size_limit_does_not_keep_its_node_fenced() {
    assert_eq!(fence(TOO_LARGE).await, (Vec::new(), Phase::Released));
}

#[tokio::test(start_paused = true)]
async fn other_nodes_get_a_pod_cidr() {
    let server = FakeApiServer::default();
    server.state().rejected.insert("a", DENIED);
    for name in ["a", "b"] {
        server.create(NODE, name, json!({"spec": {}}));
    }
    let _lease =
        start_one(&server, |informers| node_ipam::controller(informers, "10.244.0.0/16", 24, "")).await;
    assert_eq!(field(&server, NODE, "b", "/spec/podCIDR"), "10.244.1.0/24");
}

#[tokio::test(start_paused = true)]
async fn forbidden_creation_is_reported_unless_the_namespace_is_terminating() {
    for (cause, is_reported) in [("NamespaceTerminating", false), ("FieldValueForbidden", true)] {
        let server = FakeApiServer::default();
        server.state().pods_forbidden_by = Some(cause);
        let template = json!({"metadata": {"labels": {"app": "a"}}, "spec": {"containers": []}});
        let spec = json!({"replicas": 1, "selector": {"matchLabels": {"app": "a"}}, "template": template});
        server.create(STATEFUL_SET, "a", json!({"spec": spec}));
        let _lease = start_one(&server, workload::controller::<statefulset::StatefulSets>).await;
        let has_failure = server.list(EVENT).iter().any(|event| event["reason"] == "FailedCreate");
        assert_eq!(has_failure, is_reported, "{cause}");

        server.state().pods_forbidden_by = None;
        advance(5).await;
        assert_eq!(remaining_pods(&server), ["a-0"], "{cause}: the creation is retried");
    }
}
