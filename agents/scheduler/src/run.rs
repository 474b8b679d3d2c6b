//! The loop: takes Pods from the queue, decides, binds, and says why when it cannot.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use client::informer::Kind;
use client::k8s_openapi::api::core::v1::{
    Namespace, Node, ObjectReference, PersistentVolume, PersistentVolumeClaim, Pod,
};
use client::k8s_openapi::api::policy::v1::PodDisruptionBudget;
use client::k8s_openapi::api::storage::v1::StorageClass;
use client::kube::api::{Api, DeleteParams, Patch, PatchParams};
use client::kube::{self, Client, ResourceExt};
use client::volume_claims::{SELECTED_NODE, annotation, claim_names, is_bound, volume_name};
use client::{
    Change, EventQueue, HeldLease, Informer, Informers, ObjectKey, Recorder, Workqueue, catch_panic,
    event_queue, while_held,
};
use http::Request;
use jiff::Timestamp;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::changes::{Leading, Queue, Queued, Slot, lock, telling};
use crate::cluster::Assumed;
use crate::decide::{Unschedulable, schedule};
use crate::preempt::{PREEMPTED, Preemption, Refusal, preemption};
use crate::view::{ClusterView, NAME, nominated_node, priority};
use crate::volumes::VolumeView;

const CACHE_POLL: Duration = Duration::from_millis(20);
/// So many objects are taken in before others get their turn: a few milliseconds. The store shares its threads with the
/// scheduler, and whoever tells of a change waits on one of them.
const TAKEN_IN_AT_ONCE: usize = 256;
/// An unschedulable Pod is looked at again when the cluster changes, and at least this often.
const UNSCHEDULABLE_AGAIN: Duration = Duration::from_secs(30);
/// How long it is left alone though the cluster changes, from its first refusal on doubling, as upstream: many that
/// fit nowhere must not keep those waiting that do.
const HELD_BACK_MIN: Duration = Duration::from_secs(1);
const HELD_BACK_MAX: Duration = Duration::from_secs(10);
/// An event says the same of a Pod again only once in this time: of hundreds that fit nowhere, each is tried again every
/// few seconds.
const SAID_AGAIN: Duration = Duration::from_secs(30);
/// A Pod whose volumes are being made is looked at again when its claims change, and at least this often.
const VOLUMES_AGAIN: Duration = Duration::from_secs(5);

/// What the scheduler needs of its master.
pub struct SchedulerConfig {
    /// The caches, warm on every master.
    pub informers: Arc<Informers>,
    /// Makes a client whose writes carry the term.
    pub client: Arc<dyn Fn(HeldLease) -> Client + Send + Sync>,
    /// Whether the leader lease is held here.
    pub lease: watch::Receiver<Option<HeldLease>>,
}

#[derive(Clone)]
struct Caches {
    nodes: Informer<Node>,
    pods: Informer<Pod>,
    namespaces: Informer<Namespace>,
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
    classes: Informer<StorageClass>,
    budgets: Informer<PodDisruptionBudget>,
}

/// Runs until the sender of the lease is gone.
pub async fn run(config: SchedulerConfig) {
    let caches = Caches {
        nodes: config.informers.of(),
        pods: config.informers.of(),
        namespaces: config.informers.of(),
        claims: config.informers.of(),
        volumes: config.informers.of(),
        classes: config.informers.of(),
        budgets: config.informers.of(),
    };
    let slot = Slot::default();
    caches.nodes.on_change(telling(slot.clone(), Leading::node_changed));
    caches.namespaces.on_change(telling(slot.clone(), Leading::namespace_changed));
    caches.pods.on_change(telling(slot.clone(), Leading::pod_changed));
    caches.claims.on_change(telling(slot.clone(), Leading::claim_changed));
    caches.volumes.on_change(telling(slot.clone(), Leading::volume_changed));
    let client = config.client;
    while_held(config.lease, move |held| lead(caches.clone(), slot.clone(), client(held), held)).await;
}

impl Caches {
    /// Begins to keep what the scheduler has to know, with all that is there now.
    async fn follow(&self, slot: &Slot, queue: Queue) -> Arc<Mutex<Leading>> {
        let leading = Arc::new(Mutex::new(Leading::new(queue)));
        *lock(slot) = Arc::downgrade(&leading);
        take_in(&leading, &self.nodes, Leading::node_changed).await;
        take_in(&leading, &self.namespaces, Leading::namespace_changed).await;
        take_in(&leading, &self.pods, Leading::pod_changed).await;
        leading
    }

