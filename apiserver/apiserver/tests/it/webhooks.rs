//! Admission webhooks, called over TLS.

use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use futures::future::join_all;
use http::Method;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::api::{Api, eventually};
use crate::https_server::{HttpsServer, create_service, json_response};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const CONFIGURATIONS: &str = "/apis/admissionregistration.k8s.io/v1";

/// An API server and a webhook server whose behavior depends on the path.
struct Cluster {
    api: Api,
    webhook: HttpsServer,
    /// The path and the AdmissionRequest of each call.
    calls: Arc<Mutex<Vec<(String, Value)>>>,
}

fn respond(path: &str, request: &Value) -> Value {
    let add = |path: &str, value: Value| {
        let patch = BASE64_STANDARD.encode(json!([{"op": "add", "path": path, "value": value}]).to_string());
        json!({"allowed": true, "patchType": "JSONPatch", "patch": patch})
    };
    let mut response = match path {
        "/deny" => {
            json!({"allowed": false, "status": {"code": 403, "message": "no"}, "warnings": ["careful"]})
        }
        "/a" | "/b" => add(&format!("/data{path}"), json!("set")),
        "/name" => add("/metadata/name", json!("chosen")),
        "/namespace" => add("/metadata/namespace", json!("kube-system")),
        "/sidecar" => add("/spec/initContainers", json!([{"name": "added", "image": "i", "unknown": 1}])),
        "/replicas" => add("/spec/replicas", json!(5)),
        _ => json!({"allowed": true, "warnings": ["careful"]}),
    };
    response["uid"] = if path == "/wrong-uid" { json!("other") } else { request["uid"].clone() };
    json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response})
}

impl Cluster {
    async fn start() -> Cluster {
        let calls = Arc::new(Mutex::new(Vec::new()));
        let recorded = Arc::clone(&calls);
        let webhook = HttpsServer::start(None, move |request| {
            let review: Value = serde_json::from_slice(request.body()).expect("a review");
            let path = request.uri().path().to_owned();
            recorded.lock().push((path.clone(), review["request"].clone()));
            async move {
                if path == "/hang" {
                    std::future::pending::<()>().await;
                }
                json_response(&respond(&path, &review["request"]))
            }
        });
        let cluster = Cluster { api: Api::start().await, webhook: webhook.await, calls };
        create_service(&cluster.api).await;
        cluster
    }

    /// Returns a webhook for all operations on `resource`, with `fields` overriding the defaults.
    fn hook(&self, path: &str, resource: &str, fields: Value) -> Value {
        let mut hook = json!({
            "name": format!("{path}.example.com"),
            "admissionReviewVersions": ["v1"],
            "sideEffects": "None",
            "timeoutSeconds": 30,
            "clientConfig": {"service": self.webhook.service(), "caBundle": self.webhook.ca_bundle},
            "rules": [{"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": [resource]}],
        });
        hook["clientConfig"]["service"]["path"] = json!(format!("/{path}"));
        apimachinery::patch::merge_patch::apply(&hook, &fields)
    }

    /// Replaces the `mutating` or `validating` configuration.
    async fn configure(&self, phase: &str, hooks: &[Value]) {
        let path = format!("{CONFIGURATIONS}/{phase}webhookconfigurations");
        self.api.delete(&path).await.expect(200);
        self.api.post(&path, &json!({"metadata": {"name": "test"}, "webhooks": hooks})).await.expect(201);
    }

    fn take_calls(&self) -> (Vec<String>, Vec<Value>) {
        std::mem::take(&mut *self.calls.lock()).into_iter().unzip()
    }
}

fn config_map(name: &str) -> Value {
    json!({"metadata": {"name": name}, "data": {"key": "value"}})
}

