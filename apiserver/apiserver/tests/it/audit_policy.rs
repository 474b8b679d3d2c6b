//! Audit policies: rule selection, levels and stages.

use std::sync::Arc;

use apiserver::{AuditPolicy, AuditSink};
use async_trait::async_trait;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::api::{Api, eventually};
use crate::node_proxy::{Echo, add_pod, send_request};

const HEADER: &str = "apiVersion: audit.k8s.io/v1\nkind: Policy\n";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";

struct Log(AuditPolicy, Mutex<Vec<Value>>);

#[async_trait]
impl AuditSink for Log {
    async fn record(&self, event: Value) {
        self.1.lock().push(event);
    }

    fn policy(&self) -> Option<&AuditPolicy> {
        Some(&self.0)
    }
}

impl Log {
    fn take(&self) -> Vec<Value> {
        std::mem::take(&mut *self.1.lock())
    }

    fn stages(&self) -> Vec<Value> {
        self.1.lock().iter().map(|event| event["stage"].clone()).collect()
    }
}

async fn start(policy: &str) -> (Api, Arc<Log>) {
    let log =
        Arc::new(Log(AuditPolicy::parse(&format!("{HEADER}{policy}")).expect("a policy"), Mutex::default()));
    (Api::start_audited(log.clone()).await, log)
}

#[tokio::test]
async fn first_matching_rule_sets_the_level() {
    let (api, log) = start(
        "omitStages: [RequestReceived]\nomitManagedFields: true\nrules:
- {level: None, verbs: [delete]}
- {level: Metadata, resources: [{group: '', resources: [secrets]}]}
- {level: RequestResponse, users: [admin], namespaces: [default]}
- {level: Request, nonResourceURLs: ['/vers*']}",
    )
    .await;
    let secret = json!({"metadata": {"name": "s"}, "stringData": {"password": "hunter2"}});
    api.post("/api/v1/namespaces/default/secrets", &secret).await.expect(201);
    let map = json!({"metadata": {"name": "a"}, "data": {"k": "v"}});
    let mut created = api.post(MAPS, &map).await.expect(201);
    created["metadata"].as_object_mut().expect("metadata").remove("managedFields");
    api.delete(&format!("{MAPS}/a")).await.expect(200);
    api.get("/api/v1/nodes").await.expect(200);
    api.get("/version").await.expect(200);
    let events = log.take();
    assert_eq!(
        events.iter().map(|event| event["level"].clone()).collect::<Vec<_>>(),
        ["Metadata", "RequestResponse", "Request"]
    );
    assert_eq!((events[0].get("requestObject"), events[0].get("responseObject")), (None, None));
    assert_eq!((&events[1]["requestObject"], &events[1]["responseObject"]), (&map, &created));

    let large = json!({"metadata": {"name": "b"}, "data": {"k": "v".repeat(600_000)}});
    assert_eq!(api.post(MAPS, &large).await.expect(201)["data"], large["data"]);
    assert_eq!(api.get(MAPS).await.expect(200)["items"][0]["data"], large["data"]);
    for event in log.take() {
        assert_eq!(event["annotations"]["audit.k8s.io/truncated"], "true");
        assert!(event.to_string().len() < 2000);
    }
}

#[tokio::test]
async fn watch_is_recorded_in_three_stages() {
    let (api, log) = start("rules: [{level: Metadata, verbs: [watch]}]").await;
    let watch = api.watch(&format!("{MAPS}?watch=true")).await;
    assert_eq!(log.stages(), ["RequestReceived", "ResponseStarted"]);
    drop(watch);
    eventually("the last stage", async || log.stages().get(2) == Some(&json!("ResponseComplete"))).await;
}

#[tokio::test]
async fn upgraded_connection_is_complete_when_it_closes() {
    let rules = "rules: [{level: Metadata, resources: [{group: '', resources: [pods/exec]}]}]";
    let log =
        Arc::new(Log(AuditPolicy::parse(&format!("{HEADER}{rules}")).expect("a policy"), Mutex::default()));
    let api = Api::configured(|config| {
        config.audit = Some(log.clone());
        config.nodes = Some(Arc::new(Echo));
    })
    .await;
    let (token, pods) = (add_pod(&api).await, "/api/v1/namespaces/default/pods");
    eventually("the role", async || send_request(&api, &token, pods, false).await.status() == 200).await;
    let response = send_request(&api, &token, &format!("{pods}/p/exec?command=cat&stdout=true"), true).await;
    let stream = hyper::upgrade::on(response).await.expect("an upgrade");
    assert_eq!(log.stages(), ["RequestReceived", "ResponseStarted"]);
    drop(stream);
    eventually("the last stage", async || log.stages().get(2) == Some(&json!("ResponseComplete"))).await;
}

#[test]
fn invalid_policies_are_rejected() {
    for rules in [
        "[]",
        "[{verbs: [get]}]",
        "[{level: All}]",
        "[{level: None, user: [a]}]",
        "[{level: None, nonResourceURLs: ['/*/a']}]",
    ] {
        assert!(AuditPolicy::parse(&format!("{HEADER}rules: {rules}")).is_err(), "{rules}");
    }
}

#[tokio::test]
async fn change_feed_is_recorded_as_lists_without_bodies() {
    let (api, log) = start(
        "rules:
- {level: None, nonResourceURLs: ['*']}
- {level: RequestResponse, verbs: [list], namespaces: [default], resources: [{resources: [secrets]}]}",
    )
    .await;
    for (namespace, name) in [("default", "a"), ("default", "b"), ("kube-system", "c")] {
        let secret = json!({"metadata": {"name": name}});
        api.post(&format!("/api/v1/namespaces/{namespace}/secrets"), &secret).await.expect(201);
    }
    api.get("/xebec/v1/changes?since=1&exclude=secrets").await.expect(200);
    assert!(log.take().is_empty());
    api.get("/xebec/v1/changes?since=1&objects=true").await.expect(200);
    let events = log.take();
    assert_eq!(events.len(), 1, "{events:?}");
    assert_eq!(
        events[0]["objectRef"],
        json!({"apiVersion": "v1", "resource": "secrets", "namespace": "default"})
    );
    assert_eq!(events[0].get("responseObject"), None);
}

#[tokio::test]
async fn administrative_requests_follow_the_rules_for_secrets_and_writes() {
    for (rules, expected) in [
        ("{level: Metadata, resources: [{resources: [secrets]}]}, {level: None}", 1),
        ("{level: None, resources: [{resources: [secrets]}]}, {level: Request, verbs: [create]}", 1),
        ("{level: None, nonResourceURLs: ['*']}, {level: Metadata}", 1),
        ("{level: None, nonResourceURLs: [/xebec/v1/master-tokens]}, {level: Metadata}", 0),
        ("{level: None, users: [admin]}, {level: Metadata}", 0),
        ("{level: Metadata, resources: [{resources: [pods]}]}", 0),
    ] {
        let (api, log) = start(&format!("omitStages: [RequestReceived]\nrules: [{rules}]")).await;
        api.post("/xebec/v1/master-tokens", &json!({})).await;
        assert_eq!(log.take().iter().filter(|event| event["verb"] == "post").count(), expected, "{rules}");
    }
}
