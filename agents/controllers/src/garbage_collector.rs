//! Garbage collector: implements cascading deletion (background, foreground and orphan) through owner
//! references. The upstream counterpart is `pkg/controller/garbagecollector`.
//!
//! The collected kinds follow API discovery through [`ResourceMonitors`], whose informers feed the [`graph`].
//!
//! # Invariants
//! - A dependent is deleted only after the API server has confirmed that its owners are gone. An owner of an
//!   unknown kind keeps its dependents alive.
//! - An object is processed only when the caches of its kind and of its owners' kinds have reached the leader
//!   lease's revision. A cache that cannot sync does not delay objects of other kinds.
//! - A dependent can be of any kind, so an owner's `orphan` or `foregroundDeletion` finalizer is handled only
//!   after a new discovery round and once all caches have synced. That wait ends after 30 seconds. Dependents
//!   that become visible later are still orphaned rather than deleted, unless the master restarts or loses the
//!   leader lease first.

pub mod graph;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use client::informer::DynamicInformer;
use client::kube::core::ObjectMeta;
use client::{Informers, ObjectKey};
use futures::future::BoxFuture;
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::framework::action::{Action, ActionError, ActionResult, Target};
use crate::framework::builder::Builder;
use crate::framework::controller::{Controller, Plan, Queue, Runnable};
use crate::framework::expectations::CacheRef;
use crate::framework::resource_monitors::{Monitor, MonitorChanges, ResourceMonitors, Round};
use graph::{Graph, KindId, Node};

/// How long to trust the API server's confirmation that an uncached owner exists.
const LIVE_OWNER_TTL: Duration = Duration::from_secs(30);
/// The maximum number of such confirmations to keep. On overflow all owners are looked up again.
const LIVE_OWNERS_MAX: usize = 4096;
/// The requeue delay for an object whose own or owner's cache has not synced.
const UNSYNCED_DELAY: Duration = Duration::from_millis(250);
/// The requeue delay for an owner that waits for discovery and for all caches.
const BARRIER_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The longest that a failing cache or discovery endpoint can delay an owner's finalizer.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(30);

struct GarbageCollector {
    monitors: Arc<ResourceMonitors>,
    state: Arc<Mutex<State>>,
}

/// Creates the garbage collector. A key has the namespace of an object, and its UID as the name.
/// It runs `monitors` as its background task.
pub fn controller(informers: &Informers, monitors: Arc<ResourceMonitors>) -> Runnable {
    let mut builder = Builder::new("garbage-collector-controller", informers)
        .queue_name("garbage_collector_attempt_to_delete");
    // All caches are dynamic; `plan` checks the ones that each key depends on.
    let state = Arc::<Mutex<State>>::default();
    let shared = state.clone();
    builder.start_with_keys(move || {
        let state = shared.lock();
        state.graph.candidates().into_iter().map(|uid| state.key_of(uid)).collect()
    });
    let (shared, queue) = (state.clone(), builder.queue());
    monitors.on_change(move |changes| sync_kinds(&shared, &queue, changes));
    builder.build(GarbageCollector { monitors, state })
}

#[derive(Default)]
struct State {
    graph: Graph,
    /// The cache of each kind in the graph; `None` until its event handler has been registered.
    caches: BTreeMap<KindId, Option<DynamicInformer>>,
    lease_revision: u64,
    /// Uncached owners that the API server confirmed to exist, by UID, with the time of confirmation.
    live_owners: BTreeMap<String, Instant>,
    /// Owners that have an `orphan` or `foregroundDeletion` finalizer to process, by UID.
    barriers: BTreeMap<String, Barrier>,
}

/// An owner's wait until all its dependents are known.
struct Barrier {
    discovery: Round,
    since: Instant,
}

impl GarbageCollector {
    /// Returns whether the finalizer of the terminating owner `uid` may be processed now.
    fn pass_barrier(&self, state: &mut State, uid: &str) -> bool {
        let synced = state.caches.keys().map(|kind| state.synced_version(*kind)).min().unwrap_or(0);
        let barrier = state
            .barriers
            .entry(uid.to_owned())
            .or_insert_with(|| Barrier { discovery: self.monitors.refresh(), since: Instant::now() });
        let is_synced = self.monitors.has_completed(barrier.discovery)
            && synced >= state.lease_revision
            && !state.graph.is_ahead(uid, synced);
        if !is_synced && barrier.since.elapsed() < BARRIER_TIMEOUT {
            return false;
        }
        if !is_synced || self.monitors.has_failures() {
            state.graph.remember_if_orphaning(uid);
        }
        true
    }
}

impl State {
    fn key_of(&self, uid: String) -> ObjectKey {
        ObjectKey::new(self.graph.namespace_of(&uid), uid)
    }

    fn synced_version(&self, kind: KindId) -> u64 {
        self.caches.get(&kind).and_then(Option::as_ref).map_or(0, DynamicInformer::synced_version)
    }

