//! Reconciliation of default roles and objects when a master starts in an existing cluster.

use serde_json::json;

use crate::api::Api;

const ROLES: &str = "/apis/rbac.authorization.k8s.io/v1/clusterroles";
const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";

#[tokio::test]
async fn startup_adds_missing_default_rules_and_keeps_custom_ones() {
    let api = Api::start().await;
    let before = api.get(&format!("{ROLES}/view")).await.expect(200);
    let extra = json!({"apiGroups": ["example.com"], "resources": ["things"], "verbs": ["get"]});
    let node = api.get(&format!("{ROLES}/system:node")).await.expect(200);
    api.merge(&format!("{ROLES}/system:node"), &json!({"rules": [extra]})).await;
    let kept = json!({"rules": [], "metadata": {"annotations": {
        "rbac.authorization.kubernetes.io/autoupdate": "false",
    }}});
    api.merge(&format!("{ROLES}/system:discovery"), &kept).await;
    api.merge(&format!("{BINDINGS}/system:discovery"), &json!({"subjects": []})).await;
    api.delete(&format!("{ROLES}/edit")).await.expect(200);
    let other_role = json!({
        "metadata": {"name": "system:basic-user"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "view"},
    });
    api.delete(&format!("{BINDINGS}/system:basic-user")).await.expect(200);
    api.post(BINDINGS, &other_role).await.expect(201);

    let restarted = api.start_peer().await;
    let after = restarted.get(&format!("{ROLES}/system:node")).await.expect(200);
    let rules = after["rules"].as_array().expect("rules");
    assert!(rules.contains(&extra), "{after}");
    assert!(rules.len() > node["rules"].as_array().map_or(0, Vec::len), "{after}");
    assert_eq!(restarted.get(&format!("{ROLES}/system:discovery")).await.expect(200)["rules"], json!(null));
    let binding = restarted.get(&format!("{BINDINGS}/system:discovery")).await.expect(200);
    assert_eq!(binding["subjects"][0]["name"], "system:authenticated");
    restarted.get(&format!("{ROLES}/edit")).await.expect(200);
    let rebound = restarted.get(&format!("{BINDINGS}/system:basic-user")).await.expect(200);
    assert_eq!(rebound["roleRef"]["name"], "system:basic-user");
    let untouched = restarted.get(&format!("{ROLES}/view")).await.expect(200);
    assert_eq!(untouched["metadata"]["resourceVersion"], before["metadata"]["resourceVersion"]);
}

#[tokio::test]
async fn default_storage_class_is_created_only_once() {
    const CLASS: &str = "/apis/storage.k8s.io/v1/storageclasses/local-path";
    let api = Api::start().await;
    api.delete(CLASS).await.expect(200);
    let restarted = api.start_peer().await;
    restarted.get(CLASS).await.expect(404);
}
