//! A snapshot of the cluster for one scheduling attempt.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use client::ObjectKey;
use client::k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod};
use client::k8s_openapi::api::storage::v1::{CSIStorageCapacity, StorageClass};
use client::kube::ResourceExt;
use client::pod_resources::{
    Section, add, amounts, container_amounts, effective_requests, pod_level_amounts, subtract,
};

pub use client::pod_resources::{Resources, is_finished, requests};
use client::volume_claims::claim_names;

use crate::pod_info::PodInfo;

/// The `spec.schedulerName` that this scheduler handles.
pub const NAME: &str = "default-scheduler";

/// A node, its pods and their incrementally maintained totals (upstream's `NodeInfo`).
#[derive(Clone, Debug, PartialEq)]
pub struct NodeView {
    /// The Node object.
    pub node: Arc<Node>,
    /// The node's allocatable resources.
    pub allocatable: Resources,
    /// The unfinished pods that are bound or assumed to the node, sorted by namespace and name.
    pub pods: Vec<Arc<PodInfo>>,
    /// The subset of `pods` with inter-pod affinity or anti-affinity.
    pub with_affinity: Vec<Arc<Pod>>,
    /// The pending pods nominated to the node, sorted by namespace and name.
    pub nominated: Vec<Arc<Pod>>,
    /// The total requests of `pods`.
    pub requested: Resources,
    /// The total [`nonzero_requests`] of `pods`.
    pub nonzero_requested: (i64, i64),
    /// The number of `pods` per controller UID.
    pub controlled: BTreeMap<String, i64>,
}

/// The inputs of a scheduling decision.
#[derive(Debug, Default)]
pub struct ClusterView {
    /// The nodes, by name.
    pub nodes: Arc<BTreeMap<String, Arc<NodeView>>>,
    /// The names of the nodes that have a pod with inter-pod affinity or anti-affinity.
    pub with_affinity: Arc<BTreeSet<String>>,
    /// The namespaces by name, for the namespace selectors of affinity terms.
    pub namespaces: Arc<BTreeMap<String, Arc<Namespace>>>,
    /// The pod's claims and their candidate volumes.
    pub volumes: VolumeView,
    /// `None` if the pod needs no devices.
    pub devices: Option<Arc<dyn Devices>>,
}

/// The verdicts on the ResourceClaims of one pod.
pub trait Devices: std::fmt::Debug + Send + Sync {
    /// Returns the part of the pod's requests that the node's own resources must cover.
    fn requests_on(&self, node: &NodeView, requests: Resources) -> Resources;
    /// Returns why the pod cannot have its devices on a node.
    fn failure(&self, node: &NodeView) -> Option<String>;
    /// Returns the number of preferred alternatives that a feasible node lacks.
    fn compromises(&self, node: &NodeView) -> i64;
    /// Returns the error of a selector on any node so far. It fails the attempt, so that a mistake is noticed.
    fn selector_error(&self) -> Option<String>;
}

/// A snapshot of the storage objects relevant to one pod.
#[derive(Debug, Default)]
pub struct VolumeView {
    /// The pod's claims, by namespace and name.
    pub claims: BTreeMap<ObjectKey, Arc<PersistentVolumeClaim>>,
    /// The bound volumes, or all volumes if any claim is unbound.
    pub volumes: Vec<Arc<PersistentVolume>>,
    /// The storage classes by name; empty if all claims are bound.
    pub classes: BTreeMap<String, Arc<StorageClass>>,
    /// The published capacities of each class of an unbound claim whose driver tracks capacity.
    pub capacities: BTreeMap<String, Vec<Arc<CSIStorageCapacity>>>,
    /// By node, the claims of other pods that are about to be bound to existing volumes there.
    pub promised: BTreeMap<String, Vec<Arc<PersistentVolumeClaim>>>,
    /// `None` if the pod has no claims.
    pub attachments: Option<Box<dyn Attachments>>,
}

/// A CSI volume that takes one of a node's attachment slots.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CsiVolume {
    /// The driver's name.
    pub driver: String,
    /// The volume handle, or the claim's namespace and name while there is no volume.
    pub id: String,
}

/// Lookups for attach limits. They concern the volumes of other pods, of which a snapshot would be too large.
pub trait Attachments: std::fmt::Debug + Send + Sync {
    /// Returns the number of volumes that `driver` can attach to `node`, if that is limited.
    fn limit(&self, node: &str, driver: &str) -> Option<usize>;
    /// Returns whether `node` lacks `driver`, and the driver keeps pods off such nodes (KEP-5030).
    fn is_missing(&self, node: &str, driver: &str) -> bool;
    /// Returns the CSI volume that a claim has or will get.
    fn volume_of(&self, claim: &ObjectKey) -> Option<CsiVolume>;
    /// Returns the volumes that have a VolumeAttachment to `node`.
    fn attached(&self, node: &str) -> Vec<CsiVolume>;
}

