//! The ConfigMaps and Secrets that pods use. The upstream counterpart is the watch-based manager in
//! `pkg/kubelet/util/manager`.
//!
//! An object is kept until its last pod ends. A mounted one is watched unless it is immutable, and read again when its
//! version changes. Unlike upstream, whatever starts reads from a master, so it sees every earlier write, and objects
//! that only variables and image pulls use need no watch.

mod table;
#[cfg(test)]
mod tests;
mod watch;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

use client::k8s_openapi::NamespaceResourceScope;
use client::k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret};
use client::kube::{self, Api, Client};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use self::table::{Key, Snapshot, Table};
use self::watch::{Version, Watcher};

/// The size above which an object is read again only if its metadata shows a change.
const LARGE_BYTES: usize = 16 * 1024;
/// Estimated memory of an empty object, and of each key besides its name and value.
const OBJECT_OVERHEAD: usize = 1024;
const KEY_OVERHEAD: usize = 128;

/// A failure to fetch an object.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FetchError {
    /// The object does not exist. The message matches upstream's.
    #[error("{kind} {name:?} not found")]
    Missing { kind: &'static str, name: String },
    /// The request failed or was rejected.
    #[error("failed to get {kind} {name:?}: {reason}")]
    Api { kind: &'static str, name: String, reason: String },
}

/// A ConfigMap or a Secret.
pub(crate) trait PodObject:
    kube::Resource<DynamicType = (), Scope = NamespaceResourceScope>
    + DeserializeOwned
    + Clone
    + Debug
    + Send
    + Sync
    + 'static
{
    /// The kind in messages.
    const NAME: &str;

    fn is_immutable(&self) -> bool;

    /// Returns the keys and values.
    fn entries(&self) -> BTreeMap<&str, &[u8]>;

    /// Estimates the object's memory.
    fn bytes(&self) -> usize {
        let sizes = self.entries().into_iter().map(|(key, value)| KEY_OVERHEAD + key.len() + value.len());
        OBJECT_OVERHEAD + sizes.sum::<usize>()
    }
}

impl PodObject for ConfigMap {
    const NAME: &str = "configmap";

    fn is_immutable(&self) -> bool {
        self.immutable == Some(true)
    }

    fn entries(&self) -> BTreeMap<&str, &[u8]> {
        let text = self.data.iter().flatten().map(|(key, value)| (key.as_str(), value.as_bytes()));
        let binary = self.binary_data.iter().flatten().map(|(key, value)| (key.as_str(), value.0.as_slice()));
        text.chain(binary).collect()
    }
}

impl PodObject for Secret {
    const NAME: &str = "secret";

    fn is_immutable(&self) -> bool {
        self.immutable == Some(true)
    }

    fn entries(&self) -> BTreeMap<&str, &[u8]> {
        self.data.iter().flatten().map(|(key, value)| (key.as_str(), value.0.as_slice())).collect()
    }
}

/// What an object is read for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Read {
    /// For variables or an image pull: from a master.
    Once,
    /// For a new volume: from a master, and watched from then on.
    Mount,
    /// To update a volume: from a master only if the object may have changed.
    Update,
    /// To find out whether a volume needs an update: likewise, but the content is not needed.
    Check,
}

/// The ConfigMaps and Secrets of the node's pods.
pub(crate) struct ObjectCache {
    client: Client,
    watcher: Arc<Watcher>,
    table: Mutex<Table>,
}

impl ObjectCache {
    /// Reads through `client`. Watches use `watch_client`, because they can take long to start.
    pub(crate) fn new(client: Client, watch_client: Client) -> ObjectCache {
        ObjectCache { client, watcher: Watcher::new(watch_client), table: Mutex::default() }
    }

    /// Returns an object for variables or an image pull, or `None` if it does not exist.
    pub(crate) async fn get<K: PodObject>(
        &self,
        pod: &Pod,
        name: &str,
    ) -> Result<Option<Arc<K>>, FetchError> {
        Ok(self.read(pod, name, Read::Once).await?.1)
    }

    /// Returns the version and the content of an object in the pod's namespace, and keeps them until the pod is
    /// [released](Self::release). There is no content if the object does not exist, and may be none for [`Read::Check`].
    pub(crate) async fn read<K: PodObject>(
        &self,
        pod: &Pod,
        name: &str,
        read: Read,
    ) -> Result<(Version, Option<Arc<K>>), FetchError> {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let namespace = pod.metadata.namespace.clone().unwrap_or_default();
        let key = Key { kind: K::NAME, namespace, name: name.to_owned() };
        let known = self.table.lock().look_up(uid, &key, Instant::now());
        let usable = known.filter(|(known, _)| {
            known.content.is_some() || known.version == Version::Missing || read == Read::Check
        });
        let snapshot = match usable {
            Some((known, true)) if matches!(read, Read::Update | Read::Check) => known,
            _ => {
                let known = usable.map(|(known, _)| known);
                let snapshot = match (Box::pin(self.fetch::<K>(&key, known.as_ref())).await, known) {
                    (Ok(fetched), _) => fetched,
                    // As upstream, stale data lets containers restart while no master is reachable.
                    (Err(error), Some(known)) if !is_client_error(&error) => known,
                    (Err(error), _) => {
                        return Err(FetchError::Api {
                            kind: K::NAME,
                            name: key.name,
                            reason: error.to_string(),
                        });
                    }
                };
                self.table.lock().store(&key, snapshot.clone(), Instant::now());
                snapshot
            }
        };
        if read != Read::Once && !snapshot.is_immutable {
            let start = || self.watcher.start(&K::url_path(&(), Some(&key.namespace)), name);
            self.table.lock().watch(uid, &key, start);
        }
        let content =
            snapshot.content.map(|any| any.downcast().expect("invariant: the key includes the kind"));
        Ok((snapshot.version, content))
    }

    /// Drops the objects and ends the watches that only this pod has used.
    pub(crate) fn release(&self, uid: &str) {
        self.table.lock().release(uid);
    }

    async fn fetch<K: PodObject>(
        &self,
        key: &Key,
        known: Option<&Snapshot>,
    ) -> Result<Snapshot, kube::Error> {
        let api: Api<K> = Api::namespaced(self.client.clone(), &key.namespace);
        if let Some(known) = known
            && known.bytes > LARGE_BYTES
            && let Some(found) = api.get_metadata_opt(&key.name).await?
            && known.version == Version::Stored(found.metadata.resource_version.unwrap_or_default())
        {
            return Ok(known.clone());
        }
        let Some(mut object) = api.get_opt(&key.name).await? else {
            return Ok(Snapshot { version: Version::Missing, is_immutable: false, bytes: 0, content: None });
        };
        // Annotations and managed fields can be larger than the data.
        let metadata = std::mem::take(object.meta_mut());
        Ok(Snapshot {
            version: Version::Stored(metadata.resource_version.unwrap_or_default()),
            is_immutable: object.is_immutable(),
            bytes: object.bytes(),
            content: Some(Arc::new(object)),
        })
    }
}

/// Returns whether the API server rejected the request, as opposed to being unavailable or overloaded.
fn is_client_error(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(response) if (400..500).contains(&response.code) && response.code != 429)
}
