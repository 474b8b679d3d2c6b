//! Expectations: writes that a controller has made but not yet observed in its caches. The upstream counterpart
//! is `ControllerExpectations` in `pkg/controller`.
//!
//! A key is not synced while it has unmet expectations, so a stale cache cannot cause duplicate creations.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use client::informer::{DynamicInformer, Kind};
use client::k8s_openapi::api::core::v1::ObjectReference;
use client::{Informer, ObjectKey};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::action::{Action, Response, Target};

/// The time after which unmet expectations expire, so that a key is never blocked permanently.
const TIMEOUT: Duration = Duration::from_secs(300);
/// The number of keys above which satisfied entries are swept from the table.
const SWEEP_THRESHOLD: usize = 1024;

/// The queries that expectations make of a cache.
trait Cache: Send + Sync {
    fn synced_version(&self) -> u64;
    fn contains_live(&self, key: &ObjectKey, uid: &str) -> bool;
    fn is_stopped(&self) -> bool;
}

impl Cache for DynamicInformer {
    fn synced_version(&self) -> u64 {
        DynamicInformer::synced_version(self)
    }

    fn contains_live(&self, key: &ObjectKey, uid: &str) -> bool {
        DynamicInformer::contains_live(self, key, uid)
    }

    fn is_stopped(&self) -> bool {
        DynamicInformer::is_stopped(self)
    }
}

/// A type-erased handle to the cache of one resource.
#[derive(Clone)]
pub struct CacheRef {
    group: String,
    plural: String,
    cache: Arc<dyn Cache>,
    /// The `apiVersion`, the `kind` and the objects of a typed informer.
    typed: Option<Arc<(String, String, DynamicInformer)>>,
}

impl CacheRef {
    /// Creates a handle to the cache of a typed informer.
    pub fn new<K: Kind>(informer: &Informer<K>) -> CacheRef {
        let typed = (K::api_version(&()).into_owned(), K::kind(&()).into_owned(), informer.to_dynamic());
        let untyped = CacheRef::dynamic(&K::group(&()), &K::plural(&()), informer.to_dynamic());
        CacheRef { typed: Some(Arc::new(typed)), ..untyped }
    }

    /// Creates a handle to the cache of a dynamic informer.
    pub fn dynamic(group: &str, plural: &str, informer: DynamicInformer) -> CacheRef {
        CacheRef {
            group: group.to_owned(),
            plural: plural.to_owned(),
            cache: Arc::new(informer),
            typed: None,
        }
    }

    /// Returns a reference to the object with this key, if this is a typed cache that holds it.
    pub(super) fn reference(&self, key: &ObjectKey) -> Option<ObjectReference> {
        let (api_version, kind, objects) = self.typed.as_deref()?;
        let untyped = objects.reference(key)?;
        Some(ObjectReference { api_version: Some(api_version.clone()), kind: Some(kind.clone()), ..untyped })
    }

    pub(super) fn synced_version(&self) -> u64 {
        self.cache.synced_version()
    }

    /// Returns whether this cache is for the resource of `target`.
    pub(super) fn holds(&self, target: &Target) -> bool {
        target.is(&self.group, &self.plural)
    }
}

enum Expectation {
    /// The cache reaches this resourceVersion.
    Version(u64),
    /// The object is removed from the cache or marked for deletion.
    Deletion { key: ObjectKey, uid: String },
}

struct Pending {
    expectations: Vec<(Arc<dyn Cache>, Expectation)>,
    since: Instant,
}

impl Pending {
    fn is_satisfied(&self) -> bool {
        self.since.elapsed() > TIMEOUT
            || self.expectations.iter().all(|(cache, expectation)| match expectation {
                _ if cache.is_stopped() => true,
                Expectation::Version(version) => cache.synced_version() >= *version,
                Expectation::Deletion { key, uid } => !cache.contains_live(key, uid),
            })
    }
}

/// The unmet expectations of one controller, by key.
#[derive(Default)]
pub(super) struct Expectations {
    table: Mutex<BTreeMap<ObjectKey, Pending>>,
    /// The size of the table after the last sweep. The next waits until it has doubled, because nothing can be swept
    /// while a cache lags.
    swept_size: AtomicUsize,
}