impl ClusterView {
    /// Returns the nodes whose pods can influence the placement of `pod` on other nodes. For most pods in most clusters
    /// there are none.
    pub fn influencing(&self, pod: &Pod) -> Vec<&NodeView> {
        if depends_on_other_pods(pod) || !claim_names(pod).is_empty() {
            self.nodes.values().map(Arc::as_ref).collect()
        } else {
            self.with_affinity.iter().map(|name| self.nodes[name].as_ref()).collect()
        }
    }
}

impl NodeView {
    /// Creates a node without pods.
    pub fn new(node: Arc<Node>) -> NodeView {
        NodeView {
            allocatable: allocatable(&node),
            node,
            pods: Vec::new(),
            with_affinity: Vec::new(),
            nominated: Vec::new(),
            requested: Resources::new(),
            nonzero_requested: (0, 0),
            controlled: BTreeMap::new(),
        }
    }

    /// Replaces the Node object.
    pub fn update(&mut self, node: Arc<Node>) {
        self.allocatable = allocatable(&node);
        self.node = node;
    }

    /// Adds a pod to the node.
    pub fn place(&mut self, pod: Arc<Pod>) {
        self.place_as(PodInfo::new(&pod, pod.clone().into()), pod);
    }

    /// Adds a pod to the node, which keeps `info` for it.
    pub(crate) fn place_as(&mut self, info: Arc<PodInfo>, pod: Arc<Pod>) {
        add(&mut self.requested, &effective_requests(&pod));
        let (cpu, memory) = nonzero_requests(&pod);
        self.nonzero_requested.0 = self.nonzero_requested.0.saturating_add(cpu);
        self.nonzero_requested.1 = self.nonzero_requested.1.saturating_add(memory);
        if let Some(controller) = controller(&pod) {
            *self.controlled.entry(controller.to_owned()).or_insert(0) += 1;
        }
        if has_terms(&pod) {
            insert(&mut self.with_affinity, Arc::clone(&info.whole));
        }
        let at = self.pods.partition_point(|other| other.key < info.key);
        self.pods.insert(at, info);
    }

    /// Records a pod as nominated to the node.
    pub fn nominate(&mut self, pod: Arc<Pod>) {
        insert(&mut self.nominated, pod);
    }

    /// Removes a pod or its nomination from the node.
    pub fn remove(&mut self, pod: &Pod) {
        take_out(&mut self.nominated, pod);
        let key = ObjectKey::of(pod);
        let Ok(at) = self.pods.binary_search_by(|other| other.key.cmp(&key)) else { return };
        let pod = self.pods.remove(at).whole.load();
        let (cpu, memory) = self.nonzero_requested;
        if self.requested.values().chain([&cpu, &memory]).any(|&sum| sum == i64::MAX) {
            // A total has saturated, so subtraction would be wrong; recompute from the remaining pods.
            let (pods, nominated) = (std::mem::take(&mut self.pods), std::mem::take(&mut self.nominated));
            *self = NodeView { nominated, ..NodeView::new(self.node.clone()) };
            pods.into_iter().for_each(|info| self.place_as(info.clone(), info.whole.load()));
            return;
        }
        subtract(&mut self.requested, &effective_requests(&pod));
        let (its_cpu, its_memory) = nonzero_requests(&pod);
        self.nonzero_requested = (cpu.saturating_sub(its_cpu), memory.saturating_sub(its_memory));
        take_out(&mut self.with_affinity, &pod);
        if let Some(controller) = controller(&pod)
            && let Some(count) = self.controlled.get_mut(controller)
        {
            *count -= 1;
            if *count == 0 {
                self.controlled.remove(controller);
            }
        }
    }

    /// Returns a copy with `pods` added.
    #[must_use]
    pub fn with(&self, pods: impl IntoIterator<Item = Arc<Pod>>) -> NodeView {
        let mut node = self.clone();
        pods.into_iter().for_each(|pod| node.place(pod));
        node
    }

    /// Returns a copy without the pods selected by `is_removed`.
    #[must_use]
    pub fn without(&self, is_removed: impl Fn(&PodInfo) -> bool) -> NodeView {
        let mut node = self.clone();
        self.pods.iter().filter(|pod| is_removed(pod)).for_each(|pod| node.remove(pod));
        node
    }
}

fn allocatable(node: &Node) -> Resources {
    let status = node.status.as_ref();
    status.and_then(|status| status.allocatable.as_ref()).map(amounts).unwrap_or_default()
}

/// Inserts a pod into a list sorted by namespace and name.
fn insert(pods: &mut Vec<Arc<Pod>>, pod: Arc<Pod>) {
    let (Ok(at) | Err(at)) = position(pods, &pod);
    pods.insert(at, pod);
}