    /// What the Pod's volumes depend on.
    fn volumes_of(&self, pod: &Pod) -> VolumeView {
        let namespace = pod.namespace().unwrap_or_default();
        let keys = claim_names(pod).into_iter().map(|name| ObjectKey::new(&namespace, name));
        let claims = keys.filter_map(|key| Some((key.clone(), self.claims.get(&key)?)));
        let mut view = VolumeView { claims: claims.collect(), ..VolumeView::default() };
        if view.claims.values().all(|claim| is_bound(claim)) {
            let bound = view.claims.values().map(|claim| ObjectKey::new("", volume_name(claim)));
            view.volumes = bound.filter_map(|key| self.volumes.get(&key)).collect();
        } else {
            view.volumes = self.volumes.list();
            view.classes = self.classes.list().into_iter().map(|class| (class.name_any(), class)).collect();
        }
        view
    }
}

/// Takes in what a cache holds, while changes of it are told already. Each object is as the cache has it when it is
/// taken in, so that nothing newer can have been told of it.
async fn take_in<K: Kind>(leading: &Mutex<Leading>, cache: &Informer<K>, tell: fn(&mut Leading, &Change<K>)) {
    let keys: Vec<ObjectKey> = cache.list().iter().map(|object| ObjectKey::of(object.as_ref())).collect();
    for keys in keys.chunks(TAKEN_IN_AT_ONCE) {
        {
            let mut leading = lock(leading);
            for object in keys.iter().filter_map(|key| cache.get(key)) {
                tell(&mut leading, &Change { old: None, new: Some(object) });
            }
        }
        tokio::task::yield_now().await;
    }
}

async fn lead(caches: Caches, slot: Slot, client: Client, held: HeldLease) {
    let reached = |caches: &Caches| {
        let since = held.since_resource_version.max(1);
        caches.nodes.synced_version() >= since
            && caches.pods.synced_version() >= since
            && caches.namespaces.synced_version() >= since
            && caches.claims.synced_version() >= since
            && caches.volumes.synced_version() >= since
            && caches.classes.synced_version() >= since
            && caches.budgets.synced_version() >= since
    };
    while !reached(&caches) {
        tokio::time::sleep(CACHE_POLL).await;
    }
    let queue = Arc::new(Workqueue::<Queued>::by_priority(UNSCHEDULABLE_AGAIN, |queued| queued.priority));
    let leading = caches.follow(&slot, queue.clone()).await;
    // Nobody waits for a node because an event about another Pod is being written.
    let (events, writer) = event_queue::channel(Recorder::new(client.clone(), NAME, ""));
    let mut beside = JoinSet::new();
    beside.spawn(writer.run());
    let mut turn = Turn {
        caches,
        leading,
        queue: queue.clone(),
        client,
        events,
        said: Said::since(Instant::now()),
        count: 0,
    };
    loop {
        let taken = queue.take().await;
        if catch_panic(turn.schedule_one(taken.key())).await.is_err() {
            tracing::error!(pod = %taken.key().key, "scheduling panicked, will try again");
            queue.back_off(taken.key(), HELD_BACK_MIN, HELD_BACK_MAX);
            queue.add_after(taken.key().clone(), UNSCHEDULABLE_AGAIN);
        }
        taken.finish();
    }
}

struct Turn {
    caches: Caches,
    leading: Arc<Mutex<Leading>>,
    queue: Queue,
    client: Client,
    events: EventQueue,
    said: Said,
    count: u64,
}

/// The Pods of which an event has lately said why they wait.
struct Said {
    since: Instant,
    pods: BTreeSet<ObjectKey>,
}

impl Said {
    fn since(since: Instant) -> Said {
        Said { since, pods: BTreeSet::new() }
    }

    /// Notes a Pod; whether nothing was said of it lately.
    fn note(&mut self, pod: &Pod, now: Instant) -> bool {
        if now - self.since >= SAID_AGAIN {
            *self = Said::since(now);
        }
        self.pods.insert(ObjectKey::of(pod))
    }
}

