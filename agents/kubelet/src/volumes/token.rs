//! Token manager: requests, caches and refreshes pod-bound ServiceAccount tokens. The upstream counterpart is
//! `pkg/kubelet/token`.

use std::collections::HashMap;
use std::time::Duration;

use client::k8s_openapi::api::authentication::v1::{BoundObjectReference, TokenRequest, TokenRequestSpec};
use client::k8s_openapi::api::core::v1::ServiceAccount;
use client::kube::api::PostParams;
use client::kube::{Api, Client};
use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::backoff::after;
use crate::pod::identity::PodIdentity;

/// Maximum age at which a token is refreshed regardless of its lifetime, as upstream.
const RENEW_MAX: Duration = Duration::from_secs(24 * 3600);
/// How far ahead of this node's clock a token may have been issued. One from later may not be valid yet once the
/// master's clock is corrected, so it is replaced at each sync of its pod.
const AHEAD_MAX: SignedDuration = SignedDuration::from_mins(5);

/// Why no token was issued.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TokenError {
    #[error("failed to fetch token: {0}")]
    Request(#[source] Box<client::kube::Error>),
    #[error("failed to fetch token: TokenRequest response has no {0}")]
    Incomplete(&'static str),
}

/// Cached tokens, by pod, ServiceAccount, audience and lifetime.
pub(crate) struct TokenManager {
    client: Client,
    signing_key: watch::Receiver<Option<String>>,
    cached: Mutex<HashMap<Key, CachedToken>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Key {
    uid: String,
    account: String,
    audience: String,
    seconds: i64,
}

#[derive(Clone)]
pub(crate) struct CachedToken {
    pub(crate) token: String,
    renew_at: Timestamp,
    pub(crate) expires: Timestamp,
    /// The time of issue on the master's clock.
    issued: Timestamp,
    /// The ID of the key that was known to sign when the token was requested.
    signing_key: Option<String>,
}

impl CachedToken {
    fn is_fresh(&self, signing_key: Option<&str>, now: Timestamp) -> bool {
        now < self.renew_at
            && self.issued.duration_since(now) <= AHEAD_MAX
            && self.signing_key.as_deref() == signing_key
    }
}

impl TokenManager {
    pub(crate) fn new(client: Client, signing_key: watch::Receiver<Option<String>>) -> TokenManager {
        TokenManager { client, signing_key, cached: Mutex::default() }
    }

    /// Returns a token, refreshing it after 80% of its lifetime or when another key signs. If the refresh fails,
    /// returns the cached token for as long as it is valid.
    pub(crate) async fn get(
        &self,
        pod: &PodIdentity,
        account: &str,
        audience: Option<&str>,
        seconds: i64,
        now: Timestamp,
    ) -> Result<CachedToken, TokenError> {
        let key = Key {
            uid: pod.uid.clone(),
            account: account.to_owned(),
            audience: audience.unwrap_or_default().to_owned(),
            seconds,
        };
        let cached = self.cached.lock().get(&key).cloned();
        let signing_key = self.signing_key.borrow().clone();
        if let Some(cached) = &cached
            && cached.is_fresh(signing_key.as_deref(), now)
        {
            return Ok(cached.clone());
        }
        match self.request(pod, &key, signing_key, now).await {
            Ok(fresh) => {
                self.cached.lock().insert(key, fresh.clone());
                Ok(fresh)
            }
            Err(error) => cached.filter(|cached| cached.expires > now).ok_or(error),
        }
    }

    /// Drops the tokens of a terminated pod.
    pub(crate) fn forget(&self, uid: &str) {
        self.cached.lock().retain(|key, _| key.uid != uid);
    }

    async fn request(
        &self,
        pod: &PodIdentity,
        key: &Key,
        signing_key: Option<String>,
        now: Timestamp,
    ) -> Result<CachedToken, TokenError> {
        let audiences = Some(&key.audience).filter(|audience| !audience.is_empty()).cloned();
        let spec = TokenRequestSpec {
            attestations: None,
            audiences: audiences.map(|audience| vec![audience]),
            expiration_seconds: Some(key.seconds),
            bound_object_ref: Some(BoundObjectReference {
                api_version: Some("v1".to_owned()),
                kind: Some("Pod".to_owned()),
                name: Some(pod.name.clone()),
                uid: Some(pod.uid.clone()),
            }),
        };
        let request = TokenRequest { spec: Some(spec), ..TokenRequest::default() };
        let api: Api<ServiceAccount> = Api::namespaced(self.client.clone(), &pod.namespace);
        let response = api
            .create_token_request(&key.account, &PostParams::default(), &request)
            .await
            .map_err(|error| TokenError::Request(Box::new(error)))?;
        let status = response.status.ok_or(TokenError::Incomplete("status"))?;
        let token = status.token.ok_or(TokenError::Incomplete("token"))?;
        let expires = status.expiration_timestamp.ok_or(TokenError::Incomplete("expiration time"))?.0;
        // All times are the master's, so that they stay right when this node's clock is corrected.
        let seconds = response.spec.and_then(|spec| spec.expiration_seconds).unwrap_or(key.seconds);
        let lifetime = Duration::from_secs(seconds.unsigned_abs());
        let issued = expires.saturating_sub(lifetime).unwrap_or(now);
        Ok(CachedToken {
            token,
            renew_at: after(issued, (lifetime * 4 / 5).min(RENEW_MAX)),
            expires,
            issued,
            signing_key,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_replaced_after_a_key_rotation_or_a_step_of_the_clock() -> Result<(), jiff::Error> {
        let at = |minutes: i64| Timestamp::from_second(minutes * 60);
        let signing_key = Some("old".to_owned());
        let token = CachedToken {
            token: String::new(),
            issued: at(120)?,
            renew_at: at(168)?,
            expires: at(180)?,
            signing_key,
        };
        assert!(token.is_fresh(Some("old"), at(119)?) && token.is_fresh(Some("old"), at(167)?));
        assert!(!token.is_fresh(Some("old"), at(168)?) && !token.is_fresh(Some("old"), at(0)?));
        assert!(!token.is_fresh(Some("new"), at(121)?));
        Ok(())
    }
}
