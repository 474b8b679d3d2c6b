//! Informer event handlers that update the scheduler cache and requeue pods. They do nothing on a master that
//! does not hold the leader lease. The upstream counterpart is `pkg/scheduler/eventhandlers.go`.

use std::sync::{Arc, Weak};
use std::time::Duration;

use client::informer::{DynamicInformer, Kind};
use client::k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, Pod};
use client::kube::ResourceExt;
use client::pod_resources::effective_requests;
use client::{Change, Informer, Informers, ObjectKey, Workqueue};
use component_base::Backoff;
use parking_lot::Mutex;

use crate::cache::{CachedPod, SchedulerCache};
use crate::snapshot::{is_finished, is_waiting, node_name, priority};

/// Delay before unschedulable pods are retried after a cluster change, which coalesces bursts of events.
const REQUEUE_DELAY: Duration = Duration::from_millis(100);
/// The delays after failed bindings. A full store fails those of all pods, and each retry runs the whole algorithm.
const BINDING_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(10));

/// An entry in the scheduling queue.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Queued {
    pub(crate) key: ObjectKey,
    pub(crate) priority: i32,
}

impl Queued {
    pub(crate) fn of(pod: &Pod) -> Queued {
        Queued { key: ObjectKey::of(pod), priority: priority(pod) }
    }
}

pub(crate) type Queue = Arc<Workqueue<Queued>>;

/// The scheduler state that exists only while this master holds the leader lease.
pub(crate) struct LeaderState {
    pub(crate) cluster: SchedulerCache,
    queue: Queue,
}

/// The event handlers' reference to that state, which dangles while the lease is not held.
pub(crate) type Slot = Arc<Mutex<Weak<Mutex<LeaderState>>>>;

/// Returns an event handler that calls `handle` if this master holds the lease.
fn handler<K: 'static>(
    slot: Slot,
    handle: fn(&mut LeaderState, &Change<K>),
) -> impl Fn(&Change<K>) + Send + Sync + 'static {
    move |change: &Change<K>| {
        let state = slot.lock().upgrade();
        if let Some(state) = state {
            handle(&mut state.lock(), change);
        }
    }
}

/// Provides the informers that the scheduler reads, so that a new leader can wait for all of them.
pub(crate) struct Sources {
    informers: Arc<Informers>,
    pub(crate) slot: Slot,
    used: Vec<DynamicInformer>,
}

impl Sources {
    pub(crate) fn new(informers: Arc<Informers>) -> Sources {
        Sources { informers, slot: Slot::default(), used: Vec::new() }
    }

    /// Returns the informer of a kind, whose changes go to `handle`.
    pub(crate) fn watch<K: Kind>(&mut self, handle: fn(&mut LeaderState, &Change<K>)) -> Informer<K> {
        let informer = self.informers.of();
        informer.on_change(handler(self.slot.clone(), handle));
        self.used.push(informer.to_dynamic());
        informer
    }

    pub(crate) fn have_reached(&self, resource_version: u64) -> bool {
        self.used.iter().all(|informer| informer.synced_version() >= resource_version)
    }
}

impl LeaderState {
    /// Creates the state with an empty cache.
    pub(crate) fn new(queue: Queue) -> LeaderState {
        LeaderState { cluster: SchedulerCache::default(), queue }
    }

    pub(crate) fn pod_changed(&mut self, change: &Change<Pod>) {
        self.cluster.pod_changed(change);
        if let (Some(old), Some(new)) = (&change.old, &change.new)
            && old.metadata.uid != new.metadata.uid
        {
            // A relist revealed that the pod was deleted and recreated under the same name.
            self.requeue_affected(&Change { old: change.old.clone(), new: None });
            self.requeue_affected(&Change { old: None, new: change.new.clone() });
        } else {
            self.requeue_affected(change);
        }
    }

    /// Queues a new pod, or the unschedulable pods that this change may help.
    fn requeue_affected(&mut self, change: &Change<Pod>) {
        match affected(change) {
            Requeue::Itself => change.new.iter().for_each(|pod| self.queue.add(Queued::of(pod))),
            Requeue::AllWaiting => self.retry(|_| true),
            Requeue::DependentPods => self.retry(|cached| cached.depends_on_other_pods),
            Requeue::None => {}
        }
    }

