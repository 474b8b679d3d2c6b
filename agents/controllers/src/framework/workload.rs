//! A generic controller for workloads: kinds whose objects control pods or other dependents.
//!
//! The [`controller`] owns the informers and event handlers, and delegates each sync to a [`Reconciler`].

use std::sync::Arc;

use client::informer::{Index, IndexValue, Kind};
use client::k8s_openapi::api::core::v1::Pod;
use client::{Informer, Informers, ObjectKey};
use jiff::Timestamp;

use crate::framework::action::{Action, ActionResult};
use crate::framework::builder::Builder;
use crate::framework::controller::{Controller, Plan, Queue, Runnable};
use crate::framework::controller_ref::{controller_key, controller_of};
use crate::framework::key_state::KeyState;
use crate::util::lookup;

/// A kind whose objects control dependents of kind `P`.
pub trait Workload<P: Kind = Pod>: Kind {
    /// Returns whether this workload may adopt an orphan.
    fn may_adopt(&self, dependent: &P) -> bool;
}

/// The informers for a workload kind and for its dependents.
pub struct Workloads<O, P = Pod> {
    owners: Informer<O>,
    dependents: Informer<P>,
}

impl<O, P> Clone for Workloads<O, P> {
    fn clone(&self) -> Self {
        Workloads { owners: self.owners.clone(), dependents: self.dependents.clone() }
    }
}

impl<O: Workload<P>, P: Kind> Workloads<O, P> {
    /// The dependents of workloads of this kind, by the key of the workload.
    fn by_owner() -> Index<P> {
        let values =
            |dependent: &P| controller_key::<O>(dependent.meta()).iter().map(IndexValue::of).collect();
        Index { name: std::any::type_name::<O>(), values }
    }

    /// Declares both caches. A workload is synced when it, one of its dependents, or an orphan that it may adopt changes.
    fn new(builder: &mut Builder<'_>) -> Workloads<O, P> {
        let workloads = Self { owners: builder.primary(), dependents: builder.cache() };
        workloads.dependents.add_index(&Self::by_owner());
        // A deleted workload may have left dependents that need cleanup.
        builder.start_with(&workloads.dependents, |dependents| {
            let samples = dependents.index_values(&Self::by_owner());
            samples.iter().filter_map(|(_, one)| controller_key::<O>(dependents.peek(one)?.meta())).collect()
        });
        builder.enqueue_owner::<O, P>(&workloads.dependents);
        let owners = workloads.owners.clone();
        builder.on_change(&workloads.dependents, move |change, queue| {
            let Some(dependent) =
                change.new.as_ref().filter(|dependent| controller_of(dependent.as_ref()).is_none())
            else {
                return;
            };
            let candidates = owners.list_in(dependent.meta().namespace.as_deref().unwrap_or_default());
            for owner in candidates.iter().filter(|owner| owner.may_adopt(dependent)) {
                queue.add(ObjectKey::of(owner.as_ref()));
            }
        });
        workloads
    }

    /// Enqueues every workload.
    pub fn enqueue_all(&self, queue: &Queue) {
        self.owners.keys().into_iter().for_each(|key| queue.add(key));
    }

    /// Returns the workloads in a namespace.
    pub fn list_in(&self, namespace: &str) -> Vec<Arc<O>> {
        self.owners.list_in(namespace)
    }

    /// Returns the workloads in a namespace whose own controller has this name.
    pub fn controlled_by(&self, namespace: &str, controller: &str) -> Vec<Arc<O>> {
        lookup::controlled_by(&self.owners, namespace, Some(controller))
    }

    /// Returns the dependents whose controller has the name in `key`.
    pub fn dependents_of(&self, key: &ObjectKey) -> Vec<Arc<P>> {
        lookup::controlled_by(&self.dependents, &key.namespace, Some(&key.name))
    }

    /// Returns the dependents that the workload with this key may control or adopt, sorted by name.
    fn candidates(&self, key: &ObjectKey) -> Vec<Arc<P>> {
        let mut found = self.dependents_of(key);
        found.extend(lookup::controlled_by(&self.dependents, &key.namespace, None));
        found.sort_by(|one, other| one.meta().name.cmp(&other.meta().name));
        // An object may have been released between the two lookups.
        found.dedup_by(|one, other| one.meta().name == other.meta().name);
        found
    }

