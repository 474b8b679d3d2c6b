//! Shared informers: local caches of API objects, kept current by list and watch. The client-go counterparts
//! are `tools/cache.SharedIndexInformer` and `informers.SharedInformerFactory`.
//!
//! After the initial list, an informer relists only on `410 Gone` and on [`Informers::relist`]. Any other interrupted
//! watch resumes from the last resourceVersion seen, including bookmarks.
//!
//! Events flow from `reflector` through `standby` into `store`, which notifies the handlers.
//!
//! The cache of all pods keeps JSON, and decodes the pods that are read. Every field is there, but `list` and the first
//! lookup in an index that was not added beforehand decode all of them.
//!
//! ```no_run
//! use std::sync::Arc;
//!
//! use client::k8s_openapi::api::core::v1::Pod;
//! use client::{Informers, ObjectKey, Workqueue};
//!
//! # async fn example(api: client::kube::Client) {
//! let informers = Informers::new(api);
//! let pods = informers.of::<Pod>();
//! let queue = Arc::new(Workqueue::default());
//! let changed = queue.clone();
//! pods.on_change(move |change| {
//!     if let Some(pod) = change.latest() {
//!         changed.add(ObjectKey::of(pod.as_ref()));
//!     }
//! });
//! loop {
//!     let item = queue.take().await;
//!     match pods.get(item.key()) {
//!         Some(pod) => println!("{} has status {:?}", item.key(), pod.status),
//!         None => println!("{} was deleted", item.key()),
//!     }
//!     item.finish();
//! }
//! # }
//! ```

use std::any::TypeId;
use std::collections::HashMap;
use std::marker::PhantomData;
use std::sync::{Arc, Weak};

use component_base::{Health, Tasks};
use k8s_openapi::api::core::v1::Pod;
use kube::core::ObjectMeta;
use kube::{Client, Resource};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

mod decode;
mod dynamic;
mod index;
mod lazy;
mod object;
mod reflector;
mod standby;
mod store;
#[cfg(test)]
mod tests;

use crate::discovery::ApiResource;
pub use dynamic::DynamicInformer;
pub use index::{Index, IndexValue};
pub use lazy::Lazy;
pub use object::{Kind, Metadata, ObjectKey};
use reflector::{Collection, Reflector};
use standby::StandbyBuffer;
use store::{Decoder, Form, Store, decode, downcast};

/// An addition, update or deletion of a cached object.
#[derive(Debug)]
pub struct Change<K> {
    /// The previous state; `None` for an addition.
    pub old: Option<Arc<K>>,
    /// The current state; `None` for a deletion.
    pub new: Option<Arc<K>>,
}

impl<K> Change<K> {
    /// Returns the most recent state of the object.
    pub fn latest(&self) -> Option<&Arc<K>> {
        self.new.as_ref().or(self.old.as_ref())
    }
}

/// The cache of one kind. Clones share the cache.
pub struct Informer<K> {
    store: Arc<Store>,
    kind: PhantomData<fn() -> K>,
}

impl<K> Clone for Informer<K> {
    fn clone(&self) -> Self {
        Informer { store: self.store.clone(), kind: PhantomData }
    }
}

impl<K: Kind> Informer<K> {
    /// Returns the object with this key.
    pub fn get(&self, key: &ObjectKey) -> Option<Arc<K>> {
        self.store.get(key).map(downcast)
    }

    /// Like [`Informer::get`], for a scan: the object is not expected to be read again soon.
    pub fn peek(&self, key: &ObjectKey) -> Option<Arc<K>> {
        self.store.peek(key).map(downcast)
    }

    /// Returns a handle to `object` for a caller that keeps it for long. It takes no memory of its own if the cache
    /// has this version as JSON.
    pub fn lazy(&self, object: &Arc<K>) -> Lazy<K> {
        match self.store.encoded(object.meta()) {
            Some(encoded) => Lazy::encoded(encoded),
            None => object.clone().into(),
        }
    }

    /// Returns the sorted keys of all objects.
    pub fn keys(&self) -> Vec<ObjectKey> {
        self.store.keys()
    }

    /// Returns the number of objects.
    pub fn count(&self) -> usize {
        self.store.count()
    }

    /// Returns all objects, sorted by namespace and name.
    pub fn list(&self) -> Vec<Arc<K>> {
        self.store.list().into_iter().map(downcast).collect()
    }

    /// Returns the objects in a namespace, sorted by name.
    pub fn list_in(&self, namespace: &str) -> Vec<Arc<K>> {
        self.store.list_in(namespace).into_iter().map(downcast).collect()
    }

    /// Returns the objects that `index` lists under all of `values`, in one namespace or in all, sorted by
    /// namespace and name.
    pub fn find(&self, index: &Index<K>, namespace: Option<&str>, values: &[IndexValue]) -> Vec<Arc<K>> {
        self.add_index(index);
        self.store.find(index.name, namespace, values).into_iter().map(downcast).collect()
    }

