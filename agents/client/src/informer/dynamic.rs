//! Metadata-only access to an informer whose kind is not known at compile time. The client-go counterpart is
//! `metadata/metadatainformer`.

use std::sync::Arc;

use k8s_openapi::api::core::v1::ObjectReference;
use kube::core::ObjectMeta;
use tokio_util::sync::CancellationToken;

use super::object::ObjectKey;
use super::store::Store;

/// An informer that exposes only object metadata. Clones share the cache.
#[derive(Clone)]
pub struct DynamicInformer {
    pub(super) store: Arc<Store>,
    /// Stops the reflector. `None` if the cache belongs to a shared typed informer.
    pub(super) stop: Option<CancellationToken>,
}

impl DynamicInformer {
    /// Returns the resourceVersion that the cache is synced to, or 0 before the initial list.
    pub fn synced_version(&self) -> u64 {
        self.store.synced_version()
    }

    /// Returns the number of cached objects in a namespace.
    pub fn count_in(&self, namespace: &str) -> usize {
        self.store.count_in(namespace)
    }

    /// Returns a reference to the cached object with this key, without its `apiVersion` and `kind`.
    pub fn reference(&self, key: &ObjectKey) -> Option<ObjectReference> {
        let object = self.store.get(key)?;
        let meta = object.metadata();
        Some(ObjectReference {
            namespace: meta.namespace.clone(),
            name: meta.name.clone(),
            uid: meta.uid.clone(),
            resource_version: meta.resource_version.clone(),
            ..ObjectReference::default()
        })
    }

    /// Returns whether the cache holds the object with this key and UID, and it is not being deleted.
    pub fn contains_live(&self, key: &ObjectKey, uid: &str) -> bool {
        self.store.get(key).is_some_and(|object| {
            let meta = object.metadata();
            meta.uid.as_deref() == Some(uid) && meta.deletion_timestamp.is_none()
        })
    }

    /// Calls `handler` with the old and new metadata of every change, after replaying the cached objects as
    /// additions. The handler runs in the informer's task and must not block.
    pub fn on_change(
        &self,
        handler: impl Fn(Option<&ObjectMeta>, Option<&ObjectMeta>) + Send + Sync + 'static,
    ) {
        self.store.add_handler(Box::new(move |old, new| {
            handler(old.map(|old| old.metadata()), new.map(|new| new.metadata()));
        }));
    }

    /// Stops the watch. The cache is freed when the last clone is dropped. Has no effect on a cache that is
    /// shared with a typed informer.
    pub fn stop(&self) {
        if let Some(stop) = &self.stop {
            stop.cancel();
        }
    }

    /// Returns whether the cache no longer receives updates.
    pub fn is_stopped(&self) -> bool {
        self.stop.as_ref().is_some_and(CancellationToken::is_cancelled)
    }
}
