//! What a change means for the scheduler while it leads: what it knows of the cluster, and which Pods it is to look
//! at. Where the leader lease is not held nothing is kept, and a change costs nothing.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use client::k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod};
use client::kube::ResourceExt;
use client::pod_resources::effective_requests;
use client::{Change, ObjectKey, Workqueue};

use crate::cluster::Cluster;
use crate::view::{is_finished, is_waiting, node_name, priority};

/// Changes come in bursts: Pods that waited are looked at again this long after the first of them.
const CHANGE_PAUSE: Duration = Duration::from_millis(100);

/// A Pod in the queue.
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

/// What the scheduler keeps for as long as it leads.
pub(crate) struct Leading {
    pub(crate) cluster: Cluster,
    queue: Queue,
}

/// Where those that hear of changes find it, unless it is gone with the leader lease.
pub(crate) type Slot = Arc<Mutex<Weak<Mutex<Leading>>>>;

/// Locks what the scheduler and those that hear of changes share. Nothing panics half-way through a change.
pub(crate) fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Tells whoever leads, if it is here, of a change.
pub(crate) fn telling<K: 'static>(
    slot: Slot,
    tell: fn(&mut Leading, &Change<K>),
) -> impl Fn(&Change<K>) + Send + Sync + 'static {
    move |change: &Change<K>| {
        let leading = lock(&slot).upgrade();
        if let Some(leading) = leading {
            tell(&mut lock(&leading), change);
        }
    }
}

impl Leading {
    /// Nothing is known yet, and nothing queued.
    pub(crate) fn new(queue: Queue) -> Leading {
        Leading { cluster: Cluster::default(), queue }
    }

    pub(crate) fn pod_changed(&mut self, change: &Change<Pod>) {
        self.cluster.pod_changed(change);
        if let (Some(old), Some(new)) = (&change.old, &change.new)
            && old.metadata.uid != new.metadata.uid
        {
            // One went, and another came under its name, while nobody looked.
            self.queue_concerned(&Change { old: change.old.clone(), new: None });
            self.queue_concerned(&Change { old: None, new: change.new.clone() });
        } else {
            self.queue_concerned(change);
        }
    }

