//! `pods/eviction` with PodDisruptionBudgets.

use futures::future::join_all;
use serde_json::{Value, json};

use crate::api::Api;

const PODS: &str = "/api/v1/namespaces/app/pods";
const BUDGETS: &str = "/apis/policy/v1/namespaces/app/poddisruptionbudgets";

/// Starts a server with ready Pods `p0`, `p1`, … labeled `app=web`.
async fn with_pods(count: usize) -> Api {
    let api = Api::start().await;
    api.with_namespace("app").await;
    for index in 0..count {
        let name = format!("p{index}");
        let pod = json!({
            "metadata": {"name": name, "labels": {"app": "web"}},
            "spec": {"nodeName": "n", "containers": [{"name": "c", "image": "busybox:1"}]},
        });
        api.post(PODS, &pod).await.expect(201);
        set_ready(&api, &name, true).await;
    }
    api
}

async fn set_ready(api: &Api, pod: &str, ready: bool) {
    let state = if ready { "True" } else { "False" };
    let status = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": state}]});
    api.merge(&format!("{PODS}/{pod}/status"), &json!({"status": status})).await;
}

/// Creates a budget and writes its status as the disruption controller would.
async fn with_budget(api: &Api, name: &str, spec: Value, status: Value) {
    let mut spec = spec;
    spec["selector"] = json!({"matchLabels": {"app": "web"}});
    api.post(BUDGETS, &json!({"metadata": {"name": name}, "spec": spec})).await.expect(201);
    let mut status = status;
    status["observedGeneration"] = json!(1);
    api.merge(&format!("{BUDGETS}/{name}/status"), &json!({"status": status})).await;
}

fn allowing(allowed: i64) -> Value {
    json!({"disruptionsAllowed": allowed, "currentHealthy": 2, "desiredHealthy": (2 - allowed).max(0), "expectedPods": 2})
}

async fn evict(api: &Api, pod: &str, options: Value) -> crate::api::Reply {
    let eviction = json!({
        "apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod, "namespace": "app"},
        "deleteOptions": options,
    });
    api.post(&format!("{PODS}/{pod}/eviction"), &eviction).await
}

async fn is_terminating(api: &Api, pod: &str) -> bool {
    let found = api.get(&format!("{PODS}/{pod}")).await;
    found.code == 404 || found.json()["metadata"].get("deletionTimestamp").is_some()
}

#[tokio::test]
async fn a_beta_eviction_is_accepted() {
    let api = with_pods(1).await;
    let eviction = json!({"apiVersion": "policy/v1beta1", "kind": "Eviction", "metadata": {"name": "p0"}});
    api.post(&format!("{PODS}/p0/eviction"), &eviction).await.expect(201);
}

#[tokio::test]
async fn budget_is_charged_once_per_evicted_pod() {
    let api = with_pods(3).await;
    with_budget(&api, "b", json!({"minAvailable": 1}), allowing(1)).await;
    evict(&api, "p0", json!({"dryRun": ["All"]})).await.expect(201);
    assert!(!is_terminating(&api, "p0").await);
    let evicted = evict(&api, "p0", json!({})).await.expect(201);
    assert_eq!(evicted["status"], "Success");
    assert!(is_terminating(&api, "p0").await);
    let terminating = api.get(&format!("{PODS}/p0")).await.expect(200);
    let conditions = terminating["status"]["conditions"].as_array().cloned().unwrap_or_default();
    let reason = conditions.iter().find(|condition| condition["type"] == "DisruptionTarget");
    assert_eq!(reason.map(|condition| &condition["reason"]), Some(&json!("EvictionByEvictionAPI")));
    let budget = api.get(&format!("{BUDGETS}/b")).await.expect(200);
    assert_eq!(budget["status"]["disruptionsAllowed"], 0);
    assert!(budget["status"]["disruptedPods"]["p0"].is_string(), "{budget}");
    assert_eq!(budget["status"]["conditions"][0]["reason"], "InsufficientPods");

    let rejected = evict(&api, "p1", json!({})).await.expect(429);
    assert_eq!(rejected["reason"], "TooManyRequests");
    assert_eq!(rejected["message"], "Cannot evict pod as it would violate the pod's disruption budget.");
    let cause = json!({
        "reason": "DisruptionBudget",
        "message": "The disruption budget b needs 1 healthy pods and has 2 currently",
    });
    assert_eq!(rejected["details"]["causes"], json!([cause]));
    assert!(!is_terminating(&api, "p1").await);
    // Evicting a terminating Pod consumes no disruption.
    evict(&api, "p0", json!({})).await.expect(201);
}

