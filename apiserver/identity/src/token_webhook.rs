//! Authentication of bearer tokens by a TokenReview webhook. The upstream counterpart is
//! `k8s.io/apiserver/plugin/pkg/authenticator/token/webhook`.

use std::path::Path;
use std::time::Duration;

use async_trait::async_trait;
use auth::{Authenticated, ExternalError, TokenAuthenticator, UserInfo};
use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;
use serde_json::json;

use crate::cache::{Cache, Key};
use crate::config::{ConfigError, ReviewVersion};
use crate::endpoint::{CallError, Endpoint};

const TIMEOUT: Duration = Duration::from_secs(10);

/// A token webhook and its cached responses.
pub struct TokenWebhook {
    endpoint: Endpoint,
    version: ReviewVersion,
    ttl: SignedDuration,
    cache: Cache<Status>,
}

#[derive(Clone, Default, Deserialize)]
struct Status {
    authenticated: Option<bool>,
    user: Option<UserInfo>,
    audiences: Option<Vec<String>>,
    error: Option<String>,
}

#[derive(Debug, thiserror::Error)]
enum ReviewError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("invalid TokenReview status: {0}")]
    InvalidStatus(#[from] serde_json::Error),
    /// The webhook's own reason.
    #[error("{0}")]
    Rejected(String),
}

impl TokenWebhook {
    /// Creates a client for the webhook in a kubeconfig file. Responses are cached for `ttl`.
    pub async fn new(
        kubeconfig: &Path,
        version: ReviewVersion,
        ttl: SignedDuration,
    ) -> Result<TokenWebhook, ConfigError> {
        Ok(TokenWebhook {
            endpoint: Endpoint::from_kubeconfig(kubeconfig).await?,
            version,
            ttl,
            cache: Cache::new(),
        })
    }

    async fn review(&self, token: &str, audiences: &[String], now: Timestamp) -> Result<Status, ReviewError> {
        let review = json!({
            "apiVersion": self.version.in_group("authentication.k8s.io"),
            "kind": "TokenReview",
            "metadata": {},
            "spec": {"token": token, "audiences": audiences},
        });
        let key = Key::of(&review);
        if let Some(status) = self.cache.get(key, now) {
            return Ok(status);
        }
        let response = self.endpoint.call(Some(&review), TIMEOUT).await?;
        let mut status = response.get("status").cloned().unwrap_or_default();
        if let Some(user) = status.get_mut("user").and_then(|user| user.as_object_mut()) {
            user.retain(|_, field| !field.is_null());
        }
        let status = Status::deserialize(status)?;
        self.cache.insert(key, status.clone(), now, self.ttl);
        Ok(status)
    }
}

#[async_trait]
impl TokenAuthenticator for TokenWebhook {
    async fn authenticate(
        &self,
        token: &str,
        audiences: &[String],
        now: Timestamp,
    ) -> Result<Option<Authenticated>, ExternalError> {
        let own = [auth::ISSUER.to_owned()];
        let wanted = if audiences.is_empty() { &own } else { audiences };
        let status = self.review(token, wanted, now).await?;
        let Some(user) =
            status.user.filter(|user| status.authenticated == Some(true) && !user.name.is_empty())
        else {
            return match status.error {
                Some(reason) if !reason.is_empty() => Err(ReviewError::Rejected(reason).into()),
                _ => Ok(None),
            };
        };
        // A webhook that names no audiences vouches only for the API server's own.
        let mut audiences =
            status.audiences.filter(|named| !named.is_empty()).unwrap_or_else(|| own.to_vec());
        audiences.retain(|audience| wanted.contains(audience));
        Ok((!audiences.is_empty()).then_some(Authenticated { user, audiences }))
    }
}
