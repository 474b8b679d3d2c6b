//! Connects a controller to its caches and its work queue. The counterpart is controller-runtime's `builder`.
//!
//! Event handlers run on every master. The queue discards their keys unless the master holds the leader lease.

use client::informer::{DynamicInformer, Kind};
use client::kube::core::ObjectMeta;
use client::{Change, Informer, Informers, ObjectKey};
use jiff::Timestamp;

use super::controller::{Controller, Plan, Queue, Runnable, Wiring};
use super::controller_ref::controller_key;
use super::expectations::CacheRef;

/// Collects the caches that a controller reads and the events that make it sync.
pub struct Builder<'a> {
    informers: &'a Informers,
    wiring: Wiring,
}

impl<'a> Builder<'a> {
    /// Begins a controller. `name`, such as `deployment-controller`, appears in events and logs and matches upstream.
    pub fn new(name: &'static str, informers: &'a Informers) -> Builder<'a> {
        let queue = Queue::default();
        queue.close();
        let queue_name = name.trim_end_matches("-controller");
        let wiring = Wiring { name, queue_name, queue, caches: Vec::new(), initial_keys: Vec::new() };
        Builder { informers, wiring }
    }

    /// Sets the unique `name` label of the queue's metrics, where upstream's does not follow from the controller's name.
    pub fn queue_name(mut self, name: &'static str) -> Builder<'a> {
        self.wiring.queue_name = name;
        self
    }

    /// Returns the work queue.
    pub fn queue(&self) -> Queue {
        self.wiring.queue.clone()
    }

    /// Declares a cache that plans read. The controller starts only once its caches have reached the leader lease's
    /// revision, and a key is not synced again until they reflect its previous writes. The first cache that
    /// holds a key provides the object that [`client::quarantine`] names.
    pub fn add_cache(&mut self, cache: CacheRef) {
        self.wiring.caches.push(cache);
    }

    /// Returns the shared informer of a kind, and [declares](Builder::add_cache) its cache.
    pub fn cache<K: Kind>(&mut self) -> Informer<K> {
        let informer = self.informers.of();
        self.add_cache(CacheRef::new(&informer));
        informer
    }

    /// Like [`Builder::cache`], for a kind whose objects are all synced at the start of a term and when they change.
    pub fn primary<K: Kind>(&mut self) -> Informer<K> {
        let informer = self.cache();
        self.enqueue_changed(&informer);
        self.start_with(&informer, Informer::keys);
        informer
    }

    /// Enqueues the keys that `keys` finds in `informer` at the start of each term, because earlier events and the
    /// previous holder's timers are lost. Each resync does the same. Every key that may need work must be listed.
    pub fn start_with<K: Kind>(&mut self, informer: &Informer<K>, keys: fn(&Informer<K>) -> Vec<ObjectKey>) {
        let informer = informer.clone();
        self.wiring.initial_keys.push(Box::new(move || keys(&informer)));
    }

    /// Like [`Builder::start_with`], for keys that do not come from one cache.
    pub fn start_with_keys(&mut self, keys: impl Fn() -> Vec<ObjectKey> + Send + Sync + 'static) {
        self.wiring.initial_keys.push(Box::new(keys));
    }

    /// Calls `handler` with every change and the work queue.
    pub fn on_change<K: Kind>(
        &self,
        informer: &Informer<K>,
        handler: impl Fn(&Change<K>, &Queue) + Send + Sync + 'static,
    ) {
        let queue = self.queue();
        informer.on_change(move |change| handler(change, &queue));
    }

    /// Enqueues every object that is added, updated or deleted.
    pub fn enqueue_changed<K: Kind>(&self, informer: &Informer<K>) {
        self.enqueue_mapped(&informer.to_dynamic(), |meta| {
            Some(ObjectKey::new(meta.namespace.clone().unwrap_or_default(), meta.name.clone()?))
        });
    }

    /// Enqueues every object that is added or updated, if `is_wanted` accepts its new state.
    pub fn enqueue_if<K: Kind>(
        &self,
        informer: &Informer<K>,
        is_wanted: impl Fn(&K) -> bool + Send + Sync + 'static,
    ) {
        self.on_change(informer, move |change, queue| {
            if let Some(object) = change.new.as_deref().filter(|object| is_wanted(object)) {
                queue.add(ObjectKey::of(object));
            }
        });
    }

    /// Enqueues the controller of every object that changes, if that controller is an `O`.
    pub fn enqueue_owner<O: Kind, K: Kind>(&self, controlled: &Informer<K>) {
        self.enqueue_mapped(&controlled.to_dynamic(), controller_key::<O>);
    }

    /// Enqueues the keys that the old and new state of each change map to. Not generic, to limit compile time.
    fn enqueue_mapped(&self, informer: &DynamicInformer, key_of: fn(&ObjectMeta) -> Option<ObjectKey>) {
        let queue = self.queue();
        informer.on_change(move |old, new| {
            let new = new.and_then(key_of);
            let old = old.and_then(key_of).filter(|old| Some(old) != new.as_ref());
            old.into_iter().chain(new).for_each(|key| queue.add(key));
        });
    }

    /// Finishes with the controller that syncs the keys.
    pub fn build(self, controller: impl Controller) -> Runnable {
        Runnable { wiring: self.wiring, controller: Box::new(controller) }
    }

    /// Finishes a controller that needs nothing but [`Controller::plan`].
    pub fn plan_with(self, plan: impl Fn(&ObjectKey, Timestamp) -> Plan + Send + Sync + 'static) -> Runnable {
        self.build(plan)
    }
}
