//! The resource metrics API (`metrics.k8s.io`), used by `kubectl top` and the HorizontalPodAutoscaler. The
//! upstream counterpart is metrics-server.
//!
//! Nothing is persisted. Responses are computed from the kubelets' `/stats/summary`, which is cached for a
//! few seconds so that all clients together cause one request per node in that period.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use apimachinery::{ApiError, GroupResource, GroupVersion, object};
use async_trait::async_trait;
use axum::body::Body;
use bytes::Bytes;
use http::{Request, StatusCode};
use kinds::{Catalog, Kind};
use parking_lot::Mutex;
use registry::{ListOptions, ReadAt};
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use crate::backends::{ApiBackend, ApiResource, Backends};
use crate::handlers::get;
use crate::node_proxy;
use crate::request::call::ApiCall;
use crate::response::{self, HandlerResult};
use crate::state::ServerState;

pub(crate) const GROUP: &str = "metrics.k8s.io";
/// The preferred version is first. They have the same fields.
const VERSIONS: [&str; 2] = ["v1", "v1beta1"];
/// Name, kind and whether it is namespaced, for each resource in the group.
const RESOURCES: [(&str, &str, bool); 2] = [("nodes", "NodeMetrics", false), ("pods", "PodMetrics", true)];
const VERBS: [&str; 2] = ["get", "list"];

/// The kubelet's sampling interval, over which CPU usage is averaged.
const WINDOW: &str = "10s";
/// Time for which a summary is cached. The kubelet does not sample more often.
const CACHE_TTL: Duration = Duration::from_secs(8);
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(5);
const SUMMARY_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Maximum number of nodes scraped concurrently.
const SCRAPES_MAX: usize = 16;

/// The metrics backend. Caches the latest summary of each node, or `None` if the scrape failed.
#[derive(Clone, Default)]
struct MetricsBackend {
    cache: Arc<Mutex<HashMap<String, Scrape>>>,
}

/// The time and result of a scrape.
type Scrape = (Instant, Option<Arc<Value>>);

/// Registers a backend for all versions, which share its cache.
pub(crate) fn register(backends: &mut Backends) {
    let backend = MetricsBackend::default();
    for version in VERSIONS {
        backends.register(GroupVersion::new(GROUP, version), backend.clone());
    }
}

#[async_trait]
impl ApiBackend for MetricsBackend {
    fn resources(&self, _: &Catalog, version: &GroupVersion) -> Vec<ApiResource> {
        let describe = |(plural, kind, namespaced): (&str, &str, bool)| ApiResource {
            gvk: version.with_kind(kind),
            plural: plural.to_owned(),
            singular: String::new(),
            namespaced,
            verbs: VERBS.to_vec(),
            short_names: Vec::new(),
            categories: Vec::new(),
            storage: None,
            subresources: Vec::new(),
        };
        RESOURCES.map(describe).to_vec()
    }

    async fn serve(&self, server: &ServerState, call: &ApiCall, _: Request<Body>) -> HandlerResult {
        serve_metrics(self, server, call).await
    }
}

impl MetricsBackend {
    /// Returns the summary of `node`, scraping it if the cached one has expired.
    async fn summary(&self, server: &ServerState, node: &Value) -> Option<Arc<Value>> {
        let name = object::name(node).to_owned();
        let cache = self.cache.lock().get(&name).cloned();
        if let Some((at, summary)) = cache
            && at.elapsed() < CACHE_TTL
        {
            return summary;
        }
        let summary = match tokio::time::timeout(SCRAPE_TIMEOUT, scrape(server, node)).await {
            Ok(Ok(summary)) => Some(Arc::new(summary)),
            Ok(Err(error)) => {
                tracing::debug!(node = name, error = error.message, "failed to scrape node stats");
                None
            }
            Err(_) => None,
        };
        let mut cache = self.cache.lock();
        cache.insert(name, (Instant::now(), summary.clone()));
        summary
    }

    fn retain(&self, nodes: &[Value]) {
        let mut cache = self.cache.lock();
        cache.retain(|name, _| nodes.iter().any(|node| object::name(node) == name));
    }
}

async fn scrape(server: &ServerState, node: &Value) -> Result<Value, ApiError> {
    let dialer = server.node_dialer()?;
    let address = node_proxy::kubelet_address(node)?;
    let body: Bytes = node_proxy::get(dialer, &address, "/stats/summary", SUMMARY_BYTES_MAX).await?;
    serde_json::from_slice(&body).map_err(ApiError::internal)
}

