//! The HTTPS listener: TLS, connection limits and graceful shutdown. The upstream counterpart is
//! `k8s.io/apiserver/pkg/server/secure_serving.go`.

use std::collections::HashMap;
use std::convert::Infallible;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use auth::ClientCertificate;
use axum::body::Body;
use http::Request;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use crate::filters::FilterChain;
use crate::filters::authentication::Peer;

/// Maximum number of concurrent connections across all listeners. Further connections wait in the kernel's
/// accept backlog. An HTTP/2 client needs only one.
const CONNECTIONS_MAX: usize = 4096;
/// Maximum number of connections from one IP address, so that a single client cannot starve the others.
const CONNECTIONS_PER_IP_MAX: usize = CONNECTIONS_MAX / 4 * 3;
/// Timeout for the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum total size of a request's headers.
const HEADER_BYTES_MAX: u32 = 64 * 1024;
/// Timeout for reading HTTP/1 request headers (including keep-alive idle time), and for the first request on
/// any connection.
const HEADERS_TIMEOUT: Duration = Duration::from_secs(120);
/// HTTP/2 keep-alive ping interval and timeout. The connection and watches of a dead client are released
/// after their sum.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(30);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum number of concurrent HTTP/2 streams per connection.
const STREAMS_MAX: u32 = 250;

/// The serving certificate and the CAs trusted for client certificates.
pub struct TlsConfig {
    /// Certificate chain, leaf first.
    pub certificates: Vec<CertificateDer<'static>>,
    /// Private key of the leaf certificate.
    pub key: PrivateKeyDer<'static>,
    /// Client CA certificates. If empty, client certificates are not requested.
    pub client_authorities: Vec<CertificateDer<'static>>,
}

impl TlsConfig {
    /// Builds the rustls configuration. Client certificates are optional, but must verify if presented.
    pub(crate) fn into_rustls(self) -> Result<ServerConfig, rustls::Error> {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()?;
        let builder = if self.client_authorities.is_empty() {
            builder.with_no_client_auth()
        } else {
            let mut roots = RootCertStore::empty();
            for ca in self.client_authorities {
                roots.add(ca)?;
            }
            let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider)
                .allow_unauthenticated()
                .build()
                .map_err(|error| rustls::Error::General(error.to_string()))?;
            builder.with_client_cert_verifier(verifier)
        };
        let mut config = builder.with_single_cert(self.certificates, self.key)?;
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok(config)
    }
}

/// State shared by all listeners.
pub(crate) struct Acceptor {
    chain: Arc<FilterChain>,
    tls: Arc<ServerConfig>,
    connections: Arc<Semaphore>,
    addresses: Arc<ConnectionCounts>,
}

/// Open connection counts by client IP.
#[derive(Debug, Default)]
struct ConnectionCounts(Mutex<HashMap<IpAddr, usize>>);

/// Guard that counts one connection against its client IP.
#[derive(Debug)]
struct ConnectionSlot {
    addresses: Arc<ConnectionCounts>,
    address: IpAddr,
}

impl ConnectionCounts {
    /// Reserves a connection slot for `address`, or returns `None` if it is at the limit.
    fn reserve(self: &Arc<Self>, address: IpAddr) -> Option<ConnectionSlot> {
        let mut counts = self.0.lock();
        let count = counts.entry(address).or_default();
        if *count >= CONNECTIONS_PER_IP_MAX {
            return None;
        }
        *count += 1;
        Some(ConnectionSlot { addresses: Arc::clone(self), address })
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut counts = self.addresses.0.lock();
        if let Some(count) = counts.get_mut(&self.address) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.address);
            }
        }
    }
}

/// Completes if no request arrives within `timeout`. Never completes once a request has arrived.
async fn idle_timeout(got_request: &CancellationToken, timeout: Duration) {
    if tokio::time::timeout(timeout, got_request.cancelled()).await.is_ok() {
        std::future::pending::<()>().await;
    }
}

impl Acceptor {
    pub(crate) fn new(chain: Arc<FilterChain>, tls: ServerConfig) -> Arc<Acceptor> {
        Arc::new(Acceptor {
            chain,
            tls: Arc::new(tls),
            connections: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
            addresses: Arc::default(),
        })
    }

