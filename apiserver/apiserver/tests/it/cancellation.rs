//! Writes whose request ends early, at every stage: the audit log and the store agree, and nothing leaks.
//!
//! A write must either change the same keys as an undisturbed one and be logged with the same status, or change no
//! key, be logged as failed, and succeed when it is repeated. Allocations and charges are keys too. The writer has one
//! seat and its namespace has a quota, so a leaked seat or lock would block the next write.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use apiserver::AuditSink;
use async_trait::async_trait;
use auth::UserInfo;
use axum::body::Body;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use http::{Method, Request, Response};
use parking_lot::Mutex;
use serde_json::{Value, json};
use store_api::{KeyRange, Range, Revision, StoreHandle};
use tower::Service;

use crate::api::{Api, eventually, send_as};
use crate::gate::Gate;
use crate::https_server::{HttpsServer, json_response};
use crate::store::{GATED_USER, TestStore};

/// The `timeout` parameter of all writes. Tests move the clock beyond it.
const TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// Half of the body has arrived.
    Body,
    Queue,
    Webhook,
    /// The webhook has admitted the write, which is about to be proposed.
    Admitted,
    Proposed,
    /// The store has applied the write, but has not reported that yet.
    Applied,
    /// The response is complete, and waits for the audit sink.
    Response,
}

/// A write to a namespace that [`Cluster::namespace`] has prepared.
struct Write {
    method: Method,
    path: &'static str,
    body: Value,
    /// The number of transactions.
    proposals: usize,
}

impl Write {
    fn new(method: Method, path: &'static str, body: Value) -> Write {
        Write { method, path, body, proposals: 1 }
    }
}

/// What a write did: its status in the audit log, and the number of keys that it changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Outcome {
    code: u64,
    keys: usize,
}

#[derive(Default)]
struct Log {
    events: Mutex<Vec<Value>>,
    gate: Gate,
}

#[async_trait]
impl AuditSink for Log {
    async fn record(&self, event: Value) {
        if event["user"]["username"] == GATED_USER {
            self.gate.pass().await;
        }
        self.events.lock().push(event);
    }
}

struct Cluster {
    api: Api,
    store: Arc<TestStore>,
    log: Arc<Log>,
    body: Arc<Gate>,
    webhook: Arc<Gate>,
    _webhook_server: HttpsServer,
    names: AtomicUsize,
}

fn named(name: &str) -> Value {
    json!({"metadata": {"name": name}})
}

fn pod(name: &str, node: &str) -> Value {
    json!({
        "metadata": {"name": name, "labels": {"app": name}},
        "spec": {"nodeName": node, "containers": [{"name": "c", "image": "i"}]},
    })
}