    /// Applies an informer event to the graph and returns the UIDs to enqueue.
    fn apply(&mut self, kind: KindId, old: Option<&ObjectMeta>, new: Option<&ObjectMeta>) -> Vec<String> {
        let mut affected = Vec::new();
        // An informer can deliver events after its kind has been removed.
        if !self.caches.contains_key(&kind) {
            return affected;
        }
        // A relist reports a recreated object as an update with a different UID.
        let new_uid = new.and_then(|meta| meta.uid.as_deref());
        if let Some(uid) = old.and_then(|meta| meta.uid.as_deref()).filter(|uid| Some(*uid) != new_uid) {
            self.live_owners.remove(uid);
            self.barriers.remove(uid);
            affected.extend(self.graph.remove(uid));
        }
        if let Some(meta) = new {
            affected.extend(self.graph.put(Node::new(kind, meta)));
        }
        affected
    }
}

/// Updates the graph's kinds and connects the new informers to it.
fn sync_kinds(shared: &Arc<Mutex<State>>, queue: &Queue, changes: &MonitorChanges) {
    let mut affected = Vec::new();
    let mut added = Vec::new();
    // Remove and add under one lock, so that a barrier cannot pass while a kind switches versions.
    let mut state = shared.lock();
    let State { graph, caches, barriers, .. } = &mut *state;
    for resource in &changes.stopped {
        if let Some(kind) = graph.kind_id(&resource.group, &resource.kind) {
            caches.remove(&kind);
            affected.extend(graph.remove_kind(kind));
        }
    }
    barriers.retain(|uid, _| graph.is_finalizing(uid));
    for Monitor { resource, informer } in &changes.started {
        let kind = graph.add_kind(resource.clone());
        caches.insert(kind, None);
        affected.extend(graph.dependents_of_kind(kind));
        added.push((kind, informer));
    }
    drop(state);
    for (kind, informer) in added {
        // The informer owns the handler and the state owns the informer, so a strong reference would be a cycle.
        let (state, queue) = (Arc::downgrade(shared), queue.clone());
        informer.on_change(move |old, new| {
            let Some(state) = state.upgrade() else { return };
            let affected = state.lock().apply(kind, old, new);
            enqueue(&state, &queue, affected);
        });
        shared.lock().caches.insert(kind, Some(informer.clone()));
    }
    enqueue(shared, queue, affected);
}

fn enqueue(state: &Mutex<State>, queue: &Queue, uids: Vec<String>) {
    let state = state.lock();
    uids.into_iter().for_each(|uid| queue.add(state.key_of(uid)));
}

impl Controller for GarbageCollector {
    fn dynamic_cache(&self, target: &Target) -> Option<CacheRef> {
        let Monitor { resource, informer } = self.monitors.get(&target.group_resource())?;
        Some(CacheRef::dynamic(&resource.group, &resource.plural, informer))
    }

    fn background_task(&self) -> Option<BoxFuture<'static, ()>> {
        Some(Box::pin(self.monitors.clone().run()))
    }

    fn reset(&self) {
        let mut state = self.state.lock();
        state.live_owners.clear();
        state.barriers.clear();
    }

    fn set_lease_revision(&self, revision: u64) {
        self.state.lock().lease_revision = revision;
    }

    fn plan(&self, key: &ObjectKey, _: Timestamp) -> Plan {
        let uid = key.name.as_str();
        let mut state = self.state.lock();
        let retry = |delay| Plan { actions: Vec::new(), requeue_after: Some(delay) };
        let kinds = state.graph.kinds_involved(uid);
        if kinds.into_iter().any(|kind| state.synced_version(kind) < state.lease_revision) {
            return retry(UNSYNCED_DELAY);
        }
        if state.graph.is_finalizing(uid) && !self.pass_barrier(&mut state, uid) {
            return retry(BARRIER_POLL_INTERVAL);
        }
        state.live_owners.retain(|_, confirmed| confirmed.elapsed() < LIVE_OWNER_TTL);
        let uses_live_owner = Cell::new(false);
        let actions = state.graph.plan(uid, &|owner| {
            let is_live = state.live_owners.contains_key(owner);
            uses_live_owner.set(uses_live_owner.get() || is_live);
            is_live
        });
        // No event will report the deletion of an uncached owner, so check again when the entry expires.
        Plan { actions, requeue_after: uses_live_owner.get().then_some(LIVE_OWNER_TTL) }
    }

    fn on_result(&self, _: &ObjectKey, action: &Action, result: ActionResult<'_>) -> Option<Action> {
        if let (Action::VerifyAbsent { uid, .. }, Err(ActionError::Present { .. })) = (action, result) {
            let live_owners = &mut self.state.lock().live_owners;
            if live_owners.len() >= LIVE_OWNERS_MAX {
                live_owners.clear();
            }
            live_owners.insert(uid.clone(), Instant::now());
        }
        None
    }
}
