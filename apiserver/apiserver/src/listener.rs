//! The HTTPS listener: TLS, connection limits and graceful shutdown. The upstream counterpart is
//! `k8s.io/apiserver/pkg/server/secure_serving.go`.

mod client_auth;
mod connections;
mod counted_stream;
mod unread_body;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use auth::ClientCertificate;
use http::Request;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use parking_lot::{Mutex, RwLock};
use rustix::process::{Resource, getrlimit};
use rustls::ServerConfig;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::ResolvesServerCert;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use self::client_auth::ClientVerifier;
use self::connections::{ConnectionSlot, Connections};
use self::counted_stream::CountedStream;
use crate::filters::authentication::Peer;
use crate::filters::{FilterChain, OnAuthenticated};
use crate::flow_control::tenant_of;

/// Timeout for the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// A node needs one connection, and a second one while it replaces the first.
const RESERVED_CONNECTIONS_PER_NODE: usize = 4;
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
/// The data of one HTTP/2 stream that is buffered for a client that does not read.
const STREAM_BUFFER_BYTES: usize = 128 * 1024;

/// The serving certificate and the CAs trusted for client certificates.
pub struct TlsConfig {
    /// Certificate chain, leaf first.
    pub certificates: Vec<CertificateDer<'static>>,
    /// Private key of the leaf certificate.
    pub key: PrivateKeyDer<'static>,
    /// Client CA certificates. If empty, client certificates are not requested.
    pub client_authorities: Vec<CertificateDer<'static>>,
}

/// The handshake configuration, and the verifier that decides afterwards whether a client is trusted.
pub(crate) struct Tls {
    config: Arc<ServerConfig>,
    clients: Option<Arc<ClientVerifier>>,
    /// The number of times that the client CAs have been replaced.
    generation: u64,
}

impl TlsConfig {
    /// Builds the rustls configuration.
    pub(crate) fn into_rustls(self) -> Result<Tls, rustls::Error> {
        let provider = rustls::crypto::aws_lc_rs::default_provider();
        let certificate = CertifiedKey::from_der(self.certificates, self.key, &provider)?;
        Tls::new(Arc::new(SingleCertAndKey::from(certificate)), self.client_authorities, 0)
    }
}

impl Tls {
    /// Client certificates are optional.
    fn new(
        resolver: Arc<dyn ResolvesServerCert>,
        client_authorities: Vec<CertificateDer<'static>>,
        generation: u64,
    ) -> Result<Tls, rustls::Error> {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()?;
        let clients = (!client_authorities.is_empty())
            .then(|| ClientVerifier::new(client_authorities, provider).map(Arc::new))
            .transpose()?;
        let builder = match &clients {
            Some(verifier) => builder.with_client_cert_verifier(verifier.clone()),
            None => builder.with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(resolver);
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok(Tls { config: Arc::new(config), clients, generation })
    }
}

/// State shared by all listeners.
pub(crate) struct Acceptor {
    chain: Arc<FilterChain>,
    tls: RwLock<Tls>,
    connections: Arc<Connections>,
}

/// Completes if no request arrives within `timeout`. Never completes once a request has arrived.
async fn idle_timeout(got_request: &CancellationToken, timeout: Duration) {
    if tokio::time::timeout(timeout, got_request.cancelled()).await.is_ok() {
        std::future::pending::<()>().await;
    }
}

impl Acceptor {
    pub(crate) fn new(chain: Arc<FilterChain>, tls: Tls) -> Arc<Acceptor> {
        let connections = Connections::new(getrlimit(Resource::Nofile).current);
        Arc::new(Acceptor { chain, tls: RwLock::new(tls), connections })
    }

    /// Selects the serving certificate of new connections with `resolver`.
    pub(crate) fn set_certificate_resolver(&self, resolver: Arc<dyn ResolvesServerCert>) {
        Arc::make_mut(&mut self.tls.write().config).cert_resolver = resolver;
    }

    /// Replaces the client CAs, also for further requests on established connections.
    pub(crate) fn set_client_authorities(
        &self,
        authorities: Vec<CertificateDer<'static>>,
    ) -> Result<(), rustls::Error> {
        let mut tls = self.tls.write();
        *tls = Tls::new(Arc::clone(&tls.config.cert_resolver), authorities, tls.generation + 1)?;
        Ok(())
    }

