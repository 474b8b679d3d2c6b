//! A cache of compiled configuration objects. The upstream counterpart is
//! `k8s.io/apiserver/pkg/admission/configuration`, which uses informers.

use std::sync::Arc;

use apimachinery::{ApiError, GroupResource};
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use registry::{Registry, StoredObject, keys};
use serde_json::Value;
use store_api::{Range, Revision};

/// A compilation, which any of the requests that need it drives. Waiting under a lock instead would let a request
/// that is queued for its tenant's CPU turn hold up the writes of all tenants.
type Compiled<T> = Shared<BoxFuture<'static, Result<Arc<T>, ApiError>>>;

/// The objects of one cluster-scoped resource, each compiled to a `T` once per revision.
pub(crate) struct ConfigurationCache<T> {
    resource: GroupResource,
    compile: fn(&Value) -> T,
    /// Sorted by key.
    entries: Mutex<Vec<(bytes::Bytes, Revision, Compiled<T>)>>,
}

impl<T: Send + Sync + 'static> ConfigurationCache<T> {
    pub(crate) fn new(group: &str, resource: &str, compile: fn(&Value) -> T) -> ConfigurationCache<T> {
        ConfigurationCache {
            resource: GroupResource::new(group, resource),
            compile,
            entries: Mutex::default(),
        }
    }

    /// Returns the objects in the local replica, sorted by name.
    pub(crate) async fn current(&self, registry: &Registry) -> Result<Vec<Arc<T>>, ApiError> {
        let mut objects = Vec::new();
        for compiled in self.refresh(registry)? {
            objects.push(compiled.await?);
        }
        Ok(objects)
    }

    fn refresh(&self, registry: &Registry) -> Result<Vec<Compiled<T>>, ApiError> {
        let mut entries = self.entries.lock();
        let range = Range::now(keys::collection_range(&self.resource, ""));
        let kvs = registry.store().range_local(&range).map_err(ApiError::internal)?.kvs;
        let mut current = Vec::with_capacity(kvs.len());
        for kv in &kvs {
            let index = match entries.binary_search_by(|(key, ..)| key.cmp(&kv.key)) {
                Ok(index) if entries[index].1 == kv.mod_revision => index,
                position => {
                    let (stored, compile) = (StoredObject::from_kv(kv), self.compile);
                    let work = move || stored.to_untyped_value().map(|object| compile(&object));
                    let compiled = async move {
                        let compiled = tokio::task::spawn_blocking(work).await.map_err(ApiError::internal)?;
                        compiled.map(Arc::new).map_err(ApiError::internal)
                    };
                    let entry = (kv.key.clone(), kv.mod_revision, compiled.boxed().shared());
                    match position {
                        Ok(index) => entries[index] = entry,
                        Err(index) => entries.insert(index, entry),
                    }
                    position.unwrap_or_else(|index| index)
                }
            };
            current.push(entries[index].2.clone());
        }
        if entries.len() > kvs.len() {
            entries.retain(|(key, ..)| kvs.binary_search_by(|kv| kv.key.cmp(key)).is_ok());
        }
        Ok(current)
    }
}
