//! Authentication and impersonation filters.

use std::net::{IpAddr, SocketAddr};

use apimachinery::{ApiError, StatusReason};
use auth::{AuthnError, ClientCertificate, Credentials, Impersonation, UserInfo};
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue};
use parking_lot::Mutex;

use crate::request::info::RequestInfo;
use crate::state::ServerState;

/// The origin of a request. Only the listener and [`crate::InProcess`] construct one, so handlers cannot
/// forge an identity.
#[derive(Debug)]
pub(crate) enum Peer {
    /// A TLS connection.
    Tls {
        /// Remote address.
        address: SocketAddr,
        /// Client certificate, with the result of verifying its chain.
        certificate: Option<ClientCertificate>,
        /// The `Authorization` header of a request that was refused as excess, and its user.
        refused: Mutex<Option<Box<(HeaderValue, UserInfo)>>>,
    },
    /// A component in this process, with the identity assigned to it at startup.
    InProcess(UserInfo),
}

impl Peer {
    pub(crate) fn tls(address: SocketAddr, certificate: Option<ClientCertificate>) -> Peer {
        Peer::Tls { address, certificate, refused: Mutex::default() }
    }

    /// Notes that a request with `headers` was authenticated as `user` and then refused as excess.
    pub(super) fn remember_refusal(&self, headers: &HeaderMap, user: &UserInfo) {
        if let (Peer::Tls { refused, .. }, Some(token)) = (self, headers.get(AUTHORIZATION)) {
            *refused.lock() = Some(Box::new((token.clone(), user.clone())));
        }
    }

    /// Returns the user who had the token in `headers` when it was last refused. Verifying a token costs several times
    /// what a refusal does. The token may have been revoked since, so the result must only be used to refuse.
    pub(super) fn refused_user(&self, headers: &HeaderMap) -> Option<UserInfo> {
        let Peer::Tls { refused, .. } = self else { return None };
        let refused = refused.lock();
        let (token, user) = refused.as_deref()?;
        (headers.get(AUTHORIZATION) == Some(token)).then(|| user.clone())
    }

    pub(super) fn ip(&self) -> Option<IpAddr> {
        match self {
            Peer::Tls { address, .. } => Some(address.ip()),
            Peer::InProcess(_) => None,
        }
    }
}

/// Authenticates the caller.
pub(super) async fn authenticate(
    server: &ServerState,
    peer: &Peer,
    info: &RequestInfo,
    headers: &HeaderMap,
) -> Result<UserInfo, ApiError> {
    let (address, certificate) = match peer {
        Peer::InProcess(user) => return Ok(user.clone()),
        Peer::Tls { address, certificate, .. } => (address, certificate),
    };
    let authorization = headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok());
    let bearer_token = authorization.and_then(auth::bearer_token);
    let credentials = Credentials { certificate: certificate.as_ref(), bearer_token, path: &info.path };
    match server.authenticator.authenticate(&credentials, server.registry.now()).await {
        Ok(authenticated) => Ok(authenticated.user),
        Err(error) if error.code() == 401 => {
            tracing::debug!(%address, path = %info.path, %error, "authentication failed");
            // Bootstrap token errors are returned in detail so that a failed join can be diagnosed. This
            // leaks nothing: token IDs are public, and the error reveals only that the secret is wrong.
            match error {
                AuthnError::Bootstrap(error) => {
                    Err(ApiError::new(401, StatusReason::Unauthorized, error.to_string()))
                }
                _ => Err(ApiError::unauthorized()),
            }
        }
        Err(error) => Err(ApiError::internal(error)),
    }
}

/// Returns the effective user after applying any impersonation headers.
pub(super) async fn impersonate(
    server: &ServerState,
    caller: UserInfo,
    headers: &HeaderMap,
) -> Result<UserInfo, ApiError> {
    let headers = impersonation_headers(headers)?;
    let Some(impersonation) = Impersonation::from_headers(headers)? else { return Ok(caller) };
    server.with_decisions(|_, decide| impersonation.resolve(&caller, decide)).await
}

/// Collects the `Impersonate-*` headers. An undecodable header is an error: ignoring it would run the request
/// with the caller's own permissions, which are broad for an impersonating proxy.
fn impersonation_headers(headers: &HeaderMap) -> Result<Vec<(&str, &str)>, ApiError> {
    let mut found = Vec::new();
    for (name, value) in headers {
        if !name.as_str().starts_with("impersonate-") {
            continue;
        }
        let value = std::str::from_utf8(value.as_bytes())
            .map_err(|_| ApiError::bad_request(format!("the header {name} is not valid UTF-8")))?;
        found.push((name.as_str(), value));
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undecodable_impersonation_header_is_rejected() {
        let check = |value: &[u8], expected: Result<Vec<(&str, &str)>, u16>| {
            let mut headers = HeaderMap::new();
            headers.insert("accept", HeaderValue::from_static("*/*"));
            headers.insert("impersonate-user", HeaderValue::from_bytes(value).expect("a header"));
            assert_eq!(impersonation_headers(&headers).map_err(|error| error.code), expected);
        };
        check("jos\u{e9}".as_bytes(), Ok(vec![("impersonate-user", "jos\u{e9}")]));
        check(b"jos\xe9", Err(400));
    }
}