    /// New Pods are queued; a change that may let others fit queues those that wait.
    fn queue_concerned(&self, change: &Change<Pod>) {
        match concerned(change) {
            Concerned::Itself => change.new.iter().for_each(|pod| self.queue.add(Queued::of(pod))),
            Concerned::AllWaiting => self.retry(|_| true),
            Concerned::MindingOthers => self.retry(minds_others),
            Concerned::Nobody => {}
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

    pub(crate) fn claim_changed(&mut self, _: &Change<PersistentVolumeClaim>) {
        self.retry(|_| true);
    }

    pub(crate) fn volume_changed(&mut self, change: &Change<PersistentVolume>) {
        // That it was bound is seen at the claim.
        if change.old.is_none() {
            self.retry(|_| true);
        }
    }

    /// Queues the Pods that wait though a node was looked for: all others that wait are in the queue.
    fn retry(&self, may_fit_now: fn(&Pod) -> bool) {
        for pod in self.cluster.tried().filter(|pod| may_fit_now(pod)) {
            self.queue.add_after(Queued::of(pod), CHANGE_PAUSE);
        }
    }
}

/// Which Pods that wait for a node are to be looked at when a Pod changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Concerned {
    /// The Pod itself: it is new, or asks for something else.
    Itself,
    /// All: a Pod ended, went away or takes less.
    AllWaiting,
    /// Those that want to be near others, far from them or evenly spread: a Pod came to its node, or has other
    /// labels there.
    MindingOthers,
    /// None.
    Nobody,
}

fn concerned(change: &Change<Pod>) -> Concerned {
    let Some(pod) = &change.new else { return Concerned::AllWaiting };
    let old = change.old.as_deref();
    if is_waiting(pod) && old.is_none_or(|old| old.spec != pod.spec) {
        Concerned::Itself
    } else if is_finished(pod) || old.is_some_and(|old| shrank(old, pod)) {
        Concerned::AllWaiting
    } else if node_name(pod).is_some()
        && old.is_some_and(|old| node_name(old).is_none() || old.labels() != pod.labels())
    {
        Concerned::MindingOthers
    } else {
        Concerned::Nobody
    }
}

/// Whether it depends on other Pods where a Pod may go.
fn minds_others(pod: &Pod) -> bool {
    let Some(spec) = &pod.spec else { return false };
    let affinity = spec.affinity.as_ref();
    affinity.is_some_and(|affinity| affinity.pod_affinity.is_some() || affinity.pod_anti_affinity.is_some())
        || spec.topology_spread_constraints.is_some()
}

/// Whether a Pod takes less than before, as after a resize.
fn shrank(old: &Pod, new: &Pod) -> bool {
    let now = effective_requests(new);
    effective_requests(old).iter().any(|(name, before)| now.get(name).is_none_or(|now| now < before))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(node: &str, app: &str, phase: &str) -> Arc<Pod> {
        let pod = json!({
            "metadata": {"name": "p", "labels": {"app": app}},
            "spec": {"nodeName": node, "containers": []}, "status": {"phase": phase},
        });
        Arc::new(serde_json::from_value(pod).expect("a Pod"))
    }

    #[test]
    fn a_change_of_a_pod_concerns_those_whom_it_may_help() {
        let check = |old: Option<Arc<Pod>>, new: Option<Arc<Pod>>, expected: Concerned| {
            let change = Change { old, new };
            assert_eq!(concerned(&change), expected, "{change:?}");
        };
        let (waits, runs) = (pod("", "a", "Pending"), pod("n", "a", "Running"));
        check(None, Some(waits.clone()), Concerned::Itself);
        check(Some(waits.clone()), Some(waits.clone()), Concerned::Nobody);
        check(Some(waits), Some(pod("n", "a", "Pending")), Concerned::MindingOthers);
        check(Some(pod("n", "a", "Pending")), Some(runs.clone()), Concerned::Nobody);
        check(Some(runs.clone()), Some(pod("n", "b", "Running")), Concerned::MindingOthers);
        check(Some(runs.clone()), Some(pod("n", "a", "Succeeded")), Concerned::AllWaiting);
        check(Some(runs), None, Concerned::AllWaiting);
    }

    #[test]
    fn who_minds_others_says_so() {
        let check = |spec: Value, expected: bool| {
            let pod = json!({"spec": spec});
            let pod: Pod = serde_json::from_value(pod).expect("a Pod");
            assert_eq!(minds_others(&pod), expected, "{pod:?}");
        };
        check(json!({"containers": []}), false);
        check(json!({"containers": [], "affinity": {"nodeAffinity": {}}}), false);
        check(json!({"containers": [], "affinity": {"podAffinity": {}}}), true);
        let spread = json!([{"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule"}]);
        check(json!({"containers": [], "topologySpreadConstraints": spread}), true);
    }

    /// A Pod that waits if it has no node.
    fn named(name: &str, uid: &str, node: &str) -> Option<Arc<Pod>> {
        let pod = json!({
            "metadata": {"name": name, "namespace": "ns", "uid": uid}, "spec": {"nodeName": node, "containers": []},
        });
        Some(Arc::new(serde_json::from_value(pod).expect("a Pod")))
    }

    #[test]
    fn where_nobody_leads_a_change_is_of_no_consequence() {
        let (slot, queue) = (Slot::default(), Queue::default());
        let tell = telling(slot.clone(), Leading::pod_changed);
        let check = |name: &str, expected: usize| {
            tell(&Change { old: None, new: named(name, name, "") });
            assert_eq!(queue.ready_len(), expected, "{name}");
        };
        check("before", 0);
        let leading = Arc::new(Mutex::new(Leading::new(queue.clone())));
        *lock(&slot) = Arc::downgrade(&leading);
        check("meanwhile", 1);
        drop(leading);
        check("afterwards", 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_pod_that_came_under_the_name_of_another_is_queued_and_who_waited_for_its_room() {
        let queue = Queue::default();
        let mut leading = Leading::new(queue.clone());
        for pod in [named("there", "1", "n"), named("waits", "2", "")] {
            leading.pod_changed(&Change { old: None, new: pod });
        }
        queue.take().await.finish();
        assert!(leading.cluster.attempt(&ObjectKey::new("ns", "waits")).is_some());
        leading.pod_changed(&Change { old: named("there", "1", "n"), new: named("there", "3", "") });
        for expected in ["there", "waits"] {
            let taken = queue.take().await;
            assert_eq!(taken.key().key.name, expected);
            taken.finish();
        }
    }
}
