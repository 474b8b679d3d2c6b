//! What the scheduler keeps of each pod. The upstream counterpart is `framework.PodInfo`.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;

use client::ObjectKey;
use client::informer::Lazy;
use client::k8s_openapi::api::core::v1::Pod;
use client::kube::ResourceExt;
use client::node_fit::has_host_ports;
use client::volume_claims::claim_names;

/// A pod, and the fields that an attempt may read of every pod in the cluster.
///
/// It dereferences to the whole pod, which then stays decoded until it changes. A loop over the pods of all nodes should
/// therefore filter by a field of this type first.
#[derive(Debug)]
pub struct PodInfo {
    /// The namespace and name.
    pub key: ObjectKey,
    /// The priority, defaulting to 0.
    pub priority: i32,
    /// Whether it takes a port of its node.
    pub has_host_ports: bool,
    /// Whether it has a volume that is backed by a claim.
    pub has_claims: bool,
    /// The whole pod.
    pub whole: Lazy<Pod>,
    labels: BTreeMap<String, String>,
    is_terminating: bool,
}

/// What the selectors of other pods see of a pod.
#[derive(Clone, Copy)]
pub(crate) struct Selectable<'a> {
    pub(crate) namespace: &'a str,
    pub(crate) labels: &'a BTreeMap<String, String>,
    pub(crate) is_terminating: bool,
}

impl PodInfo {
    /// Summarizes `pod`, for which `whole` is a handle.
    pub fn new(pod: &Pod, whole: Lazy<Pod>) -> Arc<PodInfo> {
        Arc::new(PodInfo {
            key: ObjectKey::of(pod),
            priority: pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0),
            has_host_ports: pod.spec.as_ref().is_some_and(has_host_ports),
            has_claims: !claim_names(pod).is_empty(),
            whole,
            labels: pod.labels().clone(),
            is_terminating: pod.metadata.deletion_timestamp.is_some(),
        })
    }

    pub(crate) fn selectable(&self) -> Selectable<'_> {
        Selectable {
            namespace: &self.key.namespace,
            labels: &self.labels,
            is_terminating: self.is_terminating,
        }
    }
}

impl Deref for PodInfo {
    type Target = Pod;

    fn deref(&self) -> &Pod {
        &self.whole
    }
}

impl PartialEq for PodInfo {
    fn eq(&self, other: &PodInfo) -> bool {
        self.whole.load() == other.whole.load()
    }
}

impl Selectable<'_> {
    pub(crate) fn of(pod: &Pod) -> Selectable<'_> {
        Selectable {
            namespace: pod.metadata.namespace.as_deref().unwrap_or_default(),
            labels: pod.labels(),
            is_terminating: pod.metadata.deletion_timestamp.is_some(),
        }
    }
}