    /// Returns the dependent with this key.
    pub fn dependent(&self, key: &ObjectKey) -> Option<Arc<P>> {
        self.dependents.get(key)
    }
}

/// The kind-specific logic of a workload [`controller`].
pub trait Reconciler: Sized + Send + Sync + 'static {
    /// The workload kind.
    type Owner: Workload<Self::Dependent>;
    /// The kind of its dependents.
    type Dependent: Kind;
    /// The in-memory state kept for each workload during a term; `()` for none.
    type State: Clone + Send + 'static;
    /// The controller name used in events and logs.
    const NAME: &'static str;
    /// Whether a sync also needs the dependents of other owners in the namespace, to avoid their names.
    const READS_NAMESPACE: bool = false;

    /// Creates the reconciler, and declares its other caches and their event handlers.
    fn new(builder: &mut Builder<'_>, workloads: &Workloads<Self::Owner, Self::Dependent>) -> Self;

    /// Discards in-memory state at the start of a term.
    fn reset(&self) {}

    /// Plans the sync of one workload.
    fn plan(&self, input: SyncInput<'_, Self>) -> Plan;

    /// Plans the cleanup after a workload has been deleted.
    fn plan_deleted(&self, _key: &ObjectKey, _parts: Vec<Arc<Self::Dependent>>) -> Plan {
        Plan::default()
    }

    /// Handles the result of an action. May update the state and return a follow-up action, usually an event.
    fn on_result(
        &self,
        _owner: &Self::Owner,
        _note: &mut Option<Self::State>,
        _action: &Action,
        _result: ActionResult<'_>,
    ) -> Option<Action> {
        None
    }
}

/// The inputs for syncing one workload.
pub struct SyncInput<'a, R: Reconciler> {
    /// All workloads of the kind.
    pub workloads: &'a Workloads<R::Owner, R::Dependent>,
    /// The workload.
    pub owner: &'a R::Owner,
    /// The objects of the dependent kind that it may control or adopt. With [`Reconciler::READS_NAMESPACE`],
    /// all those in its namespace.
    pub dependents: Vec<Arc<R::Dependent>>,
    /// Its in-memory state.
    pub state: Option<R::State>,
    /// The current time.
    pub now: Timestamp,
}

/// The controller for one workload kind.
struct WorkloadController<R: Reconciler> {
    workloads: Workloads<R::Owner, R::Dependent>,
    states: KeyState<R::State>,
    reconciler: R,
}

/// Creates the controller for the workloads of `R`.
pub fn controller<R: Reconciler>(informers: &Informers) -> Runnable {
    let mut builder = Builder::new(R::NAME, informers);
    let workloads = Workloads::new(&mut builder);
    let reconciler = R::new(&mut builder, &workloads);
    builder.build(WorkloadController { workloads, states: KeyState::default(), reconciler })
}

impl<R: Reconciler> Controller for WorkloadController<R> {
    fn reset(&self) {
        self.states.clear();
        self.reconciler.reset();
    }

    fn plan(&self, key: &ObjectKey, now: Timestamp) -> Plan {
        let workloads = &self.workloads;
        let dependents = if R::READS_NAMESPACE {
            workloads.dependents.list_in(&key.namespace)
        } else {
            workloads.candidates(key)
        };
        match workloads.owners.get(key) {
            Some(owner) => {
                let state = self.states.get(key);
                self.reconciler.plan(SyncInput { workloads, owner: &owner, dependents, state, now })
            }
            None => {
                self.states.forget(key);
                self.reconciler.plan_deleted(key, dependents)
            }
        }
    }

    fn on_result(&self, key: &ObjectKey, action: &Action, result: ActionResult<'_>) -> Option<Action> {
        let owner = self.workloads.owners.get(key)?;
        let mut state = self.states.get(key);
        let event = self.reconciler.on_result(&owner, &mut state, action, result);
        self.states.set(key, state);
        event
    }
}
