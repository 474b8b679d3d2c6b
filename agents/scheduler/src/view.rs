//! The cluster as the scheduler sees it at one moment.

use std::collections::BTreeMap;
use std::sync::Arc;

use client::k8s_openapi::api::core::v1::{Namespace, Node, Pod};
use client::kube::ResourceExt;
use client::pod_resources::{
    Section, add, amounts, container_amounts, effective_requests, pod_level_amounts, subtract,
};

use crate::affinity::has_terms;
use crate::volumes::VolumeView;

pub use client::pod_resources::{Resources, requests};

/// The name in `spec.schedulerName` that this scheduler answers to.
pub const NAME: &str = "default-scheduler";

/// A node with what runs on it. What its Pods come to together is kept current as they come and go, so that
/// nobody has to look at each of them.
#[derive(Clone, Debug, PartialEq)]
pub struct NodeView {
    /// The Node.
    pub node: Arc<Node>,
    /// What it offers to Pods.
    pub allocatable: Resources,
    /// The Pods bound or about to be bound to it that are not finished, by namespace and name.
    pub pods: Vec<Arc<Pod>>,
    /// Those of `pods` that want others near, or away.
    pub with_affinity: Vec<Arc<Pod>>,
    /// The Pods without a node for which room was made here, by namespace and name.
    pub nominated: Vec<Arc<Pod>>,
    /// What those in `pods` take together.
    pub requested: Resources,
    /// The [`nonzero_requests`] of those in `pods` together.
    pub nonzero_requested: (i64, i64),
    /// How many of `pods` a controller has here, by its UID.
    pub controlled: BTreeMap<String, i64>,
}

/// What is looked at to find a node for a Pod.
#[derive(Debug, Default)]
pub struct ClusterView {
    /// By name.
    pub nodes: BTreeMap<String, Arc<NodeView>>,
    /// By name: affinity terms may select by their labels.
    pub namespaces: Arc<BTreeMap<String, Arc<Namespace>>>,
    /// The Pod's claims and what they may be bound to.
    pub volumes: VolumeView,
}

impl ClusterView {
    /// All nodes, with `changed` in place of the one of its name.
    pub fn nodes_with<'a>(&'a self, changed: Option<&'a NodeView>) -> Vec<&'a NodeView> {
        let current = |node: &'a Arc<NodeView>| -> &'a NodeView {
            match changed {
                Some(changed) if changed.node.metadata.name == node.node.metadata.name => changed,
                _ => node,
            }
        };
        self.nodes.values().map(current).collect()
    }
}

impl NodeView {
    /// A node with nothing on it.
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

    /// The Node has changed.
    pub fn update(&mut self, node: Arc<Node>) {
        self.allocatable = allocatable(&node);
        self.node = node;
    }

    /// Counts a Pod on the node.
    pub fn place(&mut self, pod: Arc<Pod>) {
        add(&mut self.requested, &effective_requests(&pod));
        let (cpu, memory) = nonzero_requests(&pod);
        self.nonzero_requested.0 = self.nonzero_requested.0.saturating_add(cpu);
        self.nonzero_requested.1 = self.nonzero_requested.1.saturating_add(memory);
        if let Some(controller) = controller(&pod) {
            *self.controlled.entry(controller.to_owned()).or_insert(0) += 1;
        }
        if has_terms(&pod) {
            insert(&mut self.with_affinity, pod.clone());
        }
        insert(&mut self.pods, pod);
    }

    /// Keeps room on the node for a Pod that is to come.
    pub fn nominate(&mut self, pod: Arc<Pod>) {
        insert(&mut self.nominated, pod);
    }