    /// Returns the sorted keys that `index` lists under `value`.
    pub fn find_keys(&self, index: &Index<K>, value: IndexValue) -> Vec<ObjectKey> {
        self.add_index(index);
        self.store.find_keys(index.name, value)
    }

    /// Returns the distinct values in `index`, each with the key of one object that has it.
    pub fn index_values(&self, index: &Index<K>) -> Vec<(IndexValue, ObjectKey)> {
        self.add_index(index);
        self.store.firsts(index.name)
    }

    /// Maintains `index` from now on, so that a new lease holder need not build it.
    pub fn add_index(&self, index: &Index<K>) {
        let of_object = index.values;
        self.store.ensure_index(index.name, Box::new(move |object| of_object(&downcast(object.clone()))));
    }

    /// Returns the resourceVersion that the cache is synced to, or 0 before the initial list.
    pub fn synced_version(&self) -> u64 {
        self.store.synced_version()
    }

    /// Waits until the initial list has completed and the cache is synced to `resource_version`.
    pub async fn wait_for_version(&self, resource_version: u64) {
        self.store.wait_for_version(resource_version).await;
    }

    /// Calls `handler` for every change, after replaying the cached objects as additions. The handler runs in
    /// the informer's task and must not block; typically it enqueues a key.
    pub fn on_change(&self, handler: impl Fn(&Change<K>) + Send + Sync + 'static) {
        self.store.add_handler(Box::new(move |old, new| {
            handler(&Change { old: old.cloned().map(downcast), new: new.cloned().map(downcast) });
        }));
    }

    /// Returns a metadata-only view of the same cache.
    pub fn to_dynamic(&self) -> DynamicInformer {
        DynamicInformer { store: self.store.clone(), stop: None }
    }
}

/// The identity of a shared informer: object type, collection path, field selector and whether it is projected.
type Key = (TypeId, String, Option<String>, bool);

/// Receives the old and the new metadata of a changed object.
pub(crate) type Observer = Arc<dyn Fn(Option<&ObjectMeta>, Option<&ObjectMeta>) + Send + Sync>;

#[derive(Default)]
struct Running {
    shared: HashMap<Key, Arc<Store>>,
    /// The standby buffers of all informers. Each is owned by its reflector task.
    buffers: Vec<Weak<StandbyBuffer>>,
    is_standby: bool,
}

/// The informer factory of a process. Starts one informer per kind and field selector, on first use.
/// Dropping it stops them.
pub struct Informers {
    client: Client,
    running: Mutex<Running>,
    tasks: Tasks,
    projected_form: Form,
    /// Signals the reflectors to start over.
    relists: watch::Sender<()>,
    /// Sees every change before the event handlers do.
    observer: Option<Observer>,
}

impl Informers {
    /// Creates a factory whose informers list and watch through `client`.
    pub fn new(client: Client) -> Informers {
        Informers {
            client,
            running: Mutex::default(),
            tasks: Tasks::new(&Health::default()),
            projected_form: Form::Decoded,
            relists: watch::Sender::new(()),
            observer: None,
        }
    }

    /// Creates a factory whose [projected](Informers::projected) informers receive everything and keep nothing. One
    /// process could not hold all Nodes once for each of thousands of hollow nodes.
    pub fn hollow(client: Client) -> Informers {
        Informers { projected_form: Form::Discarded, ..Informers::new(client) }
    }

    /// Creates a factory whose informers pass every change to `observer` before any event handler.
    pub(crate) fn observed(client: Client, observer: Observer) -> Informers {
        Informers { observer: Some(observer), ..Informers::new(client) }
    }

    /// Returns the list of jobs in which each informer reports that it cannot list or watch. The agents that
    /// share these informers add their own jobs to it.
    pub fn health(&self) -> &Health {
        self.tasks.health()
    }

    /// Returns the client that the informers use.
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// Returns the shared informer for all objects of a kind.
    pub fn of<K: Kind>(&self) -> Informer<K> {
        self.typed(collection::<K>(None))
    }

    /// Returns the shared informer for the objects of a kind that match a field selector.
    pub fn selected<K: Kind>(&self, fields: &str) -> Informer<K> {
        self.typed(collection::<K>(Some(fields.to_owned())))
    }

    /// Returns the shared informer for what workers use of all Nodes or EndpointSlices (ADR 29). Its objects lack
    /// the other fields and may have an old resourceVersion, so they must not be written back.
    pub fn projected<K: Kind>(&self) -> Informer<K> {
        self.typed(Collection { is_projected: true, ..collection::<K>(None) })
    }

    /// Returns the shared metadata-only informer for a kind. No decoder for `K` is compiled in.
    pub fn metadata<K: Resource<DynamicType = ()>>(&self) -> Informer<Metadata> {
        self.typed(collection::<K>(None))
    }

