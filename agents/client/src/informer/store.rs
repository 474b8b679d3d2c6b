//! The object store behind an informer. The client-go counterpart is `tools/cache.ThreadSafeStore`.
//!
//! Objects are type-erased, so the store is compiled once rather than once per kind. Only [`decode`] is
//! instantiated per kind.

use std::any::Any;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use kube::core::ObjectMeta;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use super::decode::{Named, with_transition_times, without_managed_fields};
use super::index::{IndexValue, Postings};
use super::object::{Kind, ObjectKey};

/// A cached object of any kind.
pub(super) trait AnyObject: Any + Send + Sync {
    fn metadata(&self) -> &ObjectMeta;
}

impl<K: Kind> AnyObject for K {
    fn metadata(&self) -> &ObjectMeta {
        self.meta()
    }
}

pub(super) type Object = Arc<dyn AnyObject>;
pub(super) type Decoder = fn(&str) -> Result<Object, serde_json::Error>;
/// An event handler, called with the old and the new state of an object.
pub(super) type Handler = Box<dyn Fn(Option<&Object>, Option<&Object>) + Send + Sync>;

/// Decodes an object and drops `managedFields`. The field is often a quarter of the object, only the API server
/// needs it, and an update that omits it leaves it unchanged.
pub(super) fn decode<K: Kind>(json: &str) -> Result<Object, serde_json::Error> {
    let mut object: K = serde_json::from_str(json)?;
    object.meta_mut().managed_fields = None;
    // A decoded list has capacity for at least four items, and one container or volume takes over a kilobyte. A
    // copy has no spare capacity.
    Ok(Arc::new(K::clone(&object)))
}

/// Returns the values under which an object is indexed.
pub(super) type Indexer = Box<dyn Fn(&Object) -> Vec<IndexValue> + Send + Sync>;

/// The objects and their indexes, which change together.
#[derive(Default)]
struct Contents {
    by_key: BTreeMap<Arc<ObjectKey>, Object>,
    indexes: BTreeMap<&'static str, (Indexer, Postings)>,
}

impl Contents {
    /// Sets or removes an object and returns its previous state.
    fn set(&mut self, key: ObjectKey, new: Option<&Object>) -> Option<Object> {
        let key =
            self.by_key.get_key_value(&key).map(|(known, _)| known.clone()).unwrap_or_else(|| Arc::new(key));
        let old = match new {
            Some(new) => self.by_key.insert(key.clone(), new.clone()),
            None => self.by_key.remove(&key),
        };
        for (indexer, postings) in self.indexes.values_mut() {
            let [before, after] = [old.as_ref(), new].map(|object| object.map(&*indexer).unwrap_or_default());
            postings.update(&key, &before, &after);
        }
        old
    }
}

pub(super) struct Store {
    /// The kind name, for logs.
    kind: String,
    decode: Decoder,
    objects: RwLock<Contents>,
    handlers: Mutex<Vec<Handler>>,
    /// The resourceVersion that the store is synced to; 0 before the initial list.
    synced_version: watch::Sender<u64>,
}

impl Store {
    pub(super) fn new(kind: String, decode: Decoder) -> Store {
        Store {
            kind,
            decode,
            objects: RwLock::default(),
            handlers: Mutex::default(),
            synced_version: watch::Sender::new(0),
        }
    }

    pub(super) fn get(&self, key: &ObjectKey) -> Option<Object> {
        self.objects.read().by_key.get(key).cloned()
    }

    pub(super) fn list(&self) -> Vec<Object> {
        self.objects.read().by_key.values().cloned().collect()
    }

    pub(super) fn list_in(&self, namespace: &str) -> Vec<Object> {
        self.objects
            .read()
            .by_key
            .range::<ObjectKey, _>(ObjectKey::new(namespace, "")..)
            .take_while(|(key, _)| key.namespace == namespace)
            .map(|(_, object)| object.clone())
            .collect()
    }

    /// Builds the index `name` unless it exists.
    pub(super) fn ensure_index(&self, name: &'static str, indexer: Indexer) {
        if self.objects.read().indexes.contains_key(name) {
            return;
        }
        let Contents { by_key, indexes } = &mut *self.objects.write();
        let mut postings = Postings::default();
        by_key.iter().for_each(|(key, object)| postings.update(key, &[], &indexer(object)));
        indexes.insert(name, (indexer, postings));
    }

    pub(super) fn find(&self, index: &str, namespace: Option<&str>, values: &[IndexValue]) -> Vec<Object> {
        let contents = self.objects.read();
        let (_, postings) = &contents.indexes[index];
        postings.find(namespace, values).into_iter().map(|key| contents.by_key[key].clone()).collect()
    }

