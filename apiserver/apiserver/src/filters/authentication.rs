//! Authentication and impersonation filters.

use std::net::{IpAddr, SocketAddr};

use apimachinery::{ApiError, StatusReason};
use auth::{AuthnError, ClientCertificate, Credentials, Impersonation, UserInfo};
use bytes::Bytes;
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
        /// The latest request that was refused as excess.
        refused: Mutex<Option<Box<Refused>>>,
    },
    /// A component in this process, with the identity assigned to it at startup.
    InProcess(UserInfo),
}

/// What a connection needs to repeat a refusal. The credential may have been revoked since, so it must grant nothing.
#[derive(Debug)]
pub(crate) struct Refused {
    pub(super) authorization: Option<HeaderValue>,
    pub(super) user: UserInfo,
    /// The `Status` as JSON.
    pub(super) status: Bytes,
}

impl Peer {
    pub(crate) fn tls(address: SocketAddr, certificate: Option<ClientCertificate>) -> Peer {
        Peer::Tls { address, certificate, refused: Mutex::default() }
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
