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

use crate::backoff::after;
use crate::pod::identity::PodIdentity;

/// Maximum age at which a token is refreshed regardless of its lifetime, as upstream.
const RENEW_MAX: Duration = Duration::from_secs(24 * 3600);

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
}

impl TokenManager {
    pub(crate) fn new(client: Client) -> TokenManager {
        TokenManager { client, cached: Mutex::default() }
    }

    /// Returns a token, refreshing it after 80% of its lifetime. If the refresh fails, returns the cached
    /// token for as long as it is valid.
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
        if let Some(cached) = &cached
            && cached.renew_at > now
        {
            return Ok(cached.clone());
        }
        match self.request(pod, &key, now).await {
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

    async fn request(&self, pod: &PodIdentity, key: &Key, now: Timestamp) -> Result<CachedToken, TokenError> {
        let audiences = Some(&key.audience).filter(|audience| !audience.is_empty()).cloned();
        let spec = TokenRequestSpec {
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
        let lifetime = expires.duration_since(now).max(SignedDuration::ZERO);
        let lifetime = Duration::try_from(lifetime).unwrap_or_default();
        Ok(CachedToken { token, renew_at: after(now, (lifetime * 4 / 5).min(RENEW_MAX)), expires })
    }
}
