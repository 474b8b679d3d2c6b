//! What authentication and admission may read of the cluster.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use apimachinery::ApiError;
use async_trait::async_trait;
use auth::{LookupError, ObjectLookup};
use registry::{KindRef, ListOptions, ReadAt, Registry, StoredObject};
use serde_json::Value;

/// How often an object is looked for that a controller is about to make, and the pause in between: a second and a
/// half in all, as upstream.
const SOON_ATTEMPTS: u32 = 30;
const SOON_PAUSE: Duration = Duration::from_millis(50);
/// So many objects are kept decoded; one more takes the place of the oldest.
const KNOWN_MAX: usize = 16;

/// Reads objects in their stored version: what this member has, and the newest state before it says
/// that something does not exist.
pub(crate) struct RegistryLookup {
    registry: Arc<Registry>,
    known: Known,
}

impl RegistryLookup {
    pub(crate) fn new(registry: Arc<Registry>) -> RegistryLookup {
        RegistryLookup { registry, known: Known::default() }
    }

    /// All objects of a resource in a namespace, in the state that `at` names.
    pub(crate) async fn list_at(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        at: ReadAt,
    ) -> Result<Vec<Arc<Value>>, ApiError> {
        let Some(kind) = self.registry.stored_kind(group, resource) else { return Ok(Vec::new()) };
        let options = ListOptions { at, ..ListOptions::default() };
        let page = self.registry.list(kind, namespace, &options).await?;
        page.items.iter().map(|stored| self.known.decode(kind, stored)).collect()
    }

    async fn find(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Value>>, ApiError> {
        let Some(kind) = self.registry.stored_kind(group, resource) else { return Ok(None) };
        for at in [ReadAt::Any, ReadAt::Newest] {
            match self.registry.get(kind, namespace, name, at).await {
                Ok(stored) => return self.known.decode(kind, &stored).map(Some),
                Err(error) if error.code == 404 => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }
}

/// The objects that were looked up last. Each Pod asks several times for its Namespace, and for its ServiceAccount and
/// its Node, which hardly change.
#[derive(Default)]
struct Known(Mutex<VecDeque<Decoded>>);

struct Decoded {
    kind: KindRef,
    stored: StoredObject,
    value: Arc<Value>,
}

impl Known {
    /// A stored object, decoded. What is kept is of the very same bytes and revision, and so never wrong.
    fn decode(&self, kind: KindRef, stored: &StoredObject) -> Result<Arc<Value>, ApiError> {
        let is_same = |known: &&Decoded| std::ptr::eq(known.kind, kind) && known.stored == *stored;
        let found = self.lock().iter().find(is_same).map(|known| Arc::clone(&known.value));
        if let Some(value) = found {
            return Ok(value);
        }
        let value = Arc::new(registry::decode(kind, stored)?);
        let mut all = self.lock();
        if all.len() >= KNOWN_MAX {
            all.pop_front();
        }
        all.push_back(Decoded { kind, stored: stored.clone(), value: Arc::clone(&value) });
        Ok(value)
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Decoded>> {
        // An entry is there or not: nothing in between can panic.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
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
        self.find(group, resource, namespace, name).await.map_err(|error| LookupError(error.message))
    }
}

#[async_trait]
impl admission::View for RegistryLookup {
    async fn get(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Value>>, ApiError> {
        self.find(group, resource, namespace, name).await
    }

    async fn get_or_wait(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Value>>, ApiError> {
        for _ in 1..SOON_ATTEMPTS {
            if let Some(found) = self.find(group, resource, namespace, name).await? {
                return Ok(Some(found));
            }
            tokio::time::sleep(SOON_PAUSE).await;
        }
        self.find(group, resource, namespace, name).await
    }

    async fn list(&self, group: &str, resource: &str, namespace: &str) -> Result<Vec<Arc<Value>>, ApiError> {
        self.list_at(group, resource, namespace, ReadAt::Any).await
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use store_api::Revision;

    use super::*;

    #[test]
    fn an_object_is_decoded_once_until_it_changes() {
        let kind = kinds::builtin_catalog().kind("", "v1", "ConfigMap").expect("a built-in kind");
        let stored = |revision| StoredObject::new(&json!({"metadata": {"name": "a"}}), Revision(revision));
        let known = Known::default();
        let decode = |revision| known.decode(kind, &stored(revision)).expect("an object");
        let first = decode(1);
        assert_eq!(first["metadata"], json!({"name": "a", "resourceVersion": "1"}));
        assert!(Arc::ptr_eq(&first, &decode(1)));
        for revision in 2..=KNOWN_MAX as u64 + 1 {
            assert_eq!(decode(revision)["metadata"]["resourceVersion"], revision.to_string());
        }
        assert!(!Arc::ptr_eq(&first, &decode(1)), "others took its place");
        assert_eq!(known.lock().len(), KNOWN_MAX);
    }
}
