//! The accept loop of every server: connection limits, the TLS handshake and shutdown. The upstream counterpart is
//! etcd's `transport.NewTLSListener`.

mod connections;
mod counted_stream;
mod handshakes;

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use component_base::Backoff;
use futures::future::BoxFuture;
use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;
use rustls::server::Acceptor;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_rustls::LazyConfigAcceptor;
use tokio_util::sync::CancellationToken;

pub use self::connections::{ConnectionLimits, ConnectionSlot, Connections};
use self::counted_stream::CountedStream;
use self::handshakes::Handshakes;
pub use self::handshakes::{Pace, URGENT_PROTOCOL};
use crate::Stream;
use crate::sockets::{self, ListenSocket};

/// A TLS handshake between two loaded hosts can take seconds.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The pauses after a failed `accept`, as in Go's `net/http`. The usual cause is a lack of file descriptors,
/// which lasts until other connections close.
const ACCEPT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_secs(1));
/// The least time between two warnings about rejected connections, so that a flood does not fill the log.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Returns the TLS configuration for a new connection, so that certificates can be replaced without a restart.
pub type TlsSource = Arc<dyn Fn() -> Arc<ServerConfig> + Send + Sync>;

type Handler = dyn Fn(Connection) -> BoxFuture<'static, ()> + Send + Sync;

/// A failure to bind an address.
#[derive(Debug, thiserror::Error)]
#[error("failed to listen on {address}")]
pub struct BindError {
    /// The address that could not be bound.
    pub address: SocketAddr,
    /// The underlying I/O error.
    pub source: io::Error,
}

/// Binds `address`. Also returns the bound address, which differs if the port is 0.
pub async fn bind(address: SocketAddr) -> Result<(ListenSocket, SocketAddr), BindError> {
    let failed = |source| BindError { address, source };
    let socket = sockets::listen(address).await.map_err(failed)?;
    let bound = socket.local_addr().map_err(failed)?;
    Ok((socket, bound))
}

/// An accepted connection whose TLS handshake, if any, is complete.
pub struct Connection {
    /// The decrypted stream. It holds the slot until it is dropped, also after a protocol upgrade.
    pub stream: Stream,
    /// The client's address.
    pub address: SocketAddr,
    /// The chain that the client presented and the TLS configuration accepted, leaf first.
    pub certificates: Vec<CertificateDer<'static>>,
    /// The connection's place among the limits. Until the handler uses it to say otherwise, the client counts as
    /// unauthenticated, and a new connection may displace it.
    pub slot: Arc<ConnectionSlot>,
}

/// The signals that end a listener. The default ones are never canceled.
#[derive(Clone, Debug, Default)]
pub struct Shutdown {
    /// Closes the socket and the connections that are in their handshake.
    pub stop: CancellationToken,
    /// Drops the handlers that are still running after `stop`.
    pub abort: CancellationToken,
}

impl Shutdown {
    /// Closes all connections as soon as `stop` is canceled.
    pub fn immediate(stop: &CancellationToken) -> Shutdown {
        Shutdown { stop: stop.clone(), abort: stop.clone() }
    }
}

/// The configuration of an accept loop.
#[derive(Clone)]
pub struct Listener {
    /// The TLS configuration, or `None` for plaintext.
    pub tls: Option<TlsSource>,
    /// The open connections, which several listeners may share.
    pub connections: Arc<Connections>,
    /// The time after which an incomplete TLS handshake is closed.
    pub handshake_timeout: Duration,
    /// Slows down TLS handshakes while the server is behind with the clients that it has.
    pub pace: Option<Pace>,
}

impl Listener {
    /// Creates a configuration with a handshake timeout of 10 seconds.
    pub fn new(tls: Option<TlsSource>, connections: Arc<Connections>) -> Listener {
        Listener { tls, connections, handshake_timeout: HANDSHAKE_TIMEOUT, pace: None }
    }

