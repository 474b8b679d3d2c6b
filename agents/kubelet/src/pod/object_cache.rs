//! TTL cache of the ConfigMaps and Secrets that pods reference. The upstream counterparts are
//! `pkg/kubelet/configmap` and `pkg/kubelet/secret`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::api::core::v1::{ConfigMap, Secret};
use client::kube::{self, Api, Client};
use client::path_segment;
use component_base::Keep;
use tokio::time::Instant;

/// Cache TTL. Together with the volume refresh interval, it bounds how long a change takes to reach a volume.
const TTL: Duration = Duration::from_secs(4);
/// Maximum number of cached objects per kind.
const ENTRIES_MAX: usize = 1024;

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

/// A cache of ConfigMaps and Secrets, which many pods share and poll every few seconds.
pub(crate) struct ObjectCache {
    client: Client,
    config_maps: Cache<ConfigMap>,
    secrets: Cache<Secret>,
}

type Cache<K> = component_base::Cache<(String, String), (Instant, Option<Arc<K>>)>;

impl ObjectCache {
    pub(crate) fn new(client: Client) -> ObjectCache {
        ObjectCache {
            client,
            config_maps: Cache::new(ENTRIES_MAX, Keep::Recent),
            secrets: Cache::new(ENTRIES_MAX, Keep::Recent),
        }
    }

    /// Returns a ConfigMap that is at most a few seconds old. `fresh` bypasses the cache.
    pub(crate) async fn config_map(
        &self,
        namespace: &str,
        name: &str,
        fresh: bool,
    ) -> Result<Arc<ConfigMap>, FetchError> {
        get(&self.config_maps, &self.client, "configmap", namespace, name, fresh).await
    }

    /// Returns a Secret, with the same caching as [`ObjectCache::config_map`].
    pub(crate) async fn secret(
        &self,
        namespace: &str,
        name: &str,
        fresh: bool,
    ) -> Result<Arc<Secret>, FetchError> {
        get(&self.secrets, &self.client, "secret", namespace, name, fresh).await
    }
}

async fn get<K>(
    cache: &Cache<K>,
    client: &Client,
    kind: &'static str,
    namespace: &str,
    name: &str,
    fresh: bool,
) -> Result<Arc<K>, FetchError>
where
    K: kube::Resource<DynamicType = (), Scope = client::k8s_openapi::NamespaceResourceScope>
        + serde::de::DeserializeOwned
        + Clone
        + std::fmt::Debug,
{
    let missing = || FetchError::Missing { kind, name: name.to_owned() };
    let key = (namespace.to_owned(), name.to_owned());
    if !fresh {
        let cached = cache.get(&key);
        if let Some((at, object)) = cached
            && at.elapsed() < TTL
        {
            return object.ok_or_else(missing);
        }
    }
    let api: Api<K> = Api::namespaced(client.clone(), namespace);
    let found = match api.get_opt(&path_segment(name)).await {
        Ok(found) => found.map(Arc::new),
        Err(error) => {
            let known = cache.get(&key);
            // As upstream, serve stale data so that containers can restart while the API server is
            // unreachable.
            return match known.filter(|_| !is_client_error(&error)) {
                Some((_, object)) => object.ok_or_else(missing),
                None => Err(FetchError::Api { kind, name: name.to_owned(), reason: error.to_string() }),
            };
        }
    };
    cache.insert(key, (Instant::now(), found.clone()), 1);
    found.ok_or_else(missing)
}

/// Returns whether the API server rejected the request, as opposed to being unavailable or overloaded.
fn is_client_error(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(response) if (400..500).contains(&response.code) && response.code != 429)
}

/// Returns a ConfigMap's text and binary entries.
pub(crate) fn config_map_entries(map: &ConfigMap) -> BTreeMap<String, Vec<u8>> {
    let text = map.data.iter().flatten().map(|(key, value)| (key.clone(), value.clone().into_bytes()));
    let binary = map.binary_data.iter().flatten().map(|(key, value)| (key.clone(), value.0.clone()));
    text.chain(binary).collect()
}

/// Returns a Secret's entries.
pub(crate) fn secret_entries(secret: &Secret) -> BTreeMap<String, Vec<u8>> {
    secret.data.iter().flatten().map(|(key, value)| (key.clone(), value.0.clone())).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU16, Ordering};

    use bytes::Bytes;
    use client::kube::client::Body;
    use http::{Request, Response};
    use http_body_util::Full;
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn cached_objects_are_served_while_the_api_server_is_unavailable() {
        let code = Arc::new(AtomicU16::new(200));
        let current_code = code.clone();
        let service = tower::service_fn(move |_: Request<Body>| {
            let code = current_code.load(Ordering::Relaxed);
            let object = json!({ "metadata": {}, "data": { "key": "value" } });
            let rejection = json!({ "status": "Failure", "message": "", "reason": "", "code": code });
            let body = if code == 200 { object } else { rejection };
            let response = Response::builder().status(code).body(Full::new(Bytes::from(body.to_string())));
            async move { response }
        });
        let sources = ObjectCache::new(Client::new(service, "default"));
        assert!(sources.config_map("ns", "known", true).await.is_ok());
        code.store(503, Ordering::Relaxed);
        let known = sources.config_map("ns", "known", true).await;
        assert!(known.is_ok_and(|map| config_map_entries(&map).contains_key("key")));
        let unknown = sources.config_map("ns", "unknown", true).await;
        assert!(matches!(unknown, Err(FetchError::Api { .. })), "{unknown:?}");
        code.store(403, Ordering::Relaxed);
        let rejected = sources.config_map("ns", "known", true).await;
        assert!(matches!(rejected, Err(FetchError::Api { .. })), "{rejected:?}");
    }

    #[tokio::test]
    async fn name_cannot_turn_a_read_into_a_watch() {
        let service = tower::service_fn(|request: Request<Body>| {
            let object = json!({ "metadata": { "name": request.uri().to_string() } });
            async move { Response::builder().body(Full::new(Bytes::from(object.to_string()))) }
        });
        let sources = ObjectCache::new(Client::new(service, "default"));
        let requested =
            sources.secret("ns", "?watch=1", true).await.map(|secret| secret.metadata.name.clone());
        assert_eq!(requested, Ok(Some("/api/v1/namespaces/ns/secrets/%3Fwatch%3D1".to_owned())));
    }
}
