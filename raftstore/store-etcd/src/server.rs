//! The listeners: HTTP/2 for gRPC, HTTP/1 for curl, with TLS or without, on one port.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt;
use http::{Method, Request, Response, Uri};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use rustls::ServerConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::auth::Caller;
use crate::cork::corked;
use crate::facade::{Facade, Parts};
use crate::grpc::{self, Answer};
use crate::http as plain_http;
use crate::methods::{self, Call};

/// How long a TLS handshake may take.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Open connections of clients, at most; one more is closed at once.
const CONNECTIONS_MAX: usize = 16_384;
/// Calls that one connection may have open.
const STREAMS_MAX: u32 = 65_536;
/// How much a client may have on its way to the server, in one call and in all of a connection.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
/// How much of one answer waits for the client's window: little, so that it is still in the processor's cache.
const SEND_BUFFER_BYTES: usize = 64 << 10;
/// How often an idle connection is tried, and how long the answer may take.
const KEEPALIVE: Duration = Duration::from_secs(20);
/// How often the leader looks after members that are to vote.
const PROMOTE_EVERY: Duration = Duration::from_secs(1);
/// How long a member waits that has not learned how far the others are, before it asks again.
const CATCH_UP_RETRY: Duration = Duration::from_millis(100);

/// Where to listen, and as whom.
#[derive(Clone)]
pub struct Listen {
    /// The address.
    pub address: SocketAddr,
    /// With TLS, if this is given. A verifier of client certificates in it makes their common names
    /// users.
    pub tls: Option<Arc<ServerConfig>>,
    /// Only health, version and metrics are told there.
    pub metrics_only: bool,
}

/// Why the server did not start.
#[derive(Debug, thiserror::Error)]
#[error("the clients' address {address} cannot be opened: {source}")]
pub struct ListenError {
    /// The address.
    pub address: SocketAddr,
    /// What the system said.
    pub source: io::Error,
}

/// A running façade. Dropping it leaves it running: call [`EtcdServer::shutdown`].
pub struct EtcdServer {
    addresses: Vec<SocketAddr>,
    stop: CancellationToken,
    tasks: JoinSet<()>,
}

impl EtcdServer {
    /// Opens the addresses and serves.
    pub async fn start(parts: Parts, listen: Vec<Listen>) -> Result<EtcdServer, ListenError> {
        let facade = Arc::new(Facade::new(parts));
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        let mut addresses = Vec::new();
        for Listen { address, tls, metrics_only } in listen {
            let failed = |source| ListenError { address, source };
            let listener = TcpListener::bind(address).await.map_err(failed)?;
            addresses.push(listener.local_addr().map_err(failed)?);
            let door = Door { facade: facade.clone(), acceptor: tls.map(TlsAcceptor::from), metrics_only };
            tasks.spawn(accept(door, listener, stop.clone()));
        }
        // Without anybody asking: a member that loses its quorum before its first call still serves what needs none.
        let behind = facade.clone();
        let catching_up = async move {
            while behind.linearize().await.is_err() {
                tokio::time::sleep(CATCH_UP_RETRY).await;
            }
        };
        tasks.spawn(stop.clone().run_until_cancelled_owned(catching_up).map(drop));
        let stopped = stop.clone();
        tasks.spawn(async move {
            while stopped.run_until_cancelled(tokio::time::sleep(PROMOTE_EVERY)).await.is_some() {
                facade.promote_waiting().await;
            }
        });
        Ok(EtcdServer { addresses, stop, tasks })
    }

    /// The addresses it listens at, in the order in which they were given.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Closes the addresses and every connection.
    pub async fn shutdown(mut self) {
        self.stop.cancel();
        while self.tasks.join_next().await.is_some() {}
    }
}

/// What is behind an address.
#[derive(Clone)]
struct Door {
    facade: Arc<Facade>,
    acceptor: Option<TlsAcceptor>,
    metrics_only: bool,
}

