//! The object store behind an informer. The client-go counterpart is `tools/cache.ThreadSafeStore`.
//!
//! Objects are type-erased, so the store is compiled once rather than once per kind. Only [`decode`] is
//! instantiated per kind.

use std::any::Any;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use component_base::{Cache, Keep};
use kube::core::ObjectMeta;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use super::decode::{Named, parse_version, with_transition_times, without_managed_fields};
use super::index::{IndexValue, Postings};
use super::object::{Kind, ObjectKey};

/// The most objects of an encoded store that are also kept decoded: about 200 MiB of pods, and several times the largest
/// DaemonSet. A sync that reads more decodes them each time.
const IN_USE_MAX: usize = 16_384;
/// A decoded copy is dropped when it has not been read for between one and two of these periods.
const IN_USE_PERIOD: Duration = Duration::from_secs(10);

/// The form in which a store keeps its objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    Decoded,
    /// As JSON, and decoded only while they are being read. A decoded pod is six times as large, mostly for fields that
    /// it does not set.
    Encoded,
    /// Not at all.
    Discarded,
}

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

pub(super) fn downcast<K: Kind>(object: Object) -> Arc<K> {
    let object: Arc<dyn Any + Send + Sync> = object;
    object.downcast().expect("invariant: a store holds only the type it was created for")
}

/// One version of an object, as JSON.
#[derive(Debug)]
pub(super) struct Encoded {
    json: Box<str>,
    version: u64,
    decode: Decoder,
    /// The decoded copy that readers share. The API server's quota pays for only one.
    shared: Mutex<Option<Weak<dyn AnyObject>>>,
}

impl Encoded {
    /// Returns the object to a reader that will soon drop it.
    pub(super) fn load(&self) -> Object {
        let shared = self.shared.lock().as_ref().and_then(Weak::upgrade);
        shared.unwrap_or_else(|| self.decode())
    }

    /// Returns the object. Other readers get the same copy for as long as anyone holds it.
    pub(super) fn share(&self) -> Object {
        let mut shared = self.shared.lock();
        let object = shared.as_ref().and_then(Weak::upgrade).unwrap_or_else(|| self.decode());
        *shared = Some(Arc::downgrade(&object));
        object
    }

    fn decode(&self) -> Object {
        (self.decode)(&self.json).expect("invariant: JSON is cached only after it has been decoded")
    }
}

/// One version of an object, in the [`Form`] of its store.
#[derive(Clone)]
enum Entry {
    Decoded(Object),
    Encoded(Arc<Encoded>),
}

impl Entry {
    /// Returns the object without counting that as a use.
    fn load(&self) -> Object {
        match self {
            Entry::Decoded(object) => object.clone(),
            Entry::Encoded(encoded) => encoded.load(),
        }
    }

    /// Returns whether both are the same JSON, apart from the type before the metadata, which a list may omit.
    fn has_json_of(&self, other: &Entry) -> bool {
        let (Entry::Encoded(own), Entry::Encoded(other)) = (self, other) else { return false };
        let [own, other] = [own, other].map(|it| &it.json[it.json.find("\"metadata\":").unwrap_or(0)..]);
        own == other
    }
}

/// The decoded copy of an [`Entry::Encoded`].
struct InUse {
    object: Object,
    was_read: AtomicBool,
}

/// The objects and their indexes, which change together.
#[derive(Default)]
struct Contents {
    by_key: BTreeMap<Arc<ObjectKey>, Entry>,
    indexes: BTreeMap<&'static str, (Indexer, Postings)>,
}

impl Contents {
    fn in_namespace(&self, namespace: &str) -> impl Iterator<Item = (&Arc<ObjectKey>, &Entry)> {
        let from = self.by_key.range::<ObjectKey, _>(ObjectKey::new(namespace, "")..);
        from.take_while(move |(key, _)| key.namespace == namespace)
    }
}

pub(super) struct Store {
    /// The kind name, for logs.
    kind: String,
    decode: Decoder,
    form: Form,
    objects: RwLock<Contents>,
    in_use: Cache<Arc<ObjectKey>, Arc<InUse>>,
    handlers: Mutex<Vec<Handler>>,
    /// The resourceVersion that the store is synced to; 0 before the initial list.
    synced_version: watch::Sender<u64>,
}

impl Store {
    pub(super) fn new(kind: String, decode: Decoder, form: Form) -> Store {
        Store {
            kind,
            decode,
            form,
            objects: RwLock::default(),
            in_use: Cache::new(IN_USE_MAX, Keep::Recent),
            handlers: Mutex::default(),
            synced_version: watch::Sender::new(0),
        }
    }

