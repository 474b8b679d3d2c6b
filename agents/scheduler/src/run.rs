//! The scheduling loop: takes pods from the queue, selects a node, and binds the pod or reports why it is
//! unschedulable.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use client::informer::Kind;
use client::k8s_openapi::api::core::v1::{Namespace, Node, ObjectReference, PersistentVolumeClaim, Pod};
use client::k8s_openapi::api::policy::v1::PodDisruptionBudget;
use client::kube::api::{Api, DeleteParams, Patch, PatchParams};
use client::kube::{self, Client, Resource, ResourceExt};
use client::resource_claims::ClaimError;
use client::volume_claims::{SELECTED_NODE, annotation};
use client::{
    Change, EventQueue, HeldLease, Informer, Informers, ObjectKey, QueueGroup, Recorder, Workqueue,
    catch_panic, event_queue, quarantine, while_held,
};
use cluster_probes::Mutant;
use component_base::Backoff;
use component_base::env;
use http::Request;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::algorithm::{Rotation, Unschedulable, schedule};
use crate::cache::Assumed;
use crate::devices::binder::{DeviceBinder, DeviceCaches, ReserveError};
use crate::devices::error::DeviceError;
use crate::devices::filter::{Readiness, may_need_devices};
use crate::event_handlers::{LeaderState, Queue, Queued, Sources};
use crate::metrics;
use crate::preemption::{NoPreemption, PREEMPTED, Preemption, preemption};
use crate::snapshot::{ClusterView, NAME, nominated_node, priority};
use crate::storage_caches::StorageCaches;

const CACHE_POLL: Duration = Duration::from_millis(20);
/// The number of objects loaded into the cache before yielding. A batch takes a few milliseconds and blocks
/// the event handlers meanwhile.
const POPULATE_BATCH: usize = 256;
/// Maximum interval between attempts for an unschedulable pod. Cluster changes trigger earlier ones.
const UNSCHEDULABLE_RETRY: Duration = Duration::from_secs(30);
/// The exponential backoff for unschedulable pods, as upstream. It keeps many such pods from starving
/// schedulable ones.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(10));
/// Minimum interval between identical `FailedScheduling` events for one pod.
const EVENT_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum interval between attempts while a pod's volumes or devices are being provisioned.
const PROVISIONING_RETRY: Duration = Duration::from_secs(5);

/// Maximum number of bindings in flight. As upstream, the next pod does not wait for the previous one's write.
const BINDINGS_MAX: usize = 16;

/// The scheduler's dependencies.
pub struct SchedulerConfig {
    /// The shared informers, which run on every master.
    pub informers: Arc<Informers>,
    /// The group that the scheduling queue joins.
    pub queues: QueueGroup,
    /// Creates a client whose writes are fenced with the lease's term.
    pub client: Arc<dyn Fn(HeldLease) -> Client + Send + Sync>,
    /// The leader lease, while this master holds it.
    pub lease: watch::Receiver<Option<HeldLease>>,
}

#[derive(Clone)]
struct Caches {
    nodes: Informer<Node>,
    pods: Informer<Pod>,
    namespaces: Informer<Namespace>,
    storage: StorageCaches,
    devices: DeviceCaches,
    budgets: Informer<PodDisruptionBudget>,
    sources: Arc<Sources>,
}

/// Runs the scheduler until the lease sender is dropped.
pub async fn run(config: SchedulerConfig) {
    let mut sources = Sources::new(config.informers.clone());
    let pods = sources.watch(LeaderState::pod_changed);
    let caches = Caches {
        nodes: sources.watch(LeaderState::node_changed),
        pods: pods.clone(),
        namespaces: sources.watch(LeaderState::namespace_changed),
        storage: StorageCaches::new(&mut sources),
        devices: DeviceCaches::new(&mut sources, pods.clone()),
        budgets: sources.watch(|_, _| {}),
        sources: Arc::new(sources),
    };
    let lease = config.lease.clone();
    pods.add_index(&metrics::PENDING_PODS);
    let _scrape_hook = client::metrics::before_scrape(move || {
        let is_leading = lease.borrow().is_some();
        metrics::count_pending(&pods, is_leading);
    });
    let (queues, client) = (config.queues, config.client);
    while_held(config.lease, move |held| lead(caches.clone(), queues.clone(), client(held), held)).await;
}

