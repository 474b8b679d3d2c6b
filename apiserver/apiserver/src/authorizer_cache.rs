//! Keeps the RBAC and node authorizers in sync with the store by watching the resources they depend on.
//! Upstream uses informers for this.

use std::time::Duration;

use auth::Authorizer;
use futures::stream::{SelectAll, StreamExt};
use parking_lot::{RwLock, RwLockReadGuard};
use registry::{Registry, codec, keys};
use store_api::{Event, EventKind, Range, Revision, Watch, WatchError, WatchItem, WatchRequest};
use tokio_util::sync::CancellationToken;

/// Delay before the authorizer is rebuilt after a watch fails.
const RETRY: Duration = Duration::from_millis(200);

/// The shared authorizer. Every request reads it, and only [`AuthorizerCache::run`] updates it.
#[derive(Debug, Default)]
pub(crate) struct AuthorizerCache {
    authorizer: RwLock<Authorizer>,
}

impl AuthorizerCache {
    /// Locks the authorizer for reading. Hold the guard for a single decision and never across an await.
    pub(crate) fn read(&self) -> RwLockReadGuard<'_, Authorizer> {
        self.authorizer.read()
    }

    /// Rebuilds the authorizer from local state and returns the revision at which each source was read.
    pub(crate) fn load(&self, registry: &Registry) -> Vec<Revision> {
        let mut fresh = Authorizer::new();
        let mut revisions = Vec::new();
        for (group, resource) in Authorizer::SOURCES {
            let source = apimachinery::GroupResource::new(group, resource);
            let range = Range::now(keys::collection_range(&source, ""));
            let Ok(result) = registry.store().range_local(&range) else {
                revisions.push(registry.store().revision());
                continue;
            };
            for kv in &result.kvs {
                if let Ok(object) = codec::decode(&kv.value) {
                    fresh.upsert(group, resource, &object);
                }
            }
            revisions.push(result.revision);
        }
        *self.authorizer.write() = fresh;
        revisions
    }

    fn apply(&self, group: &str, resource: &str, events: &[Event]) {
        let source = apimachinery::GroupResource::new(group, resource);
        // Decode before taking the write lock, which blocks all requests.
        let mut changes = Vec::new();
        for event in events {
            let Some((namespace, name)) = keys::parse_object_key(&source, &event.kv.key) else { continue };
            let (kv, before) = (&event.kv, event.prev.as_deref());
            if event.kind == EventKind::Delete {
                changes.push((namespace, name, None));
            } else if before.is_none_or(|old| Authorizer::concerns(group, resource, &old.value, &kv.value)) {
                match codec::decode(&kv.value) {
                    Ok(object) => changes.push((namespace, name, Some(object))),
                    Err(error) => {
                        tracing::error!(resource, namespace, name, %error, "failed to decode stored object")
                    }
                }
            }
        }
        if changes.is_empty() {
            return;
        }
        let mut authorizer = self.authorizer.write();
        for (namespace, name, object) in &changes {
            match object {
                Some(object) => authorizer.upsert(group, resource, object),
                None => authorizer.remove(group, resource, namespace, name),
            }
        }
    }

    /// Applies changes from the store until `stop` is canceled. If a watch fails, for example because its
    /// revision was compacted while this member was unreachable, the authorizer is rebuilt.
    pub(crate) async fn run(&self, registry: &Registry, stop: &CancellationToken) {
        loop {
            let revisions = self.load(registry);
            tokio::select! {
                () = stop.cancelled() => return,
                () = self.watch_from(registry, &revisions) => {}
            }
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(RETRY) => {}
            }
        }
    }

    async fn watch_from(&self, registry: &Registry, revisions: &[Revision]) {
        let mut sources = SelectAll::new();
        for ((group, resource), revision) in Authorizer::SOURCES.into_iter().zip(revisions) {
            let range = keys::collection_range(&apimachinery::GroupResource::new(group, resource), "");
            match registry.store().watch(WatchRequest { range, start: Some(revision.next()) }) {
                Ok(watch) => sources.push(items(watch).map(move |item| (group, resource, item)).boxed()),
                Err(error) => {
                    tracing::info!(%error, resource, "failed to start authorizer watch; rebuilding");
                    return;
                }
            }
        }
        while let Some((group, resource, item)) = sources.next().await {
            match item {
                Ok(WatchItem::Events { events, .. }) => self.apply(group, resource, &events),
                Ok(WatchItem::Progress(_)) => {}
                Err(error) => {
                    tracing::info!(%error, resource, "authorizer watch failed; rebuilding");
                    return;
                }
            }
        }
    }
}

fn items(watch: Watch) -> impl futures::Stream<Item = Result<WatchItem, WatchError>> + Send {
    futures::stream::unfold(watch, |mut watch| async move {
        let item = watch.next().await;
        Some((item, watch))
    })
}
