//! Read access to cluster objects for authentication and admission. Upstream uses informer-backed listers.

use std::sync::Arc;
use std::time::Duration;

use admission::View;
use apimachinery::ApiError;
use async_trait::async_trait;
use auth::{LookupError, ObjectLookup};
use component_base::{Cache, Keep};
use kinds::Kind;
use registry::{ListOptions, ReadAt, Registry, StoredObject};
use serde_json::Value;
use store_api::Revision;

/// Number of attempts and delay between them when waiting for an object that a controller is about to create.
/// The total of 1.5 s matches upstream.
const WAIT_ATTEMPTS: u32 = 30;
const WAIT_INTERVAL: Duration = Duration::from_millis(50);
/// Number of objects in the decode cache.
const CACHE_CAPACITY: usize = 16;

/// Reads objects in their storage version from local state. A miss is confirmed with a linearizable read.
pub(crate) struct RegistryLookup {
    registry: Arc<Registry>,
    cache: DecodeCache,
}

impl RegistryLookup {
    pub(crate) fn new(registry: Arc<Registry>) -> RegistryLookup {
        RegistryLookup { registry, cache: DecodeCache::new() }
    }

    /// Lists the objects of a resource in `namespace` with the consistency `at`.
    pub(crate) async fn list_at(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        at: ReadAt,
    ) -> Result<Vec<Arc<Value>>, ApiError> {
        let catalog = self.registry.catalog().snapshot();
        let Some(kind) = catalog.stored_kind(group, resource) else { return Ok(Vec::new()) };
        let options = ListOptions { at, ..ListOptions::default() };
        let page = self.registry.list(kind, namespace, &options).await?;
        let mut objects = Vec::with_capacity(page.items.len());
        for stored in &page.items {
            objects.push(self.cache.decode(kind, stored).await?);
        }
        Ok(objects)
    }
}

/// Cache of recently decoded objects. Admitting one Pod looks up its Namespace, ServiceAccount and Node
/// several times, and these rarely change.
struct DecodeCache(Cache<Revision, Arc<CacheEntry>>);

struct CacheEntry {
    kind: Arc<Kind>,
    stored: StoredObject,
    value: Arc<Value>,
}

impl DecodeCache {
    fn new() -> DecodeCache {
        DecodeCache(Cache::new(CACHE_CAPACITY, Keep::Recent))
    }

    /// Decodes `stored`. A hit requires identical bytes and revision, so entries never need invalidation.
    async fn decode(&self, kind: &Arc<Kind>, stored: &StoredObject) -> Result<Arc<Value>, ApiError> {
        if let Some(entry) = self.0.get(&stored.revision())
            && Arc::ptr_eq(&entry.kind, kind)
            && entry.stored == *stored
        {
            return Ok(Arc::clone(&entry.value));
        }
        let value = Arc::new(registry::decode(kind, stored).await?);
        let entry = CacheEntry { kind: Arc::clone(kind), stored: stored.clone(), value: Arc::clone(&value) };
        self.0.insert(stored.revision(), Arc::new(entry), 1);
        Ok(value)
    }
}

#[async_trait]
impl ObjectLookup for RegistryLookup {
    async fn lookup(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Value>>, LookupError> {
        self.get(group, resource, namespace, name).await.map_err(|error| LookupError(error.message))
    }
}

#[async_trait]
impl View for RegistryLookup {
    async fn get(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Value>>, ApiError> {
        let catalog = self.registry.catalog().snapshot();
        let Some(kind) = catalog.stored_kind(group, resource) else { return Ok(None) };
        for at in [ReadAt::Any, ReadAt::Newest] {
            match self.registry.get(kind, namespace, name, at).await {
                Ok(stored) => return self.cache.decode(kind, &stored).await.map(Some),
                Err(error) if error.code == 404 => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    async fn get_or_wait(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Value>>, ApiError> {
        for _ in 1..WAIT_ATTEMPTS {
            if let Some(found) = self.get(group, resource, namespace, name).await? {
                return Ok(Some(found));
            }
            tokio::time::sleep(WAIT_INTERVAL).await;
        }
        self.get(group, resource, namespace, name).await
    }

    async fn list(&self, group: &str, resource: &str, namespace: &str) -> Result<Vec<Arc<Value>>, ApiError> {
        self.list_at(group, resource, namespace, ReadAt::Any).await
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn object_is_decoded_once_per_revision() {
        let kind = Arc::clone(kinds::Catalog::builtin().kind("", "v1", "ConfigMap").expect("built-in kind"));
        let stored = |revision| StoredObject::new(&json!({"metadata": {"name": "a"}}), Revision(revision));
        let cache = DecodeCache::new();
        let decode = async |revision| cache.decode(&kind, &stored(revision)).await.expect("valid object");
        let first = decode(1).await;
        assert_eq!(first["metadata"], json!({"name": "a", "resourceVersion": "1"}));
        assert!(Arc::ptr_eq(&first, &decode(1).await));
        for revision in 2..=CACHE_CAPACITY as u64 + 1 {
            assert_eq!(decode(revision).await["metadata"]["resourceVersion"], revision.to_string());
        }
        let other = StoredObject::new(&json!({"metadata": {"name": "b"}}), Revision(1));
        assert_eq!(cache.decode(&kind, &other).await.expect("valid object")["metadata"]["name"], "b");
    }
}