impl Caches {
    /// Creates the leader state and populates it from the informers.
    async fn follow(&self, queue: Queue) -> Arc<Mutex<LeaderState>> {
        let state = Arc::new(Mutex::new(LeaderState::new(queue)));
        state.lock().cluster.informer = Some(self.pods.clone());
        *self.sources.slot.lock() = Arc::downgrade(&state);
        populate(&state, &self.nodes, LeaderState::node_changed).await;
        populate(&state, &self.namespaces, LeaderState::namespace_changed).await;
        if !Mutant::SchedulerSkipsBacklog.is_active() {
            populate(&state, &self.pods, LeaderState::pod_changed).await;
        }
        state
    }
}

/// Loads an informer's contents while its event handler is already active. Each object is read under the
/// state so a newer event cannot be overwritten.
async fn populate<K: Kind>(
    state: &Mutex<LeaderState>,
    cache: &Informer<K>,
    handle: fn(&mut LeaderState, &Change<K>),
) {
    for keys in cache.keys().chunks(POPULATE_BATCH) {
        {
            let mut state = state.lock();
            for object in keys.iter().filter_map(|key| cache.peek(key)) {
                handle(&mut state, &Change { old: None, new: Some(object) });
            }
        }
        tokio::task::yield_now().await;
    }
}

async fn lead(caches: Caches, queues: QueueGroup, client: Client, held: HeldLease) {
    while !caches.sources.have_reached(held.since_resource_version.max(1)) {
        tokio::time::sleep(CACHE_POLL).await;
    }
    let queue = Arc::new(Workqueue::<Queued>::by_priority(UNSCHEDULABLE_RETRY, |queued| queued.priority));
    queue.join(&queues, |queued| &queued.key);
    let state = caches.follow(queue.clone()).await;
    // Write events asynchronously so that they do not delay scheduling.
    let (events, writer) = event_queue::channel(Recorder::new(client.clone(), NAME, ""));
    let mut tasks = JoinSet::new();
    tasks.spawn(writer.run());
    let recorder = Recorder::new(client.clone(), NAME, "");
    let mut scheduler = Scheduler {
        devices: DeviceBinder::new(caches.devices.clone(), client.clone()),
        caches,
        state,
        queue: queue.clone(),
        client,
        events,
        event_limiter: EventLimiter::since(Instant::now()),
        rotation: Rotation::default(),
        bindings: JoinSet::new(),
    };
    loop {
        while scheduler.bindings.len() >= BINDINGS_MAX {
            scheduler.bindings.join_next().await;
        }
        let taken = queue.take().await;
        let key = &taken.key().key;
        let pod = scheduler.caches.pods.peek(key).map(|pod| reference(&pod));
        let guarded =
            quarantine::guard(NAME, key, pod, &recorder, Box::pin(scheduler.schedule_one(taken.key())));
        let outcome = catch_panic(guarded).await;
        if matches!(outcome, Ok(None)) {
            queue.add_after(taken.key().clone(), quarantine::RECHECK_DELAY);
        } else if outcome.is_err() {
            tracing::error!(pod = %taken.key().key, "scheduling attempt panicked; will retry");
            queue.back_off(taken.key(), BACKOFF);
            queue.add_after(taken.key().clone(), UNSCHEDULABLE_RETRY);
        }
        taken.finish();
    }
}

struct Scheduler {
    devices: DeviceBinder,
    caches: Caches,
    state: Arc<Mutex<LeaderState>>,
    queue: Queue,
    client: Client,
    events: EventQueue,
    event_limiter: EventLimiter,
    rotation: Rotation,
    /// The bindings in flight. Dropping the scheduler cancels them.
    bindings: JoinSet<()>,
}

/// Rate-limits `FailedScheduling` events per pod.
struct EventLimiter {
    since: Instant,
    pods: BTreeSet<ObjectKey>,
}

