//! Audit events: what they record and what they must omit.

use std::sync::Arc;

use apiserver::AuditSink;
use async_trait::async_trait;
use http::Method;
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};

use crate::api::{Api, send_as};

/// An audit sink that keeps events in memory.
#[derive(Default)]
struct Log(Mutex<Vec<Value>>);

impl Log {
    fn events(&self) -> MutexGuard<'_, Vec<Value>> {
        self.0.lock()
    }

    fn last(&self) -> Value {
        self.events().last().cloned().expect("an event")
    }
}

#[async_trait]
impl AuditSink for Log {
    async fn record(&self, event: Value) {
        self.events().push(event);
    }
}

const SECRETS: &str = "/api/v1/namespaces/default/secrets";

#[tokio::test]
async fn writes_are_audited_without_bodies() {
    let log = Arc::new(Log::default());
    let api = Api::start_audited(log.clone()).await;
    let before = log.events().len();
    api.get(SECRETS).await.expect(200);
    assert_eq!(log.events().len(), before, "reads are not audited");

    let secret = json!({"metadata": {"generateName": "s-"}, "stringData": {"password": "hunter2"}});
    let agent = [("user-agent", "tester/1"), ("audit-id", "id-1")];
    let created =
        api.send(Method::POST, &format!("{SECRETS}?fieldManager=t"), &agent, &secret.to_string()).await;
    let name = created.expect(201)["metadata"]["name"].clone();
    let event = log.last();
    for (field, value) in [
        ("kind", json!("Event")),
        ("apiVersion", json!("audit.k8s.io/v1")),
        ("level", json!("Metadata")),
        ("stage", json!("ResponseComplete")),
        ("auditID", json!("id-1")),
        ("verb", json!("create")),
        ("requestURI", json!(format!("{SECRETS}?fieldManager=t"))),
        ("userAgent", json!("tester/1")),
        ("user", json!({"username": "admin", "groups": ["system:masters", "system:authenticated"]})),
        (
            "objectRef",
            json!({"resource": "secrets", "namespace": "default", "name": name, "apiVersion": "v1"}),
        ),
        ("responseStatus", json!({"metadata": {}, "code": 201})),
    ] {
        assert_eq!(event[field], value, "{field}");
    }
    assert_eq!(event["annotations"]["authorization.k8s.io/decision"], "allow");
    assert_eq!(
        event["requestReceivedTimestamp"].as_str().map(str::len),
        Some("2026-01-01T00:00:00.000000Z".len())
    );

    let secret = json!({"metadata": {"name": "A-hunter2"}, "stringData": {"hunter2/": "hunter2"}});
    api.post(SECRETS, &secret).await.expect(422);
    assert_eq!(log.last()["responseStatus"]["reason"], "Invalid");
    assert!(log.events().iter().all(|event| !event.to_string().contains("hunter2")));
}

#[tokio::test]
async fn denials_and_impersonation_are_audited() {
    let log = Arc::new(Log::default());
    let api = Api::start_audited(log.clone()).await;
    let body = json!({"metadata": {"name": "a"}}).to_string();
    let path = "/api/v1/namespaces/default/configmaps";
    send_as(&api.user("mallory"), Method::POST, path, &[], &body).await.expect(403);
    let event = log.last();
    assert_eq!(event["user"]["username"], "mallory");
    assert_eq!(event["annotations"]["authorization.k8s.io/decision"], "forbid");
    assert_eq!(
        (&event["responseStatus"]["code"], &event["responseStatus"]["status"]),
        (&json!(403), &json!("Failure"))
    );

    let as_jane = [("impersonate-user", "jane"), ("impersonate-group", "system:masters")];
    api.send(Method::POST, path, &as_jane, &body).await.expect(201);
    let event = log.last();
    assert_eq!(event["user"]["username"], "admin");
    assert_eq!(event["impersonatedUser"]["username"], "jane");
    api.delete(&format!("{path}/a")).await.expect(200);
    let event = log.last();
    assert_eq!((&event["verb"], &event["objectRef"]["name"]), (&json!("delete"), &json!("a")));
    assert_eq!(event.get("impersonatedUser"), None);
}

#[tokio::test]
async fn pod_security_violations_are_annotated() {
    let log = Arc::new(Log::default());
    let api = Api::start_audited(log.clone()).await;
    let labels = json!({"pod-security.kubernetes.io/enforce": "baseline"});
    let namespace = json!({"metadata": {"name": "tame", "labels": labels}});
    api.post("/api/v1/namespaces", &namespace).await.expect(201);
    let spec = json!({"hostPID": true, "containers": [{"name": "c", "image": "i"}]});
    let template = json!({"metadata": {"name": "t"}, "template": {"spec": spec}});
    api.post("/api/v1/namespaces/tame/podtemplates", &template).await.expect(201);
    let annotations = log.last()["annotations"].clone();
    assert_eq!(
        annotations["pod-security.kubernetes.io/audit-violations"],
        "would violate PodSecurity \"baseline:latest\": host namespaces (hostPID=true)"
    );
    let account = json!({"metadata": {"name": "default"}});
    api.post("/api/v1/namespaces/tame/serviceaccounts", &account).await.expect(201);
    let pod = json!({"metadata": {"name": "bold"}, "spec": spec});
    api.post("/api/v1/namespaces/tame/pods", &pod).await.expect(403);
    let event = log.last();
    assert_eq!(event["responseStatus"]["code"], 403);
    assert_eq!(
        event["annotations"]["pod-security.kubernetes.io/enforce-policy"], "baseline:latest",
        "{event}"
    );
}
