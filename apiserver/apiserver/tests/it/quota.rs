//! ResourceQuota charging and enforcement, including under concurrent writes.

use futures::future::join_all;
use serde_json::{Value, json};

use crate::api::Api;

const PODS: &str = "/api/v1/namespaces/limited/pods";
const QUOTAS: &str = "/api/v1/namespaces/limited/resourcequotas";

/// Starts a server with a namespace and a quota whose status is already computed.
async fn limited(hard: Value, scopes: Value) -> Api {
    let api = Api::start().await;
    api.with_namespace("limited").await;
    add_quota(&api, "q", hard, scopes).await;
    api
}

async fn add_quota(api: &Api, name: &str, hard: Value, more: Value) {
    let mut spec = json!({"hard": hard});
    if let (Some(to), Value::Object(from)) = (spec.as_object_mut(), more) {
        to.extend(from);
    }
    api.post(QUOTAS, &json!({"metadata": {"name": name}, "spec": spec})).await.expect(201);
    let used: Value =
        hard.as_object().expect("a map").keys().map(|name| (name.clone(), json!("0"))).collect();
    let status = json!({"status": {"hard": hard, "used": used}});
    api.merge(&format!("{QUOTAS}/{name}/status"), &status).await;
}

async fn used(api: &Api, quota: &str) -> Value {
    api.get(&format!("{QUOTAS}/{quota}")).await.expect(200)["status"]["used"].clone()
}

fn pod(name: &str, resources: Value) -> Value {
    json!({
        "metadata": {"name": name},
        "spec": {"containers": [{"name": "c", "image": "busybox:1", "resources": resources}]},
    })
}

async fn assert_forbidden(api: &Api, path: &str, body: &Value, message: &str) {
    assert_eq!(api.post(path, body).await.expect(403)["message"], message);
}

#[tokio::test]
async fn pod_is_charged_its_requests_and_limits() {
    let hard =
        json!({"pods": "2", "requests.cpu": "1", "limits.memory": "1Gi", "count/pods": "9", "services": "1"});
    let api = limited(hard, json!({})).await;
    let resources =
        |cpu: &str, memory: &str| json!({"requests": {"cpu": cpu}, "limits": {"cpu": "2", "memory": memory}});
    api.post(PODS, &pod("a", resources("600m", "256Mi"))).await.expect(201);
    let expected = json!({
        "pods": "1", "requests.cpu": "600m", "limits.memory": "256Mi", "count/pods": "1", "services": "0",
    });
    assert_eq!(used(&api, "q").await, expected);

    let message = "pods \"b\" is forbidden: exceeded quota: q, requested: limits.memory=1Gi,requests.cpu=500m, \
                   used: limits.memory=256Mi,requests.cpu=600m, limited: limits.memory=1Gi,requests.cpu=1";
    assert_forbidden(&api, PODS, &pod("b", resources("500m", "1Gi")), message).await;
    let message =
        "pods \"b\" is forbidden: failed quota: q: must specify limits.memory for: c; requests.cpu for: c";
    assert_forbidden(&api, PODS, &pod("b", json!({})), message).await;
    let dry = api.post(&format!("{PODS}?dryRun=All"), &pod("b", resources("100m", "1Mi"))).await;
    dry.expect(201);
    assert_eq!(used(&api, "q").await, expected, "rejected and dry-run creates must not be charged");
    api.post(PODS, &pod("a", resources("100m", "1Mi"))).await.expect(409);
    assert_eq!(used(&api, "q").await, expected, "a create that conflicts must not be charged");
}