impl EventLimiter {
    fn since(since: Instant) -> EventLimiter {
        EventLimiter { since, pods: BTreeSet::new() }
    }

    /// Returns whether an event for `pod` is allowed now, and records it.
    fn allow(&mut self, pod: &Pod, now: Instant) -> bool {
        if now - self.since >= EVENT_INTERVAL {
            *self = EventLimiter::since(now);
        }
        self.pods.insert(ObjectKey::of(pod))
    }
}

impl Scheduler {
    async fn schedule_one(&mut self, queued: &Queued) {
        let Some((pod, mut view)) = self.attempt(queued) else {
            self.queue.forget(queued);
            return;
        };
        let started = Instant::now();
        let selected = if may_need_devices(&pod) {
            let Some(selected) = self.select_with_devices(&pod, &mut view).await else { return };
            selected
        } else {
            self.select(&pod, &view)
        };
        match selected {
            Ok(node) if !view.volumes.to_bind(&pod).is_empty() => {
                if self.choose_node(&view.volumes.to_bind(&pod), &node).await {
                    // The volumes tie the pod to this node, so reserve its resources or it could stay pending
                    // forever.
                    self.assume(&pod, Some(Assumed::Reserved(node)));
                }
                // A change to its claims requeues the pod sooner.
                self.queue.add_after(queued.clone(), PROVISIONING_RETRY);
            }
            Ok(node) => {
                drop(view);
                self.spawn_binding(pod, node, started);
            }
            Err(why) => {
                metrics::record_attempt("unschedulable", started.elapsed());
                self.assume(&pod, None);
                self.handle_unschedulable(&pod, &view, &why).await;
                self.queue.back_off(queued, BACKOFF);
                self.queue.add_after(queued.clone(), UNSCHEDULABLE_RETRY);
            }
        }
    }

    fn select(&mut self, pod: &Pod, view: &ClusterView) -> Result<String, Unschedulable> {
        let started = Instant::now();
        let selected = schedule(pod, view, &mut self.rotation);
        metrics::ALGORITHM_DURATION.with([]).observe(started.elapsed().as_secs_f64());
        selected
    }

    /// Selects a node and reserves the pod's devices there. Returns `None` while it is the turn of a controller or a
    /// driver, whose write requeues the pod.
    async fn select_with_devices(
        &mut self,
        pod: &Arc<Pod>,
        view: &mut ClusterView,
    ) -> Option<Result<String, Unschedulable>> {
        let devices = match Box::pin(self.devices.view_for(pod)).await {
            Ok(devices) => Arc::new(devices),
            Err(ReserveError::Device(DeviceError::Claim(ClaimError::NotCreated(_)))) => return None,
            Err(error) => return Some(Err(Unschedulable::everywhere(error.to_string(), view))),
        };
        view.devices = Some(devices.clone());
        let selected = self.select(pod, view);
        let Ok(node) = &selected else {
            if let Err(error) = self.devices.release_obstacle(&devices).await {
                tracing::warn!(pod = pod.name_any(), %error, "failed to deallocate a claim");
            }
            return Some(selected);
        };
        match Box::pin(self.devices.reserve(pod, &devices, &view.nodes[node])).await {
            Ok(Readiness::Ready) => Some(selected),
            Ok(Readiness::Waiting | Readiness::Failed) => {
                if self.event_limiter.allow(pod, Instant::now()) {
                    let message = format!("waiting for binding conditions for device on node {node}");
                    self.events.normal(reference(pod), "BindingConditionsPending", message);
                }
                self.assume(pod, Some(Assumed::Reserved(node.clone())));
                self.queue.add_after(Queued::of(pod), PROVISIONING_RETRY);
                None
            }
            Err(error) => {
                Some(Err(Unschedulable::everywhere(format!("failed to reserve devices: {error}"), view)))
            }
        }
    }

