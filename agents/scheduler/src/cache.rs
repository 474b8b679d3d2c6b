//! The scheduler cache: nodes and their pods, updated incrementally from informer events. The upstream
//! counterpart is `pkg/scheduler/backend/cache`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use client::k8s_openapi::api::core::v1::{Namespace, Node, Pod};
use client::kube::ResourceExt;
use client::{Change, Informer, ObjectKey};
use tokio::time::Instant;

use crate::devices::filter::may_need_devices;
use crate::pod_info::PodInfo;
use crate::snapshot::{
    ClusterView, NodeView, VolumeView, depends_on_other_pods, is_finished, is_waiting, node_name,
    nominated_node,
};

/// The nodes, shared with snapshots and copied on write.
#[derive(Debug, Default)]
struct Nodes {
    by_name: Arc<BTreeMap<String, Arc<NodeView>>>,
    with_affinity: Arc<BTreeSet<String>>,
    /// The pods whose node has not been observed, by its name.
    unknown: BTreeSet<(String, ObjectKey)>,
}

impl Nodes {
    /// Changes a node, and returns whether it is known.
    fn change(&mut self, name: &str, change: impl FnOnce(&mut NodeView)) -> bool {
        let Some(node) = Arc::make_mut(&mut self.by_name).get_mut(name).map(Arc::make_mut) else {
            return false;
        };
        change(node);
        match (node.with_affinity.is_empty(), self.with_affinity.contains(name)) {
            (true, true) => _ = Arc::make_mut(&mut self.with_affinity).remove(name),
            (false, false) => _ = Arc::make_mut(&mut self.with_affinity).insert(name.to_owned()),
            _ => {}
        }
        true
    }

    fn remove(&mut self, name: &str) {
        let Some(node) = Arc::make_mut(&mut self.by_name).remove(name) else { return };
        Arc::make_mut(&mut self.with_affinity).remove(name);
        let nominated = node.nominated.iter().map(|pod| ObjectKey::of(pod.as_ref()));
        let keys = node.pods.iter().map(|pod| pod.key.clone()).chain(nominated);
        self.unknown.extend(keys.map(|key| (name.to_owned(), key)));
    }
}

/// The scheduler's view of the cluster. Applying an event twice has no further effect.
#[derive(Default)]
pub(crate) struct SchedulerCache {
    /// The cache whose JSON stands in for the pods. The store's quota does not pay for a second decoded copy.
    pub(crate) informer: Option<Informer<Pod>>,
    nodes: Nodes,
    namespaces: Arc<BTreeMap<String, Arc<Namespace>>>,
    /// Pending pods and bound pods, including those whose node has not been observed yet.
    pods: BTreeMap<ObjectKey, CachedPod>,
    /// Pending pods that have had a scheduling attempt.
    tried: BTreeMap<ObjectKey, Attempts>,
    /// The pods that no change of the cluster has requeued since their last attempt.
    parked: BTreeSet<ObjectKey>,
}

/// How often a pending pod has been tried, and since when.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attempts {
    pub(crate) count: u32,
    pub(crate) since: Instant,
}

/// A pod, and what is needed to requeue it without decoding it.
#[derive(Debug)]
pub(crate) struct CachedPod {
    pub(crate) pod: Arc<PodInfo>,
    pub(crate) depends_on_other_pods: bool,
    pub(crate) may_need_devices: bool,
    assumed: Option<Assumed>,
}

/// A placement that the informer has not observed yet. The pod already counts against the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Assumed {
    /// The binding is being written, or has been.
    Bound(String),
    /// The pod is not bound yet, but its volumes or devices are being provisioned on this node.
    Reserved(String),
}

impl SchedulerCache {
    /// Applies a pod event.
    pub(crate) fn pod_changed(&mut self, change: &Change<Pod>) {
        let Some(key) = change.latest().map(|pod| ObjectKey::of(pod.as_ref())) else { return };
        let old = self.pods.remove(&key);
        if let Some(old) = &old {
            old.leave(&old.pod, &mut self.nodes);
        }
        let attempts = self.tried.remove(&key);
        let Some(pod) = change.new.clone().filter(|pod| !is_finished(pod)) else { return };
        let whole = match &self.informer {
            Some(informer) => informer.lazy(&pod),
            None => pod.clone().into(),
        };
        let mut known = CachedPod {
            pod: PodInfo::new(&pod, whole),
            depends_on_other_pods: depends_on_other_pods(&pod),
            may_need_devices: may_need_devices(&pod),
            assumed: None,
        };
        if is_waiting(&pod) {
            // Assumptions about an earlier pod with the same name do not carry over.
            if let Some(old) = old.filter(|old| old.pod.metadata.uid == pod.metadata.uid) {
                known.assumed = old.assumed;
                if let Some(attempts) = attempts {
                    self.tried.insert(key.clone(), attempts);
                }
            }
        } else if node_name(&pod).is_none() {
            return;
        }
        known.join(&pod, &mut self.nodes);
        self.pods.insert(key, known);
    }

    /// Applies a node event.
    pub(crate) fn node_changed(&mut self, change: &Change<Node>) {
        let Some(name) = change.latest().map(|node| node.name_any()) else { return };
        let Some(node) = &change.new else {
            self.nodes.remove(&name);
            return;
        };
        if self.nodes.change(&name, |known| known.update(node.clone())) {
            return;
        }
        Arc::make_mut(&mut self.nodes.by_name).insert(name.clone(), Arc::new(NodeView::new(node.clone())));
        let waiting = self.nodes.unknown.range((name.clone(), ObjectKey::default())..);
        for entry in waiting.take_while(|(node, _)| *node == name).cloned().collect::<Vec<_>>() {
            self.nodes.unknown.remove(&entry);
            let known = &self.pods[&entry.1];
            known.join(&known.pod.whole.load(), &mut self.nodes);
        }
    }

