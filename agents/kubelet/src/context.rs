//! The configuration, clients and caches that all kubelet components share.

use std::sync::Arc;

use client::k8s_openapi::api::core::v1::{Node, ObjectReference, Pod, Service};
use client::kube::api::{DeleteParams, Preconditions};
use client::kube::{self, Api, Client};
use client::{EventQueue, Informer, ObjectKey};
use problem_detector::Detector;

use crate::config::KubeletConfig;
use crate::cri::Cri;
use crate::host::{MachineInfo, PodHost};
use crate::pod::downward_api::NodeInfo;
use crate::pod::identity::PodIdentity;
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

impl NodeContext {
    /// Returns this node's Node, once the informer has it.
    pub(crate) fn cached(&self) -> Option<Arc<Node>> {
        self.nodes.get(&ObjectKey::new("", &self.config.node_name))
    }

    /// Returns the object reference for events about this node.
    pub(crate) fn reference(&self) -> ObjectReference {
        node_ref(&self.config.node_name)
    }

    /// Deletes a pod from the API without a grace period. A pod that is gone or was replaced counts as deleted.
    pub(crate) async fn delete_pod(&self, pod: &PodIdentity) -> Result<(), kube::Error> {
        let same_pod = Preconditions { uid: Some(pod.uid.clone()), resource_version: None };
        let params = DeleteParams::default().grace_period(0).preconditions(same_pod);
        let pods = Api::<Pod>::namespaced(self.client.clone(), &pod.namespace);
        match pods.delete(&pod.name, &params).await {
            Err(error) if !is_gone(&error) => Err(error),
            _ => Ok(()),
        }
    }
}

/// Returns the object reference for events about a node.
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

/// Returns whether a write failed because its object was deleted, or replaced by one with the same name. The code 409
/// does not show that, because a write that loses too many races gets it too.
pub(crate) fn is_gone(error: &kube::Error) -> bool {
    let kube::Error::Api(response) = error else { return false };
    let has_other_uid =
        ["UID in precondition", "metadata.uid"].iter().any(|text| response.message.contains(text));
    response.code == 404 || has_other_uid
}
