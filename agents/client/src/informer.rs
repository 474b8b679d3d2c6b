//! A local copy of all objects of a kind, kept current by list and watch, shared by everything in
//! the process that looks at the kind.
//!
//! After the first list an informer lists again only when the server says 410: any other end of a
//! watch is resumed from the last resourceVersion seen, bookmarks included.

use std::any::{Any, TypeId};
use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};

use kube::core::{DynamicResourceScope, ObjectMeta};
use kube::{Client, Resource, ResourceExt};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;
use serde_json::value::RawValue;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

#[path = "informer/standby.rs"]
mod feed;
#[path = "informer/reflector.rs"]
mod follow;
#[cfg(test)]
mod tests;

use feed::Feed;
use follow::{Cache, Collection, follow};

/// What kinds informers can hold: those of k8s-openapi.
pub trait Kind:
    Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static
{
}

impl<K> Kind for K where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static
{
}

/// An object of whatever kind, as a cache holds it that is asked for metadata only.
#[derive(Clone, Debug, Deserialize)]
pub struct Metadata {
    #[serde(default)]
    metadata: ObjectMeta,
}

impl Resource for Metadata {
    type DynamicType = ();
    type Scope = DynamicResourceScope;

    fn kind(_: &()) -> Cow<'_, str> {
        "PartialObjectMetadata".into()
    }

    fn group(_: &()) -> Cow<'_, str> {
        "meta.k8s.io".into()
    }

    fn version(_: &()) -> Cow<'_, str> {
        "v1".into()
    }

    fn plural(_: &()) -> Cow<'_, str> {
        "".into()
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

/// Namespace and name; the namespace of a cluster-scoped object is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectKey {
    /// Empty for cluster-scoped objects.
    pub namespace: String,
    /// The name.
    pub name: String,
}

impl ObjectKey {
    /// The key of an object in a namespace (`""`: cluster-scoped).
    pub fn new(namespace: impl Into<String>, name: impl Into<String>) -> ObjectKey {
        ObjectKey { namespace: namespace.into(), name: name.into() }
    }

    /// The key of `object`.
    pub fn of<K: Resource>(object: &K) -> ObjectKey {
        let meta = object.meta();
        ObjectKey::new(meta.namespace.clone().unwrap_or_default(), meta.name.clone().unwrap_or_default())
    }
}

impl std::fmt::Display for ObjectKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.namespace.is_empty() {
            f.write_str(&self.name)
        } else {
            write!(f, "{}/{}", self.namespace, self.name)
        }
    }
}

/// One change of one object in the cache.
#[derive(Debug)]
pub struct Change<K> {
    /// As it was; `None` if it is new.
    pub old: Option<Arc<K>>,
    /// As it is; `None` if it is gone.
    pub new: Option<Arc<K>>,
}

impl<K> Change<K> {
    /// The newest form there is.
    pub fn latest(&self) -> Option<&Arc<K>> {
        self.new.as_ref().or(self.old.as_ref())
    }
}

type Handler<K> = Box<dyn Fn(&Change<K>) + Send + Sync>;

struct Shared<K> {
    objects: RwLock<BTreeMap<ObjectKey, Arc<K>>>,
    /// Called in order for every change; they only note it.
    handlers: Mutex<Vec<Handler<K>>>,
    /// The resourceVersion up to which the cache is complete; 0 before the first list.
    reached: watch::Sender<u64>,
}

/// The cache of one kind. Cloning shares it.
pub struct Informer<K> {
    shared: Arc<Shared<K>>,
}

impl<K> Clone for Informer<K> {
    fn clone(&self) -> Self {
        Informer { shared: self.shared.clone() }
    }
}

impl<K: Kind> Informer<K> {
    fn new() -> Informer<K> {
        Informer {
            shared: Arc::new(Shared {
                objects: RwLock::default(),
                handlers: Mutex::default(),
                reached: watch::Sender::new(0),
            }),
        }
    }

    /// One object.
    pub fn get(&self, key: &ObjectKey) -> Option<Arc<K>> {
        self.shared.objects.read().unwrap_or_else(PoisonError::into_inner).get(key).cloned()
    }

    /// All objects, by namespace and name.
    pub fn list(&self) -> Vec<Arc<K>> {
        self.shared.objects.read().unwrap_or_else(PoisonError::into_inner).values().cloned().collect()
    }

    /// All objects of a namespace, by name.
    pub fn list_in(&self, namespace: &str) -> Vec<Arc<K>> {
        let from = ObjectKey::new(namespace, "");
        self.shared
            .objects
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .range(from..)
            .take_while(|(key, _)| key.namespace == namespace)
            .map(|(_, object)| object.clone())
            .collect()
    }

    /// The resourceVersion up to which the cache is complete; 0 before the first list.
    pub fn synced_version(&self) -> u64 {
        *self.shared.reached.borrow()
    }

    /// Waits until the cache is complete up to `resource_version`, at least once listed.
    pub async fn wait_for_version(&self, resource_version: u64) {
        let wanted = resource_version.max(1);
        // The sender lives in `shared`, which `self` holds: waiting cannot fail.
        let _ = self.shared.reached.subscribe().wait_for(|reached| *reached >= wanted).await;
    }

