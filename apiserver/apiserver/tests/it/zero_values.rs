//! Tests that objects are stored as upstream's Go types serialize them.

use serde_json::{Value, json};

use crate::api::Api;

const PODS: &str = "/api/v1/namespaces/default/pods";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const APPLY: &str = "application/apply-patch+yaml";

fn spec_with_zero_values() -> Value {
    json!({"hostNetwork": false, "automountServiceAccountToken": false, "containers": [{
        "name": "c", "image": "i", "tty": false, "env": [{"name": "A", "value": ""}],
        "resources": {"requests": {"cpu": "100u"}},
    }]})
}

fn deployment() -> Value {
    let labels = json!({"app": "a"});
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "d"},
        "spec": {
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": spec_with_zero_values()},
        },
    })
}

#[tokio::test]
async fn zero_values_are_kept_only_behind_pointers() {
    let api = Api::start().await;
    let created = api.post(DEPLOYMENTS, &deployment()).await.expect(201);
    let spec = &created["spec"]["template"]["spec"];
    assert_eq!((spec.get("hostNetwork"), &spec["automountServiceAccountToken"]), (None, &json!(false)));
    assert_eq!(spec["containers"][0]["env"], json!([{"name": "A"}]));
    assert_eq!(spec["containers"][0]["resources"]["requests"]["cpu"], "1m");
    let owned = &created["metadata"]["managedFields"][0]["fieldsV1"]["f:spec"]["f:template"]["f:spec"];
    assert_eq!(owned.get("."), None);
    assert_eq!(owned["f:containers"][r#"k:{"name":"c"}"#]["f:image"], json!({}));
}

#[tokio::test]
async fn objects_stored_with_zero_values_survive_a_go_client() {
    let api = Api::start().await;
    api.with_namespace("old").await;
    let pod = json!({"metadata": {"name": "d"}, "spec": spec_with_zero_values()});
    for (collection, key, spec, object) in [
        (PODS, "/registry/core/pods/old/d", "/spec", pod),
        (DEPLOYMENTS, "/registry/apps/deployments/old/d", "/spec/template/spec", deployment()),
    ] {
        let collection = collection.replace("default", "old");
        let mut updated = api.post(&collection, &object).await.expect(201);
        let mut old = updated.clone();
        let old_spec = old.pointer_mut(spec).expect("a pod spec");
        old_spec["hostNetwork"] = json!(false);
        old_spec["containers"][0]["env"][0]["value"] = json!("");
        api.write_stored(key, &old).await;
        let path = format!("{collection}/d");
        let read = api.get(&path).await.expect(200);
        assert_eq!(read.pointer(spec).expect("a pod spec")["hostNetwork"], false);
        updated["metadata"] = read["metadata"].clone();
        updated["metadata"]["labels"] = json!({"touched": "yes"});
        assert_eq!(api.put(&path, &updated).await.expect(200)["metadata"]["generation"], 1);
    }
}

#[tokio::test]
async fn applying_zero_values_again_changes_nothing() {
    let api = Api::start().await;
    let path = format!("{DEPLOYMENTS}/d?fieldManager=one");
    let mut applied = api.patch(&path, APPLY, &deployment()).await.expect(201);
    applied["metadata"]["managedFields"][0]["time"] = json!("2001-02-03T04:05:06Z");
    api.write_stored("/registry/apps/deployments/default/d", &applied).await;
    let before = api.get(&path).await.expect(200);
    assert_eq!(api.patch(&path, APPLY, &deployment()).await.expect(200), before);
}

#[tokio::test]
async fn apply_on_scale_shares_ownership_with_the_object() {
    let api = Api::start().await;
    api.post(DEPLOYMENTS, &deployment()).await.expect(201);
    let scale = json!({"apiVersion": "autoscaling/v1", "kind": "Scale", "spec": {"replicas": 3}});
    let path = format!("{DEPLOYMENTS}/d/scale?fieldManager=scaler");
    api.patch(&path, APPLY, &scale).await.expect(409);
    assert_eq!(
        api.patch(&format!("{path}&force=true"), APPLY, &scale).await.expect(200)["spec"]["replicas"],
        3
    );
    let stored = api.get(&format!("{DEPLOYMENTS}/d")).await.expect(200);
    let managers = stored["metadata"]["managedFields"].as_array().expect("managers");
    let scaler = managers.iter().find(|entry| entry["subresource"] == "scale").expect("the applier");
    assert_eq!(scaler["fieldsV1"], json!({"f:spec": {"f:replicas": {}}}));
}

#[tokio::test]
async fn an_apply_may_drop_all_labels() {
    let api = Api::start().await;
    let path = format!("{DEPLOYMENTS}/d?fieldManager=one");
    let mut labeled = deployment();
    labeled["metadata"]["labels"] = json!({"a": "b"});
    api.patch(&path, APPLY, &labeled).await.expect(201);
    let applied = api.patch(&path, APPLY, &deployment()).await.expect(200);
    assert_eq!(applied["metadata"].get("labels"), None);
}

#[tokio::test]
async fn a_json_patch_may_replace_an_omitted_zero_value() {
    let api = Api::start().await;
    api.post(DEPLOYMENTS, &deployment()).await.expect(201);
    let patch = json!([{"op": "replace", "path": "/spec/paused", "value": true}]);
    let patched = api.patch(&format!("{DEPLOYMENTS}/d"), "application/json-patch+json", &patch).await;
    assert_eq!(patched.expect(200)["spec"]["paused"], true);
}
