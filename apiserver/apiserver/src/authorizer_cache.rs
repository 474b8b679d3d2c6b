//! Keeps the RBAC and node authorizers in sync with the store by following the resources they depend on.
//! Upstream uses informers for this.

use apimachinery::GroupResource;
use auth::Authorizer;
use component_base::Task;
use parking_lot::{RwLock, RwLockReadGuard};
use registry::{Followed, Registry, codec, follow, keys};
use serde_json::Value;
use store_api::{Event, EventKind, KeyValue};
use tokio_util::sync::CancellationToken;

/// The shared authorizer. Every request reads it, and only [`AuthorizerCache::run`] updates it.
#[derive(Debug, Default)]
pub(crate) struct AuthorizerCache {
    authorizer: RwLock<Authorizer>,
    /// Canceled when the first list is complete or has failed.
    listed: CancellationToken,
}

/// One of [`Authorizer::SOURCES`].
struct Source {
    group: &'static str,
    resource: &'static str,
    prefix: String,
}

impl AuthorizerCache {
    /// Locks the authorizer for reading. Hold the guard for a single decision and never across an await.
    pub(crate) fn read(&self) -> RwLockReadGuard<'_, Authorizer> {
        self.authorizer.read()
    }

    /// Waits until [`AuthorizerCache::run`] has loaded the stored objects, or has failed to.
    pub(crate) async fn first_list(&self) {
        self.listed.cancelled().await;
    }

    /// Follows the store until the future is dropped. A new list replaces the authorizer only once it is complete.
    pub(crate) async fn run(&self, registry: &Registry, task: Task) {
        let mut first_list = Some(self.listed.clone().drop_guard());
        let sources = Authorizer::SOURCES.map(|(group, resource)| Source {
            group,
            resource,
            prefix: keys::resource_prefix(&GroupResource::new(group, resource)),
        });
        let mut follower =
            follow(registry.store(), sources.iter().map(|source| source.prefix.clone()).collect(), task);
        let mut building = Authorizer::new();
        loop {
            match follower.next().await {
                Followed::Page { kvs, is_last, .. } => {
                    for kv in &kvs {
                        if let Some(source) = source_of(&sources, kv)
                            && let Some(object) = decode(kv)
                        {
                            building.upsert(source.group, source.resource, &object);
                        }
                    }
                    if !is_last {
                        continue;
                    }
                    std::mem::swap(&mut *self.authorizer.write(), &mut building);
                    building = Authorizer::new();
                }
                Followed::Changes { events, .. } => self.apply(&sources, &events),
                Followed::Interrupted => building = Authorizer::new(),
            }
            drop(first_list.take());
        }
    }

    fn apply(&self, sources: &[Source], events: &[Event]) {
        // Decode before taking the write lock, which blocks all requests.
        let mut changes = Vec::new();
        for Event { kind, kv, prev, .. } in events {
            let Some(source) = source_of(sources, kv) else { continue };
            let Some((namespace, name)) = keys::split_object_key(&source.prefix, &kv.key) else { continue };
            let concerns =
                |old: &KeyValue| Authorizer::concerns(source.group, source.resource, &old.value, &kv.value);
            if *kind == EventKind::Delete {
                changes.push((source, namespace, name, None));
            } else if prev.as_deref().is_none_or(concerns)
                && let Some(object) = decode(kv)
            {
                changes.push((source, namespace, name, Some(object)));
            }
        }
        if changes.is_empty() {
            return;
        }
        let mut authorizer = self.authorizer.write();
        for (source, namespace, name, object) in &changes {
            match object {
                Some(object) => authorizer.upsert(source.group, source.resource, object),
                None => authorizer.remove(source.group, source.resource, namespace, name),
            }
        }
    }
}

fn source_of<'a>(sources: &'a [Source], kv: &KeyValue) -> Option<&'a Source> {
    sources.iter().find(|source| kv.key.starts_with(source.prefix.as_bytes()))
}

fn decode(kv: &KeyValue) -> Option<Value> {
    match codec::decode(&kv.value) {
        Ok(object) => Some(object),
        Err(error) => {
            tracing::error!(key = %String::from_utf8_lossy(&kv.key), %error, "failed to decode stored object");
            None
        }
    }
}