#[tokio::test]
async fn concurrent_creates_on_two_masters_never_exceed_a_quota() {
    let api = limited(json!({"pods": "10", "count/configmaps": "7"}), json!({})).await;
    let other = api.start_peer().await;
    let masters = [&api, &other];
    let pods = join_all((0..64).map(|index| async move {
        masters[index % 2].post(PODS, &pod(&format!("p{index}"), json!({}))).await
    }))
    .await;
    let created = pods.iter().filter(|reply| reply.code == 201).count();
    assert_eq!(created, 10);
    for reply in pods.into_iter().filter(|reply| reply.code != 201) {
        let message = reply.expect(403)["message"].as_str().unwrap_or_default().to_owned();
        assert!(
            message.contains("exceeded quota: q, requested: pods=1, used: pods=10, limited: pods=10"),
            "{message}"
        );
    }
    let listed = api.get(PODS).await.expect(200);
    assert_eq!(listed["items"].as_array().map(Vec::len), Some(10));
    assert_eq!(used(&api, "q").await["pods"], "10");

    let maps = "/api/v1/namespaces/limited/configmaps";
    let created = join_all((0..64).map(|index| async move {
        masters[index % 2].post(maps, &json!({"metadata": {"generateName": "m-"}})).await.code
    }))
    .await;
    assert_eq!(created.iter().filter(|code| **code == 201).count(), 7);
    assert_eq!(used(&api, "q").await["count/configmaps"], "7");
}

#[tokio::test]
async fn services_and_claims_are_charged_on_create_and_update() {
    let hard = json!({
        "services.nodeports": "2", "services.loadbalancers": "0", "requests.storage": "3Gi",
        "persistentvolumeclaims": "5", "gold.storageclass.storage.k8s.io/requests.storage": "1Gi",
    });
    let api = limited(hard, json!({})).await;
    let services = "/api/v1/namespaces/limited/services";
    let service =
        |kind: &str| json!({"metadata": {"name": "s"}, "spec": {"type": kind, "ports": [{"port": 80}]}});
    let message = "services \"s\" is forbidden: exceeded quota: q, requested: services.loadbalancers=1, \
                   used: services.loadbalancers=0, limited: services.loadbalancers=0";
    assert_forbidden(&api, services, &service("LoadBalancer"), message).await;
    api.post(services, &service("ClusterIP")).await.expect(201);
    assert_eq!(used(&api, "q").await["services.nodeports"], "0");
    let ports = json!([{"name": "a", "port": 80}, {"name": "b", "port": 81}]);
    api.merge(&format!("{services}/s"), &json!({"spec": {"type": "NodePort", "ports": ports}})).await;
    assert_eq!(used(&api, "q").await["services.nodeports"], "2");
    let ports = json!([{"name": "a", "port": 80}, {"name": "b", "port": 81}, {"name": "c", "port": 82}]);
    let patch = json!({"spec": {"ports": ports}});
    let third = api.patch(&format!("{services}/s"), "application/merge-patch+json", &patch).await.expect(403);
    assert!(
        third["message"].as_str().unwrap_or_default().contains("requested: services.nodeports=1"),
        "{third}"
    );

    let claims = "/api/v1/namespaces/limited/persistentvolumeclaims";
    let claim = |name: &str, class: &str, size: &str| {
        json!({
            "metadata": {"name": name},
            "spec": {"storageClassName": class, "accessModes": ["ReadWriteOnce"],
                "resources": {"requests": {"storage": size}}},
        })
    };
    api.post(claims, &claim("a", "gold", "1Gi")).await.expect(201);
    api.post(claims, &claim("b", "other", "2Gi")).await.expect(201);
    let message = "persistentvolumeclaims \"c\" is forbidden: exceeded quota: q, requested: \
                   gold.storageclass.storage.k8s.io/requests.storage=1,requests.storage=1, used: \
                   gold.storageclass.storage.k8s.io/requests.storage=1Gi,requests.storage=3Gi, limited: \
                   gold.storageclass.storage.k8s.io/requests.storage=1Gi,requests.storage=3Gi";
    assert_forbidden(&api, claims, &claim("c", "gold", "1"), message).await;
}

