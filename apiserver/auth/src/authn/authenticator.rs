//! The authenticator chain: client certificate, bootstrap token or service account token, external
//! authenticators, then anonymous. The upstream counterpart is `pkg/kubeapiserver/authenticator`.

use std::sync::Arc;

use async_trait::async_trait;
use jiff::Timestamp;

use crate::authn::bootstrap_token::{self, BootstrapToken, BootstrapTokenError};
use crate::authn::certificate::{CertificateError, ClientCertificate};
use crate::authn::lookup::ObjectLookup;
use crate::authn::service_account::{TokenError, TokenVerifier};
use crate::user::{AUTHENTICATED, UserInfo};

/// The credentials presented with a request.
#[derive(Clone, Copy, Debug, Default)]
pub struct Credentials<'a> {
    /// The client's leaf certificate.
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
    /// An external authenticator rejected the token or could not be reached.
    #[error("{0}")]
    External(String),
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

/// The reason for which a [`TokenAuthenticator`] rejects a token. Each has its own error types.
pub type ExternalError = Box<dyn std::error::Error + Send + Sync>;

/// An authenticator for bearer tokens that the cluster did not issue.
#[async_trait]
pub trait TokenAuthenticator: Send + Sync {
    /// Returns the token's user, `None` if the token is not recognized, or the reason for rejecting it. Empty
    /// `audiences` means the API server's own.
    async fn authenticate(
        &self,
        token: &str,
        audiences: &[String],
        now: Timestamp,
    ) -> Result<Option<Authenticated>, ExternalError>;
}

/// The chain of authenticators.
pub struct Authenticator {
    verifier: TokenVerifier,
    lookup: Arc<dyn ObjectLookup>,
    external: Vec<Arc<dyn TokenAuthenticator>>,
}

impl Authenticator {
    /// Creates a chain that verifies service account tokens with `verifier` and reads objects through
    /// `lookup`.
    pub fn new(verifier: TokenVerifier, lookup: Arc<dyn ObjectLookup>) -> Self {
        Self { verifier, lookup, external: Vec::new() }
    }

    /// Adds authenticators that are tried in order for tokens that the built-in ones reject.
    pub fn with_external(self, external: Vec<Arc<dyn TokenAuthenticator>>) -> Self {
        Self { external, ..self }
    }

    /// Authenticates a request. A valid certificate takes precedence over a token. An invalid credential is an
    /// error and never falls back to anonymous.
    pub async fn authenticate(
        &self,
        credentials: &Credentials<'_>,
        now: Timestamp,
    ) -> Result<Authenticated, AuthnError> {
        if let Some(certificate) = credentials.certificate {
            match certificate.user(now) {
                Ok(user) => {
                    return Ok(Authenticated {
                        user: with_group(user, AUTHENTICATED),
                        audiences: Vec::new(),
                    });
                }
                Err(error) if credentials.bearer_token.is_none() => return Err(error.into()),
                Err(_) => {}
            }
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
        let mut failure = match self.authenticate_built_in(token, audiences, now).await {
            Err(error) if error.code() == 401 => error,
            decided => return decided,
        };
        for authenticator in &self.external {
            match authenticator.authenticate(token, audiences, now).await {
                Ok(Some(found)) => {
                    return Ok(Authenticated { user: with_group(found.user, AUTHENTICATED), ..found });
                }
                Ok(None) => {}
                Err(reason) => failure = AuthnError::External(reason.to_string()),
            }
        }
        Err(failure)
    }

    async fn authenticate_built_in(
        &self,
        token: &str,
        audiences: &[String],
        now: Timestamp,
    ) -> Result<Authenticated, AuthnError> {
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
    // The check of a background job returns its error, which can name files and objects. The router decodes the name
    // of a check, so an encoded name may be that of a job too.
    if path.contains("/task/") || path.contains('%') {
        return false;
    }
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
