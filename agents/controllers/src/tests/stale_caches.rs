//! Tests that a lagging cache makes no controller destroy what is in use, and that what is unused still goes.

use client::volume_claims::{LOCAL_PATH, PROVISIONED_BY, REMOVE_DIRS};

use super::convergence::{ATTACHMENT, CLAIM, STATEFUL_SET, VOLUME, field, provision, start_one};
use super::*;
use crate::framework::workload;
use crate::{statefulset, volumes};

#[tokio::test(start_paused = true)]
async fn recreated_namespace_is_not_emptied() {
    let (server, _lease) = start(&[], 1).await;
    server.create(CONFIG_MAP, "stuck", json!({"metadata": {"finalizers": ["example.com/stuck"]}}));
    server.delete(NAMESPACE, "ns");
    advance(5).await;
    server.state().lagging.insert(NAMESPACE);
    server.create(NAMESPACE, "ns", json!({"spec": {"finalizers": ["kubernetes"]}}));
    server.create(CONFIG_MAP, "new", json!({}));
    advance(30).await;
    assert!(server.get(CONFIG_MAP, "new").is_some());
}

#[tokio::test(start_paused = true)]
async fn claim_is_protected_for_a_pod_that_the_cache_lacks() {
    let server = FakeApiServer::default();
    for name in ["used", "unused"] {
        server.create(
            CLAIM,
            name,
            json!({"metadata": {"finalizers": [volumes::protection::CLAIM]}, "spec": {}}),
        );
    }
    let _lease = start_one(&server, volumes::protection::claim_controller).await;
    server.state().lagging.insert(POD);
    server.create(POD, "pod", pod_with_claim("used"));
    server.delete(CLAIM, "used");
    server.delete(CLAIM, "unused");
    advance(30).await;
    server.state().lagging.clear();
    advance(1).await;
    assert_eq!(["used", "unused"].map(|name| server.get(CLAIM, name).is_some()), [true, false]);
}

fn pod_with_claim(claim: &str) -> Value {
    let volume = json!({"name": "data", "persistentVolumeClaim": {"claimName": claim}});
    json!({"spec": {"nodeName": "node", "containers": [], "volumes": [volume]}})
}

#[tokio::test(start_paused = true)]
async fn volume_stays_attached_for_a_mount_that_the_cache_lacks() {
    let server = FakeApiServer::default();
    server.create(NODE, "node", json!({}));
    provision(&server, "data", "Delete", "data");
    server.create(POD, "pod", pod_with_claim("data"));
    let _lease = start_one(&server, volumes::attach_detach::attacher).await;
    let report = |in_use: Value| server.update(NODE, "node", |node| node["status"]["volumesInUse"] = in_use);
    server.state().lagging.insert(NODE);
    report(json!(["kubernetes.io/csi/example.com^data"]));
    server.delete(POD, "pod");
    advance(30).await;
    assert_eq!(server.list(ATTACHMENT).len(), 1);

    server.state().lagging.clear();
    report(json!([]));
    advance(2).await;
    assert_eq!(server.list(ATTACHMENT).len(), 0);
}

fn released_local_path_volume(name: &str) -> Value {
    json!({
        "metadata": {"annotations": {PROVISIONED_BY: LOCAL_PATH, volumes::provision::ON_NODE: "node"}},
        "spec": {
            "claimRef": {"namespace": "ns", "name": name, "uid": name},
            "hostPath": {"path": format!("/data/{name}")},
            "persistentVolumeReclaimPolicy": "Delete",
        },
        "status": {"phase": "Released"},
    })
}

#[tokio::test(start_paused = true)]
async fn directory_of_a_rescued_volume_is_not_removed() {
    let server = FakeApiServer::default();
    server.create(NODE, "node", json!({}));
    let _lease = start_one(&server, volumes::reclaim::controller).await;
    server.state().broken.insert(NODE);
    for name in ["rescued", "unwanted"] {
        server.create(VOLUME, name, released_local_path_volume(name));
        advance(1).await;
    }
    server.state().lagging.insert(VOLUME);
    server.update(VOLUME, "rescued", |volume| {
        volume["spec"]["persistentVolumeReclaimPolicy"] = json!("Retain")
    });
    server.state().broken.clear();
    advance(60).await;
    assert_eq!(field(&server, NODE, "node", "/metadata/annotations")[REMOVE_DIRS], "unwanted");
}

