//! The client of the join endpoint, for workers and masters. It retries while the cluster is unreachable, and
//! fails at once on a mistake that waiting cannot fix.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use bytes::Bytes;
use client::tls::{ClientTls, Trust};
use client::transport::request_once;
use futures::future::BoxFuture;
use http::{Request, StatusCode, Uri};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use crate::networking::{API_PORT, resolve};

/// The URL path of the join endpoint.
pub const JOIN_PATH: &str = "/xebec/v1/join";
const RESPONSE_BYTES_MAX: usize = 1 << 20;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The time after which a join gives up.
const JOIN_TIMEOUT: Duration = Duration::from_secs(600);

/// Rejects a `--server` that is not of the form `https://HOST:PORT`.
pub fn check_servers(servers: &[Uri]) -> Result<()> {
    for server in servers {
        let (host, port) = (server.host().unwrap_or("HOST"), server.port_u16());
        ensure!(
            server.scheme_str() == Some("https") && port.is_some(),
            "--server {server} must have the scheme https and a port; use --server https://{host}:{}",
            port.unwrap_or(API_PORT)
        );
    }
    Ok(())
}

/// The result of one request that did not fail for good.
enum Attempt {
    /// The body of a successful response.
    Accepted(Bytes),
    /// A failure that may go away.
    Retry(anyhow::Error),
}

/// A client that has only a join token.
pub(crate) struct JoinClient<'a> {
    pub(crate) servers: &'a [Uri],
    pub(crate) ca_sha256: [u8; 32],
    pub(crate) bearer: String,
    /// What to do if the token is rejected.
    pub(crate) advice: &'static str,
}

/// Returns whether the message of a failed request has `text`. TLS failures reach this client only as messages.
fn mentions(error: &anyhow::Error, text: &str) -> bool {
    error.to_string().contains(text)
}

impl JoinClient<'_> {
    /// Returns the first successful response to `request`.
    pub(crate) async fn post<T: DeserializeOwned>(&self, request: &impl Serialize) -> Result<T> {
        let body = Bytes::from(serde_json::to_vec(request)?);
        let deadline = Instant::now() + JOIN_TIMEOUT;
        let mut logged = Vec::new();
        loop {
            let mut failures = Vec::new();
            for server in self.servers {
                match self.attempt(server, &body).await? {
                    Attempt::Accepted(response) => {
                        return serde_json::from_slice(&response)
                            .with_context(|| format!("invalid join response from {server}"));
                    }
                    Attempt::Retry(failure) => failures.push(format!("{server}: {failure}")),
                }
            }
            let error = failures.join("; ");
            ensure!(
                Instant::now() < deadline,
                "failed to join the cluster: {error}; check --server and the firewall"
            );
            if failures != logged {
                tracing::warn!(
                    error,
                    "failed to join the cluster; retrying (check --server and the firewall)"
                );
                logged = failures;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Sends the request to one server. An error is permanent.
    fn attempt<'a>(&'a self, server: &'a Uri, body: &'a Bytes) -> BoxFuture<'a, Result<Attempt>> {
        Box::pin(async move {
            let mut response = self.send(server.to_string().trim_end_matches('/'), body).await;
            let is_other_name = |error: &anyhow::Error| mentions(error, "not valid for name");
            if response.as_ref().is_err_and(is_other_name) {
                // The certificate has a master's addresses, but not every DNS name that points at them.
                let host = server.host().unwrap_or_default().to_owned();
                if let Ok(address) = tokio::task::spawn_blocking(move || resolve(&host)).await? {
                    let port = server.port_u16().unwrap_or(API_PORT);
                    response = self.send(&format!("https://{address}:{port}"), body).await;
                }
            }
            let (status, body) = match response {
                Ok(response) => response,
                Err(error) if mentions(&error, "does not match the hash") => bail!(
                    "the CA of {server} does not match the hash in the token: the token belongs to another cluster, or \
                     the connection is being intercepted; check --server, or create a token on that cluster"
                ),
                Err(error) if is_other_name(&error) => bail!(
                    "the certificate of {server} does not include that address; use a master's own address, or start \
                     the masters with --tls-san {}",
                    server.host().unwrap_or_default()
                ),
                Err(error)
                    if mentions(&error, "not valid yet") || mentions(&error, "certificate expired") =>
                {
                    return Ok(Attempt::Retry(anyhow!("{error}; check this host's clock")));
                }
                Err(error) => return Ok(Attempt::Retry(error)),
            };
            let status_body: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
            let message = status_body["message"].as_str().unwrap_or_default();
            match status {
                StatusCode::OK | StatusCode::CREATED => Ok(Attempt::Accepted(body)),
                StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                    bail!("{server} rejected the join token: {message} ({})", self.advice)
                }
                StatusCode::CONFLICT => bail!("{server} rejected the node name: {message}"),
                StatusCode::TOO_MANY_REQUESTS => Ok(Attempt::Retry(anyhow!("{status}: {message}"))),
                _ if status.is_client_error() => bail!("{server} rejected the join request: {message}"),
                _ => Ok(Attempt::Retry(anyhow!("{status}: {message}"))),
            }
        })
    }

    async fn send(&self, server: &str, body: &Bytes) -> Result<(StatusCode, Bytes)> {
        let tls = ClientTls { trust: Trust::PinnedCa(self.ca_sha256), identity: None };
        let request =
            Request::post(format!("{server}{JOIN_PATH}")).header("content-type", "application/json");
        let request = request.body(body.clone())?;
        let pending = request_once(&tls, Some(&self.bearer), request, RESPONSE_BYTES_MAX);
        match tokio::time::timeout(REQUEST_TIMEOUT, pending).await {
            Ok(response) => response.map_err(anyhow::Error::from_boxed),
            Err(_) => bail!("no response within {} s", REQUEST_TIMEOUT.as_secs()),
        }
    }
}