    /// Calls `handler` for every object that is there and for every change from now on. It runs in
    /// the informer's task: it must be quick, and only note what there is or what is to be done.
    pub fn on_change(&self, handler: impl Fn(&Change<K>) + Send + Sync + 'static) {
        let mut handlers = self.shared.handlers.lock().unwrap_or_else(PoisonError::into_inner);
        for object in self.list() {
            handler(&Change { old: None, new: Some(object) });
        }
        handlers.push(Box::new(handler));
    }

    fn notify(&self, changes: Vec<Change<K>>) {
        let handlers = self.shared.handlers.lock().unwrap_or_else(PoisonError::into_inner);
        for change in &changes {
            for handler in handlers.iter() {
                // Others stand on this cache, too: it goes on whatever one makes of an object.
                if catch_unwind(AssertUnwindSafe(|| handler(change))).is_err() {
                    let key = change.latest().map(|object| ObjectKey::of(object.as_ref()));
                    tracing::error!(kind = %K::kind(&()), ?key, "who was told of a change panicked");
                }
            }
        }
    }

    fn replace(&self, listed: Vec<K>) {
        let fresh: BTreeMap<ObjectKey, Arc<K>> =
            listed.into_iter().map(|object| (ObjectKey::of(&object), Arc::new(object))).collect();
        let mut old = {
            let mut objects = self.shared.objects.write().unwrap_or_else(PoisonError::into_inner);
            std::mem::replace(&mut *objects, fresh.clone())
        };
        let mut changes = Vec::new();
        for (key, object) in fresh {
            let before = old.remove(&key);
            let same =
                before.as_ref().is_some_and(|before| before.resource_version() == object.resource_version());
            if !same {
                changes.push(Change { old: before, new: Some(object) });
            }
        }
        changes.extend(old.into_values().map(|object| Change { old: Some(object), new: None }));
        self.notify(changes);
    }

    fn put(&self, object: K) {
        let object = Arc::new(object);
        let old = {
            let mut objects = self.shared.objects.write().unwrap_or_else(PoisonError::into_inner);
            objects.insert(ObjectKey::of(object.as_ref()), object.clone())
        };
        self.notify(vec![Change { old, new: Some(object) }]);
    }

    fn delete(&self, object: K) {
        let key = ObjectKey::of(&object);
        let old = self.shared.objects.write().unwrap_or_else(PoisonError::into_inner).remove(&key);
        // The last state comes with the event: what handlers see of a deleted object is current.
        if old.is_some() {
            self.notify(vec![Change { old: Some(Arc::new(object)), new: None }]);
        }
    }
}

impl<K: Kind> Cache for Informer<K> {
    fn replace(&self, listed: &[&RawValue], resource_version: u64) {
        let listed = listed.iter().filter_map(|object| match read(object) {
            Ok(object) => Some(object),
            // What was last read of it stays.
            Err(error) => {
                let (key, _) = unreadable(&K::kind(&()), object, &error).ok()?;
                self.get(&key).map(|known| K::clone(&known))
            }
        });
        Informer::replace(self, listed.collect());
        self.shared.reached.send_replace(resource_version);
    }

    fn change(&self, object: &RawValue, is_gone: bool) -> Result<String, serde_json::Error> {
        let object: K = match read(object) {
            Ok(object) => object,
            // The others go on; of this one stays what was last read, as long as it is there.
            Err(error) => {
                let (key, resource_version) = unreadable(&K::kind(&()), object, &error)?;
                if is_gone && let Some(known) = self.get(&key) {
                    self.delete(K::clone(&known));
                }
                return Ok(resource_version);
            }
        };
        let resource_version = object.resource_version().unwrap_or_default();
        if is_gone {
            self.delete(object);
        } else {
            self.put(object);
        }
        Ok(resource_version)
    }

    fn advance(&self, resource_version: u64) {
        self.shared.reached.send_if_modified(|reached| {
            let rises = resource_version > *reached;
            if rises {
                *reached = resource_version;
            }
            rises
        });
    }
}

/// An object as caches hold it. Who owns which field is the server's affair, and a quarter of many an
/// object; an update without it leaves it as it is.
fn read<K: Kind>(object: &RawValue) -> Result<K, serde_json::Error> {
    let text = without_managed_fields(object.get());
    let text = text.as_deref().unwrap_or(object.get());
    let mut object: K = match serde_json::from_str(text) {
        Ok(object) => object,
        Err(error) => serde_json::from_str(&with_times(text).ok_or(error)?)?,
    };
    object.meta_mut().managed_fields = None;
    Ok(object)
}

/// The object without its `managedFields`, which would take longer to read than to skip. `None` if it has none, or has
/// white space, as nothing has that our API server writes.
fn without_managed_fields(object: &str) -> Option<String> {
    let metadata = value_of("\"metadata\":", object)?;
    let from = metadata + value_of("\"managedFields\":", &object[metadata..])?;
    let to = from + value_bytes(&object[from..])?;
    Some([&object[..from], "null", &object[to..]].concat())
}

