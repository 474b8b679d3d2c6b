//! Authentication of OpenID Connect ID tokens. The upstream counterpart is
//! `k8s.io/apiserver/plugin/pkg/authenticator/token/oidc` (KEP-3331).
//!
//! `config` validates the configuration, `keys` verifies signatures, and `claims` turns verified claims into a user.

mod claims;
pub(crate) mod config;
mod keys;

use std::sync::Arc;

use async_trait::async_trait;
use auth::{Authenticated, ExternalError, TokenAuthenticator};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jiff::Timestamp;
use parking_lot::RwLock;
use serde_json::Value;

use self::config::{Issuer, OidcFlags};
use crate::config::ConfigError;

/// The configured issuers. Their keys are fetched when first needed, so an issuer may run in the cluster itself.
pub struct Oidc(RwLock<Vec<Arc<Issuer>>>);

#[derive(Debug, thiserror::Error)]
enum TokenError {
    #[error("oidc: verify token: {0}")]
    Signature(keys::SignatureError),
    #[error("oidc: {0}")]
    Claims(claims::ClaimError),
}

impl Oidc {
    /// Creates the issuers of an `AuthenticationConfiguration`.
    pub fn from_config(text: &str) -> Result<Oidc, ConfigError> {
        Ok(Oidc(RwLock::new(config::issuers(text)?)))
    }

    /// Creates the one issuer of the `--oidc-*` flags.
    pub fn from_flags(flags: OidcFlags) -> Result<Oidc, ConfigError> {
        Ok(Oidc(RwLock::new(vec![flags.into_issuer()?])))
    }

    /// Replaces the issuers. An invalid configuration changes nothing, and an issuer that is reached in the same
    /// way as before keeps its keys.
    pub fn reload(&self, text: &str) -> Result<(), ConfigError> {
        let issuers = config::issuers(text)?;
        let mut current = self.0.write();
        for new in &issuers {
            current.iter().for_each(|old| new.keys.inherit(&old.keys));
        }
        *current = issuers;
        Ok(())
    }
}

#[async_trait]
impl TokenAuthenticator for Oidc {
    async fn authenticate(
        &self,
        token: &str,
        audiences: &[String],
        now: Timestamp,
    ) -> Result<Option<Authenticated>, ExternalError> {
        // An ID token is addressed to an OAuth client, and counts only for the API server's own audience.
        if !audiences.is_empty() && !audiences.iter().any(|audience| audience == auth::ISSUER) {
            return Ok(None);
        }
        let Some(claims) = unverified_claims(token) else { return Ok(None) };
        let issuer = self.0.read().iter().find(|issuer| claims["iss"] == *issuer.keys.issuer()).cloned();
        let Some(issuer) = issuer else { return Ok(None) };
        issuer.keys.verify(token, now).await.map_err(TokenError::Signature)?;
        let user = tokio::task::spawn_blocking(move || issuer.rules.user(&claims, now)).await;
        let user = user?.map_err(TokenError::Claims)?;
        Ok(Some(Authenticated { user, audiences: vec![auth::ISSUER.to_owned()] }))
    }
}

fn unverified_claims(token: &str) -> Option<Value> {
    let [_, payload, _] = token.splitn(4, '.').collect::<Vec<_>>()[..] else { return None };
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(payload).ok()?).ok()
}