    /// Applies a namespace event.
    pub(crate) fn namespace_changed(&mut self, change: &Change<Namespace>) {
        let Some(name) = change.latest().map(|namespace| namespace.name_any()) else { return };
        let namespaces = Arc::make_mut(&mut self.namespaces);
        match &change.new {
            Some(namespace) => namespaces.insert(name, namespace.clone()),
            None => namespaces.remove(&name),
        };
    }

    /// Sets or clears the assumed placement of a pending pod.
    pub(crate) fn assume(&mut self, pod: &Pod, assumed: Option<Assumed>) {
        let Some(known) = self.pods.get_mut(&ObjectKey::of(pod)) else { return };
        let latest = known.pod.whole.load();
        if is_waiting(&latest) && latest.metadata.uid == pod.metadata.uid {
            known.leave(&latest, &mut self.nodes);
            if matches!(assumed, Some(Assumed::Bound(_))) {
                self.tried.remove(&ObjectKey::of(pod));
                self.parked.remove(&ObjectKey::of(pod));
            }
            known.assumed = assumed;
            known.join(&latest, &mut self.nodes);
        }
    }

    /// Starts a scheduling attempt: returns the pod and a snapshot of the cluster, and keeps the pod for
    /// [`SchedulerCache::unpark`]. Returns `None` if the pod is not pending.
    pub(crate) fn attempt(&mut self, key: &ObjectKey) -> Option<(Arc<Pod>, ClusterView)> {
        let known = self.pods.get(key)?;
        let pod = known.pod.whole.load();
        if !is_waiting(&pod) {
            return None;
        }
        let reserved = match &known.assumed {
            Some(Assumed::Bound(_)) => return None,
            Some(Assumed::Reserved(node)) => Some(node),
            None => None,
        };
        let mut view = self.view();
        // The pod's own reservation must not count against it.
        if let Some(node) = reserved.and_then(|name| Arc::make_mut(&mut view.nodes).get_mut(name)) {
            Arc::make_mut(node).remove(&pod);
        }
        let attempts =
            self.tried.entry(key.clone()).or_insert_with(|| Attempts { count: 0, since: Instant::now() });
        attempts.count = attempts.count.saturating_add(1);
        self.parked.insert(key.clone());
        Some((pod, view))
    }

    /// Returns a pod's attempts, which are forgotten once it is assumed to be bound.
    pub(crate) fn attempts(&self, key: &ObjectKey) -> Option<Attempts> {
        self.tried.get(key).copied()
    }

    /// Returns the pending pods that have had an attempt and that `may_fit_now` selects, which the caller must requeue.
    /// Each is returned once per attempt. Otherwise deleting many pending pods would cost the square of their number.
    pub(crate) fn unpark(&mut self, may_fit_now: fn(&CachedPod) -> bool) -> Vec<Arc<PodInfo>> {
        let mut selected = Vec::new();
        self.parked.retain(|key| {
            if !self.tried.contains_key(key) {
                return false;
            }
            let Some(known) = self.pods.get(key) else { return false };
            let is_selected = may_fit_now(known);
            if is_selected {
                selected.push(known.pod.clone());
            }
            !is_selected
        });
        selected
    }

    /// Returns a snapshot. Drop it before the cache changes, or the change copies the map of all nodes.
    fn view(&self) -> ClusterView {
        ClusterView {
            nodes: self.nodes.by_name.clone(),
            with_affinity: self.nodes.with_affinity.clone(),
            namespaces: self.namespaces.clone(),
            volumes: VolumeView::default(),
            devices: None,
        }
    }
}

impl CachedPod {
    /// Returns the node to which the pod is bound or assumed.
    fn placed_on<'a>(&'a self, pod: &'a Pod) -> Option<&'a str> {
        let assumed = self.assumed.as_ref().map(|assumed| match assumed {
            Assumed::Bound(node) | Assumed::Reserved(node) => node.as_str(),
        });
        node_name(pod).or(assumed)
    }

    /// Returns the node that accounts for the pod, including a nominated node.
    fn node<'a>(&'a self, pod: &'a Pod) -> Option<&'a str> {
        self.placed_on(pod).or_else(|| nominated_node(pod))
    }

    /// Adds the pod to its node. `pod` is its decoded form, which the node does not keep.
    fn join(&self, pod: &Arc<Pod>, nodes: &mut Nodes) {
        let Some(name) = self.node(pod) else { return };
        let add = |node: &mut NodeView| match self.placed_on(pod) {
            Some(_) => node.place_as(self.pod.clone(), pod.clone()),
            None => node.nominate(Arc::clone(&self.pod.whole)),
        };
        if !nodes.change(name, add) {
            nodes.unknown.insert((name.to_owned(), self.pod.key.clone()));
        }
    }

    fn leave(&self, pod: &Pod, nodes: &mut Nodes) {
        if let Some(name) = self.node(pod)
            && !nodes.change(name, |node| node.remove(pod))
        {
            nodes.unknown.remove(&(name.to_owned(), self.pod.key.clone()));
        }
    }
}

#[cfg(test)]
impl ClusterView {
    /// Builds a snapshot from nodes and pods.
    pub(crate) fn of(nodes: Vec<Arc<Node>>, pods: Vec<Arc<Pod>>) -> ClusterView {
        let mut cluster = SchedulerCache::default();
        for node in nodes {
            cluster.node_changed(&Change { old: None, new: Some(node) });
        }
        for pod in pods {
            cluster.pod_changed(&Change { old: None, new: Some(pod) });
        }
        cluster.view()
    }
}

#[cfg(test)]
mod tests;
