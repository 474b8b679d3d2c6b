//! Patches, server-side apply, and the status and scale subresources.

use http::Method;
use serde_json::{Value, json};

use crate::api::{Api, send_as};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

fn deployment() -> Value {
    json!({
        "metadata": {"name": "web"},
        "spec": {
            "replicas": 2,
            "selector": {"matchLabels": {"app": "web"}},
            "template": {
                "metadata": {"labels": {"app": "web"}},
                "spec": {"containers": [{"name": "a", "image": "busybox:1"}, {"name": "b", "image": "busybox:1"}]},
            },
        },
    })
}

#[tokio::test]
async fn json_and_merge_patches_are_applied() {
    let api = Api::start().await;
    let created =
        api.post(CONFIG_MAPS, &json!({"metadata": {"name": "a"}, "data": {"k": "v", "l": "m"}})).await;
    created.expect(201);
    let path = &format!("{CONFIG_MAPS}/a");
    let merged = api
        .patch(path, "application/merge-patch+json", &json!({"data": {"k": null, "n": "o"}}))
        .await
        .expect(200);
    assert_eq!(merged["data"], json!({"l": "m", "n": "o"}));
    let operations =
        json!([{"op": "test", "path": "/data/l", "value": "m"}, {"op": "remove", "path": "/data/l"}]);
    let patched = api.patch(path, "application/json-patch+json", &operations).await.expect(200);
    assert_eq!(patched["data"], json!({"n": "o"}));
    api.patch(path, "application/json-patch+json", &operations).await.expect(422);
    let stale = json!({"metadata": {"resourceVersion": "1"}, "data": {"k": "w"}});
    api.patch(path, "application/merge-patch+json", &stale).await.expect(409);
    api.patch(path, "text/plain", &json!({})).await.expect(415);
    api.patch(&format!("{CONFIG_MAPS}/none"), "application/merge-patch+json", &json!({})).await.expect(404);
}

#[tokio::test]
async fn a_strategic_patch_merges_lists_by_key() {
    let api = Api::start().await;
    api.post(DEPLOYMENTS, &deployment()).await.expect(201);
    let patch =
        json!({"spec": {"template": {"spec": {"containers": [{"name": "b", "image": "busybox:2"}]}}}});
    let path = &format!("{DEPLOYMENTS}/web");
    let patched = api.patch(path, "application/strategic-merge-patch+json", &patch).await.expect(200);
    let containers = patched["spec"]["template"]["spec"]["containers"].as_array().expect("containers");
    let images: Vec<&str> = containers.iter().filter_map(|container| container["image"].as_str()).collect();
    let mut images = images;
    images.sort_unstable();
    assert_eq!(images, ["busybox:1", "busybox:2"]);
    assert_eq!(patched["metadata"]["generation"], 2);
}

#[tokio::test]
async fn patch_with_an_invalid_result_is_rejected_and_quoted() {
    let api = Api::start().await;
    api.post(DEPLOYMENTS, &deployment()).await.expect(201);
    let path = &format!("{DEPLOYMENTS}/web");
    let patch = json!({"spec": {"replicas": "x"}});
    let rejected = api.patch(path, "application/strategic-merge-patch+json", &patch).await.expect(422);
    assert_eq!(
        rejected["details"]["causes"][0]["message"],
        "Invalid value: \"map[spec:map[replicas:x]]\": json: cannot unmarshal string into Go struct field \
         DeploymentSpec.spec.replicas of type int32"
    );
    let strict = &format!("{path}?fieldValidation=Strict");
    let unknown = json!({"spec": {"replica": 3}});
    let rejected = api.patch(strict, "application/merge-patch+json", &unknown).await.expect(422);
    let message = rejected["message"].as_str().unwrap_or_default();
    assert!(message.ends_with(r#": strict decoding error: unknown field "spec.replica""#), "{message}");
    // A replica count of the wrong type must not be read as zero.
    api.patch(&format!("{path}/scale"), "application/merge-patch+json", &patch).await.expect(422);
    assert_eq!(api.get(path).await.expect(200)["spec"]["replicas"], 2);
}

#[tokio::test]
async fn apply_creates_owns_and_conflicts() {
    let api = Api::start().await;
    let path = format!("{CONFIG_MAPS}/a?fieldManager=one");
    let config =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": {"k": "v"}});
    let apply = "application/apply-patch+yaml";
    let created = api.patch(&path, apply, &config).await.expect(201);
    assert_eq!(created["metadata"]["managedFields"][0]["manager"], "one");
    let again = api.patch(&path, apply, &config).await.expect(200);
    assert_eq!(again["metadata"]["resourceVersion"], created["metadata"]["resourceVersion"]);
    let mut other = config.clone();
    other["data"]["k"] = json!("w");
    let path = format!("{CONFIG_MAPS}/a?fieldManager=two");
    let conflict = api.patch(&path, apply, &other).await.expect(409);
    assert_eq!(conflict["reason"], "Conflict");
    let forced = api.patch(&format!("{path}&force=true"), apply, &other).await.expect(200);
    assert_eq!(forced["data"]["k"], "w");
    other["date"] = json!({});
    let unknown = api.patch(&path, apply, &other).await.expect(400);
    assert_eq!(
        unknown["message"],
        "failed to create typed patch object (/a; /v1, Kind=ConfigMap): .date: field not declared in schema"
    );
    let unnamed = api.patch(&format!("{CONFIG_MAPS}/a"), apply, &config).await.expect(422);
    assert_eq!(
        unnamed["message"],
        "PatchOptions.meta.k8s.io \"\" is invalid: fieldManager: Required value: is required for apply patch"
    );
}

#[tokio::test]
async fn create_on_update_requires_the_create_permission() {
    let api = Api::start().await;
    let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
    let rules = json!([{
        "apiGroups": ["", "coordination.k8s.io"], "resources": ["configmaps", "leases"],
        "verbs": ["get", "patch", "update"],
    }]);
    api.post(&format!("{rbac}/roles"), &json!({"metadata": {"name": "editor"}, "rules": rules}))
        .await
        .expect(201);
    let binding = json!({
        "metadata": {"name": "editor"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "editor"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "bob"}],
    });
    api.post(&format!("{rbac}/rolebindings"), &binding).await.expect(201);
    let bob = api.user("bob");
    let apply = [("content-type", "application/apply-patch+yaml")];
    let config = |name: &str| {
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"k": "v"}})
            .to_string()
    };
    api.post(CONFIG_MAPS, &json!({"metadata": {"name": "old"}})).await.expect(201);
    let path = |name: &str| format!("{CONFIG_MAPS}/{name}?fieldManager=bob");
    for _ in 0..200 {
        if send_as(&bob, Method::PATCH, &path("old"), &apply, &config("old")).await.code == 200 {
            break;
        }
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
    let rejected = send_as(&bob, Method::PATCH, &path("new"), &apply, &config("new")).await.expect(403);
    let message = rejected["message"].as_str().unwrap_or_default();
    assert!(message.contains("cannot create resource \"configmaps\""), "{message}");

    let lease = "/apis/coordination.k8s.io/v1/namespaces/default/leases/l";
    let body = json!({"metadata": {"name": "l", "resourceVersion": "1"}});
    send_as(&bob, Method::PUT, lease, &[], &body.to_string()).await.expect(403);
    let created = api.put(lease, &body).await.expect(201);
    api.delete(lease).await.expect(200);
    assert_eq!(api.put(lease, &created).await.expect(409)["reason"], "Conflict");
}