/// Removes a pod from a sorted list, if present.
fn take_out(pods: &mut Vec<Arc<Pod>>, pod: &Pod) -> Option<Arc<Pod>> {
    let at = position(pods, pod).ok()?;
    Some(pods.remove(at))
}

fn position(pods: &[Arc<Pod>], pod: &Pod) -> Result<usize, usize> {
    fn key(pod: &Pod) -> (Option<&str>, Option<&str>) {
        (pod.metadata.namespace.as_deref(), pod.metadata.name.as_deref())
    }
    pods.binary_search_by(|other| key(other).cmp(&key(pod)))
}

/// Returns whether a pod is pending and ready for this scheduler.
pub fn is_waiting(pod: &Pod) -> bool {
    let Some(spec) = &pod.spec else { return false };
    node_name(pod).is_none()
        && spec.scheduler_name.as_deref().unwrap_or(NAME) == NAME
        && spec.scheduling_gates.as_deref().unwrap_or_default().is_empty()
        && pod.metadata.deletion_timestamp.is_none()
        && !is_finished(pod)
}

/// Returns the node to which a pod is bound.
pub fn node_name(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref()?.node_name.as_deref().filter(|name| !name.is_empty())
}

/// Returns the pod's nominated node.
pub fn nominated_node(pod: &Pod) -> Option<&str> {
    pod.status.as_ref()?.nominated_node_name.as_deref().filter(|name| !name.is_empty())
}

/// Returns whether a pod has any inter-pod affinity or anti-affinity.
fn has_terms(pod: &Pod) -> bool {
    let affinity = pod.spec.as_ref().and_then(|spec| spec.affinity.as_ref());
    affinity.is_some_and(|all| all.pod_affinity.is_some() || all.pod_anti_affinity.is_some())
}

/// Returns whether a pod's own rules make its placement depend on other pods.
pub fn depends_on_other_pods(pod: &Pod) -> bool {
    has_terms(pod) || pod.spec.as_ref().is_some_and(|spec| spec.topology_spread_constraints.is_some())
}

/// Returns the pod's priority, defaulting to 0.
pub fn priority(pod: &Pod) -> i32 {
    pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0)
}

/// Returns the UID of the pod's controller.
pub fn controller(pod: &Pod) -> Option<&str> {
    let owner = pod.owner_references().iter().find(|owner| owner.controller == Some(true));
    owner.map(|owner| owner.uid.as_str())
}

/// Returns the pod's CPU and memory requests for scoring. As upstream, a container without requests counts as
/// 100m CPU and 200 MiB, so that such pods spread too.
pub fn nonzero_requests(pod: &Pod) -> (i64, i64) {
    let spec = pod.spec.as_ref();
    let own = spec.map(|spec| pod_level_amounts(spec, Section::Requests)).unwrap_or_default();
    let containers = spec.map(|spec| spec.containers.as_slice()).unwrap_or_default();
    let (cpu, memory) = containers
        .iter()
        .map(|container| container_amounts(container, Section::Requests))
        .fold((0_i64, 0_i64), |(cpu, memory), own| {
            let of =
                |name: &str, default| own.get(name).copied().filter(|&amount| amount > 0).unwrap_or(default);
            (cpu.saturating_add(of("cpu", 100)), memory.saturating_add(of("memory", 200 * 1024 * 1024)))
        });
    (own.get("cpu").copied().unwrap_or(cpu), own.get("memory").copied().unwrap_or(memory))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn removing_a_pod_restores_the_totals() {
        let node = json!({"metadata": {"name": "n"}, "status": {"allocatable": {"cpu": "4", "pods": "10"}}});
        let node: Node = serde_json::from_value(node).expect("a Node");
        let pod = |name: &str, cpu: &str| -> Arc<Pod> {
            let anti_affinity_terms =
                json!([{"labelSelector": {"matchLabels": {"app": "web"}}, "topologyKey": "zone"}]);
            let affinity = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": anti_affinity_terms}});
            let owner =
                json!({"apiVersion": "v1", "kind": "X", "name": "x", "uid": name, "controller": true});
            let container = json!({"name": "c", "resources": {"requests": {"cpu": cpu, "x.io/thing": "1"}}});
            let pod = json!({
                "metadata": {"name": name, "namespace": "ns", "ownerReferences": [owner]},
                "spec": {"affinity": affinity, "containers": [container]},
            });
            Arc::new(serde_json::from_value(pod).expect("a Pod"))
        };
        let before = NodeView::new(Arc::new(node)).with([pod("b", "1")]);
        assert_eq!((before.requested["cpu"], before.nonzero_requested.0), (1000, 1000));
        // The second value saturates the totals.
        for cpu in ["2", "9E"] {
            let removed_pod = pod("a", cpu);
            let mut node = before.with([removed_pod.clone()]);
            assert_ne!(node, before, "{cpu}");
            node.remove(&removed_pod);
            assert_eq!(node, before, "{cpu}");
        }
    }
}
