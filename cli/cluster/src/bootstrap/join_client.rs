//! The client of the join endpoint, for workers and masters. It retries while the cluster is unreachable, and
//! fails at once on a mistake that waiting cannot fix.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use client::tls::{ClientTls, Trust};
use client::transport::request_once;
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

/// A client that has only a join token.
pub(crate) struct JoinClient<'a> {
    pub(crate) servers: &'a [Uri],
    pub(crate) ca_sha256: [u8; 32],
    pub(crate) bearer: String,
    /// What to do if the token is rejected.
    pub(crate) advice: &'static str,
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
                    Ok(response) => {
                        return serde_json::from_slice(&response)
                            .with_context(|| format!("invalid join response from {server}"));
                    }
                    Err(failure) => failures.push(format!("{server}: {failure}")),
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

    /// Sends the request to one server. The outer error is permanent, and the inner one is worth a retry.
    async fn attempt(&self, server: &Uri, body: &Bytes) -> Result<Result<Bytes, String>> {
        let mut response = self.send(server.to_string().trim_end_matches('/'), body).await;
        let is_other_name = |error: &String| error.contains("not valid for name");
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
            Err(error) if error.contains("does not match the hash") => bail!(
                "the CA of {server} does not match the hash in the token: the token belongs to another cluster, or \
                 the connection is being intercepted; check --server, or create a token on that cluster"
            ),
            Err(error) if is_other_name(&error) => bail!(
                "the certificate of {server} does not include that address; use a master's own address, or start \
                 the masters with --tls-san {}",
                server.host().unwrap_or_default()
            ),
            Err(error) if error.contains("not valid yet") || error.contains("certificate expired") => {
                return Ok(Err(format!("{error}; check this host's clock")));
            }
            Err(error) => return Ok(Err(error)),
        };
        let status_body: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
        let message = status_body["message"].as_str().unwrap_or_default();
        match status {
            StatusCode::OK | StatusCode::CREATED => Ok(Ok(body)),
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                bail!("{server} rejected the join token: {message} ({})", self.advice)
            }
            StatusCode::CONFLICT => bail!("{server} rejected the node name: {message}"),
            StatusCode::TOO_MANY_REQUESTS => Ok(Err(format!("{status}: {message}"))),
            _ if status.is_client_error() => bail!("{server} rejected the join request: {message}"),
            _ => Ok(Err(format!("{status}: {message}"))),
        }
    }

    async fn send(&self, server: &str, body: &Bytes) -> Result<(StatusCode, Bytes), String> {
        let tls = ClientTls { trust: Trust::PinnedCa(self.ca_sha256), identity: None };
        let request =
            Request::post(format!("{server}{JOIN_PATH}")).header("content-type", "application/json");
        let request = request.body(body.clone()).map_err(|error| error.to_string())?;
        let pending = request_once(&tls, Some(&self.bearer), request, RESPONSE_BYTES_MAX);
        match tokio::time::timeout(REQUEST_TIMEOUT, pending).await {
            Ok(response) => response.map_err(|error| error.to_string()),
            Err(_) => Err(format!("no response within {} s", REQUEST_TIMEOUT.as_secs())),
        }
    }
}