    /// Verifies the chain that a client presented. Also returns the generation of the client CAs that were used.
    fn identify(&self, presented: &[CertificateDer<'_>]) -> (u64, Option<ClientCertificate>) {
        let (tls, now) = (self.tls.read(), self.chain.server.registry.now());
        (tls.generation, tls.clients.as_ref().and_then(|clients| clients.identify(presented, now)))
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
                    accepted = listener.accept() => accepted,
                };
                match accepted {
                    Ok((stream, address)) => {
                        let Some(slot) = serving.connections.reserve(address.ip()) else {
                            tracing::debug!(%address, "rejecting connection: limit reached");
                            continue;
                        };
                        let connection = Arc::clone(&serving);
                        serving.chain.server.tasks.spawn(async move {
                            let displaced = slot.displaced.clone();
                            displaced
                                .run_until_cancelled(connection.serve_connection(
                                    stream,
                                    address,
                                    Arc::new(slot),
                                ))
                                .await;
                        });
                        // Lets a displaced connection close its socket before the next one is accepted.
                        tokio::task::yield_now().await;
                    }
                    Err(error) => {
                        tracing::warn!(%error, "failed to accept connection");
                        tokio::time::sleep(Duration::from_millis(50)).await;
                    }
                }
            }
        });
    }

    /// Performs the TLS handshake, then serves requests until the client disconnects or the server stops.
    async fn serve_connection(
        self: Arc<Self>,
        stream: TcpStream,
        address: SocketAddr,
        slot: Arc<ConnectionSlot>,
    ) {
        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!(%error, "failed to set TCP_NODELAY");
        }
        let stream = CountedStream::new(stream, Arc::clone(&slot));
        let acceptor = TlsAcceptor::from(Arc::clone(&self.tls.read().config));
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
        let presented = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        let ((generation, certificate), now) = (self.identify(&presented), self.chain.server.registry.now());
        if let Some(user) = certificate.as_ref().and_then(|certificate| certificate.user(now).ok()) {
            let is_in = |group: &str| user.groups.iter().any(|own| own == group);
            if is_in("system:masters") {
                slot.promote(&user.name, usize::MAX);
            } else if is_in("system:nodes") {
                slot.promote(&user.name, RESERVED_CONNECTIONS_PER_NODE);
            }
            slot.mark_authenticated(&tenant_of(&user));
        }
        let verified = Mutex::new((generation, Arc::new(Peer::Tls { address, certificate })));
        let acceptor = Arc::clone(&self);
        let got_request = CancellationToken::new();
        let first = got_request.clone();
        let on_authenticated = OnAuthenticated(Arc::new(move |tenant| slot.mark_authenticated(tenant)));
        let service = service_fn(move |mut request: Request<Incoming>| {
            first.cancel();
            request.extensions_mut().insert(on_authenticated.clone());
            let mut verified = verified.lock();
            if verified.0 != acceptor.tls.read().generation {
                let (generation, certificate) = acceptor.identify(&presented);
                *verified = (generation, Arc::new(Peer::Tls { address, certificate }));
            }
            let (chain, peer) = (Arc::clone(&acceptor.chain), Arc::clone(&verified.1));
            // Boxed, or the task of a watch would keep the space of this large future until the watch ends.
            Box::pin(async move {
                let response = unread_body::discarding(request, |request| chain.serve(&peer, request)).await;
                Ok::<_, Infallible>(response)
            })
        });
        let tasks = &self.chain.server.tasks;
        let mut builder = auto::Builder::new(tasks.clone());
        builder
            .http1()
            .timer(TokioTimer::new())
            .header_read_timeout(HEADERS_TIMEOUT)
            .max_headers(128)
            .max_buf_size(HEADER_BYTES_MAX as usize);
        builder
            .http2()
            .timer(TokioTimer::new())
            .max_header_list_size(HEADER_BYTES_MAX)
            .max_concurrent_streams(STREAMS_MAX)
            .max_send_buf_size(STREAM_BUFFER_BYTES)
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

    #[tokio::test]
    async fn idle_timeout_fires_only_before_the_first_request() {
        let (got_request, timeout) = (CancellationToken::new(), Duration::from_millis(10));
        idle_timeout(&got_request, timeout).await;
        got_request.cancel();
        assert!(tokio::time::timeout(timeout * 3, idle_timeout(&got_request, timeout)).await.is_err());
    }
}
