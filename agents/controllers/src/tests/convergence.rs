//! Tests that a controller converges after a failed write, or after a change to something that is not its own object.

use client::ObjectKey;

use super::*;
use crate::framework::builder::Builder;
use crate::framework::controller::{Plan, Runnable};
use crate::framework::workload;
use crate::{endpoints, job, node_ipam, statefulset, taint_eviction, volumes};

pub(super) const CLAIM: Kind = ("", "PersistentVolumeClaim");
pub(super) const VOLUME: Kind = ("", "PersistentVolume");
pub(super) const ATTACHMENT: Kind = ("storage.k8s.io", "VolumeAttachment");
const SERVICE: Kind = ("", "Service");
const SLICE: Kind = ("discovery.k8s.io", "EndpointSlice");
pub(super) const STATEFUL_SET: Kind = ("apps", "StatefulSet");

/// Runs one controller until the returned sender is dropped.
pub(super) async fn start_one(
    server: &FakeApiServer,
    create: impl FnOnce(&Informers) -> Runnable,
) -> watch::Sender<Option<HeldLease>> {
    let client = server.client();
    let informers = Informers::new(client.clone());
    let controllers = vec![create(&informers)];
    let (sender, lease) = watch::channel(Some(HeldLease { term: 1, since_resource_version: 1 }));
    tokio::spawn(async move {
        run(controllers, QueueGroup::default(), Arc::new(move |_| client.clone()), lease).await;
        drop(informers);
    });
    advance(1).await;
    sender
}

pub(super) fn field(server: &FakeApiServer, kind: Kind, name: &str, pointer: &str) -> Value {
    server.get(kind, name).expect("object exists").pointer(pointer).cloned().unwrap_or_default()
}

#[tokio::test(start_paused = true)]
async fn key_is_resynced_twice_a_day_while_others_panic() {
    let (count, syncs) = watch::channel(0);
    let _lease = start_one(&FakeApiServer::default(), |informers| {
        let mut builder = Builder::new("resync-test", informers);
        builder.start_with_keys(|| (0..10).map(|number| ObjectKey::new("", number.to_string())).collect());
        builder.plan_with(move |key, _| {
            if key.name != "9" {
                // Unlike `panic!`, this prints no backtrace.
                std::panic::resume_unwind(Box::new(()));
            }
            count.send_modify(|count| *count += 1);
            Plan::default()
        })
    })
    .await;
    advance(25 * 3600).await;
    assert_eq!(*syncs.borrow(), 3);
}

#[tokio::test(start_paused = true)]
async fn orphaned_job_pod_loses_its_tracking_finalizer() {
    let server = FakeApiServer::default();
    let both = json!(["batch.kubernetes.io/job-tracking", "example.com/other"]);
    for name in ["orphaned-before", "orphaned-after", "owned"] {
        let mut pod = owned_by(("batch", "Job"), "job");
        pod["metadata"]["ownerReferences"][0]["controller"] = json!(true);
        pod["metadata"]["finalizers"] = both.clone();
        server.create(POD, name, pod);
    }
    let orphan = |name| server.update(POD, name, |pod| pod["metadata"]["ownerReferences"] = json!([]));
    orphan("orphaned-before");
    let _lease = start_one(&server, job::orphan_pods::controller).await;
    orphan("orphaned-after");
    advance(1).await;
    let finalizers = |name| field(&server, POD, name, "/metadata/finalizers");
    assert_eq!(finalizers("orphaned-before"), json!(["example.com/other"]));
    assert_eq!(finalizers("orphaned-after"), json!(["example.com/other"]));
    assert_eq!(finalizers("owned"), both);
}

/// Creates a provisioned CSI volume, and the claim of the same name that it is reserved for.
pub(super) fn provision(server: &FakeApiServer, name: &str, policy: &str, volume_of_claim: &str) {
    server.create(
        CLAIM,
        name,
        json!({"spec": {"volumeName": volume_of_claim}, "status": {"phase": "Bound"}}),
    );
    let volume = json!({
        "metadata": {"annotations": {"pv.kubernetes.io/provisioned-by": "example.com"}},
        "spec": {
            "claimRef": {"namespace": "ns", "name": name, "uid": name},
            "csi": {"driver": "example.com", "volumeHandle": name},
            "persistentVolumeReclaimPolicy": policy,
        },
        "status": {"phase": "Bound"},
    });
    server.create(VOLUME, name, volume);
}

#[tokio::test(start_paused = true)]
async fn half_bound_volume_is_released_when_its_claim_is_deleted() {
    let server = FakeApiServer::default();
    provision(&server, "data", "Delete", "");
    let _lease = start_one(&server, volumes::reclaim::controller).await;
    advance(20).await;
    assert_eq!(field(&server, VOLUME, "data", "/status/phase"), "Bound");
    server.delete(CLAIM, "data");
    advance(20).await;
    assert_eq!(field(&server, VOLUME, "data", "/status/phase"), "Released");
}