async fn accept(door: Door, listener: TcpListener, stop: CancellationToken) {
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        let Some(accepted) = stop.run_until_cancelled(listener.accept()).await else { break };
        match accepted {
            Ok((stream, from)) if connections.len() < CONNECTIONS_MAX => {
                connections.spawn(connection(door.clone(), stream, from));
            }
            Ok((_, from)) => tracing::warn!(%from, "too many connections of clients: one was closed"),
            Err(error) => {
                tracing::warn!(%error, "a client's connection was not accepted");
                // Out of file descriptors, most likely: do not spin on it.
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
    connections.shutdown().await;
}

/// One connection, from its handshake to its end.
async fn connection(door: Door, stream: TcpStream, from: SocketAddr) {
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(%from, %error, "a connection was gone at once");
        return;
    }
    let Some(acceptor) = &door.acceptor else { return serve(&door, stream, None, from).await };
    match tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await {
        Ok(Ok(stream)) => {
            let certificates = stream.get_ref().1.peer_certificates().unwrap_or_default();
            let user = certificates.first().and_then(|certificate| common_name(certificate));
            serve(&door, stream, user, from).await;
        }
        Ok(Err(error)) => tracing::debug!(%from, %error, "a client failed its TLS handshake"),
        Err(_) => tracing::debug!(%from, "a client did not end its TLS handshake in time"),
    }
}

/// The user that a certificate names.
fn common_name(certificate: &[u8]) -> Option<Arc<str>> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let name = certificate.subject().iter_common_name().next()?;
    name.as_str().ok().map(Arc::from)
}

async fn serve<S>(door: &Door, stream: S, certificate_user: Option<Arc<str>>, from: SocketAddr)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let Door { facade, metrics_only, .. } = door;
    facade.counters.connections.fetch_add(1, Ordering::Relaxed);
    let (shared, metrics_only) = (facade.clone(), *metrics_only);
    let service = service_fn(move |request| answer(&shared, metrics_only, certificate_user.clone(), request));
    let mut builder = Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new());
    builder
        .http2()
        .timer(TokioTimer::new())
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_concurrent_streams(STREAMS_MAX)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        // Nobody reads it in a gRPC answer.
        .auto_date_header(false)
        .keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(KEEPALIVE);
    let served = corked(stream, |stream| builder.serve_connection(TokioIo::new(stream), service)).await;
    if let Err(error) = served.unwrap_or_else(|error| Err(error.into())) {
        tracing::debug!(%from, %error, "the connection of a client ended");
    }
    facade.counters.connections.fetch_sub(1, Ordering::Relaxed);
}

/// Answers a request. What it returns is small: each call is a task, into which it is copied.
fn answer(
    facade: &Arc<Facade>,
    metrics_only: bool,
    certificate_user: Option<Arc<str>>,
    request: Request<Incoming>,
) -> impl Future<Output = Result<Response<Answer>, Infallible>> + Send + use<> {
    facade.counters.calls.fetch_add(1, Ordering::Relaxed);
    let (parts, body) = request.into_parts();
    let caller = Caller { headers: parts.headers, certificate_user };
    let path = parts.uri.path();
    let early = (!facade.has_caught_up.load(Ordering::Acquire)).then(|| caller.clone());
    let mut call = Some(Call { caller, body });
    let answering = match &parts.method {
        method if method != Method::POST || metrics_only => None,
        _ if path.starts_with("/v3/") => methods::json(facade, path, &mut call)
            .or_else(|| methods::json_streaming(facade, path, &mut call)),
        _ => methods::unary(facade, path, &mut call).or_else(|| methods::streaming(facade, path, &mut call)),
    };
    let answering = match (answering, early) {
        (Some(answering), None) => answering,
        (Some(answering), Some(caller)) => methods::once_caught_up(facade.clone(), caller, path, answering),
        (None, _) => answer_otherwise(facade.clone(), parts.method, parts.uri, call).boxed(),
    };
    answering.map(Ok)
}

/// Answers what is no method of the API: plain HTTP, and gRPC that nobody knows.
async fn answer_otherwise(
    facade: Arc<Facade>,
    method: Method,
    uri: Uri,
    call: Option<Call<Incoming>>,
) -> Response<Answer> {
    if call.is_some_and(|call| is_grpc(&call.caller)) {
        return grpc::refusal(&Status::unimplemented(format!("unknown method {}", uri.path())));
    }
    plain_http::answer(facade, &method, uri.path(), uri.query().unwrap_or_default()).await
}

fn is_grpc(caller: &Caller) -> bool {
    let kind = caller.headers.get(http::header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}