/// Serves a request for NodeMetrics or PodMetrics.
async fn serve_metrics(backend: &MetricsBackend, server: &ServerState, call: &ApiCall) -> HandlerResult {
    let info = &call.info;
    let known = RESOURCES.iter().find(|(name, ..)| *name == info.resource);
    // Node metrics are cluster-scoped and must not be reachable with namespaced permissions.
    let fits = |namespaced: bool| namespaced || info.namespace.is_empty();
    let Some((_, kind, namespaced)) =
        known.filter(|(_, _, namespaced)| info.subresource.is_empty() && fits(*namespaced))
    else {
        return Err(ApiError::no_such_path());
    };
    if !VERBS.contains(&info.verb.as_str()) {
        return Err(ApiError::method_not_allowed());
    }
    let stored = call
        .catalog
        .stored_kind("", &info.resource)
        .ok_or_else(|| ApiError::internal(format_args!("resource {} is not served", info.resource)))?;
    let objects = selected_objects(backend, server, call, stored, *namespaced).await?;
    let nodes = match *namespaced {
        true => nodes_of(server, call, &objects).await?,
        false => objects.clone(),
    };
    let mut summaries: BTreeMap<String, Arc<Value>> = BTreeMap::new();
    for batch in nodes.chunks(SCRAPES_MAX) {
        let results = futures::future::join_all(batch.iter().map(|node| backend.summary(server, node))).await;
        let by_node = batch.iter().zip(results);
        summaries
            .extend(by_node.filter_map(|(node, summary)| Some((object::name(node).to_owned(), summary?))));
    }
    let items: Vec<Value> = objects
        .iter()
        .filter_map(|object| {
            let of = if *namespaced { object["spec"]["nodeName"].as_str()? } else { object::name(object) };
            let summary = summaries.get(of)?;
            if *namespaced { pod_metrics(object, summary) } else { node_metrics(object, summary) }
        })
        .map(|body| typed(&info.version, kind, body))
        .collect();
    let format = call.format()?;
    if info.verb == "get" {
        let name = if *namespaced { format!("{}/{}", info.namespace, info.name) } else { info.name.clone() };
        let resource = GroupResource::new(GROUP, kind.to_lowercase());
        let missing = || ApiError::not_found(&resource, &name);
        let found = items.into_iter().next().ok_or_else(missing)?;
        return Ok(response::value(StatusCode::OK, &found, format.encoding));
    }
    let list = typed(&info.version, &format!("{kind}List"), json!({ "metadata": {}, "items": items }));
    Ok(response::value(StatusCode::OK, &list, format.encoding))
}

fn typed(version: &str, kind: &str, body: Value) -> Value {
    let mut all = Map::new();
    all.insert("kind".to_owned(), json!(kind));
    all.insert("apiVersion".to_owned(), json!(format!("{GROUP}/{version}")));
    all.extend(body.as_object().cloned().unwrap_or_default());
    Value::Object(all)
}

/// Returns the Nodes or Pods that the request selects.
async fn selected_objects(
    backend: &MetricsBackend,
    server: &ServerState,
    call: &ApiCall,
    kind: &Arc<Kind>,
    namespaced: bool,
) -> Result<Vec<Value>, ApiError> {
    let info = &call.info;
    let namespace = if namespaced { info.namespace.as_str() } else { "" };
    if info.verb == "get" {
        let stored = server.registry.get(kind, namespace, &info.name, ReadAt::Any).await?;
        return Ok(vec![registry::decode(kind, &stored).await?]);
    }
    let (labels, fields) = get::selectors(&call.query)?;
    let all = list_objects(
        server,
        kind,
        namespace,
        ListOptions { labels, fields, at: ReadAt::Any, ..ListOptions::default() },
    )
    .await?;
    if !namespaced {
        // Only an unfiltered list shows which nodes have been deleted.
        if call.query.get("labelSelector").is_none() && call.query.get("fieldSelector").is_none() {
            backend.retain(&all);
        }
    }
    Ok(all)
}

/// Returns the Nodes to which `pods` are bound.
async fn nodes_of(server: &ServerState, call: &ApiCall, pods: &[Value]) -> Result<Vec<Value>, ApiError> {
    let kind = call
        .catalog
        .stored_kind("", "nodes")
        .ok_or_else(|| ApiError::internal("resource nodes is not served"))?;
    let mut nodes =
        list_objects(server, kind, "", ListOptions { at: ReadAt::Any, ..ListOptions::default() }).await?;
    nodes.retain(|node| pods.iter().any(|pod| pod["spec"]["nodeName"] == object::name(node)));
    Ok(nodes)
}

