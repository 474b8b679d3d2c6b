//! The client listeners. Each port serves HTTP/2 (gRPC) and HTTP/1, with optional TLS. The counterpart is
//! etcd's `embed/serve.go`.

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
use rustix::process::{Resource, getrlimit};
use rustls::ServerConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::auth::Caller;
use crate::context::{Parts, ServerContext};
use crate::cork::corked;
use crate::grpc::{self, ResponseBody};
use crate::http as plain_http;
use crate::metrics::Metrics;
use crate::router::{self, Call};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of connections to the API, if the open file limit allows that many. Further connections are
/// closed immediately.
const CONNECTIONS_MAX: usize = 16_384;
/// File descriptors that clients cannot take, because the store needs them for its files and its peers.
const RESERVED_DESCRIPTORS: usize = 384;
/// Maximum number of concurrent streams per connection.
const STREAMS_MAX: u32 = 65_536;
/// HTTP/2 flow-control windows for incoming data, per stream and per connection.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
/// Per-stream send buffer. It is small so that data is still in the CPU cache when it is sent.
const SEND_BUFFER_BYTES: usize = 64 << 10;
/// Interval and timeout of HTTP/2 keep-alive pings.
const KEEPALIVE: Duration = Duration::from_secs(20);
/// Interval at which the leader checks for learners to promote.
const PROMOTE_INTERVAL: Duration = Duration::from_secs(1);
/// Delay between attempts to catch up with the leader after startup.
const CATCH_UP_RETRY: Duration = Duration::from_millis(100);

/// Returns the TLS configuration for a new connection, so that certificates can be replaced without a restart.
pub type TlsSource = Arc<dyn Fn() -> Arc<ServerConfig> + Send + Sync>;

/// The configuration of one listener.
#[derive(Clone)]
pub struct Listen {
    /// The address to bind.
    pub address: SocketAddr,
    /// The TLS configuration, or `None` for plaintext. If it verifies client certificates, their common name
    /// is the user name.
    pub tls: Option<TlsSource>,
    /// Whether to serve only the health, version and metrics endpoints.
    pub metrics_only: bool,
}

/// A failure to bind a client address.
#[derive(Debug, thiserror::Error)]
#[error("failed to listen on client address {address}")]
pub struct ListenError {
    /// The address that could not be bound.
    pub address: SocketAddr,
    /// The underlying I/O error.
    pub source: io::Error,
}

/// A running etcd API server. Stop it with [`EtcdServer::shutdown`].
pub struct EtcdServer {
    addresses: Vec<SocketAddr>,
    stop: CancellationToken,
    tasks: JoinSet<()>,
}

impl EtcdServer {
    /// Binds the listeners and starts serving.
    pub async fn start(parts: Parts, listen: Vec<Listen>) -> Result<EtcdServer, ListenError> {
        let ctx =
            Arc::new(ServerContext::new(parts, Metrics::new(router::UNARY_METHODS, router::STREAM_METHODS)));
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        let mut addresses = Vec::new();
        let [api_slots, metrics_slots] = connection_limits(getrlimit(Resource::Nofile).current)
            .map(|slots| Arc::new(Semaphore::new(slots)));
        for Listen { address, tls, metrics_only } in listen {
            let failed = |source| ListenError { address, source };
            let listener = TcpListener::bind(address).await.map_err(failed)?;
            addresses.push(listener.local_addr().map_err(failed)?);
            let endpoint = Endpoint { ctx: ctx.clone(), tls, metrics_only };
            let slots = if metrics_only { &metrics_slots } else { &api_slots };
            tasks.spawn(accept(endpoint, listener, slots.clone(), stop.clone()));
        }
        // Catch up eagerly, so that a member that loses its quorum before the first request can still serve
        // serializable reads.
        let starting = ctx.clone();
        let catching_up = async move {
            while starting.linearize().await.is_err() {
                tokio::time::sleep(CATCH_UP_RETRY).await;
            }
        };
        tasks.spawn(stop.clone().run_until_cancelled_owned(catching_up).map(drop));
        let stopped = stop.clone();
        tasks.spawn(async move {
            while stopped.run_until_cancelled(tokio::time::sleep(PROMOTE_INTERVAL)).await.is_some() {
                ctx.promote_pending().await;
            }
        });
        Ok(EtcdServer { addresses, stop, tasks })
    }

    /// Returns the bound addresses, in the order of the listeners.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Closes the listeners and all connections.
    pub async fn shutdown(mut self) {
        self.stop.cancel();
        while self.tasks.join_next().await.is_some() {}
    }
}

/// The state of one listener.
#[derive(Clone)]
struct Endpoint {
    ctx: Arc<ServerContext>,
    tls: Option<TlsSource>,
    metrics_only: bool,
}

/// Returns how many connections the API listeners and the metrics listeners may hold, given the open file
/// limit. The latter have their own share, so that leaking clients do not fail health checks.
fn connection_limits(open_files: Option<u64>) -> [usize; 2] {
    let open_files = open_files.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX);
    let available = open_files - RESERVED_DESCRIPTORS.min(open_files / 2);
    let metrics = available / 16;
    [available - metrics, metrics].map(|slots| slots.min(CONNECTIONS_MAX))
}

