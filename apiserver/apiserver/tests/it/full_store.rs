//! What a full store refuses, and what it still does.

use std::time::Duration;

use registry::shares::Budget;
use serde_json::{Value, json};

use crate::api::Api;

const MAPS: &str = "/api/v1/namespaces/app/configmaps";
const PODS: &str = "/api/v1/namespaces/app/pods";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/app/leases";
const MERGE: &str = "application/merge-patch+json";

fn large_map(name: &str) -> Value {
    json!({"metadata": {"name": name, "labels": {"size": "large"}}, "data": {"value": "x".repeat(1_000_000)}})
}

fn annotation(bytes: usize) -> Value {
    json!({"metadata": {"annotations": {"note": "x".repeat(bytes)}}})
}

async fn space(api: &Api) -> Value {
    api.get("/xebec/v1/status").await.expect(200)["pressure"]["space"].take()
}

/// Sets a quota that one large ConfigMap exceeds, and creates that.
async fn fill(api: &Api) {
    api.server.set_store_budget(Budget {
        objects: 1 << 20,
        history_bytes: 1 << 30,
        history_revisions: 1 << 20,
        history_age: Duration::from_secs(600),
    });
    api.post(MAPS, &large_map("large")).await.expect(201);
    assert_eq!(space(api).await["full"], true);
}

#[tokio::test]
async fn a_full_store_names_what_is_large_and_recovers_by_itself() {
    let api = Api::start().await;
    api.with_namespace("app").await;
    fill(&api).await;
    let small = json!({"metadata": {"name": "small"}});
    let refusal = api.post(MAPS, &small).await.expect(507).to_string();
    assert!(
        refusal.contains("configmaps in namespace app") && refusal.contains("delete objects"),
        "{refusal}"
    );
    api.post(MAPS, &json!({"metadata": {"name": "large"}})).await.expect(409);
    api.patch(&format!("{MAPS}/large"), MERGE, &annotation(10)).await.expect(507);
    api.delete(&format!("{MAPS}/large")).await.expect(200);
    api.post(MAPS, &small).await.expect(201);
    assert_eq!(space(&api).await["full"], false);
}

#[tokio::test]
async fn the_reserve_serves_leases_and_deletions_but_not_growth() {
    let api = Api::start().await;
    api.with_namespace("app").await;
    api.post(LEASES, &json!({"metadata": {"name": "lock"}})).await.expect(201);
    let spec = json!({"nodeName": "n", "containers": [{"name": "c", "image": "busybox:1"}]});
    api.post(PODS, &json!({"metadata": {"name": "p", "finalizers": ["example.com/keep"]}, "spec": spec}))
        .await
        .expect(201);
    fill(&api).await;

    let (lease, pod) = (format!("{LEASES}/lock"), format!("{PODS}/p"));
    api.merge(&lease, &json!({"spec": {"holderIdentity": "a-new-holder", "leaseTransitions": 1}})).await;
    api.patch(&lease, MERGE, &annotation(4000)).await.expect(507);
    api.post(LEASES, &json!({"metadata": {"name": "another"}})).await.expect(507);

    let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "p"}});
    api.post(&format!("{pod}/eviction"), &eviction).await.expect(201);
    api.merge(&format!("{pod}/status"), &json!({"status": {"message": "cleaning up"}})).await;
    api.merge(&pod, &annotation(1200)).await;
    api.patch(&pod, MERGE, &annotation(2400)).await.expect(507);
    api.delete(&format!("{pod}?gracePeriodSeconds=0")).await.expect(200);
    api.merge(&pod, &json!({"metadata": {"finalizers": null}})).await;
    api.get(&pod).await.expect(404);
    api.delete("/api/v1/namespaces/app").await.expect(200);
}

#[tokio::test]
async fn a_workload_can_be_scaled_down_but_not_inflated() {
    let api = Api::start().await;
    api.with_namespace("app").await;
    let (sets, labels) = ("/apis/apps/v1/namespaces/app/replicasets", json!({"app": "web"}));
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "busybox:1"}]}});
    let spec = json!({"replicas": 9, "selector": {"matchLabels": labels}, "template": template});
    api.post(sets, &json!({"metadata": {"name": "web"}, "spec": spec})).await.expect(201);
    fill(&api).await;
    api.merge(&format!("{sets}/web/scale?fieldManager=kubectl"), &json!({"spec": {"replicas": 1}})).await;
    api.patch(&format!("{sets}/web"), MERGE, &annotation(4000)).await.expect(507);
}