async fn list_objects(
    server: &ServerState,
    kind: &Arc<Kind>,
    namespace: &str,
    options: ListOptions,
) -> Result<Vec<Value>, ApiError> {
    let page = server.registry.list(kind, namespace, &options).await?;
    registry::decode_all(kind, &page.items).await
}

/// Builds the NodeMetrics of a node from its summary.
fn node_metrics(node: &Value, summary: &Value) -> Option<Value> {
    let stats = &summary["node"];
    Some(json!({
        "metadata": metadata(node),
        "timestamp": seconds(&stats["cpu"]["time"])?,
        "window": WINDOW,
        "usage": usage(stats)?,
    }))
}

/// Builds the PodMetrics of a Pod. Returns `None` unless it is running and every container has been sampled
/// twice.
fn pod_metrics(pod: &Value, summary: &Value) -> Option<Value> {
    if pod["status"]["phase"] != "Running" {
        return None;
    }
    let stats = summary["pods"].as_array()?.iter().find(|stats| {
        stats["podRef"]["name"] == object::name(pod) && stats["podRef"]["namespace"] == object::namespace(pod)
    })?;
    let containers = stats["containers"].as_array().filter(|containers| !containers.is_empty())?;
    let items: Option<Vec<Value>> = containers
        .iter()
        .map(|container| Some(json!({ "name": container["name"], "usage": usage(container)? })))
        .collect();
    Some(json!({
        "metadata": metadata(pod),
        "timestamp": seconds(&stats["cpu"]["time"])?,
        "window": WINDOW,
        "containers": items?,
    }))
}

fn metadata(of: &Value) -> Value {
    let mut metadata =
        json!({ "name": object::name(of), "creationTimestamp": of["metadata"]["creationTimestamp"] });
    for key in ["namespace", "labels"] {
        if let Some(value) = of["metadata"].get(key) {
            metadata[key] = value.clone();
        }
    }
    metadata
}

/// Formats CPU and memory usage in the units that metrics-server uses.
fn usage(stats: &Value) -> Option<Value> {
    let nano_cores = stats["cpu"]["usageNanoCores"].as_u64()?;
    let bytes = stats["memory"]["workingSetBytes"].as_u64()?;
    Some(json!({ "cpu": format!("{nano_cores}n"), "memory": format!("{}Ki", bytes / 1024) }))
}

/// Truncates a timestamp to whole seconds, the precision of `meta/v1.Time`.
fn seconds(time: &Value) -> Option<String> {
    let time: jiff::Timestamp = time.as_str()?.parse().ok()?;
    jiff::Timestamp::from_second(time.as_second()).ok().map(|time| time.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary() -> Value {
        let measured = |name: &str, cpu: Value| json!({ "name": name, "cpu": cpu, "memory": { "workingSetBytes": 2_097_152 } });
        let cpu = json!({ "time": "2026-01-01T00:00:05.25Z", "usageNanoCores": 12_345_678 });
        json!({
            "node": { "nodeName": "n", "cpu": cpu, "memory": { "workingSetBytes": 1_048_576 } },
            "pods": [
                { "podRef": { "name": "p", "namespace": "ns" }, "cpu": cpu,
                  "containers": [measured("a", cpu.clone()), measured("b", cpu.clone())] },
                { "podRef": { "name": "new", "namespace": "ns" }, "cpu": { "time": "2026-01-01T00:00:05Z" },
                  "containers": [measured("a", json!({ "time": "2026-01-01T00:00:05Z" }))] },
            ],
        })
    }

    #[test]
    fn usage_is_formatted_like_metrics_server() {
        let node = json!({ "metadata": { "name": "n", "labels": { "zone": "a" } } });
        let metrics = node_metrics(&node, &summary()).expect("metrics");
        assert_eq!(metrics["usage"], json!({ "cpu": "12345678n", "memory": "1024Ki" }));
        assert_eq!(metrics["timestamp"], "2026-01-01T00:00:05Z");
        assert_eq!(metrics["metadata"]["labels"]["zone"], "a");
    }

    #[test]
    fn pod_is_reported_once_all_containers_have_rates() {
        let pod = |name: &str, phase: &str| {
            json!({
                "metadata": { "name": name, "namespace": "ns" }, "status": { "phase": phase },
            })
        };
        let metrics = pod_metrics(&pod("p", "Running"), &summary()).expect("metrics");
        assert_eq!(metrics["containers"][1]["name"], "b");
        assert_eq!(metrics["containers"][1]["usage"]["memory"], "2048Ki");
        for other in [pod("new", "Running"), pod("p", "Succeeded"), pod("unknown", "Running")] {
            assert_eq!(pod_metrics(&other, &summary()), None, "{other}");
        }
    }
}