    /// Drops the decoded copies that are no longer read. Returns only if the store has none.
    pub(super) async fn expire(&self) {
        if self.form != Form::Encoded {
            return;
        }
        loop {
            tokio::time::sleep(IN_USE_PERIOD).await;
            self.in_use.retain(|copy| copy.was_read.swap(false, Ordering::Relaxed));
            // A weak reference keeps the outermost allocation of a dropped object, which is as large as a pod's JSON.
            for entry in self.objects.read().by_key.values() {
                if let Entry::Encoded(encoded) = entry {
                    encoded.shared.lock().take_if(|shared| shared.strong_count() == 0);
                }
            }
        }
    }

    /// Returns the object of an entry, and keeps it decoded for a while.
    fn load_and_keep(&self, key: &Arc<ObjectKey>, entry: &Entry) -> Object {
        let Entry::Encoded(encoded) = entry else { return entry.load() };
        let object = encoded.share();
        match self.in_use.get(key) {
            Some(copy) if Arc::ptr_eq(&copy.object, &object) => copy.was_read.store(true, Ordering::Relaxed),
            _ => {
                let copy = InUse { object: object.clone(), was_read: AtomicBool::new(true) };
                self.in_use.insert(key.clone(), Arc::new(copy), 1);
            }
        }
        object
    }

    pub(super) fn get(&self, key: &ObjectKey) -> Option<Object> {
        self.objects.read().by_key.get_key_value(key).map(|(key, entry)| self.load_and_keep(key, entry))
    }

    pub(super) fn peek(&self, key: &ObjectKey) -> Option<Object> {
        self.objects.read().by_key.get(key).map(Entry::load)
    }

    /// Returns the JSON of the object with this metadata, if that version is cached as JSON.
    pub(super) fn encoded(&self, metadata: &ObjectMeta) -> Option<Arc<Encoded>> {
        match self.objects.read().by_key.get(&ObjectKey::from_metadata(metadata))? {
            Entry::Encoded(encoded) if encoded.version != 0 && encoded.version == version_of(metadata) => {
                Some(encoded.clone())
            }
            _ => None,
        }
    }

    pub(super) fn keys(&self) -> Vec<ObjectKey> {
        self.objects.read().by_key.keys().map(|key| ObjectKey::clone(key)).collect()
    }

    pub(super) fn count(&self) -> usize {
        self.objects.read().by_key.len()
    }

    pub(super) fn count_in(&self, namespace: &str) -> usize {
        self.objects.read().in_namespace(namespace).count()
    }

    pub(super) fn list(&self) -> Vec<Object> {
        self.objects.read().by_key.iter().map(|(key, entry)| self.load_and_keep(key, entry)).collect()
    }

    pub(super) fn list_in(&self, namespace: &str) -> Vec<Object> {
        self.objects
            .read()
            .in_namespace(namespace)
            .map(|(key, entry)| self.load_and_keep(key, entry))
            .collect()
    }

    /// Builds the index `name` unless it exists.
    pub(super) fn ensure_index(&self, name: &'static str, indexer: Indexer) {
        if self.objects.read().indexes.contains_key(name) {
            return;
        }
        let Contents { by_key, indexes } = &mut *self.objects.write();
        let mut postings = Postings::default();
        by_key.iter().for_each(|(key, entry)| postings.update(key, &[], &indexer(&entry.load())));
        indexes.insert(name, (indexer, postings));
    }

    pub(super) fn find(&self, index: &str, namespace: Option<&str>, values: &[IndexValue]) -> Vec<Object> {
        let contents = self.objects.read();
        let (_, postings) = &contents.indexes[index];
        let keys = postings.find(namespace, values);
        keys.into_iter().map(|key| self.load_and_keep(key, &contents.by_key[key])).collect()
    }

    pub(super) fn find_keys(&self, index: &str, value: IndexValue) -> Vec<ObjectKey> {
        let contents = self.objects.read();
        contents.indexes[index].1.find(None, &[value]).into_iter().map(|key| ObjectKey::clone(key)).collect()
    }