    /// Runs `handler` in a task of its own for each connection to `socket`. Errors never end the loop. The future
    /// owns the tasks, and completes once `shutdown` has ended all of them.
    pub fn serve(
        self,
        socket: impl Into<ListenSocket>,
        shutdown: Shutdown,
        handler: impl Fn(Connection) -> BoxFuture<'static, ()> + Send + Sync + 'static,
    ) -> BoxFuture<'static, ()> {
        self.serve_dyn(socket.into(), shutdown, Arc::new(handler))
    }

    fn serve_dyn(
        self,
        socket: ListenSocket,
        shutdown: Shutdown,
        handler: Arc<Handler>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut tasks = JoinSet::new();
            shutdown
                .stop
                .run_until_cancelled(self.accept(socket, &shutdown.stop, &handler, &mut tasks))
                .await;
            let drain = async { while tasks.join_next().await.is_some() {} };
            shutdown.abort.run_until_cancelled(drain).await;
            tasks.shutdown().await;
        })
    }

    async fn accept(
        &self,
        mut socket: ListenSocket,
        stop: &CancellationToken,
        handler: &Arc<Handler>,
        tasks: &mut JoinSet<()>,
    ) {
        let listener = socket.local_addr().map(|address| address.to_string()).ok();
        let mut backoff = ACCEPT_BACKOFF;
        let mut next_warning = Instant::now();
        let handshakes = Arc::new(Handshakes::new(self.pace.clone()));
        let mut accepted_in_batch = 0;
        loop {
            let accepted = tokio::select! {
                accepted = poll_fn(|context| socket.poll_accept(context)) => accepted,
                Some(_) = tasks.join_next() => continue,
            };
            let (stream, address) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(listener, %error, "failed to accept connection");
                    backoff.wait().await;
                    continue;
                }
            };
            backoff.reset();
            let Some(slot) = self.connections.reserve(address.ip()) else {
                if Instant::now() >= next_warning {
                    next_warning = Instant::now() + WARNING_INTERVAL;
                    let message =
                        "connection limit reached; closing new connections (check the open file limit)";
                    tracing::warn!(listener, from = %address, "{message}");
                }
                continue;
            };
            let (this, stop, handler) = (self.clone(), stop.clone(), Arc::clone(handler));
            let handshakes = Arc::clone(&handshakes);
            tasks.spawn(async move {
                let slot = Arc::new(slot);
                let serve = async {
                    // Boxed, or the task would keep the space of the handshake until the connection ends.
                    let handshake = Box::pin(this.handshake(stream, address, Arc::clone(&slot), &handshakes));
                    match stop.run_until_cancelled(handshake).await {
                        Some(Ok(connection)) => handler(connection).await,
                        Some(Err(error)) => tracing::debug!(%address, %error, "TLS handshake failed"),
                        None => {}
                    }
                };
                slot.displaced.run_until_cancelled(serve).await;
            });
            accepted_in_batch += 1;
            if accepted_in_batch == self.connections.accept_batch() {
                accepted_in_batch = 0;
                // Lets displaced connections close their sockets before further ones are accepted.
                tokio::task::yield_now().await;
            }
        }
    }

    async fn handshake(
        &self,
        stream: Stream,
        address: SocketAddr,
        slot: Arc<ConnectionSlot>,
        handshakes: &Handshakes,
    ) -> io::Result<Connection> {
        let stream = CountedStream::new(stream, Arc::clone(&slot));
        let Some(tls) = &self.tls else {
            return Ok(Connection { stream: Box::new(stream), address, certificates: Vec::new(), slot });
        };
        let handshake = async {
            let hello = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
            let is_urgent = hello
                .client_hello()
                .alpn()
                .is_some_and(|mut offered| offered.any(|name| name == URGENT_PROTOCOL));
            handshakes.turn(address.ip(), is_urgent).await;
            hello.into_stream(tls()).await
        };
        let stream = tokio::time::timeout(self.handshake_timeout, handshake).await??;
        let certificates = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        Ok(Connection { stream: Box::new(stream), address, certificates, slot })
    }
}
