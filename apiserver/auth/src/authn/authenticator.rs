//! The authenticator chain: client certificate, bootstrap token or service account token, then anonymous. The
//! upstream counterpart is `pkg/kubeapiserver/authenticator`.

use std::sync::Arc;

use jiff::Timestamp;

use crate::authn::bootstrap_token::{self, BootstrapToken, BootstrapTokenError};
use crate::authn::certificate::{CertificateError, ClientCertificate};
use crate::authn::lookup::ObjectLookup;
use crate::authn::service_account::{TokenError, TokenVerifier};
use crate::user::{AUTHENTICATED, UserInfo};

/// The credentials presented with a request.
#[derive(Clone, Copy, Debug, Default)]
pub struct Credentials<'a> {
    /// The client's leaf certificate, whose chain rustls has verified.
    pub certificate: Option<&'a ClientCertificate>,
    /// The bearer token.
    pub bearer_token: Option<&'a str>,
    /// The request path, which decides whether anonymous access is allowed.
    pub path: &'a str,
}

/// The result of successful authentication.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Authenticated {
    /// The authenticated user.
    pub user: UserInfo,
    /// The audiences of the credential; empty if it has none, as for certificates.
    pub audiences: Vec<String>,
}

/// An authentication failure. A failed store lookup is a 500; everything else is a 401.
#[derive(Debug, thiserror::Error)]
pub enum AuthnError {
    /// The request has no credentials and the path does not allow anonymous access.
    #[error("Unauthorized")]
    NoCredentials,
    /// The token has an unknown format.
    #[error("invalid bearer token")]
    UnknownToken,
    /// The client certificate was rejected.
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    /// A service account token was rejected.
    #[error(transparent)]
    ServiceAccount(#[from] TokenError),
    /// A bootstrap token was rejected.
    #[error(transparent)]
    Bootstrap(#[from] BootstrapTokenError),
}

impl AuthnError {
    /// Returns the HTTP status code.
    pub fn code(&self) -> u16 {
        match self {
            AuthnError::ServiceAccount(TokenError::Lookup(_))
            | AuthnError::Bootstrap(BootstrapTokenError::Lookup(_)) => 500,
            _ => 401,
        }
    }
}

/// The chain of authenticators.
pub struct Authenticator {
    verifier: TokenVerifier,
    lookup: Arc<dyn ObjectLookup>,
}

impl Authenticator {
    /// Creates a chain that verifies service account tokens with `verifier` and reads objects through
    /// `lookup`.
    pub fn new(verifier: TokenVerifier, lookup: Arc<dyn ObjectLookup>) -> Self {
        Self { verifier, lookup }
    }

    /// Authenticates a request. A certificate takes precedence over a token. An invalid credential is an
    /// error and never falls back to anonymous.
    pub async fn authenticate(
        &self,
        credentials: &Credentials<'_>,
        now: Timestamp,
    ) -> Result<Authenticated, AuthnError> {
        if let Some(certificate) = credentials.certificate {
            let user = with_group(certificate.user(now)?, AUTHENTICATED);
            return Ok(Authenticated { user, audiences: Vec::new() });
        }
        if let Some(token) = credentials.bearer_token {
            return self.authenticate_token(token, &[], now).await;
        }
        if is_open_to_anonymous(credentials.path) {
            return Ok(Authenticated { user: UserInfo::anonymous(), audiences: Vec::new() });
        }
        Err(AuthnError::NoCredentials)
    }

    /// Authenticates a bearer token; also used by TokenReview. Empty `audiences` means the API server's own.
    pub async fn authenticate_token(
        &self,
        token: &str,
        audiences: &[String],
        now: Timestamp,
    ) -> Result<Authenticated, AuthnError> {
        let token = token.trim();
        if let Some(bootstrap) = BootstrapToken::recognize(token) {
            let user = bootstrap_token::authenticate(&bootstrap, &*self.lookup, now).await?;
            return Ok(Authenticated { user: with_group(user, AUTHENTICATED), audiences: Vec::new() });
        }
        if token.split('.').count() != 3 {
            return Err(AuthnError::UnknownToken);
        }
        let (user, audiences) = self.verifier.authenticate(token, audiences, &*self.lookup, now).await?;
        Ok(Authenticated { user: with_group(user, AUTHENTICATED), audiences })
    }
}

/// Returns whether a path allows anonymous access: the health, version and leader endpoints.
pub fn is_open_to_anonymous(path: &str) -> bool {
    let under =
        |root: &str| path.strip_prefix(root).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
    under("/livez")
        || under("/readyz")
        || under("/healthz")
        || under("/version")
        || path == "/xebec/v1/leader"
}

/// Extracts a nonempty bearer token from an `Authorization` header.
pub fn bearer_token(authorization: &str) -> Option<&str> {
    let (scheme, token) = authorization.trim().split_once(' ')?;
    let token = token.trim();
    (scheme.eq_ignore_ascii_case("bearer") && !token.is_empty()).then_some(token)
}

fn with_group(mut user: UserInfo, group: &str) -> UserInfo {
    if !user.in_group(group) {
        user.groups.push(group.to_owned());
    }
    user
}
