//! An issuer's signing keys: discovery, rotation and signature verification.

use std::sync::Arc;
use std::time::Duration;

use http::Uri;
use jiff::Timestamp;
use jsonwebtoken::{Algorithm, DecodingKey};
use parking_lot::RwLock;
use serde_json::Value;

use crate::endpoint::Endpoint;

const FETCH_TIMEOUT: Duration = Duration::from_secs(4);
/// Seconds before keys are fetched again for a token that they do not verify, after a success and after a failure.
const REFETCH_SECONDS: i64 = 1;
const RETRY_SECONDS: i64 = 10;
/// Seconds after which keys are fetched again in any case, so that a withdrawn key stops working.
const MAX_AGE_SECONDS: i64 = 600;
const KEYS_MAX: usize = 64;

/// Where an issuer's keys come from.
#[derive(PartialEq, Eq)]
pub(super) struct Source {
    pub(super) issuer: String,
    pub(super) discovery: Uri,
    /// DER certificates; empty for the system's CAs.
    pub(super) authorities: Vec<Vec<u8>>,
}

struct Key {
    id: Option<String>,
    key: DecodingKey,
}

/// The keys last fetched, and the time and outcome of the last attempt.
#[derive(Clone, Default)]
struct Fetched {
    keys: Arc<[Key]>,
    attempted: Option<Timestamp>,
    error: Option<String>,
}

impl Fetched {
    fn is_older_than(&self, seconds: i64, now: Timestamp) -> bool {
        self.attempted.is_none_or(|at| (now.as_second() - at.as_second()).abs() >= seconds)
    }
}

pub(super) struct KeySet {
    source: Source,
    /// The accepted algorithms, all asymmetric.
    algorithms: Vec<Algorithm>,
    fetched: RwLock<Fetched>,
    /// Held during a fetch, so that concurrent requests share it.
    fetching: tokio::sync::Mutex<()>,
}

impl KeySet {
    pub(super) fn new(source: Source, algorithms: Vec<Algorithm>) -> KeySet {
        KeySet { source, algorithms, fetched: RwLock::default(), fetching: tokio::sync::Mutex::default() }
    }

    pub(super) fn issuer(&self) -> &str {
        &self.source.issuer
    }

    /// Takes over the keys of `other` if they have the same source.
    pub(super) fn inherit(&self, other: &KeySet) {
        if self.source == other.source {
            self.fetched.write().clone_from(&other.fetched.read());
        }
    }

    /// Verifies the signature of a compact JWS.
    pub(super) async fn verify(&self, token: &str, now: Timestamp) -> Result<(), String> {
        let header = jsonwebtoken::decode_header(token).map_err(|error| format!("malformed jwt: {error}"))?;
        if !self.algorithms.contains(&header.alg) {
            return Err(format!("id token signed with unsupported algorithm {:?}", header.alg));
        }
        let (message, signature) = token.rsplit_once('.').ok_or("malformed jwt")?;
        let is_signed = || {
            let keys = Arc::clone(&self.fetched.read().keys);
            keys.iter().filter(|key| header.kid.is_none() || key.id == header.kid).any(
                |Key { key, .. }| {
                    key.family().algorithms().contains(&header.alg)
                        && jsonwebtoken::crypto::verify(signature, message.as_bytes(), key, header.alg)
                            .unwrap_or(false)
                },
            )
        };
        let is_stale = self.fetched.read().is_older_than(MAX_AGE_SECONDS, now);
        if is_stale && let Ok(_fetching) = self.fetching.try_lock() {
            self.refresh(now).await;
        }
        if is_signed() {
            return Ok(());
        }
        let fetching = self.fetching.lock().await;
        self.refresh(now).await;
        drop(fetching);
        if is_signed() {
            return Ok(());
        }
        Err(self.fetched.read().error.clone().unwrap_or_else(|| "failed to verify signature".to_owned()))
    }

    /// Fetches the keys unless that was attempted recently. The previous keys survive a failure.
    async fn refresh(&self, now: Timestamp) {
        let last = self.fetched.read().clone();
        let is_due =
            last.is_older_than(if last.error.is_some() { RETRY_SECONDS } else { REFETCH_SECONDS }, now);
        // A request that waited for a later request's fetch does not repeat it.
        let is_superseded =
            last.attempted.is_some_and(|at| at > now) && !last.is_older_than(MAX_AGE_SECONDS, now);
        if !is_due || is_superseded {
            return;
        }
        let (keys, error) = match self.fetch().await {
            Ok(keys) => (keys, None),
            Err(error) => {
                tracing::warn!(issuer = self.issuer(), error, "failed to fetch OIDC signing keys");
                (last.keys, Some(error))
            }
        };
        *self.fetched.write() = Fetched { keys, attempted: Some(now), error };
    }

    async fn fetch(&self) -> Result<Arc<[Key]>, String> {
        let discovery = self.get(self.source.discovery.clone()).await?;
        if discovery["issuer"] != *self.issuer() {
            return Err(format!("the discovery document names the issuer {}", discovery["issuer"]));
        }
        let url = discovery["jwks_uri"]
            .as_str()
            .filter(|url| url.starts_with("https://"))
            .and_then(|url| url.parse().ok());
        let set = self.get(url.ok_or("the discovery document has no https jwks_uri")?).await?;
        Ok(set["keys"]
            .as_array()
            .ok_or("the key set has no keys")?
            .iter()
            .filter_map(signing_key)
            .take(KEYS_MAX)
            .collect())
    }

    async fn get(&self, url: Uri) -> Result<Value, String> {
        let endpoint = Endpoint::new(url, &self.source.authorities).map_err(|error| error.to_string())?;
        endpoint.call(None, FETCH_TIMEOUT).await
    }
}

/// Reads a JWK, skipping encryption keys, which Keycloak lists too, and unknown key types.
fn signing_key(jwk: &Value) -> Option<Key> {
    let field = |name: &str| jwk[name].as_str();
    let key = match (field("use").unwrap_or("sig"), field("kty")?) {
        ("sig", "RSA") => DecodingKey::from_rsa_components(field("n")?, field("e")?),
        ("sig", "EC") => DecodingKey::from_ec_components(field("x")?, field("y")?),
        _ => return None,
    };
    Some(Key { id: field("kid").map(str::to_owned), key: key.ok()? })
}