#[tokio::test]
async fn denial_applies_to_every_verb_on_every_server_and_costs_one_call() {
    let cluster = Cluster::start().await;
    let peer = cluster.api.start_peer().await;
    let created = peer.post(CONFIG_MAPS, &config_map("old")).await.expect(201);
    cluster.configure("validating", &[cluster.hook("deny", "*", json!({}))]).await;

    let denied = peer.post(CONFIG_MAPS, &config_map("new")).await;
    assert_eq!(denied.headers["warning"], "299 - \"careful\"");
    assert_eq!(
        denied.expect(403)["message"],
        "admission webhook \"deny.example.com\" denied the request: no"
    );
    let old = format!("{CONFIG_MAPS}/old");
    peer.put(&old, &config_map("old")).await.expect(403);
    peer.send(Method::DELETE, &old, &[], r#"{"dryRun": ["All"]}"#).await.expect(403);
    let (_, calls) = cluster.take_calls();
    let operations: Vec<_> = calls.iter().map(|call| &call["operation"]).collect();
    assert_eq!(operations, ["CREATE", "UPDATE", "DELETE"]);
    assert_eq!(calls[0]["userInfo"]["username"], "admin");
    assert_eq!(calls[1]["options"]["kind"], "UpdateOptions");
    assert_eq!(
        (&calls[2]["object"], &calls[2]["oldObject"], &calls[2]["dryRun"]),
        (&Value::Null, &created, &json!(true))
    );

    let metrics = String::from_utf8_lossy(&peer.get("/metrics").await.bytes).into_owned();
    let counted = r#"rejection_count{name="deny.example.com",operation="CREATE",type="validating",error_type="no_error",rejection_code="403"} 1"#;
    assert!(metrics.contains(counted), "{metrics}");

    // The configuration itself is exempt.
    cluster.configure("validating", &[]).await;
    peer.post(CONFIG_MAPS, &config_map("new")).await.expect(201);
}

#[tokio::test]
async fn only_webhooks_that_ask_for_it_are_reinvoked() {
    let cluster = Cluster::start().await;
    let hook = |path, policy| cluster.hook(path, "configmaps", json!({"reinvocationPolicy": policy}));
    cluster
        .configure("mutating", &[hook("allow", "Never"), hook("a", "IfNeeded"), hook("b", "IfNeeded")])
        .await;
    let created = cluster.api.post(CONFIG_MAPS, &config_map("x")).await.expect(201);
    assert_eq!(created["data"], json!({"key": "value", "a": "set", "b": "set"}));
    assert_eq!(cluster.take_calls().0, ["/allow", "/a", "/b", "/a"]);
}

#[tokio::test]
async fn mutated_object_is_pruned_defaulted_and_stored_under_its_own_name() {
    let cluster = Cluster::start().await;
    let api = &cluster.api;
    api.with_namespace("apps").await;
    let hooks = [("sidecar", "pods"), ("name", "pods"), ("namespace", "configmaps")];
    cluster
        .configure("mutating", &hooks.map(|(path, resource)| cluster.hook(path, resource, json!({}))))
        .await;
    let pod =
        json!({"metadata": {"generateName": "p-"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    api.post("/api/v1/namespaces/apps/pods", &pod).await.expect(201);
    let added =
        &api.get("/api/v1/namespaces/apps/pods/chosen").await.expect(200)["spec"]["initContainers"][0];
    assert_eq!((&added["terminationMessagePolicy"], added.get("unknown")), (&json!("File"), None));
    assert!(added["volumeMounts"].is_array(), "the built-in plugins run again: {added}");
    let first = &cluster.take_calls().1[0];
    assert_eq!((first.get("name"), first["object"]["metadata"].get("uid")), (None, None));
    api.post(CONFIG_MAPS, &config_map("x")).await.expect(400);
}

#[tokio::test]
async fn failure_policy_decides_when_a_call_fails() {
    let cluster = Cluster::start().await;
    let untrusted = HttpsServer::start(None, |_| async { json_response(&json!({})) }).await;
    let url = format!("https://localhost:{}/wrong-uid", cluster.webhook.port);
    for (path, mut fields, expected) in [
        ("hang", json!({"timeoutSeconds": 1}), "/hang?timeout=1s\": context deadline exceeded"),
        ("url", json!({"clientConfig": {"service": null, "url": url}}), "expected response.uid="),
        ("a", json!({}), "validating webhook may not return response.patch"),
        ("allow", json!({"clientConfig": {"caBundle": untrusted.ca_bundle}}), "invalid peer certificate"),
        ("allow", json!({"clientConfig": {"service": {"name": "absent"}}}), "service \"absent\" not found"),
    ] {
        let dry_run = format!("{CONFIG_MAPS}?dryRun=All");
        cluster.configure("validating", &[cluster.hook(path, "configmaps", fields.clone())]).await;
        let status = cluster.api.post(&dry_run, &config_map("x")).await.expect(500);
        assert!(status["message"].as_str().is_some_and(|message| message.contains(expected)), "{status}");
        fields["failurePolicy"] = json!("Ignore");
        cluster.configure("validating", &[cluster.hook(path, "configmaps", fields)]).await;
        cluster.api.post(&dry_run, &config_map("x")).await.expect(201);
    }
}

#[tokio::test]
async fn selectors_and_equivalent_versions_choose_the_requests() {
    let cluster = Cluster::start().await;
    let api = &cluster.api;
    let selectors = json!({
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "default"}},
        "objectSelector": {"matchLabels": {"checked": "yes"}},
    });
    let rule = json!({"operations": ["CREATE"], "apiGroups": ["autoscaling"], "apiVersions": ["v1"], "resources": ["*"]});
    let hooks = [
        cluster.hook("deny", "configmaps", selectors),
        cluster.hook("equivalent", "", json!({"rules": [rule]})),
        cluster.hook("exact", "", json!({"rules": [rule], "matchPolicy": "Exact"})),
    ];
    cluster.configure("validating", &hooks).await;
    let labeled = json!({"metadata": {"name": "labeled", "labels": {"checked": "yes"}}});
    api.post(CONFIG_MAPS, &config_map("plain")).await.expect(201);
    api.post("/api/v1/namespaces/kube-public/configmaps", &labeled).await.expect(201);
    api.post(CONFIG_MAPS, &labeled).await.expect(403);
    let spec = json!({"maxReplicas": 2, "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "d"}});
    let autoscaler = json!({"metadata": {"name": "h"}, "spec": spec});
    api.post("/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers", &autoscaler)
        .await
        .expect(201);
    let (paths, calls) = cluster.take_calls();
    assert_eq!(paths, ["/deny", "/equivalent"]);
    assert_eq!(calls[1]["object"]["apiVersion"], "autoscaling/v1");
    assert_eq!(calls[1]["requestKind"]["version"], "v2");
}

#[tokio::test]
async fn subresources_are_reviewed_with_their_own_kinds() {
    let cluster = Cluster::start().await;
    let api = &cluster.api;
    let labels = json!({"app": "a"});
    let template =
        json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let set = json!({"metadata": {"name": "r"}, "spec": {"selector": {"matchLabels": labels}, "template": template}});
    let sets = "/apis/apps/v1/namespaces/default/replicasets";
    api.post(sets, &set).await.expect(201);
    cluster.configure("mutating", &[cluster.hook("replicas", "*/scale", json!({}))]).await;
    cluster.configure("validating", &[cluster.hook("deny", "pods/*", json!({}))]).await;
    let scale = api.merge(&format!("{sets}/r/scale"), &json!({"spec": {"replicas": 2}})).await;
    assert_eq!(scale["spec"]["replicas"], 5);
    let pod = "/api/v1/namespaces/default/pods/p";
    let named = json!({"metadata": {"name": "p"}});
    api.post(&format!("{pod}/eviction"), &named).await.expect(403);
    api.post(&format!("{pod}/binding"), &json!({"metadata": {"name": "p"}, "target": {"name": "n"}}))
        .await
        .expect(403);
    api.get(&format!("{pod}/attach?stdin=true&container=c")).await.expect(403);
    api.get(&format!("{pod}/proxy/x")).await.expect(403);
    let (_, calls) = cluster.take_calls();
    let kinds: Vec<_> = calls.iter().map(|call| &call["object"]["kind"]).collect();
    assert_eq!(kinds, ["Scale", "Eviction", "Binding", "PodAttachOptions", "PodProxyOptions"]);
    assert_eq!((&calls[3]["operation"], &calls[3]["object"]["stdin"]), (&json!("CONNECT"), &json!(true)));
}

#[tokio::test]
async fn waiting_for_a_webhook_blocks_no_other_write_and_retries_repeat_no_call() {
    let cluster = Cluster::start().await;
    let api = &cluster.api;
    let quotas = "/api/v1/namespaces/default/resourcequotas";
    let hard = json!({"configmaps": "100"});
    api.post(quotas, &json!({"metadata": {"name": "q"}, "spec": {"hard": hard}})).await.expect(201);
    api.merge(&format!("{quotas}/q/status"), &json!({"status": {"hard": hard, "used": {"configmaps": "0"}}}))
        .await;
    let slow = json!({"objectSelector": {"matchLabels": {"slow": "yes"}}});
    let hooks = [cluster.hook("hang", "configmaps", slow), cluster.hook("a", "configmaps", json!({}))];
    cluster.configure("mutating", &hooks).await;
    let slow = json!({"metadata": {"name": "slow", "labels": {"slow": "yes"}}});
    let others = async {
        eventually("the slow call", async || !cluster.calls.lock().is_empty()).await;
        let generated = json!({"metadata": {"generateName": "x-"}, "data": {"key": "value"}});
        let creates = join_all((0..8).map(|_| api.post(CONFIG_MAPS, &generated)));
        // Changing the namespace makes the transactions of the creates fail once.
        let label = json!({"metadata": {"labels": {"changed": "yes"}}});
        tokio::join!(creates, api.merge("/api/v1/namespaces/default", &label)).0
    };
    tokio::select! {
        _ = api.post(CONFIG_MAPS, &slow) => panic!("the webhook never responds"),
        replies = others => assert!(replies.iter().all(|reply| reply.code == 201)),
    }
    assert_eq!(cluster.take_calls().0.len(), 1 + 8);
}

#[tokio::test]
async fn match_conditions_choose_the_requests() {
    let cluster = Cluster::start().await;
    let hook = |policy: &str, expressions: &[&str]| {
        let condition = |(index, text)| json!({"name": format!("c{index}"), "expression": text});
        let conditions: Value = expressions.iter().enumerate().map(condition).collect();
        cluster.hook("deny", "configmaps", json!({"failurePolicy": policy, "matchConditions": conditions}))
    };
    let authorized = "authorizer.requestResource.check('create').allowed()";
    for (policy, expressions, code, calls) in [
        ("Fail", ["object.metadata.name == 'x'", authorized], 403, 1),
        ("Fail", ["object.absent == 1", "request.name != 'x'"], 201, 0),
        ("Fail", ["object.absent == 1", "true"], 403, 0),
        ("Ignore", ["object.absent == 1", "true"], 201, 0),
    ] {
        cluster.configure("mutating", &[hook(policy, &expressions)]).await;
        cluster.api.post(&format!("{CONFIG_MAPS}?dryRun=All"), &config_map("x")).await.expect(code);
        assert_eq!(cluster.take_calls().0.len(), calls, "{policy} {expressions:?}");
    }
}

#[tokio::test]
async fn invalid_configurations_are_rejected() {
    let cluster = Cluster::start().await;
    let url = |url: &str| json!({"clientConfig": {"service": null, "url": url}});
    let rule = json!({"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["pods/*", "pods/log"]});
    for (fields, expected) in [
        (json!({"matchConditions": [{"name": "c", "expression": "... [] bad"}]}), "compilation failed"),
        (json!({"matchConditions": [{"name": "c", "expression": "1"}]}), "must evaluate to bool"),
        (url("http://example.com"), "'https' is the only allowed URL scheme"),
        (url("https://example.com?a=b"), "query parameters are not permitted"),
        (json!({"clientConfig": {"service": {"path": "/a//b"}}}), "segment[1] may not be empty"),
        (json!({"rules": [rule]}), "if 'pods/*' is present, must not specify pods/log"),
    ] {
        let configuration =
            json!({"metadata": {"name": "x"}, "webhooks": [cluster.hook("a", "pods", fields)]});
        let path = format!("{CONFIGURATIONS}/validatingwebhookconfigurations");
        let status = cluster.api.post(&path, &configuration).await.expect(422);
        assert!(status["message"].as_str().is_some_and(|message| message.contains(expected)), "{status}");
    }
}
