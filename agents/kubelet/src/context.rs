//! The configuration, clients and caches that all kubelet components share.

use std::sync::Arc;

use client::k8s_openapi::api::core::v1::{Node, ObjectReference, Service};
use client::kube::Client;
use client::{EventQueue, Informer};
use problem_detector::Detector;

use crate::config::KubeletConfig;
use crate::cri::Cri;
use crate::host::{MachineInfo, PodHost};
use crate::pod::downward_api::NodeInfo;
use crate::pod::object_cache::ObjectCache;

/// Shared dependencies of the kubelet's components. It holds no component state, so that any module can use
/// it.
pub(crate) struct NodeContext {
    pub(crate) config: KubeletConfig,
    pub(crate) cri: Arc<dyn Cri>,
    pub(crate) host: Arc<dyn PodHost>,
    pub(crate) machine: MachineInfo,
    /// The name that the runtime reports, such as `containerd` or `cri-o`.
    pub(crate) runtime_name: String,
    /// API client with a concurrency limit.
    pub(crate) client: Client,
    pub(crate) events: EventQueue,
    pub(crate) objects: ObjectCache,
    pub(crate) services: Informer<Service>,
    /// Selects only this node.
    pub(crate) nodes: Informer<Node>,
    /// All Nodes, with only what routes and their probes need.
    pub(crate) peers: Informer<Node>,
    pub(crate) info: NodeInfo,
    pub(crate) problem_detector: Option<Arc<Detector>>,
}

/// Returns the object reference for events about the node.
pub(crate) fn node_ref(name: &str) -> ObjectReference {
    ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("Node".to_owned()),
        name: Some(name.to_owned()),
        // Upstream also uses the name, because the UID is unknown at startup.
        uid: Some(name.to_owned()),
        ..ObjectReference::default()
    }
}