impl Cluster {
    async fn start() -> Cluster {
        let (store, log) = (Arc::new(TestStore::new()), Arc::new(Log::default()));
        store.is_leader.store(false, Ordering::Relaxed);
        let api = Api::start_on(StoreHandle::new(store.clone()), None, Some(log.clone())).await;
        let webhook = Arc::new(Gate::default());
        let gate = Arc::clone(&webhook);
        let server = HttpsServer::start(None, move |request| {
            let gate = Arc::clone(&gate);
            async move {
                let mut review: Value = serde_json::from_slice(request.body()).expect("a review");
                gate.pass().await;
                review["response"] = json!({"uid": review["request"]["uid"], "allowed": true});
                json_response(&review)
            }
        });
        let server = server.await;
        let configuration = json!({"metadata": {"name": "gate"}, "webhooks": [{
            "name": "gate.example.com", "admissionReviewVersions": ["v1"], "sideEffects": "None", "timeoutSeconds": 30,
            "clientConfig": {"url": format!("https://localhost:{}/", server.port), "caBundle": server.ca_bundle},
            "rules": [{"operations": ["*"], "apiGroups": [""], "apiVersions": ["*"], "resources": ["*/*"]}],
            "matchConditions": [{"name": "gated", "expression": format!("request.userInfo.username == '{GATED_USER}'")}],
            "objectSelector": {"matchExpressions": [{"key": "seat-holder", "operator": "DoesNotExist"}]},
        }]});
        let level = json!({"metadata": {"name": "narrow"}, "spec": {"type": "Limited", "limited": {
            "nominalConcurrencyShares": 0, "borrowingLimitPercent": 0,
            "limitResponse": {"type": "Queue", "queuing": {"queues": 1, "handSize": 1, "queueLengthLimit": 10}},
        }}});
        let schema = json!({"metadata": {"name": "gated"}, "spec": {
            "priorityLevelConfiguration": {"name": "narrow"},
            "rules": [{
                "subjects": [{"kind": "User", "user": {"name": GATED_USER}}],
                "resourceRules": [{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "namespaces": ["*"]}],
            }],
        }});
        let binding = json!({
            "metadata": {"name": "gated"},
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"},
            "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": GATED_USER}],
        });
        for (path, object) in [
            ("/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations", configuration),
            ("/apis/flowcontrol.apiserver.k8s.io/v1/prioritylevelconfigurations", level),
            ("/apis/flowcontrol.apiserver.k8s.io/v1/flowschemas", schema),
            ("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", binding),
        ] {
            api.post(path, &object).await.expect(201);
        }
        let (body, names) = Default::default();
        let cluster = Cluster { api, store, log, body, webhook, _webhook_server: server, names };
        eventually("the user's role and priority level", async || {
            let client = cluster.api.user(GATED_USER);
            let reply = send_as(&client, Method::GET, "/api/v1/namespaces/default/pods", &[], "").await;
            reply.code == 200 && cluster.has_requests("executing", 0).await
        })
        .await;
        cluster
    }

    /// Returns whether the priority level has `count` requests that are `executing` or `inqueue`.
    async fn has_requests(&self, phase: &str, count: usize) -> bool {
        let labels = r#"{flow_schema="gated",priority_level="narrow"}"#;
        let line = format!("apiserver_flowcontrol_current_{phase}_requests{labels} {count}\n");
        String::from_utf8_lossy(&self.api.get("/metrics").await.bytes).contains(&line)
    }

    /// Returns the number of the user's writes that the metrics have counted.
    async fn counted_writes(&self) -> usize {
        let metrics = self.api.get("/metrics").await.bytes;
        let metrics = String::from_utf8_lossy(&metrics);
        let user = format!("user=\"{GATED_USER}\"");
        let lines = metrics.lines().filter(|line| line.contains(&user) && !line.contains("verb=\"list\""));
        lines.filter_map(|line| line.rsplit(' ').next()?.parse::<usize>().ok()).sum()
    }

    fn new_name(&self) -> String {
        format!("n{}", self.names.fetch_add(1, Ordering::Relaxed))
    }

    /// Creates a namespace with a quota and the objects that `write` needs, and returns its name.
    async fn namespace(&self, write: &Write) -> String {
        let (api, name) = (&self.api, self.new_name());
        api.with_namespace(&name).await;
        let core = format!("/api/v1/namespaces/{name}");
        if write.path.starts_with("configmaps") {
            for name in ["a", "b"] {
                api.post(&format!("{core}/configmaps"), &named(name)).await.expect(201);
            }
        } else if write.path.ends_with("binding") {
            api.post(&format!("{core}/pods"), &pod("p", "")).await.expect(201);
        } else if write.path.ends_with("eviction") {
            api.post(&format!("{core}/pods"), &pod("p", "node")).await.expect(201);
            let status = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
            api.merge(&format!("{core}/pods/p/status"), &json!({"status": status})).await;
            let budgets = format!("/apis/policy/v1/namespaces/{name}/poddisruptionbudgets");
            api.post(&budgets, &json!({"metadata": {"name": "b"}, "spec": {"selector": {}}}))
                .await
                .expect(201);
            let status = json!({"observedGeneration": 1, "disruptionsAllowed": 1, "currentHealthy": 1});
            api.merge(&format!("{budgets}/b/status"), &json!({"status": status})).await;
        }
        let hard = json!({"secrets": "1", "services": "1"});
        let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": hard}});
        api.post(&format!("{core}/resourcequotas"), &quota).await.expect(201);
        let status = json!({"hard": hard, "used": {"secrets": "0", "services": "0"}});
        api.merge(&format!("{core}/resourcequotas/q/status"), &json!({"status": status})).await;
        name
    }

    /// Returns the audit ID of a write and the future of its response.
    fn send(&self, namespace: &str, write: &Write) -> (String, BoxFuture<'static, Response<Body>>) {
        let (id, gate) = (self.new_name(), Arc::clone(&self.body));
        let mut start = Bytes::from(write.body.to_string());
        let rest = start.split_off(start.len() / 2);
        let rest = stream::once(async move {
            gate.pass().await;
            rest
        });
        let body = Body::from_stream(stream::iter([start]).chain(rest).map(Ok::<_, !>));
        let media_type =
            if write.method == Method::PATCH { "application/json-patch+json" } else { "application/json" };
        let request = Request::builder()
            .method(&write.method)
            .uri(format!("/api/v1/namespaces/{namespace}/{}?timeout={}s", write.path, TIMEOUT.as_secs()))
            .header("content-type", media_type)
            .header("audit-id", &id);
        let user = UserInfo::new(GATED_USER, [auth::AUTHENTICATED]);
        let response = self.api.server.in_process(user).call(request.body(body).expect("a request"));
        (id, Box::pin(async move { response.await.expect("infallible") }))
    }

    /// Waits for the only event of a request.
    async fn event(&self, id: &str) -> Value {
        let find = || self.log.events.lock().iter().filter(|event| event["auditID"] == id).cloned().collect();
        eventually("the audit event", async || !Vec::is_empty(&find())).await;
        let mut events: Vec<Value> = find();
        assert_eq!(events.len(), 1, "{events:?}");
        events.remove(0)
    }

    /// Returns the keys and their revisions, without those that are written in the background.
    fn keys(&self) -> BTreeSet<(Bytes, Revision)> {
        let all = self.api.store.range_local(&Range::now(KeyRange::prefix("/"))).expect("a range").kvs;
        let is_ignored = |key: &str| key.contains("flowcontrol") || key.contains("/default/");
        let kvs = all.iter().filter(|kv| !is_ignored(&String::from_utf8_lossy(&kv.key)));
        kvs.map(|kv| (kv.key.clone(), kv.mod_revision)).collect()
    }

    /// Waits until a request has given up its seat, and returns what it did since `before`.
    async fn outcome(&self, id: &str, before: &BTreeSet<(Bytes, Revision)>) -> Outcome {
        let code = self.event(id).await["responseStatus"]["code"].as_u64().expect("a code");
        eventually("a free seat", async || self.has_requests("executing", 0).await).await;
        let after = self.keys();
        let changed: BTreeSet<_> = before.symmetric_difference(&after).map(|(key, _)| key).collect();
        Outcome { code, keys: changed.len() }
    }

    async fn undisturbed(&self, namespace: &str, write: &Write) -> Outcome {
        let (before, (id, response)) = (self.keys(), self.send(namespace, write));
        drop(response.await);
        self.outcome(&id, &before).await
    }

    /// Sends a write, ends its request at `stage`, and returns what it did.
    async fn interrupted(&self, namespace: &str, write: &Write, stage: Stage, times_out: bool) -> Outcome {
        let gate = match stage {
            Stage::Body => &*self.body,
            Stage::Webhook | Stage::Admitted => &*self.webhook,
            Stage::Queue | Stage::Proposed => &self.store.proposed,
            Stage::Applied => &self.store.applied,
            Stage::Response => &self.log.gate,
        };
        gate.close();
        let mut seat_holder = None;
        if stage == Stage::Queue {
            // It must bypass the webhook, for which it would return its seat.
            let metadata = json!({"name": self.new_name(), "labels": {"seat-holder": ""}});
            let other = Write::new(Method::POST, "configmaps", json!({"metadata": metadata}));
            seat_holder = Some(tokio::spawn(self.send("default", &other).1));
            gate.holds(1).await;
        }
        let (before, (id, mut response)) = (self.keys(), self.send(namespace, write));
        let reached = async {
            match stage {
                Stage::Queue => eventually("a queue", async || self.has_requests("inqueue", 1).await).await,
                Stage::Body | Stage::Response => gate.holds(1).await,
                _ => gate.holds(write.proposals).await,
            }
        };
        tokio::select! {
            response = &mut response => panic!("{} before the stage {stage:?}", response.status()),
            () = reached => {}
        }
        if stage == Stage::Admitted {
            gate.open();
            // The request is not polled, so the webhook's response arrives and is not acted on.
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let mut waiting = None;
        if times_out {
            waiting = Some(tokio::spawn(response));
            tokio::time::pause();
            tokio::time::advance(TIMEOUT + Duration::from_secs(1)).await;
            tokio::time::resume();
        } else {
            drop(response);
        }
        if matches!(stage, Stage::Body | Stage::Queue | Stage::Webhook) {
            // The work stops although what it waited for does not happen.
            self.event(&id).await;
        } else {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        gate.open();
        if let Some(other) = seat_holder {
            assert_eq!(other.await.expect("no panic").status(), 201);
        }
        if let Some(response) = waiting {
            let told = response.await.expect("no panic").status().as_u16();
            assert_eq!(self.event(&id).await["responseStatus"]["code"], told);
        } else if stage != Stage::Response {
            assert_eq!(self.event(&id).await["annotations"]["xebec.io/client-hung-up"], "true");
        }
        self.outcome(&id, &before).await
    }
}

/// Ends `write` at every stage. Undisturbed, it has the outcome `complete`.
async fn check_every_stage(write: Write, complete: Outcome) {
    use Stage::{Admitted, Applied, Body, Proposed, Queue, Response, Webhook};
    let cluster = Cluster::start().await;
    assert_eq!(cluster.undisturbed(&cluster.namespace(&write).await, &write).await, complete);
    let hang_ups = [Body, Queue, Webhook, Admitted, Proposed, Applied, Response].map(|stage| (stage, false));
    let timeouts = [Webhook, Proposed, Applied].map(|stage| (stage, true));
    for (stage, times_out) in hang_ups.into_iter().chain(timeouts) {
        let namespace = cluster.namespace(&write).await;
        let mut outcome = cluster.interrupted(&namespace, &write, stage, times_out).await;
        if matches!(stage, Body | Queue | Webhook | Admitted) {
            assert_eq!(outcome, Outcome { code: 504, keys: 0 }, "{stage:?}, timeout: {times_out}");
            outcome = cluster.undisturbed(&namespace, &write).await;
        }
        assert_eq!(outcome, complete, "{stage:?}, timeout: {times_out}");
    }
    let audited =
        cluster.log.events.lock().iter().filter(|event| event["user"]["username"] == GATED_USER).count();
    assert_eq!(cluster.counted_writes().await, audited);
}

#[tokio::test]
async fn create_with_a_quota_charge() {
    check_every_stage(Write::new(Method::POST, "secrets", named("s")), Outcome { code: 201, keys: 2 }).await;
}

#[tokio::test]
async fn create_with_an_ip_allocation() {
    // The keys are the Service, its allocation, its IPAddress and the quota.
    let service = json!({"metadata": {"name": "s"}, "spec": {"ports": [{"port": 80}]}});
    check_every_stage(Write::new(Method::POST, "services", service), Outcome { code: 201, keys: 4 }).await;
}

#[tokio::test]
async fn update() {
    let map = json!({"metadata": {"name": "a"}, "data": {"k": "v"}});
    check_every_stage(Write::new(Method::PUT, "configmaps/a", map), Outcome { code: 200, keys: 1 }).await;
}

#[tokio::test]
async fn patch() {
    let patch = json!([{"op": "add", "path": "/data", "value": {"k": "v"}}]);
    check_every_stage(Write::new(Method::PATCH, "configmaps/a", patch), Outcome { code: 200, keys: 1 }).await;
}

#[tokio::test]
async fn delete() {
    check_every_stage(Write::new(Method::DELETE, "configmaps/a", json!({})), Outcome { code: 200, keys: 1 })
        .await;
}

#[tokio::test]
async fn delete_collection() {
    let write = Write { proposals: 2, ..Write::new(Method::DELETE, "configmaps", json!({})) };
    check_every_stage(write, Outcome { code: 200, keys: 2 }).await;
}

#[tokio::test]
async fn eviction() {
    let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "p"}});
    let write = Write::new(Method::POST, "pods/p/eviction", eviction);
    check_every_stage(write, Outcome { code: 201, keys: 2 }).await;
}