    pub(crate) fn node_changed(&mut self, change: &Change<Node>) {
        self.cluster.node_changed(change);
        let relevant = |node: &Arc<Node>| {
            let status = node.status.as_ref();
            (node.spec.clone(), node.labels().clone(), status.and_then(|status| status.allocatable.clone()))
        };
        if change.old.as_ref().map(relevant) != change.new.as_ref().map(relevant) {
            self.retry(|_| true);
        }
    }

    pub(crate) fn namespace_changed(&mut self, change: &Change<Namespace>) {
        self.cluster.namespace_changed(change);
    }

    /// Handles a change to a claim, or to an object that limits where claims can be used.
    pub(crate) fn storage_changed<K>(&mut self, _: &Change<K>) {
        self.retry(|cached| cached.pod.has_claims);
    }

    /// Handles a change to an object of `resource.k8s.io`.
    pub(crate) fn devices_changed<K>(&mut self, _: &Change<K>) {
        self.retry(|cached| cached.may_need_devices);
    }

    pub(crate) fn volume_changed(&mut self, change: &Change<PersistentVolume>) {
        // Binding shows up as a change to the claim, so only new and available volumes matter.
        let phase = change.new.as_ref().and_then(|volume| volume.status.as_ref()?.phase.as_deref());
        if change.old.is_none() || phase == Some("Available") {
            self.retry(|_| true);
        }
    }

    /// Releases the capacity that was assumed for a pod whose binding failed, and retries the pod.
    pub(crate) fn binding_failed(&mut self, pod: &Pod) {
        self.cluster.assume(pod, None);
        self.queue.retry_with(Queued::of(pod), BINDING_BACKOFF);
        self.retry(|_| true);
    }

    /// Requeues the unschedulable pods selected by `may_fit_now`. All other pending pods are already queued.
    fn retry(&mut self, may_fit_now: fn(&CachedPod) -> bool) {
        for pod in self.cluster.unpark(may_fit_now) {
            self.queue.add_after(Queued { key: pod.key.clone(), priority: pod.priority }, REQUEUE_DELAY);
        }
    }
}

/// The pending pods to queue after a pod changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Requeue {
    /// The pod itself, because it is new, its spec changed or its ResourceClaims were created.
    Itself,
    /// All unschedulable pods, because a pod finished, was deleted or shrank.
    AllWaiting,
    /// Unschedulable pods with inter-pod affinity or spread constraints, because a pod was bound or its
    /// labels changed.
    DependentPods,
    /// No pod.
    None,
}

fn affected(change: &Change<Pod>) -> Requeue {
    let Some(pod) = &change.new else { return Requeue::AllWaiting };
    let old = change.old.as_deref();
    let claims = |pod: &Pod| pod.status.as_ref()?.resource_claim_statuses.clone();
    if is_waiting(pod) && old.is_none_or(|old| old.spec != pod.spec || claims(old) != claims(pod)) {
        Requeue::Itself
    } else if is_finished(pod) || old.is_some_and(|old| shrank(old, pod)) {
        Requeue::AllWaiting
    } else if node_name(pod).is_some()
        && old.is_some_and(|old| node_name(old).is_none() || old.labels() != pod.labels())
    {
        Requeue::DependentPods
    } else {
        Requeue::None
    }
}