    /// Takes a Pod off the node, or gives up the room that is kept for it.
    pub fn remove(&mut self, pod: &Pod) {
        take_out(&mut self.nominated, pod);
        let Some(pod) = take_out(&mut self.pods, pod) else { return };
        let (cpu, memory) = self.nonzero_requested;
        if self.requested.values().chain([&cpu, &memory]).any(|&sum| sum == i64::MAX) {
            // There was more than can be counted, so that the sums do not tell what the others take.
            let (pods, nominated) = (std::mem::take(&mut self.pods), std::mem::take(&mut self.nominated));
            *self = NodeView { nominated, ..NodeView::new(self.node.clone()) };
            pods.into_iter().for_each(|pod| self.place(pod));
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

    /// With more Pods on it.
    #[must_use]
    pub fn with(&self, pods: impl IntoIterator<Item = Arc<Pod>>) -> NodeView {
        let mut node = self.clone();
        pods.into_iter().for_each(|pod| node.place(pod));
        node
    }

    /// Without the Pods that go.
    #[must_use]
    pub fn without(&self, goes: impl Fn(&Pod) -> bool) -> NodeView {
        let mut node = self.clone();
        self.pods.iter().filter(|pod| goes(pod)).for_each(|pod| node.remove(pod));
        node
    }
}

fn allocatable(node: &Node) -> Resources {
    let status = node.status.as_ref();
    status.and_then(|status| status.allocatable.as_ref()).map(amounts).unwrap_or_default()
}

/// Puts a Pod into a list that is kept by namespace and name.
fn insert(pods: &mut Vec<Arc<Pod>>, pod: Arc<Pod>) {
    let (Ok(at) | Err(at)) = position(pods, &pod);
    pods.insert(at, pod);
}

/// Takes a Pod out of such a list, if it is in it.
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

/// Whether a Pod waits for this scheduler to find it a node.
pub fn is_waiting(pod: &Pod) -> bool {
    let Some(spec) = &pod.spec else { return false };
    node_name(pod).is_none()
        && spec.scheduler_name.as_deref().unwrap_or(NAME) == NAME
        && spec.scheduling_gates.as_deref().unwrap_or_default().is_empty()
        && pod.metadata.deletion_timestamp.is_none()
        && !is_finished(pod)
}

/// The node that a Pod is bound to.
pub fn node_name(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref()?.node_name.as_deref().filter(|name| !name.is_empty())
}

/// The node on which room was made for a Pod.
pub fn nominated_node(pod: &Pod) -> Option<&str> {
    pod.status.as_ref()?.nominated_node_name.as_deref().filter(|name| !name.is_empty())
}

/// How much a Pod matters beside others.
pub fn priority(pod: &Pod) -> i32 {
    pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0)
}

/// The UID of the controller that a Pod belongs to.
pub fn controller(pod: &Pod) -> Option<&str> {
    let owner = pod.owner_references().iter().find(|owner| owner.controller == Some(true));
    owner.map(|owner| owner.uid.as_str())
}

/// Whether a Pod has ended and takes nothing any more.
pub fn is_finished(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    matches!(phase, Some("Succeeded" | "Failed"))
}

/// What a Pod asks for as far as scoring goes: containers that ask for nothing count a little, so
/// that they spread too (upstream: 100m CPU, 200 MB memory each).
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
    fn a_pod_that_leaves_a_node_leaves_nothing_behind() {
        let node = json!({"metadata": {"name": "n"}, "status": {"allocatable": {"cpu": "4", "pods": "10"}}});
        let node: Node = serde_json::from_value(node).expect("a Node");
        let pod = |name: &str, cpu: &str| -> Arc<Pod> {
            let away = json!([{"labelSelector": {"matchLabels": {"app": "web"}}, "topologyKey": "zone"}]);
            let affinity =
                json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": away}});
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
        // The last is more than can be counted.
        for cpu in ["2", "9E"] {
            let goes = pod("a", cpu);
            let mut node = before.with([goes.clone()]);
            assert_ne!(node, before, "{cpu}");
            node.remove(&goes);
            assert_eq!(node, before, "{cpu}");
        }
    }
}