impl Turn {
    async fn schedule_one(&mut self, queued: &Queued) {
        let key = &queued.key;
        let Some((pod, view)) = self.attempt(queued) else {
            self.queue.forget(queued);
            return;
        };
        self.count = self.count.wrapping_add(1);
        match schedule(&pod, &view, self.count) {
            Ok(node) if !view.volumes.to_bind(&pod).is_empty() => {
                if self.choose_node(&view.volumes.to_bind(&pod), &node).await {
                    // It can go nowhere else afterwards: without its room it would wait for ever.
                    self.assume(&pod, Some(Assumed::Promised(node)));
                }
                // The Pod is looked at again when its claims change.
                self.queue.add_after(queued.clone(), VOLUMES_AGAIN);
            }
            Ok(node) => match self.bind(&pod, &node).await {
                Ok(()) => {
                    self.assume(&pod, Some(Assumed::Bound(node.clone())));
                    self.queue.forget(queued);
                    let message = format!("Successfully assigned {key} to {node}");
                    self.events.normal(reference(&pod), "Scheduled", message);
                }
                Err(error) => {
                    tracing::warn!(pod = %key, node, %error, "binding failed");
                    self.queue.retry(queued.clone());
                }
            },
            Err(why) => {
                self.assume(&pod, None);
                self.refuse(&pod, &view, &why).await;
                self.queue.back_off(queued, HELD_BACK_MIN, HELD_BACK_MAX);
                self.queue.add_after(queued.clone(), UNSCHEDULABLE_AGAIN);
            }
        }
    }

    /// Makes room for a Pod that fits nowhere, if others may be evicted for it, and says why it waits.
    async fn refuse(&mut self, pod: &Pod, view: &ClusterView, why: &Unschedulable) {
        let mut message = why.to_string();
        let nominated = match preemption(pod, view, why, &self.caches.budgets.list()) {
            Ok(preemption) => {
                self.preempt(pod, &preemption).await;
                Some(preemption.node)
            }
            Err(refusal) => {
                if !why.misfits.is_empty() {
                    message += &format!(" preemption: {refusal}");
                }
                // Room that is still being made for the Pod stays its own.
                let kept = nominated_node(pod).filter(|_| matches!(refusal, Refusal::NotEligible(_)));
                kept.map(str::to_owned)
            }
        };
        self.mark_unschedulable(pod, &message, nominated.as_deref()).await;
        if self.said.note(pod, Instant::now()) || !says(pod, &message) {
            self.events.warning(reference(pod), "FailedScheduling", message);
        }
    }

    /// The Pod that is queued, and the cluster as it finds it; `None` if it needs no node any more.
    fn attempt(&self, queued: &Queued) -> Option<(Arc<Pod>, ClusterView)> {
        let (pod, mut view) = lock(&self.leading).cluster.attempt(&queued.key)?;
        // With another priority, it is in the queue once more.
        if priority(&pod) != queued.priority {
            return None;
        }
        view.volumes = self.caches.volumes_of(&pod);
        Some((pod, view))
    }

    /// Says where a Pod goes, until the cache shows it.
    fn assume(&self, pod: &Pod, assumed: Option<Assumed>) {
        lock(&self.leading).cluster.assume(pod, assumed);
    }

    /// Says on claims which node their volumes have to be on. Answers whether all of them say so now.
    async fn choose_node(&self, claims: &[Arc<PersistentVolumeClaim>], node: &str) -> bool {
        let mut is_chosen = true;
        for claim in claims.iter().filter(|claim| annotation(claim, SELECTED_NODE) != Some(node)) {
            let (namespace, name) = (claim.namespace().unwrap_or_default(), claim.name_any());
            let api: Api<PersistentVolumeClaim> = Api::namespaced(self.client.clone(), &namespace);
            let chosen = json!({"metadata": {
                "uid": claim.uid(), "resourceVersion": claim.resource_version(),
                "annotations": {SELECTED_NODE: node},
            }});
            if let Err(error) = api.patch(&name, &PatchParams::default(), &Patch::Merge(chosen)).await {
                tracing::debug!(claim = name, node, %error, "the node was not chosen for the claim");
                is_chosen = false;
            }
        }
        is_chosen
    }

    async fn bind(&self, pod: &Pod, node: &str) -> Result<(), kube::Error> {
        let (namespace, name) = (pod.namespace().unwrap_or_default(), pod.name_any());
        let binding = json!({
            "apiVersion": "v1",
            "kind": "Binding",
            "metadata": {"name": name, "namespace": namespace, "uid": pod.uid()},
            "target": {"apiVersion": "v1", "kind": "Node", "name": node},
        });
        let request = Request::post(format!("/api/v1/namespaces/{namespace}/pods/{name}/binding"))
            .header("content-type", "application/json")
            .body(binding.to_string().into_bytes())
            .map_err(kube::Error::HttpError)?;
        self.client.request::<Value>(request).await.map(|_| ())
    }