/// A volume populator moves a volume from a temporary claim to the user's, and then deletes the temporary one.
#[tokio::test(start_paused = true)]
async fn volume_that_has_moved_to_another_claim_is_not_released() {
    let server = FakeApiServer::default();
    provision(&server, "data", "Delete", "data");
    let _lease = start_one(&server, volumes::reclaim::controller).await;
    server.state().lagging.insert(VOLUME);
    server.create(CLAIM, "final", json!({"spec": {"volumeName": "data"}}));
    let claim = json!({"namespace": "ns", "name": "final", "uid": "final"});
    server.update(VOLUME, "data", |volume| volume["spec"]["claimRef"] = claim);
    server.delete(CLAIM, "data");
    advance(30).await;
    assert_eq!(field(&server, VOLUME, "data", "/status/phase"), "Bound");
}

#[tokio::test(start_paused = true)]
async fn exclusive_volume_is_not_attached_twice_after_a_creation_has_timed_out() {
    let server = FakeApiServer::default();
    provision(&server, "data", "Delete", "data");
    server.update(VOLUME, "data", |volume| volume["spec"]["accessModes"] = json!(["ReadWriteOnce"]));
    let _lease = start_one(&server, volumes::attach_detach::attacher).await;
    let create_pod_on = |node: &str| {
        let mut pod = pod_with_claim("data");
        pod["spec"]["nodeName"] = json!(node);
        server.create(POD, node, pod);
    };
    let attached = || Vec::from_iter(server.list(ATTACHMENT).iter().map(|it| it["spec"]["nodeName"].clone()));
    server.state().lagging.insert(ATTACHMENT);
    server.state().creations_time_out = true;
    create_pod_on("b");
    advance(5).await;
    create_pod_on("a");
    advance(30).await;
    assert_eq!(attached(), ["b"]);

    server.delete(POD, "b");
    advance(30).await;
    assert_eq!(attached(), ["b"]);
    server.state().lagging.clear();
    advance(5).await;
    assert_eq!(attached(), ["a"], "the volume moves once the cache has caught up");
}

#[tokio::test(start_paused = true)]
async fn deleted_workload_adopts_no_pod() {
    let server = FakeApiServer::default();
    let pod = |name: &str| json!({"metadata": {"labels": {"app": name}}, "spec": {"containers": []}});
    for name in ["deleted", "present"] {
        let spec = json!({"replicas": 1, "selector": {"matchLabels": {"app": name}}, "template": pod(name)});
        server.create(STATEFUL_SET, name, json!({"spec": spec}));
    }
    let _lease = start_one(&server, workload::controller::<statefulset::StatefulSets>).await;
    server.state().lagging.insert(STATEFUL_SET);
    server.delete(STATEFUL_SET, "deleted");
    server.create(POD, "deleted-0", pod("deleted"));
    server.create(POD, "present-0", pod("present"));
    advance(5).await;
    let owner = |name| field(&server, POD, name, "/metadata/ownerReferences/0/name");
    assert_eq!(["deleted-0", "present-0"].map(owner), [Value::Null, json!("present")]);
}

#[tokio::test(start_paused = true)]
async fn removal_is_withdrawn_when_a_volume_is_rescued_while_its_node_is_down() {
    let server = FakeApiServer::default();
    server.create(NODE, "node", json!({}));
    let _lease = start_one(&server, volumes::reclaim::controller).await;
    for name in ["retained", "unbound", "rebound", "unwanted"] {
        server.create(VOLUME, name, released_local_path_volume(name));
        advance(1).await;
    }
    let removals = || field(&server, NODE, "node", "/metadata/annotations")[REMOVE_DIRS].clone();
    assert_eq!(removals(), "retained,unbound,rebound,unwanted");

    let set = |name, field: &str, value| server.update(VOLUME, name, |volume| volume["spec"][field] = value);
    set("retained", "persistentVolumeReclaimPolicy", json!("Retain"));
    set("unbound", "claimRef", Value::Null);
    server.create(CLAIM, "new", json!({"spec": {"volumeName": "rebound"}}));
    advance(1).await;
    set("rebound", "claimRef", json!({"namespace": "ns", "name": "new", "uid": "new"}));
    advance(10).await;
    assert_eq!(removals(), "unwanted");
    assert_eq!(server.list(VOLUME).len(), 4);

    set("retained", "persistentVolumeReclaimPolicy", json!("Delete"));
    advance(10).await;
    assert_eq!(removals(), "unwanted,retained", "a later removal is requested anew");
}