    pub(super) fn synced_version(&self) -> u64 {
        *self.synced_version.borrow()
    }

    pub(super) async fn wait_for_version(&self, resource_version: u64) {
        let target = resource_version.max(1);
        // This cannot fail because `self` owns the sender.
        let _ = self.synced_version.subscribe().wait_for(|synced| *synced >= target).await;
    }

    /// Registers a handler and replays the cached objects to it as additions.
    pub(super) fn add_handler(&self, handler: Handler) {
        let mut handlers = self.handlers.lock();
        for object in self.list() {
            handler(None, Some(&object));
        }
        handlers.push(handler);
    }

    fn notify(&self, old: Option<&Object>, new: Option<&Object>) {
        for handler in self.handlers.lock().iter() {
            // The store is shared, so one failing handler must not affect the others.
            if catch_unwind(AssertUnwindSafe(|| handler(old, new))).is_err() {
                let key = new.or(old).map(key_of);
                tracing::error!(kind = %self.kind, ?key, "event handler panicked");
            }
        }
    }

    fn read(&self, object: &str) -> Result<Object, serde_json::Error> {
        let json = without_managed_fields(object);
        let json = json.as_deref().unwrap_or(object);
        (self.decode)(json).or_else(|error| (self.decode)(&with_transition_times(json).ok_or(error)?))
    }

    /// Logs an object that failed to decode, and returns its key and resourceVersion.
    fn report_undecodable(
        &self,
        object: &str,
        error: &serde_json::Error,
    ) -> Result<(ObjectKey, String), serde_json::Error> {
        let Named { metadata } = serde_json::from_str(object)?;
        let key = ObjectKey::new(metadata.namespace, metadata.name);
        tracing::error!(kind = %self.kind, %key, %error, "failed to decode object; ignoring this version");
        Ok((key, metadata.resource_version))
    }

    fn insert(&self, object: &Object) {
        let old = self.objects.write().set(key_of(object), Some(object));
        self.notify(old.as_ref(), Some(object));
    }

    /// Removes an object. Handlers receive `last_state`, which may be newer than the cached state.
    fn remove(&self, last_state: &Object) {
        let was_cached = self.objects.write().set(key_of(last_state), None).is_some();
        if was_cached {
            self.notify(Some(last_state), None);
        }
    }
}

fn key_of(object: &Object) -> ObjectKey {
    ObjectKey::from_metadata(object.metadata())
}

impl Store {
    /// Replaces the contents with a list taken at `resource_version`.
    pub(super) fn replace(&self, listed: &[Box<str>], resource_version: u64) {
        let decoded = listed.iter().filter_map(|object| match self.read(object) {
            Ok(object) => Some(object),
            // Keep the last state that could be decoded.
            Err(error) => self.get(&self.report_undecodable(object, &error).ok()?.0),
        });
        let current: BTreeMap<ObjectKey, Object> = decoded.map(|object| (key_of(&object), object)).collect();
        let mut previous = {
            let mut contents = self.objects.write();
            let previous = contents.by_key.clone();
            for key in previous.keys().filter(|key| !current.contains_key(&***key)) {
                contents.set(ObjectKey::clone(key), None);
            }
            for (key, object) in &current {
                contents.set(key.clone(), Some(object));
            }
            previous
        };
        for (key, new) in &current {
            let old = previous.remove(key);
            let version = &new.metadata().resource_version;
            if old.as_ref().is_none_or(|old| old.metadata().resource_version != *version) {
                self.notify(old.as_ref(), Some(new));
            }
        }
        for old in previous.values() {
            self.notify(Some(old), None);
        }
        self.synced_version.send_replace(resource_version);
    }

    /// Applies a watch event and returns the object's resourceVersion. An undecodable object is skipped.
    pub(super) fn change(&self, object: &str, is_deleted: bool) -> Result<String, serde_json::Error> {
        let object = match self.read(object) {
            Ok(object) => object,
            // Keep the last state that could be decoded until the object is deleted.
            Err(error) => {
                let (key, resource_version) = self.report_undecodable(object, &error)?;
                if is_deleted && let Some(cached) = self.get(&key) {
                    self.remove(&cached);
                }
                return Ok(resource_version);
            }
        };
        if is_deleted {
            self.remove(&object);
        } else {
            self.insert(&object);
        }
        Ok(object.metadata().resource_version.clone().unwrap_or_default())
    }

    /// Records that the store is synced to `resource_version`.
    pub(super) fn advance(&self, resource_version: u64) {
        self.synced_version.send_if_modified(|synced| {
            let is_newer = resource_version > *synced;
            if is_newer {
                *synced = resource_version;
            }
            is_newer
        });
    }
}