#[tokio::test(start_paused = true)]
async fn surplus_provisioned_volume_is_released_unless_it_is_retained() {
    let server = FakeApiServer::default();
    provision(&server, "surplus", "Delete", "another");
    provision(&server, "retained", "Retain", "another");
    provision(&server, "used", "Delete", "used");
    let _lease = start_one(&server, volumes::reclaim::controller).await;
    let phases = ["surplus", "retained", "used"].map(|name| field(&server, VOLUME, name, "/status/phase"));
    assert_eq!(phases, ["Released", "Available", "Bound"]);
}

#[tokio::test(start_paused = true)]
async fn volume_is_attached_for_a_pod_that_a_relist_shows_as_updated() {
    let server = FakeApiServer::default();
    let managed = json!({"volumes.kubernetes.io/controller-managed-attach-detach": "true"});
    server.create(NODE, "node", json!({"metadata": {"annotations": managed}}));
    provision(&server, "data", "Delete", "data");
    server.create(POD, "pod", json!({"spec": {"nodeName": "node", "containers": []}}));
    let _lease = start_one(&server, volumes::attach_detach::attacher).await;
    server.update(POD, "pod", |pod| {
        pod["metadata"]["uid"] = json!("successor");
        pod["spec"]["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
    });
    advance(1).await;
    assert_eq!(server.list(ATTACHMENT).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn pod_is_evicted_when_its_toleration_is_shortened() {
    let server = FakeApiServer::default();
    server.create(NODE, "node", json!({"spec": {"taints": [{"key": "lost", "effect": "NoExecute"}]}}));
    let tolerations = json!([{"key": "lost", "operator": "Exists", "effect": "NoExecute"}]);
    server.create(
        POD,
        "pod",
        json!({"spec": {"nodeName": "node", "containers": [], "tolerations": tolerations}}),
    );
    let _lease = start_one(&server, taint_eviction::controller).await;
    server.update(POD, "pod", |pod| pod["spec"]["tolerations"][0]["tolerationSeconds"] = json!(0));
    advance(1).await;
    assert_eq!(server.get(POD, "pod"), None);
}

#[tokio::test(start_paused = true)]
async fn relabelled_endpoint_slice_is_replaced() {
    for label in [endpoints::slices::SERVICE_NAME, endpoints::slices::MANAGED_BY] {
        let server = FakeApiServer::default();
        server.create(SERVICE, "web", json!({"spec": {"selector": {"app": "web"}, "ipFamilies": ["IPv4"]}}));
        let _lease = start_one(&server, endpoints::slices::controller).await;
        let slices = server.list(SLICE);
        let name = slices[0]["metadata"]["name"].as_str().expect("a name");
        server.update(SLICE, name, |slice| slice["metadata"]["labels"][label] = json!("other"));
        advance(1).await;
        assert_eq!(server.list(SLICE).len(), 2, "{label}");
    }
}

#[tokio::test(start_paused = true)]
async fn stateful_set_scales_down_after_a_claim_patch_has_failed() {
    let server = FakeApiServer::default();
    let labels = json!({"app": "db"});
    let spec = json!({
        "replicas": 1,
        "podManagementPolicy": "Parallel",
        "selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels}, "spec": {"containers": []}},
        "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {}}],
        "persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete", "whenDeleted": "Retain"},
    });
    server.create(STATEFUL_SET, "db", json!({"spec": spec}));
    let _lease = start_one(&server, workload::controller::<statefulset::StatefulSets>).await;
    assert!(server.get(POD, "db-0").is_some());
    server.state().broken.insert(CLAIM);
    server.update(STATEFUL_SET, "db", |set| set["spec"]["replicas"] = json!(0));
    advance(2).await;
    server.state().broken.clear();
    advance(60).await;
    assert_eq!(server.get(POD, "db-0"), None);
}

#[tokio::test(start_paused = true)]
async fn pod_cidr_stays_reserved_while_its_patch_may_take_effect() {
    let server = FakeApiServer::default();
    let _lease =
        start_one(&server, |informers| node_ipam::controller(informers, "10.244.0.0/16", 24, "")).await;
    server.state().broken.insert(NODE);
    for name in ["deleted", "c", "b"] {
        server.create(NODE, name, json!({"spec": {}}));
        advance(1).await;
    }
    server.delete(NODE, "deleted");
    server.create(NODE, "a", json!({"spec": {}}));
    advance(1).await;
    server.state().broken.clear();
    advance(60).await;
    let cidrs = ["a", "b", "c"].map(|name| field(&server, NODE, name, "/spec/podCIDR"));
    assert_eq!(cidrs, ["10.244.0.0/24", "10.244.2.0/24", "10.244.1.0/24"]);
}

#[tokio::test(start_paused = true)]
async fn ephemeral_claim_is_created_for_a_pod_that_a_relist_shows_as_updated() {
    let server = FakeApiServer::default();
    server.create(POD, "pod", json!({"spec": {"containers": []}}));
    let _lease = start_one(&server, volumes::ephemeral::controller).await;
    server.update(POD, "pod", |pod| {
        pod["metadata"]["uid"] = json!("successor");
        pod["spec"]["volumes"] =
            json!([{"name": "data", "ephemeral": {"volumeClaimTemplate": {"spec": {}}}}]);
    });
    advance(1).await;
    assert!(server.get(CLAIM, "pod-data").is_some());
}