#[tokio::test]
async fn empty_selector_matches_all_pods_and_missing_selector_none() {
    let api = with_pods(1).await;
    let budget = |name: &str, spec: Value| json!({"metadata": {"name": name}, "spec": spec});
    api.post(BUDGETS, &budget("none", json!({"minAvailable": 1}))).await.expect(201);
    evict(&api, "p0", json!({"dryRun": ["All"]})).await.expect(201);
    api.post(BUDGETS, &budget("all", json!({"minAvailable": 1, "selector": {}}))).await.expect(201);
    evict(&api, "p0", json!({"dryRun": ["All"]})).await.expect(429);
}

#[tokio::test]
async fn concurrent_evictions_never_exceed_the_budget() {
    let api = with_pods(12).await;
    let other = api.start_peer().await;
    with_budget(&api, "b", json!({"minAvailable": 1}), allowing(3)).await;
    let codes = join_all((0..12).map(|index| {
        let master = if index % 2 == 0 { &api } else { &other };
        async move { evict(master, &format!("p{index}"), json!({})).await.code }
    }))
    .await;
    assert_eq!(codes.iter().filter(|code| **code == 201).count(), 3, "{codes:?}");
    assert!(codes.iter().all(|code| matches!(code, 201 | 429)), "{codes:?}");
    let mut terminating = 0;
    for index in 0..12 {
        terminating += usize::from(is_terminating(&api, &format!("p{index}")).await);
    }
    assert_eq!(terminating, 3);
}

#[tokio::test]
async fn unready_pods_follow_the_unhealthy_pod_eviction_policy() {
    let api = with_pods(2).await;
    set_ready(&api, "p0", false).await;
    set_ready(&api, "p1", false).await;
    let short = json!({"disruptionsAllowed": 0, "currentHealthy": 0, "desiredHealthy": 1, "expectedPods": 2});
    with_budget(&api, "b", json!({"minAvailable": 1}), short).await;
    evict(&api, "p0", json!({})).await.expect(429);
    let always = json!({"spec": {"unhealthyPodEvictionPolicy": "AlwaysAllow"}});
    api.merge(&format!("{BUDGETS}/b"), &always).await;
    evict(&api, "p0", json!({})).await.expect(201);
    assert_eq!(api.get(&format!("{BUDGETS}/b")).await.expect(200)["status"].get("disruptedPods"), None);

    let enough =
        json!({"disruptionsAllowed": 0, "currentHealthy": 1, "desiredHealthy": 1, "observedGeneration": 2});
    api.merge(&format!("{BUDGETS}/b"), &json!({"spec": {"unhealthyPodEvictionPolicy": null}})).await;
    api.merge(&format!("{BUDGETS}/b/status"), &json!({"status": enough})).await;
    evict(&api, "p1", json!({})).await.expect(201);
}

#[tokio::test]
async fn stale_or_overlapping_budgets_block_eviction() {
    let api = with_pods(1).await;
    with_budget(&api, "b", json!({"minAvailable": 1}), allowing(1)).await;
    api.merge(&format!("{BUDGETS}/b"), &json!({"spec": {"minAvailable": 0}})).await;
    let rejected = evict(&api, "p0", json!({})).await.expect(429);
    assert_eq!(rejected["details"]["retryAfterSeconds"], 10);
    assert_eq!(
        rejected["details"]["causes"][0]["message"],
        "The disruption budget b is still being processed by the server."
    );
    with_budget(&api, "c", json!({"minAvailable": 1}), allowing(1)).await;
    let rejected = evict(&api, "p0", json!({})).await.expect(500);
    assert_eq!(
        rejected["message"],
        "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support."
    );
    api.delete(BUDGETS).await.expect(200);
    evict(&api, "p0", json!({"preconditions": {"uid": "another"}})).await.expect(409);
    evict(&api, "p0", json!({"gracePeriodSeconds": 0})).await.expect(201);
    api.get(&format!("{PODS}/p0")).await.expect(404);
}