    /// Handles an unschedulable pod: tries preemption and reports the reason.
    async fn handle_unschedulable(&mut self, pod: &Pod, view: &ClusterView, why: &Unschedulable) {
        let mut message = why.to_string();
        metrics::PREEMPTION_ATTEMPTS.with([]).inc();
        let nominated = match preemption(pod, view, why, &self.caches.budgets.list()) {
            Ok(preemption) => {
                metrics::PREEMPTION_VICTIMS.with([]).observe(preemption.victims.len() as f64);
                self.preempt(pod, &preemption).await;
                Some(preemption.node)
            }
            Err(reason) => {
                if !why.failures.is_empty() {
                    message += &format!(" preemption: {reason}");
                }
                // Keep the nomination while the victims terminate.
                let kept = nominated_node(pod).filter(|_| matches!(reason, NoPreemption::NotEligible(_)));
                kept.map(str::to_owned)
            }
        };
        self.mark_unschedulable(pod, &message, nominated.as_deref()).await;
        if self.event_limiter.allow(pod, Instant::now()) || !has_message(pod, &message) {
            self.events.warning(reference(pod), "FailedScheduling", message);
        }
    }

    /// Starts a scheduling attempt; returns `None` if the pod is no longer pending.
    fn attempt(&self, queued: &Queued) -> Option<(Arc<Pod>, ClusterView)> {
        let (pod, mut view) = self.state.lock().cluster.attempt(&queued.key)?;
        // If the priority changed, the pod has a separate queue entry.
        if priority(&pod) != queued.priority {
            return None;
        }
        view.volumes = self.caches.storage.view_for(&pod);
        Some((pod, view))
    }

    /// Sets or clears the pod's assumed placement in the cache.
    fn assume(&self, pod: &Pod, assumed: Option<Assumed>) {
        self.state.lock().cluster.assume(pod, assumed);
    }

    /// Annotates the claims with the selected node, and returns whether all were annotated.
    async fn choose_node(&self, claims: &[Arc<PersistentVolumeClaim>], node: &str) -> bool {
        for claim in claims.iter().filter(|claim| annotation(claim, SELECTED_NODE) != Some(node)) {
            let (namespace, name) = (claim.namespace().unwrap_or_default(), claim.name_any());
            let api: Api<PersistentVolumeClaim> = Api::namespaced(self.client.clone(), &namespace);
            let chosen = json!({"metadata": {
                "uid": claim.uid(), "resourceVersion": claim.resource_version(),
                "annotations": {SELECTED_NODE: node},
            }});
            match api.patch(&name, &PatchParams::default(), &Patch::Merge(chosen)).await {
                // Otherwise the next pod could count on the same volume.
                Ok(written) => self.caches.storage.wait_for_claim(&written).await,
                Err(error) => {
                    tracing::debug!(claim = name, node, %error, "failed to set the selected node on the claim");
                    // This claim may have another node from an earlier attempt, and the others must get the same one.
                    return false;
                }
            }
        }
        true
    }

    /// Assumes a pod on `node`, and binds it in the background.
    fn spawn_binding(&mut self, pod: Arc<Pod>, node: String, started: Instant) {
        let attempts = self.state.lock().cluster.attempts(&ObjectKey::of(pod.as_ref()));
        self.assume(&pod, Some(Assumed::Bound(node.clone())));
        let (client, state) = (self.client.clone(), self.state.clone());
        let (queue, events) = (self.queue.clone(), self.events.clone());
        self.bindings.spawn(async move {
            let queued = Queued::of(&pod);
            let result = bind(&client, &pod, &node).await;
            metrics::record_attempt(if result.is_ok() { "scheduled" } else { "error" }, started.elapsed());
            match result {
                Ok(()) => {
                    queue.forget(&queued);
                    if let Some(attempts) = attempts {
                        metrics::record_scheduled(attempts);
                    }
                    let message = format!("Successfully assigned {} to {node}", queued.key);
                    events.normal(reference(&pod), "Scheduled", message);
                }
                Err(error) => {
                    tracing::warn!(pod = %queued.key, node, %error, "binding failed");
                    state.lock().binding_failed(&pod);
                }
            }
        });
    }