#[tokio::test]
async fn binding() {
    let binding = json!({"metadata": {"name": "p"}, "target": {"name": "node"}});
    check_every_stage(Write::new(Method::POST, "pods/p/binding", binding), Outcome { code: 201, keys: 1 })
        .await;
}

#[tokio::test]
async fn interrupted_delete_collection_stops_and_counts_what_it_deleted() {
    let cluster = Cluster::start().await;
    let write = Write::new(Method::DELETE, "configmaps", json!({}));
    let namespace = cluster.namespace(&write).await;
    for _ in 0..30 {
        let path = format!("/api/v1/namespaces/{namespace}/configmaps");
        cluster.api.post(&path, &named(&cluster.new_name())).await.expect(201);
    }
    let outcome = cluster.interrupted(&namespace, &write, Stage::Proposed, false).await;
    assert!(outcome.code == 504 && (1..32).contains(&outcome.keys), "{outcome:?}");
    let event = cluster.log.events.lock().last().cloned().expect("an event");
    assert_eq!(event["annotations"]["xebec.io/writes-applied"], outcome.keys.to_string());
}

#[tokio::test]
async fn write_with_an_unknown_outcome_is_not_repeated() {
    let cluster = Cluster::start().await;
    cluster.store.loses_outcomes.store(true, Ordering::Relaxed);
    let patch = json!([{"op": "add", "path": "/data", "value": {"k": "v"}}]);
    for write in [
        Write::new(Method::PATCH, "configmaps/a", patch),
        Write::new(Method::DELETE, "configmaps/a", json!({})),
    ] {
        let outcome = cluster.undisturbed(&cluster.namespace(&write).await, &write).await;
        assert_eq!(outcome, Outcome { code: 504, keys: 1 });
        let event = cluster.log.events.lock().last().cloned().expect("an event");
        assert_eq!(event["annotations"]["xebec.io/writes-indeterminate"], "1");
    }
}

#[tokio::test]
async fn shutdown_records_a_write_that_the_store_has_not_decided() {
    let cluster = Cluster::start().await;
    cluster.store.proposed.close();
    let (id, response) = cluster.send("default", &Write::new(Method::POST, "secrets", named("s")));
    tokio::select! {
        response = response => panic!("{} before the proposal", response.status()),
        () = cluster.store.proposed.holds(1) => {}
    }
    cluster.api.server.shutdown().await;
    let event = cluster.log.events.lock().last().cloned().expect("an event");
    assert_eq!(event["auditID"], id);
    assert_eq!(event["annotations"]["xebec.io/writes-indeterminate"], "1");
}