async fn accept(endpoint: Endpoint, listener: TcpListener, slots: Arc<Semaphore>, stop: CancellationToken) {
    let mut connections = JoinSet::new();
    let mut is_full = false;
    loop {
        while connections.try_join_next().is_some() {}
        let Some(accepted) = stop.run_until_cancelled(listener.accept()).await else { break };
        match accepted {
            Ok((stream, from)) => {
                let slot = slots.clone().try_acquire_owned();
                let was_full = std::mem::replace(&mut is_full, slot.is_err());
                if let Ok(slot) = slot {
                    connections.spawn(connection(endpoint.clone(), stream, from).map(|()| drop(slot)));
                } else if !was_full {
                    tracing::warn!(
                        %from,
                        open = connections.len(),
                        "connection limit reached; closing new client connections (check the open file limit)"
                    );
                }
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept client connection");
                // The likely cause is file descriptor exhaustion, so back off instead of spinning.
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
    connections.shutdown().await;
}

/// Performs the TLS handshake, if any, and serves the connection until it closes.
async fn connection(endpoint: Endpoint, stream: TcpStream, from: SocketAddr) {
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(%from, %error, "failed to set TCP_NODELAY");
        return;
    }
    let Some(tls) = &endpoint.tls else { return serve(&endpoint, stream, None, from).await };
    match tokio::time::timeout(HANDSHAKE_TIMEOUT, TlsAcceptor::from(tls()).accept(stream)).await {
        Ok(Ok(stream)) => {
            let certificates = stream.get_ref().1.peer_certificates().unwrap_or_default();
            let user = certificates.first().and_then(|certificate| common_name(certificate));
            serve(&endpoint, stream, user, from).await;
        }
        Ok(Err(error)) => tracing::debug!(%from, %error, "TLS handshake failed"),
        Err(_) => tracing::debug!(%from, "TLS handshake timed out"),
    }
}

/// Returns the subject common name of a DER certificate.
fn common_name(certificate: &[u8]) -> Option<Arc<str>> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let name = certificate.subject().iter_common_name().next()?;
    name.as_str().ok().map(Arc::from)
}

async fn serve<S>(endpoint: &Endpoint, stream: S, certificate_user: Option<Arc<str>>, from: SocketAddr)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let Endpoint { ctx, metrics_only, .. } = endpoint;
    ctx.metrics.connections.inc();
    let (shared, metrics_only) = (ctx.clone(), *metrics_only);
    let service = service_fn(move |request| route(&shared, metrics_only, certificate_user.clone(), request));
    let mut builder = Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new());
    builder
        .http2()
        .timer(TokioTimer::new())
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_concurrent_streams(STREAMS_MAX)
        .max_send_buf_size(SEND_BUFFER_BYTES)
        // gRPC clients ignore the `Date` header.
        .auto_date_header(false)
        .keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(KEEPALIVE);
    let served = corked(stream, |stream| builder.serve_connection(TokioIo::new(stream), service)).await;
    if let Err(error) = served.unwrap_or_else(|error| Err(error.into())) {
        tracing::debug!(%from, %error, "client connection failed");
    }
    ctx.metrics.connections.dec();
}

/// Routes a request. The returned future is kept small because it is moved into a new task for every call.
fn route(
    ctx: &Arc<ServerContext>,
    metrics_only: bool,
    certificate_user: Option<Arc<str>>,
    request: Request<Incoming>,
) -> impl Future<Output = Result<Response<ResponseBody>, Infallible>> + Send + use<> {
    ctx.metrics.calls.inc();
    let (parts, body) = request.into_parts();
    let caller = Caller { headers: parts.headers, certificate_user };
    let path = parts.uri.path();
    let pending_caller = (!ctx.has_caught_up.load(Ordering::Acquire)).then(|| caller.clone());
    let mut call = Some(Call { caller, body });
    let response = match &parts.method {
        method if method != Method::POST || metrics_only => None,
        _ if path.starts_with("/v3/") => {
            router::json(ctx, path, &mut call).or_else(|| router::json_streaming(ctx, path, &mut call))
        }
        _ => router::unary(ctx, path, &mut call).or_else(|| router::streaming(ctx, path, &mut call)),
    };
    let response = match (response, pending_caller) {
        (Some(response), None) => response,
        (Some(response), Some(caller)) => router::after_catch_up(ctx.clone(), caller, path, response),
        (None, _) => handle_fallback(ctx.clone(), parts.method, parts.uri, call).boxed(),
    };
    response.map(Ok)
}

/// Handles requests that match no API method: plain HTTP endpoints and unknown gRPC methods.
async fn handle_fallback(
    ctx: Arc<ServerContext>,
    method: Method,
    uri: Uri,
    call: Option<Call<Incoming>>,
) -> Response<ResponseBody> {
    if call.is_some_and(|call| is_grpc(&call.caller)) {
        return grpc::error_response(&Status::unimplemented(format!("unknown method {}", uri.path())));
    }
    plain_http::handle(ctx, &method, uri.path(), uri.query().unwrap_or_default()).await
}

fn is_grpc(caller: &Caller) -> bool {
    let kind = caller.headers.get(http::header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}