    async fn preempt(&self, pod: &Pod, preemption: &Preemption) {
        let message =
            format!("Preempted by pod {} on node {}", pod.uid().unwrap_or_default(), preemption.node);
        let victims = preemption.victims.iter();
        for victim in victims.filter(|victim| victim.metadata.deletion_timestamp.is_none()) {
            match self.evict(victim).await {
                Ok(()) => self.events.normal(reference(victim), "Preempted", message.as_str()),
                Err(kube::Error::Api(status)) if status.code == 404 => {}
                Err(error) => {
                    tracing::warn!(victim = victim.name_any(), %error, "failed to preempt pod");
                    self.queue.retry(Queued::of(pod));
                }
            }
        }
        for other in &preemption.displaced {
            if let Err(error) = self.patch_status(other, json!({"nominatedNodeName": null})).await {
                tracing::debug!(pod = other.name_any(), %error, "failed to clear the nominated node");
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
        match self.patch_status(victim, condition).await {
            // A pod at the size limit has no room for the condition, which must not protect it from preemption.
            Err(kube::Error::Api(status)) if status.code == 413 => {}
            patched => drop(patched?),
        }
        let api: Api<Pod> = Api::namespaced(self.client.clone(), &victim.namespace().unwrap_or_default());
        api.delete(&victim.name_any(), &DeleteParams::default()).await.map(|_| ())
    }

    async fn patch_status(&self, pod: &Pod, status: Value) -> Result<Pod, kube::Error> {
        let api: Api<Pod> = Api::namespaced(self.client.clone(), &pod.namespace().unwrap_or_default());
        let patch = Patch::Strategic(json!({ "status": status }));
        api.patch_status(&pod.name_any(), &PatchParams::default(), &patch).await
    }

    /// Updates the pod's `PodScheduled` condition and nominated node if they changed.
    async fn mark_unschedulable(&self, pod: &Pod, message: &str, nominated: Option<&str>) {
        let mut patch = json!({});
        if !has_message(pod, message) {
            patch["conditions"] = json!([{
                "type": "PodScheduled", "status": "False", "reason": "Unschedulable",
                "observedGeneration": pod.metadata.generation,
                "message": message, "lastTransitionTime": now_seconds(),
            }]);
        }
        if nominated != nominated_node(pod) {
            patch["nominatedNodeName"] = json!(nominated);
        }
        if patch == json!({}) {
            return;
        }
        match self.patch_status(pod, patch).await {
            // Wait for the cache to observe the nomination, or the next pod could take the freed capacity.
            Ok(written) if nominated.is_some() => {
                let version = written.resource_version().and_then(|version| version.parse().ok());
                self.caches.pods.wait_for_version(version.unwrap_or(0)).await;
            }
            Ok(_) => {}
            Err(error) => tracing::debug!(pod = pod.name_any(), %error, "failed to update the pod status"),
        }
    }
}

async fn bind(client: &Client, pod: &Pod, node: &str) -> Result<(), kube::Error> {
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
    client.request_text(request).await.map(|_| ())
}

/// Returns whether the pod's `PodScheduled` condition already has this message.
fn has_message(pod: &Pod, why: &str) -> bool {
    let conditions = pod.status.as_ref().and_then(|status| status.conditions.as_ref());
    let existing_condition =
        conditions.into_iter().flatten().find(|condition| condition.type_ == "PodScheduled");
    existing_condition.is_some_and(|condition| condition.message.as_deref() == Some(why))
}

/// Returns the object reference for events about `pod`.
fn reference(pod: &Pod) -> ObjectReference {
    ObjectReference { resource_version: pod.resource_version(), ..pod.object_ref(&()) }
}

/// Returns the current time in RFC 3339 with second precision.
fn now_seconds() -> String {
    env::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_rate_limited_per_pod() {
        let [one, other] = ["one", "other"].map(|name| {
            let mut pod = Pod::default();
            pod.metadata.name = Some(name.to_owned());
            pod
        });
        let begun = Instant::now();
        let mut event_limiter = EventLimiter::since(begun);
        assert!(event_limiter.allow(&one, begun));
        assert!(!event_limiter.allow(&one, begun + EVENT_INTERVAL / 2));
        assert!(event_limiter.allow(&other, begun + EVENT_INTERVAL / 2));
        assert!(event_limiter.allow(&one, begun + EVENT_INTERVAL));
    }
}