    /// Spawns the accept loop, which runs until the server stops. Accept errors, such as file descriptor
    /// exhaustion, cause a short backoff and never close the listener.
    pub(crate) fn spawn_listener(self: &Arc<Self>, listener: TcpListener) {
        let serving = Arc::clone(self);
        self.chain.server.tasks.spawn(async move {
            let stop = serving.chain.server.tasks.stop.clone();
            loop {
                let accepted = tokio::select! {
                    () = stop.cancelled() => return,
                    accepted = serving.accept(&listener) => accepted,
                };
                match accepted {
                    Ok((stream, address, permit)) => {
                        let Some(slot) = serving.addresses.reserve(address.ip()) else {
                            tracing::debug!(%address, "rejecting connection: per-IP limit reached");
                            continue;
                        };
                        let connection = Arc::clone(&serving);
                        serving.chain.server.tasks.spawn(async move {
                            connection.serve_connection(stream, address).await;
                            drop((permit, slot));
                        });
                    }
                    Err(error) => {
                        tracing::warn!(%error, "failed to accept connection");
                        tokio::time::sleep(Duration::from_millis(50)).await;
                    }
                }
            }
        });
    }

    async fn accept(
        &self,
        listener: &TcpListener,
    ) -> io::Result<(TcpStream, SocketAddr, OwnedSemaphorePermit)> {
        let permit = Arc::clone(&self.connections).acquire_owned().await.map_err(io::Error::other)?;
        let (stream, address) = listener.accept().await?;
        Ok((stream, address, permit))
    }

    /// Performs the TLS handshake, then serves requests until the client disconnects or the server stops.
    async fn serve_connection(self: Arc<Self>, stream: TcpStream, address: SocketAddr) {
        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!(%error, "failed to set TCP_NODELAY");
        }
        let acceptor = TlsAcceptor::from(Arc::clone(&self.tls));
        let stream = match tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) => {
                tracing::debug!(%address, %error, "TLS handshake failed");
                return;
            }
            Err(_) => {
                tracing::debug!(%address, "TLS handshake timed out");
                return;
            }
        };
        let certificate = stream
            .get_ref()
            .1
            .peer_certificates()
            .and_then(|chain| chain.first())
            .map(|certificate| ClientCertificate::read(certificate));
        let peer = Arc::new(Peer::Tls { address, certificate });
        let chain = Arc::clone(&self.chain);
        let got_request = CancellationToken::new();
        let first = got_request.clone();
        let service = service_fn(move |request: Request<Incoming>| {
            first.cancel();
            let (chain, peer) = (Arc::clone(&chain), Arc::clone(&peer));
            async move { Ok::<_, Infallible>(chain.serve(&peer, request.map(Body::new)).await) }
        });
        let tasks = &self.chain.server.tasks;
        let mut builder = auto::Builder::new(tasks.clone());
        builder.http1().timer(TokioTimer::new()).header_read_timeout(HEADERS_TIMEOUT).max_headers(128);
        builder
            .http2()
            .timer(TokioTimer::new())
            .max_header_list_size(HEADER_BYTES_MAX)
            .max_concurrent_streams(STREAMS_MAX)
            .keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT);
        let connection = builder.serve_connection_with_upgrades(TokioIo::new(stream), service);
        let mut connection = std::pin::pin!(connection);
        let result = tokio::select! {
            result = connection.as_mut() => result,
            () = tasks.stop.cancelled() => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
            () = idle_timeout(&got_request, HEADERS_TIMEOUT) => {
                tracing::debug!(%address, "closing connection: no request received");
                return;
            }
        };
        if let Err(error) = result {
            tracing::debug!(%address, %error, "connection closed with an error");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_are_limited_per_ip() {
        let addresses = Arc::new(ConnectionCounts::default());
        let (greedy, other) = (IpAddr::from([10, 0, 0, 1]), IpAddr::from([10, 0, 0, 2]));
        let mut slots: Vec<ConnectionSlot> = std::iter::from_fn(|| addresses.reserve(greedy)).collect();
        assert_eq!(slots.len(), CONNECTIONS_PER_IP_MAX);
        assert!(addresses.reserve(other).is_some());
        slots.pop();
        assert!(addresses.reserve(greedy).is_some());
        slots.clear();
        assert!(addresses.0.lock().is_empty());
    }

    #[tokio::test]
    async fn idle_timeout_fires_only_before_the_first_request() {
        let (got_request, timeout) = (CancellationToken::new(), Duration::from_millis(10));
        idle_timeout(&got_request, timeout).await;
        got_request.cancel();
        assert!(tokio::time::timeout(timeout * 3, idle_timeout(&got_request, timeout)).await.is_err());
    }
}