#[tokio::test]
async fn status_and_scale_change_only_their_fields() {
    let api = Api::start().await;
    api.post(DEPLOYMENTS, &deployment()).await.expect(201);
    let patch = json!({"spec": {"replicas": 9}, "status": {"replicas": 2, "observedGeneration": 1}});
    let path = format!("{DEPLOYMENTS}/web/status");
    let patched = api.patch(&path, "application/merge-patch+json", &patch).await.expect(200);
    assert_eq!((&patched["spec"]["replicas"], &patched["status"]["replicas"]), (&json!(2), &json!(2)));

    let path = format!("{DEPLOYMENTS}/web/scale");
    let scale = api.get(&path).await.expect(200);
    assert_eq!(scale["spec"]["replicas"], 2);
    assert!(scale["status"]["selector"].as_str().is_some_and(|selector| selector.contains("web")), "{scale}");
    let as_table = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io,application/json")];
    let table = api.send(http::Method::GET, &path, &as_table, "").await.expect(200);
    let (desired, cells) = (&table["columnDefinitions"][1], &table["rows"][0]["cells"]);
    assert_eq!((&desired["name"], &cells[0], &cells[1]), (&json!("Desired"), &json!("web"), &json!(2)));
    let patch = json!({"spec": {"replicas": 5}});
    let scaled = api.patch(&path, "application/merge-patch+json", &patch).await.expect(200);
    assert_eq!((scaled["kind"].as_str(), &scaled["spec"]["replicas"]), (Some("Scale"), &json!(5)));
    let web = api.get(&format!("{DEPLOYMENTS}/web")).await.expect(200);
    assert_eq!((&web["spec"]["replicas"], &web["metadata"]["generation"]), (&json!(5), &json!(2)));
}

#[tokio::test]
async fn patches_of_special_fields_behave_as_upstream() {
    let api = Api::start().await;
    let budgets = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";
    let selecting =
        |key: &str| json!({"metadata": {"name": "a"}, "spec": {"selector": {"matchLabels": {key: "1"}}}});
    api.post(budgets, &selecting("old")).await.expect(201);
    let (path, strategic) = (format!("{budgets}/a"), "application/strategic-merge-patch+json");
    assert_eq!(
        api.patch(&path, strategic, &selecting("new")).await.expect(200)["spec"],
        selecting("new")["spec"]
    );
    api.patch(&path, strategic, &json!({"metadata": {"uid": "other"}})).await.expect(422);
    let cleared = api.merge(&path, &json!({"metadata": {"managedFields": []}})).await;
    assert_eq!(cleared["metadata"].get("managedFields"), None);

    let apply = async |manager: &str, cpu: &str| {
        let quota = json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "a"}, "spec": {"hard": {"cpu": cpu}}});
        let path = format!("/api/v1/namespaces/default/resourcequotas/a?fieldManager={manager}");
        api.patch(&path, "application/apply-patch+yaml", &quota).await
    };
    let created = apply("one", "1000m").await.expect(201);
    assert_eq!(created["spec"]["hard"]["cpu"], "1");
    assert_eq!(apply("one", "1000m").await.expect(200), created);
    apply("two", "1000m").await.expect(409);
    apply("two", "1").await.expect(200);
}
