//! `podpeers.internal.xebec.io`: pods reduced to what NetworkPolicy enforcement needs (ADR 14). Nodes may list and
//! watch it, although they may read only their own pods. This is a Xebec extension with no upstream counterpart.
//!
//! Nothing is stored: it is a view of the pods, with their resourceVersions. It is absent from discovery, so generic
//! clients such as the garbage collector and backup tools do not see each pod twice.

use apimachinery::{ApiError, GroupVersion, object};
use async_trait::async_trait;
use axum::body::Body;
use http::Request;
use kinds::Catalog;
use serde_json::{Value, json};

use super::{ApiBackend, ApiResource};
use crate::handlers::scope::{ResourcePolicy, ResourceRequest};
use crate::handlers::{get, watch};
use crate::request::call::ApiCall;
use crate::response::HandlerResult;
use crate::state::ServerState;

/// Every node may cache every peer, so a pod with more labels or named ports than this is no peer.
const ITEMS_MAX: usize = 256;

pub(crate) fn group_version() -> GroupVersion {
    GroupVersion::new("internal.xebec.io", "v1")
}

pub(crate) struct PodPeersBackend;

#[async_trait]
impl ApiBackend for PodPeersBackend {
    fn resources(&self, _: &Catalog, _: &GroupVersion) -> Vec<ApiResource> {
        Vec::new()
    }

    async fn serve(&self, server: &ServerState, call: &ApiCall, _: Request<Body>) -> HandlerResult {
        let info = &call.info;
        let is_served = info.resource == "podpeers" && info.namespace.is_empty() && !info.name_in_path;
        let kind = call
            .catalog
            .resource("", "v1", "pods")
            .filter(|_| is_served)
            .ok_or_else(ApiError::no_such_path)?;
        // A selector would reveal the fields that are left out.
        if ["fieldSelector", "labelSelector"]
            .iter()
            .any(|name| call.query.all(name).any(|text| !text.is_empty()))
        {
            return Err(ApiError::bad_request("podpeers does not support selectors"));
        }
        let policy = ResourcePolicy { redact: Some(peer), ..ResourcePolicy::default() };
        let resource = ResourceRequest { server, call, kind, policy: &policy };
        match info.verb.as_str() {
            "list" => get::list(&resource).await,
            "watch" => watch::watch(&resource).await,
            _ => Err(ApiError::method_not_allowed()),
        }
    }
}

/// Returns the name of a pod and, while it has an address of its own, that address, its labels and its named ports.
fn peer(pod: &Value) -> Value {
    let mut peer = json!({"metadata": {
        "namespace": object::namespace(pod), "name": object::name(pod), "resourceVersion": object::resource_version(pod),
    }});
    let (spec, status, labels) = (&pod["spec"], &pod["status"], &pod["metadata"]["labels"]);
    let containers =
        ["initContainers", "containers"].into_iter().filter_map(|list| spec[list].as_array()).flatten();
    let ports = containers.filter_map(|container| container["ports"].as_array()).flatten();
    let ports: Vec<Value> = ports
        .filter(|port| port["name"].is_string())
        .map(
            |port| json!({"name": port["name"], "protocol": port["protocol"], "port": port["containerPort"]}),
        )
        .take(ITEMS_MAX + 1)
        .collect();
    let ip = status["podIP"].as_str().filter(|ip| ip.parse::<std::net::Ipv4Addr>().is_ok());
    let has_ended = matches!(status["phase"].as_str(), Some("Succeeded" | "Failed"));
    let is_small = ports.len().max(labels.as_object().map_or(0, |labels| labels.len())) <= ITEMS_MAX;
    if let Some(ip) = ip.filter(|_| spec["hostNetwork"] != true && !has_ended && is_small) {
        peer["metadata"]["labels"] = labels.clone();
        peer["ip"] = ip.into();
        peer["ports"] = ports.into();
    }
    peer
}