    pub(super) fn firsts(&self, index: &str) -> Vec<(IndexValue, ObjectKey)> {
        self.objects.read().indexes[index].1.firsts()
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
        let entries = self.objects.read().by_key.clone();
        for entry in entries.values() {
            handler(None, Some(&entry.load()));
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

    fn read(&self, object: &str) -> Result<(Object, Entry), serde_json::Error> {
        let mut json = without_managed_fields(object).map_or(Cow::Borrowed(object), Cow::Owned);
        let object = match (self.decode)(&json) {
            Ok(object) => object,
            Err(error) => {
                json = with_transition_times(&json).ok_or(error)?.into();
                (self.decode)(&json)?
            }
        };
        let entry = match self.form {
            Form::Encoded => Entry::Encoded(Arc::new(Encoded {
                json: json.into(),
                version: version_of(object.metadata()),
                decode: self.decode,
                shared: Mutex::default(),
            })),
            Form::Decoded | Form::Discarded => Entry::Decoded(object.clone()),
        };
        Ok((object, entry))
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

    /// Sets or removes an object and returns its previous state.
    fn set(&self, contents: &mut Contents, key: ObjectKey, new: Option<&(Object, Entry)>) -> Option<Object> {
        let known = contents.by_key.get_key_value(&key).map(|(known, _)| known.clone());
        let key = known.unwrap_or_else(|| Arc::new(key));
        let old = match new {
            Some((_, entry)) => contents.by_key.insert(key.clone(), entry.clone()),
            None => contents.by_key.remove(&key),
        };
        let old = old.map(|entry| entry.load());
        let new = new.map(|(object, _)| object);
        for (indexer, postings) in contents.indexes.values_mut() {
            let [before, after] = [old.as_ref(), new].map(|object| object.map(&*indexer).unwrap_or_default());
            postings.update(&key, &before, &after);
        }
        old
    }

    /// Removes an object. Handlers receive `last_state`, which may be newer than the cached state.
    fn remove(&self, last_state: &Object) {
        let was_cached = self.set(&mut self.objects.write(), key_of(last_state), None).is_some();
        if was_cached {
            self.notify(Some(last_state), None);
        }
    }
}

fn version_of(metadata: &ObjectMeta) -> u64 {
    metadata.resource_version.as_deref().map_or(0, parse_version)
}

fn key_of(object: &Object) -> ObjectKey {
    ObjectKey::from_metadata(object.metadata())
}

impl Store {
    /// Replaces the contents with a list taken at `resource_version`.
    pub(super) async fn replace(&self, listed: &[Box<str>], resource_version: u64) {
        match self.form {
            Form::Decoded => self.replace_in_batches(listed, usize::MAX).await,
            // Readers may see a mix of both lists, as in client-go, but never all objects are decoded at once.
            Form::Encoded => self.replace_in_batches(listed, 1).await,
            Form::Discarded => {}
        }
        self.synced_version.send_replace(resource_version);
    }

    async fn replace_in_batches(&self, listed: &[Box<str>], batch_size: usize) {
        let mut absent: BTreeSet<Arc<ObjectKey>> = self.objects.read().by_key.keys().cloned().collect();
        let mut batch = Vec::new();
        let mut push = |change| {
            batch.push(change);
            if batch.len() == batch_size {
                self.apply_listed(std::mem::take(&mut batch));
            }
        };
        for object in listed {
            // A large list takes longer than the controller process may go without a heartbeat.
            tokio::task::coop::consume_budget().await;
            match self.read(object) {
                Ok(new) => {
                    let key = key_of(&new.0);
                    absent.remove(&key);
                    push((key, Some(new)));
                }
                // Keep the last state that could be decoded.
                Err(error) => {
                    if let Ok((key, _)) = self.report_undecodable(object, &error) {
                        absent.remove(&key);
                    }
                }
            }
        }
        absent.iter().for_each(|key| push((ObjectKey::clone(key), None)));
        self.apply_listed(batch);
    }

    /// Sets or removes objects in one step, and then reports those that have changed.
    fn apply_listed(&self, batch: Vec<(ObjectKey, Option<(Object, Entry)>)>) {
        let mut changes = Vec::new();
        let mut contents = self.objects.write();
        for (key, new) in batch {
            // Handles refer to the cached entry, so replacing it by an equal one would keep both in memory.
            if let (Some(cached), Some((_, listed))) = (contents.by_key.get(&key), &new)
                && cached.has_json_of(listed)
            {
                continue;
            }
            changes.push([self.set(&mut contents, key, new.as_ref()), new.map(|(object, _)| object)]);
        }
        drop(contents);
        for [old, new] in &changes {
            // A master that was rolled back uses resourceVersions again, so they alone do not identify a state.
            let [before, after] = [old, new].map(|state| Some(state.as_ref()?.metadata()));
            if before != after {
                self.notify(old.as_ref(), new.as_ref());
            }
        }
    }

    /// Applies a watch event and returns the object's resourceVersion. An undecodable object is skipped.
    pub(super) fn change(&self, object: &str, is_deleted: bool) -> Result<String, serde_json::Error> {
        if self.form == Form::Discarded {
            return Ok(serde_json::from_str::<Named>(object)?.metadata.resource_version);
        }
        let (object, entry) = match self.read(object) {
            Ok(read) => read,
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
            let old = self.set(&mut self.objects.write(), key_of(&object), Some(&(object.clone(), entry)));
            self.notify(old.as_ref(), Some(&object));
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