    async fn preempt(&self, pod: &Pod, preemption: &Preemption) {
        let message =
            format!("Preempted by pod {} on node {}", pod.uid().unwrap_or_default(), preemption.node);
        let victims = preemption.victims.iter();
        for victim in victims.filter(|victim| victim.metadata.deletion_timestamp.is_none()) {
            match self.evict(victim).await {
                Ok(()) => self.events.normal(reference(victim), "Preempted", message.as_str()),
                Err(kube::Error::Api(answer)) if answer.code == 404 => {}
                Err(error) => {
                    tracing::warn!(victim = victim.name_any(), %error, "preempting failed");
                    self.queue.retry(Queued::of(pod));
                }
            }
        }
        for other in &preemption.displaced {
            if let Err(error) = self.patch_status(other, json!({"nominatedNodeName": null})).await {
                tracing::debug!(pod = other.name_any(), %error, "the nomination was not taken back");
            }
            self.queue.add(Queued::of(other));
        }
    }

    async fn evict(&self, victim: &Pod) -> Result<(), kube::Error> {
        let condition = json!({"conditions": [{
            "type": "DisruptionTarget", "status": "True", "reason": PREEMPTED,
            "message": format!("{NAME}: preempting to accommodate a higher priority pod"),
            "lastTransitionTime": now_seconds(),
        }]});
        self.patch_status(victim, condition).await?;
        let api: Api<Pod> = Api::namespaced(self.client.clone(), &victim.namespace().unwrap_or_default());
        api.delete(&victim.name_any(), &DeleteParams::default()).await.map(|_| ())
    }

    async fn patch_status(&self, pod: &Pod, status: Value) -> Result<Pod, kube::Error> {
        let api: Api<Pod> = Api::namespaced(self.client.clone(), &pod.namespace().unwrap_or_default());
        let patch = Patch::Strategic(json!({ "status": status }));
        api.patch_status(&pod.name_any(), &PatchParams::default(), &patch).await
    }

    /// Notes in the Pod's status why it waits, and where room is made for it, if that is news.
    async fn mark_unschedulable(&self, pod: &Pod, message: &str, nominated: Option<&str>) {
        let mut news = json!({});
        if !says(pod, message) {
            news["conditions"] = json!([{
                "type": "PodScheduled", "status": "False", "reason": "Unschedulable",
                "message": message, "lastTransitionTime": now_seconds(),
            }]);
        }
        if nominated != nominated_node(pod) {
            news["nominatedNodeName"] = json!(nominated);
        }
        if news == json!({}) {
            return;
        }
        match self.patch_status(pod, news).await {
            // The next Pod must not take the room: the cache has to show first whose it is.
            Ok(written) if nominated.is_some() => {
                let version = written.resource_version().and_then(|version| version.parse().ok());
                self.caches.pods.wait_for_version(version.unwrap_or(0)).await;
            }
            Ok(_) => {}
            Err(error) => tracing::debug!(pod = pod.name_any(), %error, "the reason was not noted"),
        }
    }
}

/// Whether a Pod's status gives this reason for why it waits.
fn says(pod: &Pod, why: &str) -> bool {
    let conditions = pod.status.as_ref().and_then(|status| status.conditions.as_ref());
    let there = conditions.into_iter().flatten().find(|condition| condition.type_ == "PodScheduled");
    there.is_some_and(|there| there.message.as_deref() == Some(why))
}

/// What an event about a Pod refers to.
fn reference(pod: &Pod) -> ObjectReference {
    ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("Pod".to_owned()),
        name: pod.metadata.name.clone(),
        namespace: pod.metadata.namespace.clone(),
        uid: pod.metadata.uid.clone(),
        resource_version: pod.metadata.resource_version.clone(),
        field_path: None,
    }
}

/// The time as the API writes it, to the second.
fn now_seconds() -> String {
    Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn why_a_pod_waits_is_said_once_in_a_while() {
        let [one, other] = ["one", "other"].map(|name| {
            let mut pod = Pod::default();
            pod.metadata.name = Some(name.to_owned());
            pod
        });
        let begun = Instant::now();
        let mut said = Said::since(begun);
        assert!(said.note(&one, begun));
        assert!(!said.note(&one, begun + SAID_AGAIN / 2));
        assert!(said.note(&other, begun + SAID_AGAIN / 2));
        assert!(said.note(&one, begun + SAID_AGAIN));
    }
}