#[tokio::test]
async fn a_node_can_be_cordoned_any_number_of_times() {
    let api = Api::start().await;
    api.with_namespace("app").await;
    api.post("/api/v1/nodes", &json!({"metadata": {"name": "n"}})).await.expect(201);
    fill(&api).await;
    for _ in 0..30 {
        for unschedulable in [json!(true), Value::Null] {
            let patch = json!({"spec": {"unschedulable": unschedulable}});
            api.merge("/api/v1/nodes/n?fieldManager=kubectl", &patch).await;
        }
    }
    api.patch("/api/v1/nodes/n", MERGE, &annotation(4000)).await.expect(507);
}

#[tokio::test]
async fn an_object_of_many_tiny_parts_counts_as_its_decoded_size_until_it_is_deleted() {
    let api = Api::start_follower().await;
    api.with_namespace("app").await;
    let used = async || space(&api).await["usedBytes"].as_u64().expect("a number");
    let before = used().await;
    let volumes: Vec<_> = (0..500).map(|index| json!({"name": format!("v{index}")})).collect();
    let spec = json!({"containers": [{"name": "c", "image": "busybox:1"}], "volumes": volumes});
    api.post(PODS, &json!({"metadata": {"name": "p"}, "spec": spec})).await.expect(201);
    assert!(used().await > before + 300_000);
    api.delete(&format!("{PODS}/p")).await.expect(200);
    assert_eq!(used().await, before);
}

#[tokio::test]
async fn every_volume_of_a_template_counts_but_an_ordinary_pod_stays_cheap() {
    let api = Api::start().await;
    api.with_namespace("app").await;
    let used = async || space(&api).await["usedBytes"].as_u64().expect("a number");
    let cost = async |path: &str, spec: Value| {
        let before = used().await;
        api.post(path, &json!({"metadata": {"name": "a"}, "spec": spec})).await.expect(201);
        used().await - before
    };
    let mut spec = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "busybox:1"}]});
    assert!(cost(PODS, spec.clone()).await < 16 << 10);

    spec["volumes"] = (0..12).map(|index| json!({"name": format!("v{index}")})).collect();
    let cron_job = json!({"schedule": "@daily", "jobTemplate": {"spec": {"template": {"spec": spec}}}});
    // Decoded, the volumes take over 40 KiB, and the controller process may use twice an object's cost.
    assert!(cost("/apis/batch/v1/namespaces/app/cronjobs", cron_job).await > 20 << 10);
}

#[tokio::test]
async fn structure_counts_but_the_same_text_in_a_string_does_not() {
    let api = Api::start().await;
    api.with_namespace("app").await;
    let used = async || space(&api).await["usedBytes"].as_u64().expect("a number");
    let cost = async |path: &str, mut object: Value| {
        let before = used().await;
        object["metadata"]["generateName"] = json!("a-");
        api.post(path, &object).await.expect(201);
        used().await - before
    };
    let revisions = "/apis/apps/v1/namespaces/app/controllerrevisions";
    let nested = json!(vec![json!([[[[{"a": 0}]]]]); 100]);
    assert!(cost(revisions, json!({"revision": 1, "data": {"a": nested}})).await > 40_000);
    assert!(cost(revisions, json!({"revision": 1, "data": {"a": nested.to_string()}})).await < 8000);
    let finalizers: Vec<_> = (0..1000).map(|index| format!("a/{index}")).collect();
    assert!(cost(MAPS, json!({"metadata": {"finalizers": finalizers}})).await > 48_000);
}

#[tokio::test]
async fn large_objects_are_listed_and_deleted_a_few_at_a_time() {
    let api = Api::start().await;
    api.with_namespace("app").await;
    for index in 0..11 {
        api.post(MAPS, &large_map(&format!("m{index}"))).await.expect(201);
    }
    let count = |list: &Value| list["items"].as_array().map_or(0, Vec::len);
    for (selector, remaining) in [("", json!(2)), ("size", Value::Null)] {
        let path = format!("{MAPS}?limit=500&labelSelector={selector}");
        let first = api.get(&path).await.expect(200);
        assert_eq!((count(&first), &first["metadata"]["remainingItemCount"]), (9, &remaining));
        let token = first["metadata"]["continue"].as_str().expect("a token");
        assert_eq!(count(&api.get(&format!("{path}&continue={token}")).await.expect(200)), 2);
    }
    assert_eq!(count(&api.get(MAPS).await.expect(200)), 11);
    let deleted = api.delete(MAPS).await;
    assert!(deleted.headers["warning"].to_str().is_ok_and(|warning| warning.contains("omits 2")));
    assert_eq!(count(&api.get(MAPS).await.expect(200)), 0);
}