#[tokio::test]
async fn a_scoped_quota_counts_only_its_own_pods() {
    let api = limited(json!({"pods": "1"}), json!({"scopes": ["BestEffort"]})).await;
    add_quota(&api, "long", json!({"pods": "1"}), json!({"scopes": ["NotTerminating", "NotBestEffort"]}))
        .await;
    let high = json!({"scopeSelector": {"matchExpressions": [
        {"scopeName": "PriorityClass", "operator": "In", "values": ["high"]},
    ]}});
    add_quota(&api, "high", json!({"pods": "0"}), high).await;
    let requests = || json!({"requests": {"cpu": "1m"}});
    api.post(PODS, &pod("a", json!({}))).await.expect(201);
    api.post(PODS, &pod("b", requests())).await.expect(201);
    let message = |name: &str, quota: &str| {
        format!(
            "pods \"{name}\" is forbidden: exceeded quota: {quota}, requested: pods=1, used: pods=1, limited: pods=1"
        )
    };
    assert_forbidden(&api, PODS, &pod("c", json!({})), &message("c", "q")).await;
    assert_forbidden(&api, PODS, &pod("c", requests()), &message("c", "long")).await;
    let mut short = pod("c", requests());
    short["spec"]["activeDeadlineSeconds"] = json!(60);
    api.post(PODS, &short).await.expect(201);
    let class = json!({"metadata": {"name": "high"}, "value": 10});
    api.post("/apis/scheduling.k8s.io/v1/priorityclasses", &class).await.expect(201);
    short["metadata"]["name"] = json!("d");
    short["spec"]["priorityClassName"] = json!("high");
    let rejected = api.post(PODS, &short).await.expect(403);
    assert!(rejected["message"].as_str().unwrap_or_default().contains("exceeded quota: high"), "{rejected}");
}

#[tokio::test]
async fn quota_needs_a_status_and_rejects_stale_usage() {
    let api = Api::start().await;
    api.with_namespace("limited").await;
    let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": {"pods": "5"}}});
    api.post(QUOTAS, &quota).await.expect(201);
    api.post(PODS, &pod("a", json!({}))).await.expect(201);
    let status = |used: Value| json!({"status": {"hard": {"pods": "5"}, "used": used}});
    let path = format!("{QUOTAS}/q/status");
    api.merge(&path, &status(json!({}))).await;
    let message = "pods \"b\" is forbidden: status unknown for quota: q, resources: pods";
    assert_forbidden(&api, PODS, &pod("b", json!({})), message).await;

    // A usage computed before the Pod existed would admit one Pod too many.
    let kept = api.merge(&path, &status(json!({"pods": "0"}))).await;
    assert_eq!(kept["status"]["used"]["pods"], "1");
    api.post(PODS, &pod("b", json!({}))).await.expect(201);
    let kept = api.merge(&path, &status(json!({"pods": "1"}))).await;
    assert_eq!(kept["status"]["used"]["pods"], "2");
    api.delete(&format!("{PODS}/b")).await.expect(200);
    assert_eq!(used(&api, "q").await["pods"], "2");
    let credited = api.merge(&path, &status(json!({"pods": "1"}))).await;
    assert_eq!(credited["status"]["used"]["pods"], "1");
}

#[tokio::test]
async fn limit_range_defaults_are_charged() {
    let api = limited(json!({"requests.memory": "64Mi"}), json!({"scopes": ["NotBestEffort"]})).await;
    let range = json!({
        "metadata": {"name": "r"},
        "spec": {"limits": [{"type": "Container", "defaultRequest": {"memory": "48Mi"}}]},
    });
    api.post("/api/v1/namespaces/limited/limitranges", &range).await.expect(201);
    let created = api.post(PODS, &pod("a", json!({}))).await.expect(201);
    assert_eq!(created["status"]["qosClass"], "Burstable");
    assert_eq!(used(&api, "q").await["requests.memory"], "48Mi");
    let rejected = api.post(PODS, &pod("b", json!({}))).await.expect(403);
    assert!(rejected["message"].as_str().unwrap_or_default().contains("exceeded quota"), "{rejected}");
}

#[tokio::test]
async fn update_that_moves_a_pod_into_a_scope_is_charged() {
    let api = limited(json!({"pods": "1"}), json!({"scopes": ["Terminating"]})).await;
    for name in ["a", "b"] {
        api.post(PODS, &pod(name, json!({}))).await.expect(201);
    }
    let deadline = |seconds: u32| json!({"spec": {"activeDeadlineSeconds": seconds}});
    api.merge(&format!("{PODS}/a"), &deadline(60)).await;
    api.merge(&format!("{PODS}/a"), &deadline(30)).await;
    assert_eq!(used(&api, "q").await, json!({"pods": "1"}));
    api.patch(&format!("{PODS}/b"), "application/merge-patch+json", &deadline(60)).await.expect(403);
}
