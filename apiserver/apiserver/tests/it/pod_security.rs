//! Cluster-wide Pod Security defaults and exemptions.

use admission::{PodSecurityConfig, PodSecurityConfigError};
use http::Method;
use serde_json::{Value, json};

use crate::api::Api;

fn config(defaults: Value) -> Result<PodSecurityConfig, PodSecurityConfigError> {
    PodSecurityConfig::from_value(&json!({
        "apiVersion": "pod-security.admission.config.k8s.io/v1",
        "kind": "PodSecurityConfiguration",
        "defaults": defaults,
        "exemptions": {"usernames": ["root"], "namespaces": ["infra"], "runtimeClasses": ["vm"]},
    }))
}

#[tokio::test]
async fn defaults_apply_unless_overridden_or_exempt() {
    assert!(
        config(json!({"enforce": "strict"})).is_err() && config(json!({"enforced": "baseline"})).is_err()
    );
    let baseline =
        config(json!({"enforce": "baseline", "enforce-version": "latest"})).expect("a configuration");
    let api =
        Api::configured(|config| config.admission = config.admission.clone().with_pod_security(baseline))
            .await;
    api.with_namespace("apps").await;
    api.with_namespace("infra").await;
    let pods = |namespace: &str| format!("/api/v1/namespaces/{namespace}/pods");
    let pod = json!({"metadata": {"generateName": "p-"}, "spec": {"hostPID": true, "containers": [{"name": "c", "image": "i"}]}});
    api.post(&pods("apps"), &pod).await.expect(403);
    api.post(&pods("infra"), &pod).await.expect(201);
    let as_root = [("impersonate-user", "root"), ("impersonate-group", "system:masters")];
    api.send(Method::POST, &pods("apps"), &as_root, &pod.to_string()).await.expect(201);
    let class = json!({"metadata": {"name": "vm"}, "handler": "vm"});
    api.post("/apis/node.k8s.io/v1/runtimeclasses", &class).await.expect(201);
    let mut sandboxed = pod.clone();
    sandboxed["spec"]["runtimeClassName"] = json!("vm");
    api.post(&pods("apps"), &sandboxed).await.expect(201);

    let enforce =
        |level: &str| json!({"metadata": {"labels": {"pod-security.kubernetes.io/enforce": level}}});
    api.merge("/api/v1/namespaces/apps", &enforce("privileged")).await;
    api.post(&pods("apps"), &pod).await.expect(201);
    let reply =
        api.patch("/api/v1/namespaces/infra", "application/merge-patch+json", &enforce("restricted")).await;
    assert!(
        format!("{:?}", reply.headers["warning"]).contains("(enforce=restricted:latest) will be ignored")
    );
}