impl Expectations {
    /// Records what a successful action should cause in the cache that `cache_for` returns for its target.
    pub(super) fn record(
        &self,
        key: &ObjectKey,
        action: &Action,
        response: &Response,
        cache_for: &dyn Fn(&Target) -> Option<CacheRef>,
    ) {
        let Some((target, expectation)) = expectation_for(action, response) else { return };
        let Some(CacheRef { cache, .. }) = cache_for(target) else { return };
        let mut table = self.table.lock();
        let empty = || Pending { expectations: Vec::new(), since: Instant::now() };
        table.entry(key.clone()).or_insert_with(empty).expectations.push((cache, expectation));
    }

    /// Returns for how long the caches have lacked a write made for `key`, or `None` if they reflect all of them.
    pub(super) fn unmet_for(&self, key: &ObjectKey) -> Option<Duration> {
        let mut table = self.table.lock();
        if table.len() > SWEEP_THRESHOLD.max(2 * self.swept_size.load(Ordering::Relaxed)) {
            table.retain(|_, pending| !pending.is_satisfied());
            self.swept_size.store(table.len(), Ordering::Relaxed);
        }
        let pending = table.get(key)?;
        if !pending.is_satisfied() {
            return Some(pending.since.elapsed());
        }
        table.remove(key);
        None
    }
}

fn expectation_for<'a>(action: &'a Action, response: &Response) -> Option<(&'a Target, Expectation)> {
    match (action, response) {
        (Action::Delete { target, uid, .. }, _) => {
            let key = ObjectKey::new(target.namespace.clone(), target.name.clone());
            Some((target, Expectation::Deletion { key, uid: uid.clone() }))
        }
        (
            Action::Create { target, .. }
            | Action::CreateNew { target, .. }
            | Action::Update { target, .. }
            | Action::Patch { target, .. },
            Response::Object(object),
        ) => {
            let version = object["metadata"]["resourceVersion"].as_str()?.parse().ok()?;
            Some((target, Expectation::Version(version)))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[derive(Default)]
    struct FakeCache {
        version: u64,
        is_live: bool,
        is_stopped: bool,
    }

    impl Cache for FakeCache {
        fn synced_version(&self) -> u64 {
            self.version
        }
        fn contains_live(&self, _: &ObjectKey, _: &str) -> bool {
            self.is_live
        }
        fn is_stopped(&self) -> bool {
            self.is_stopped
        }
    }

    /// Records `action` with a response at resourceVersion 7, against a cache of core pods.
    fn is_satisfied(cache: FakeCache, action: &Action) -> bool {
        let pods =
            CacheRef { group: String::new(), plural: "pods".to_owned(), cache: Arc::new(cache), typed: None };
        let response = Response::Object(json!({"metadata": {"resourceVersion": "7"}}));
        let (expectations, key) = (Expectations::default(), ObjectKey::default());
        expectations.record(&key, action, &response, &|target| pods.holds(target).then(|| pods.clone()));
        expectations.unmet_for(&key).is_none()
    }

    fn create(api_version: &'static str, plural: &'static str) -> Action {
        Action::Create { target: Target::new(api_version, plural, "ns", ""), object: json!({}) }
    }

    fn at_version(version: u64) -> FakeCache {
        FakeCache { version, ..FakeCache::default() }
    }

    #[test]
    fn key_waits_until_its_writes_are_observed() {
        assert!(!is_satisfied(at_version(6), &create("v1", "pods")));
        assert!(is_satisfied(at_version(7), &create("v1", "pods")));
        let delete = Action::Delete {
            target: Target::new("v1", "pods", "ns", "a"),
            uid: "u".to_owned(),
            resource_version: String::new(),
            propagation: "",
            grace_seconds: None,
        };
        assert!(!is_satisfied(FakeCache { is_live: true, ..at_version(9) }, &delete));
        assert!(is_satisfied(at_version(0), &delete));
    }

    #[test]
    fn writes_to_uncached_resources_are_not_awaited() {
        assert!(is_satisfied(at_version(6), &create("v1", "secrets")));
        assert!(is_satisfied(at_version(6), &create("example.com/v1", "pods")));
    }

    #[test]
    fn stopped_cache_does_not_block_a_key() {
        assert!(is_satisfied(FakeCache { is_stopped: true, ..at_version(6) }, &create("v1", "pods")));
    }
}