/// Returns whether a pod requests less of any resource than before, as after a resize.
fn shrank(old: &Pod, new: &Pod) -> bool {
    let now = effective_requests(new);
    effective_requests(old).iter().any(|(name, before)| now.get(name).is_none_or(|now| now < before))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::snapshot::depends_on_other_pods;

    fn pod(node: &str, app: &str, phase: &str) -> Arc<Pod> {
        let pod = json!({
            "metadata": {"name": "p", "labels": {"app": app}},
            "spec": {"nodeName": node, "containers": []}, "status": {"phase": phase},
        });
        Arc::new(serde_json::from_value(pod).expect("a Pod"))
    }

    #[test]
    fn pod_events_requeue_the_pods_they_may_help() {
        let check = |old: Option<Arc<Pod>>, new: Option<Arc<Pod>>, expected: Requeue| {
            let change = Change { old, new };
            assert_eq!(affected(&change), expected, "{change:?}");
        };
        let (waits, runs) = (pod("", "a", "Pending"), pod("n", "a", "Running"));
        check(None, Some(waits.clone()), Requeue::Itself);
        check(Some(waits.clone()), Some(waits.clone()), Requeue::None);
        check(Some(waits), Some(pod("n", "a", "Pending")), Requeue::DependentPods);
        check(Some(pod("n", "a", "Pending")), Some(runs.clone()), Requeue::None);
        check(Some(runs.clone()), Some(pod("n", "b", "Running")), Requeue::DependentPods);
        check(Some(runs.clone()), Some(pod("n", "a", "Succeeded")), Requeue::AllWaiting);
        check(Some(runs), None, Requeue::AllWaiting);
    }

    #[test]
    fn affinity_and_spread_depend_on_other_pods() {
        let check = |spec: Value, expected: bool| {
            let pod = json!({"spec": spec});
            let pod: Pod = serde_json::from_value(pod).expect("a Pod");
            assert_eq!(depends_on_other_pods(&pod), expected, "{pod:?}");
        };
        check(json!({"containers": []}), false);
        check(json!({"containers": [], "affinity": {"nodeAffinity": {}}}), false);
        check(json!({"containers": [], "affinity": {"podAffinity": {}}}), true);
        let spread = json!([{"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule"}]);
        check(json!({"containers": [], "topologySpreadConstraints": spread}), true);
    }

    /// Returns a pod, which is pending if `node` is empty.
    fn named(name: &str, uid: &str, node: &str) -> Option<Arc<Pod>> {
        let pod = json!({
            "metadata": {"name": name, "namespace": "ns", "uid": uid}, "spec": {"nodeName": node, "containers": []},
        });
        Some(Arc::new(serde_json::from_value(pod).expect("a Pod")))
    }

    #[test]
    fn events_are_ignored_without_the_lease() {
        let (slot, queue) = (Slot::default(), Queue::default());
        let handle = handler(slot.clone(), LeaderState::pod_changed);
        let check = |name: &str, expected: usize| {
            handle(&Change { old: None, new: named(name, name, "") });
            assert_eq!(queue.ready_len(), expected, "{name}");
        };
        check("before", 0);
        let state = Arc::new(Mutex::new(LeaderState::new(queue.clone())));
        *slot.lock() = Arc::downgrade(&state);
        check("meanwhile", 1);
        drop(state);
        check("afterwards", 1);
    }

    #[tokio::test(start_paused = true)]
    async fn failed_binding_requeues_the_pod_and_those_that_it_kept_out() {
        let queue = Queue::default();
        let mut state = LeaderState::new(queue.clone());
        for name in ["assumed", "waits"] {
            state.pod_changed(&Change { old: None, new: named(name, name, "") });
            queue.take().await.finish();
            assert!(state.cluster.attempt(&ObjectKey::new("ns", name)).is_some());
        }
        let pod = named("assumed", "assumed", "").expect("a pod");
        state.cluster.assume(&pod, Some(crate::cache::Assumed::Bound("n".to_owned())));
        state.binding_failed(&pod);
        for expected in ["assumed", "waits"] {
            let taken = queue.take().await;
            assert_eq!(taken.key().key.name, expected);
            assert!(state.cluster.attempt(&taken.key().key).is_some());
            taken.finish();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn recreated_pod_requeues_itself_and_unschedulable_pods() {
        let queue = Queue::default();
        let mut state = LeaderState::new(queue.clone());
        for pod in [named("there", "1", "n"), named("waits", "2", "")] {
            state.pod_changed(&Change { old: None, new: pod });
        }
        queue.take().await.finish();
        assert!(state.cluster.attempt(&ObjectKey::new("ns", "waits")).is_some());
        state.pod_changed(&Change { old: named("there", "1", "n"), new: named("there", "3", "") });
        for expected in ["there", "waits"] {
            let taken = queue.take().await;
            assert_eq!(taken.key().key.name, expected);
            taken.finish();
        }
    }
}