/// Where the value behind a name begins in the text of an object, which may go on behind it.
fn value_of(name: &str, object: &str) -> Option<usize> {
    let mut at = object.starts_with('{').then_some(1)?;
    loop {
        let rest = object.get(at..)?;
        if rest.starts_with(name) {
            return Some(at + name.len());
        }
        // Another name and a colon, its value and a comma.
        at += value_bytes(rest)? + 1;
        at += value_bytes(object.get(at..)?)? + 1;
    }
}

/// How long the first value of a text is.
fn value_bytes(text: &str) -> Option<usize> {
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    values.next()?.ok()?;
    Some(values.byte_offset())
}

/// The object with a time in every condition of its status: upstream's API takes conditions that do not say since when
/// they hold, the types of k8s-openapi do not. `None` if it has no conditions.
fn with_times(object: &str) -> Option<String> {
    let mut object: Value = serde_json::from_str(object).ok()?;
    let conditions = object.pointer_mut("/status/conditions")?.as_array_mut()?;
    for condition in conditions.iter_mut().filter_map(Value::as_object_mut) {
        let since = condition.entry("lastTransitionTime").or_insert(Value::Null);
        if since.is_null() {
            *since = Value::from("1970-01-01T00:00:00Z");
        }
    }
    Some(object.to_string())
}

/// What can be read of every object.
#[derive(Deserialize)]
struct Named {
    metadata: Names,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct Names {
    namespace: String,
    name: String,
    resource_version: String,
}

/// Which object it is that cannot be read, and its resourceVersion. Nobody sees what becomes of it, so it is told.
fn unreadable(
    kind: &str,
    object: &RawValue,
    error: &serde_json::Error,
) -> Result<(ObjectKey, String), serde_json::Error> {
    let Named { metadata } = serde_json::from_str(object.get())?;
    let key = ObjectKey::new(metadata.namespace, metadata.name);
    tracing::error!(kind, %key, %error, "an object cannot be read: its changes are not seen");
    Ok((key, metadata.resource_version))
}

/// The type of the objects, the path of the collection and the field selector.
type Key = (TypeId, String, Option<String>);

/// The informers that there are.
#[derive(Default)]
struct Running {
    informers: HashMap<Key, Box<dyn Any + Send + Sync>>,
    /// The same ones, whatever their kind.
    feeds: Vec<Arc<Feed>>,
    /// Nobody needs them.
    rest: bool,
}

/// The informers of a process: one per kind and selection, started when first asked for.
pub struct Informers {
    client: Client,
    running: Mutex<Running>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl Informers {
    /// No informers yet, over `client`.
    pub fn new(client: Client) -> Informers {
        Informers {
            client,
            running: Mutex::default(),
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
        }
    }

    /// The client that they read with.
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// The informer of all objects of a kind.
    pub fn of<K: Kind>(&self) -> Informer<K> {
        self.start(collection::<K>(None))
    }

    /// The informer of the objects of a kind that a field selector chooses.
    pub fn selected<K: Kind>(&self, fields: &str) -> Informer<K> {
        self.start(collection::<K>(Some(fields.to_owned())))
    }

    /// The informer of all objects of a kind that keeps nothing but their metadata. It has one type for all kinds, so
    /// that a kind nobody reads otherwise adds no code to the program.
    pub fn metadata<K: Resource<DynamicType = ()>>(&self) -> Informer<Metadata> {
        self.start(collection::<K>(None))
    }

    /// Says whether anybody needs the caches; at first they are needed. Those that are not only note what changes, and
    /// read it when they are needed again: until then they show what was, and do not claim to be any further.
    pub async fn set_active(&self, are_needed: bool) {
        let feeds = {
            let mut running = self.lock();
            running.rest = !are_needed;
            running.feeds.clone()
        };
        for feed in feeds {
            if are_needed {
                feed.wake().await;
            } else {
                feed.rest();
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, Running> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn start<K: Kind>(&self, of: Collection) -> Informer<K> {
        let mut running = self.lock();
        let Running { informers, feeds, rest } = &mut *running;
        let key = (TypeId::of::<K>(), of.path.clone(), of.fields.clone());
        let entry = informers.entry(key).or_insert_with(|| {
            let informer = Informer::<K>::new();
            let feed = Arc::new(Feed::new(Arc::new(informer.clone()), *rest));
            feeds.push(feed.clone());
            let run = follow(self.client.clone(), of, feed);
            let stop = self.stop.clone();
            self.tasks.spawn(async move { stop.run_until_cancelled_owned(run).await });
            Box::new(informer)
        });
        entry
            .downcast_ref::<Informer<K>>()
            .expect("invariant: the entry under a type's id has that type")
            .clone()
    }

    /// Ends all informers and waits for their tasks.
    pub async fn stop(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}

fn collection<K: Resource<DynamicType = ()>>(fields: Option<String>) -> Collection {
    Collection { kind: K::kind(&()), path: K::url_path(&(), None), fields }
}