    /// Returns an informer for a resource found through discovery.
    ///
    /// Reuses the cache of a shared informer if one already watches the whole resource. Otherwise starts a
    /// metadata-only informer, which runs until [`DynamicInformer::stop`] or [`Informers::stop`] is called. That
    /// keeps only names, UIDs, resourceVersions, owners, finalizers and deletion timestamps.
    pub fn dynamic(&self, resource: &ApiResource) -> DynamicInformer {
        let path = resource.collection_path();
        let mut running = self.running.lock();
        let mut shared = running.shared.iter();
        if let Some((_, store)) = shared.find(|((_, watched, fields, is_projected), _)| {
            *watched == path && fields.is_none() && !is_projected
        }) {
            return DynamicInformer { store: store.clone(), stop: None };
        }
        let stop = CancellationToken::new();
        let collection = Collection {
            kind: resource.kind.clone().into(),
            path,
            fields: None,
            is_projected: false,
            is_outlined: true,
        };
        let store = self.spawn(&mut running, collection, decode::<Metadata>, Form::Decoded, stop.clone());
        DynamicInformer { store, stop: Some(stop) }
    }

    /// Switches all informers between active (the default) and standby. On standby, events are buffered
    /// undecoded and a cache's synced version does not advance past them.
    pub async fn set_active(&self, is_active: bool) {
        let buffers: Vec<Arc<StandbyBuffer>> = {
            let mut running = self.running.lock();
            running.is_standby = !is_active;
            running.buffers.iter().filter_map(Weak::upgrade).collect()
        };
        for buffer in buffers {
            if is_active {
                buffer.activate().await;
            } else {
                buffer.enter_standby();
            }
        }
    }

    /// Returns the highest resourceVersion that a shared informer is synced to.
    pub fn newest_version(&self) -> u64 {
        self.running.lock().shared.values().map(|store| store.synced_version()).max().unwrap_or(0)
    }

    /// Makes all informers list again, because the server may no longer have the history that they have seen.
    pub fn relist(&self) {
        self.relists.send_replace(());
    }

    /// Stops all informers and waits for their tasks to exit.
    pub async fn stop(&self) {
        self.tasks.stop().await;
    }

    fn typed<K: Kind>(&self, collection: Collection) -> Informer<K> {
        Informer { store: self.shared_store(TypeId::of::<K>(), collection, decode::<K>), kind: PhantomData }
    }

    fn shared_store(&self, type_id: TypeId, collection: Collection, decode: Decoder) -> Arc<Store> {
        let mut running = self.running.lock();
        let key = (type_id, collection.path.clone(), collection.fields.clone(), collection.is_projected);
        if let Some(store) = running.shared.get(&key) {
            return store.clone();
        }
        let form = if collection.is_projected {
            self.projected_form
        } else if type_id == TypeId::of::<Pod>() && collection.fields.is_none() {
            Form::Encoded
        } else {
            Form::Decoded
        };
        let store = self.spawn(&mut running, collection, decode, form, CancellationToken::new());
        running.shared.insert(key, store.clone());
        store
    }

    fn spawn(
        &self,
        running: &mut Running,
        collection: Collection,
        decode: Decoder,
        form: Form,
        stop: CancellationToken,
    ) -> Arc<Store> {
        let store = Arc::new(Store::new(collection.kind.to_string(), decode, form));
        if let Some(observer) = self.observer.clone() {
            DynamicInformer { store: store.clone(), stop: None }
                .on_change(move |old, new| observer(old, new));
        }
        let buffer = Arc::new(StandbyBuffer::new(store.clone(), running.is_standby));
        running.buffers.retain(|buffer| buffer.strong_count() > 0);
        running.buffers.push(Arc::downgrade(&buffer));
        let job = reflector::JOB.named(format!("informer/{}", collection.kind));
        let reflector = Arc::new(Reflector::new(self.client.clone(), collection, buffer));
        let expiring = store.clone();
        let relists = self.relists.clone();
        self.tasks.spawn(job, move |task| {
            let (reflector, store, stop) = (reflector.clone(), expiring.clone(), stop.clone());
            let mut relists = relists.subscribe();
            async move {
                let reflect = async {
                    loop {
                        tokio::select! {
                            () = reflector.run(&task) => {}
                            Ok(()) = relists.changed() => {}
                        }
                    }
                };
                stop.run_until_cancelled(futures::future::join(reflect, store.expire())).await;
                task.finish();
            }
        });
        store
    }
}

fn collection<K: Resource<DynamicType = ()>>(fields: Option<String>) -> Collection {
    Collection {
        kind: K::kind(&()),
        path: K::url_path(&(), None),
        fields,
        is_projected: false,
        is_outlined: false,
    }
}
