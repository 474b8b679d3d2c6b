//! An issuer's signing keys: discovery, rotation and signature verification.

use std::sync::Arc;
use std::time::Duration;

use http::Uri;
use jiff::Timestamp;
use jsonwebtoken::{Algorithm, DecodingKey};
use parking_lot::RwLock;
use serde_json::Value;

use crate::config::ConfigError;
use crate::endpoint::{CallError, Endpoint};

const FETCH_TIMEOUT: Duration = Duration::from_secs(4);
/// Seconds before keys are fetched again for a token that they do not verify, after a success and after a failure.
const REFETCH_SECONDS: i64 = 1;
const RETRY_SECONDS: i64 = 10;
/// Seconds after which keys are fetched again in any case, so that a withdrawn key stops working.
const MAX_AGE_SECONDS: i64 = 600;
const KEYS_MAX: usize = 64;

/// The reason for which a token's signature is not accepted.
#[derive(Debug, thiserror::Error)]
pub(super) enum SignatureError {
    #[error("malformed jwt: {0}")]
    Malformed(#[from] jsonwebtoken::errors::Error),
    #[error("id token signed with unsupported algorithm {0:?}")]
    Algorithm(Algorithm),
    #[error("failed to verify signature")]
    Invalid,
    /// No known key verifies it, and the latest attempt to fetch others failed.
    #[error("{0}")]
    Fetch(Arc<FetchError>),
}

#[derive(Debug, thiserror::Error)]
pub(super) enum FetchError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("the discovery document names the issuer {0}")]
    OtherIssuer(Value),
    #[error("the discovery document has no https jwks_uri")]
    NoKeySet,
    #[error("the key set has no keys")]
    NoKeys,
}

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
    error: Option<Arc<FetchError>>,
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
    pub(super) async fn verify(&self, token: &str, now: Timestamp) -> Result<(), SignatureError> {
        let header = jsonwebtoken::decode_header(token)?;
        if !self.algorithms.contains(&header.alg) {
            return Err(SignatureError::Algorithm(header.alg));
        }
        let (message, signature) = token.rsplit_once('.').ok_or(SignatureError::Invalid)?;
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
        Err(self.fetched.read().error.clone().map_or(SignatureError::Invalid, SignatureError::Fetch))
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
                tracing::warn!(issuer = self.issuer(), %error, "failed to fetch OIDC signing keys");
                (last.keys, Some(Arc::new(error)))
            }
        };
        *self.fetched.write() = Fetched { keys, attempted: Some(now), error };
    }

    async fn fetch(&self) -> Result<Arc<[Key]>, FetchError> {
        let discovery = self.get(self.source.discovery.clone()).await?;
        if discovery["issuer"] != *self.issuer() {
            return Err(FetchError::OtherIssuer(discovery["issuer"].clone()));
        }
        let url = discovery["jwks_uri"]
            .as_str()
            .filter(|url| url.starts_with("https://"))
            .and_then(|url| url.parse().ok());
        let set = self.get(url.ok_or(FetchError::NoKeySet)?).await?;
        Ok(set["keys"]
            .as_array()
            .ok_or(FetchError::NoKeys)?
            .iter()
            .filter_map(signing_key)
            .take(KEYS_MAX)
            .collect())
    }

    async fn get(&self, url: Uri) -> Result<Value, FetchError> {
        let endpoint = Endpoint::new(url, &self.source.authorities)?;
        Ok(endpoint.call(None, FETCH_TIMEOUT).await?)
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
