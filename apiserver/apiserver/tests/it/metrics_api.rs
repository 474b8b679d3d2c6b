//! The resource metrics API, `metrics.k8s.io`.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use apiserver::{NodeAddress, NodeDialer};
use async_trait::async_trait;
use axum::body::Body;
use http::{Request, Response};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};

use crate::api::Api;

/// Fake kubelets that serve `/stats/summary`. Node `n2` is unreachable.
#[derive(Default)]
struct Kubelets {
    scrapes: Arc<AtomicU32>,
}

#[async_trait]
impl NodeDialer for Kubelets {
    async fn dial(&self, address: &NodeAddress) -> io::Result<transport::Stream> {
        self.scrapes.fetch_add(1, Ordering::SeqCst);
        if address.node == "n2" {
            return Err(io::Error::from(io::ErrorKind::ConnectionRefused));
        }
        let (ours, theirs) = tokio::io::duplex(1024);
        tokio::spawn(async move {
            let service = service_fn(|request: Request<hyper::body::Incoming>| async move {
                assert_eq!(request.uri().path(), "/stats/summary");
                Ok::<_, io::Error>(Response::new(Body::from(summary().to_string())))
            });
            hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(theirs), service).await
        });
        Ok(Box::new(ours))
    }
}

fn summary() -> Value {
    let cpu = json!({ "time": "2026-01-01T00:00:05.25Z", "usageNanoCores": 250_000_000 });
    let memory = json!({ "workingSetBytes": 64 << 20 });
    json!({
        "node": { "nodeName": "n1", "cpu": cpu, "memory": memory },
        "pods": [{
            "podRef": { "name": "p", "namespace": "default" },
            "cpu": cpu,
            "containers": [{ "name": "c", "cpu": cpu, "memory": memory }],
        }],
    })
}

async fn cluster() -> (Api, Arc<AtomicU32>) {
    let kubelets = Kubelets::default();
    let scrapes = Arc::clone(&kubelets.scrapes);
    let api = Api::start_with(Some(Arc::new(kubelets))).await;
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    api.post(accounts, &json!({"metadata": {"name": "default"}})).await.expect(201);
    for (node, address) in [("n1", "192.0.2.1"), ("n2", "192.0.2.2")] {
        api.post("/api/v1/nodes", &json!({"metadata": {"name": node, "labels": {"is": node}}}))
            .await
            .expect(201);
        let status = json!({"status": {"addresses": [{"type": "InternalIP", "address": address}]}});
        api.merge(&format!("/api/v1/nodes/{node}/status"), &status).await;
    }
    for (pod, phase) in [("p", "Running"), ("waits", "Pending")] {
        let object = json!({
            "metadata": {"name": pod, "labels": {"app": pod}},
            "spec": {"nodeName": "n1", "containers": [{"name": "c", "image": "busybox:1"}]},
        });
        api.post("/api/v1/namespaces/default/pods", &object).await.expect(201);
        let status = json!({"status": {"phase": phase}});
        api.merge(&format!("/api/v1/namespaces/default/pods/{pod}/status"), &status).await;
    }
    (api, scrapes)
}

fn names(list: &Value) -> Vec<&str> {
    list["items"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|item| item["metadata"]["name"].as_str())
        .collect()
}

const BASE: &str = "/apis/metrics.k8s.io/v1beta1";

#[tokio::test]
async fn metrics_cover_nodes_and_pods_of_reachable_kubelets() {
    let (api, scrapes) = cluster().await;
    let nodes = api.get(&format!("{BASE}/nodes")).await.expect(200);
    assert_eq!((nodes["kind"].as_str(), names(&nodes)), (Some("NodeMetricsList"), vec!["n1"]));
    assert_eq!(nodes["items"][0]["usage"], json!({ "cpu": "250000000n", "memory": "65536Ki" }));
    let pods = api.get(&format!("{BASE}/namespaces/default/pods?labelSelector=app%3Dp")).await.expect(200);
    assert_eq!((pods["kind"].as_str(), names(&pods)), (Some("PodMetricsList"), vec!["p"]));
    assert_eq!(names(&api.get(&format!("{BASE}/pods")).await.expect(200)), ["p"]);
    assert!(names(&api.get(&format!("{BASE}/pods?labelSelector=app%3Dwaits")).await.expect(200)).is_empty());
    assert_eq!(scrapes.load(Ordering::SeqCst), 2, "each kubelet must be scraped only once");

    let node = api.get(&format!("{BASE}/nodes/n1")).await.expect(200);
    assert_eq!(
        (node["kind"].as_str(), node["metadata"]["labels"]["is"].as_str()),
        (Some("NodeMetrics"), Some("n1"))
    );
    let missing = api.get(&format!("{BASE}/nodes/n2")).await.expect(404);
    assert_eq!(missing["message"], "nodemetrics.metrics.k8s.io \"n2\" not found");
    api.get(&format!("{BASE}/namespaces/default/pods/p")).await.expect(200);
    let missing = api.get(&format!("{BASE}/namespaces/default/pods/waits")).await.expect(404);
    assert_eq!(missing["message"], "podmetrics.metrics.k8s.io \"default/waits\" not found");
    api.post(&format!("{BASE}/nodes"), &json!({})).await.expect(405);
    api.get(&format!("{BASE}/services")).await.expect(404);
    api.get(&format!("{BASE}/namespaces/default/nodes")).await.expect(404);
}

#[tokio::test]
async fn group_is_in_legacy_and_aggregated_discovery() {
    let api = Api::start().await;
    let groups = api.get("/apis").await.expect(200);
    let listed = |groups: &Value| {
        groups.as_array().is_some_and(|all| all.iter().any(|group| group["name"] == "metrics.k8s.io"))
    };
    assert!(listed(&groups["groups"]), "{groups}");
    assert_eq!(api.get("/apis/metrics.k8s.io").await.expect(200)["preferredVersion"]["version"], "v1");
    assert_eq!(api.get("/apis/metrics.k8s.io/v1/pods").await.expect(200)["apiVersion"], "metrics.k8s.io/v1");
    let resources = api.get(BASE).await.expect(200);
    assert_eq!(
        resources["resources"][1],
        json!({
            "name": "pods", "singularName": "", "namespaced": true, "kind": "PodMetrics", "verbs": ["get", "list"],
        })
    );
    let accept =
        ("accept", "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json");
    let all = api.send(http::Method::GET, "/apis", &[accept], "").await.expect(200);
    let items = all["items"].as_array().cloned().unwrap_or_default();
    assert!(items.iter().any(|item| item["metadata"]["name"] == "metrics.k8s.io"));
}
