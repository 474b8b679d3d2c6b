//! The peer listener: accepts connections from other members and dispatches their calls.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{Either, select};
use h2::RecvStream;
use h2::server::{Builder, SendResponse};
use http::{HeaderMap, HeaderValue, Request, Response, header};
use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, UnixTime};
use store_api::MemberId;
use store_env::{PeerCallError, PeerMethod};
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use transport::listener::{
    self, BindError, Connection, ConnectionLimits, Connections, Listener, Shutdown, TlsSource,
};
use transport::{BoxError, Stream};

use crate::encoding::rpc::UNKNOWN_METHOD;
use crate::transport::grpc::client::TonicNet;
use crate::transport::grpc::connection::{
    CONNECTION_WINDOW_BYTES, FRAME_BYTES, SLOW_HANDSHAKE_TIMEOUT, STREAM_WINDOW_BYTES, keepalive_failure,
};
use crate::transport::grpc::message::{Call, PATH, Reply, framed, method, received};
use crate::transport::grpc::tls::{PeerAuth, PeerTls, TlsConfigs, member_of};

/// Connection limit, far above what a cluster needs. A further connection displaces a handshake, or is closed.
const CONNECTIONS_MAX: usize = 256;
/// Maximum number of concurrent calls per connection.
const CALLS_MAX: u32 = 4096;
/// Maximum size of the request headers, in bytes.
const HEAD_BYTES_MAX: u32 = 16 * 1024;
/// Interval of the pings that free the connections of vanished peers. No call depends on them.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// The interval at which a connection checks whether the peer CA has been replaced.
const TRUST_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// A running peer listener. Dropping it stops the listener without waiting.
#[derive(Debug)]
pub struct PeerListener {
    address: SocketAddr,
    stop: CancellationToken,
    task: Mutex<Option<JoinHandle<()>>>,
}

/// A failure to bind the peer listener.
#[derive(Debug, thiserror::Error)]
#[error("failed to listen on peer address {address}")]
pub struct ListenError {
    /// The address to bind.
    pub address: SocketAddr,
    /// The underlying I/O error.
    pub source: io::Error,
}

impl TonicNet {
    /// Starts the peer listener on `address`. Calls are rejected until a replica is serving them.
    pub async fn listen(&self, address: SocketAddr) -> Result<PeerListener, ListenError> {
        self.inner.listen_ip.get_or_init(|| address.ip());
        let bound = listener::bind(address).await;
        let (socket, address) =
            bound.map_err(|BindError { address, source }| ListenError { address, source })?;
        let tls = match self.inner.auth.clone() {
            PeerAuth::Plain => None,
            PeerAuth::Member(tls) | PeerAuth::Ca(tls) => {
                Some(Arc::new(move || tls.configs().server.clone()) as TlsSource)
            }
        };
        let connections = Connections::new(ConnectionLimits::new(CONNECTIONS_MAX));
        let listener = Listener { tls, connections, handshake_timeout: SLOW_HANDSHAKE_TIMEOUT, pace: None };
        let (net, stop) = (self.clone(), CancellationToken::new());
        let handler = move |connection| serve(net.clone(), connection).boxed();
        let task = tokio::spawn(listener.serve(socket, Shutdown::immediate(&stop), handler));
        Ok(PeerListener { address, stop, task: Mutex::new(Some(task)) })
    }
}

impl Drop for PeerListener {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl PeerListener {
    /// Returns the bound address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Stops listening and closes all accepted connections.
    pub async fn shutdown(&self) {
        self.stop.cancel();
        let task = self.task.lock().take();
        if let Some(task) = task
            && let Err(error) = task.await
        {
            tracing::warn!(%error, "peer listener shutdown failed");
        }
    }
}

/// Identifies the member behind a connection and serves it.
async fn serve(net: TonicNet, Connection { stream, address: from, certificates: chain, slot }: Connection) {
    slot.keep();
    let (tls, named) = match &net.inner.auth {
        PeerAuth::Plain => return serve_calls(net, None, from, stream).await,
        PeerAuth::Member(tls) => (tls.clone(), true),
        PeerAuth::Ca(tls) => (tls.clone(), false),
    };
    let member = chain.first().filter(|_| named).and_then(member_of);
    if named && member.is_none() {
        tracing::warn!(%from, "rejected peer connection: certificate has no member name");
        return;
    }
    tokio::select! {
        () = serve_calls(net, member, from, stream) => {}
        () = distrusted(&tls, &chain) => {
            tracing::info!(%from, "closing peer connection: its CA is no longer trusted");
        }
    }
}

/// Completes when the current configuration rejects the issuer of `chain`.
async fn distrusted(tls: &PeerTls, chain: &[CertificateDer<'_>]) {
    let Some((leaf, intermediates)) = chain.split_first() else { return };
    // Expiry does not end an established connection.
    let accepted_at = UnixTime::now();
    // Unknown at first, because the configuration may have been replaced during the handshake.
    let mut verified: Option<Arc<TlsConfigs>> = None;
    loop {
        tokio::time::sleep(TRUST_CHECK_INTERVAL).await;
        let current = tls.configs();
        let is_verified = verified.as_ref().is_some_and(|verified| Arc::ptr_eq(verified, &current));
        if !is_verified && current.verifier.verify_client_cert(leaf, intermediates, accepted_at).is_err() {
            return;
        }
        verified = Some(current);
    }
}

/// Serves a connection. If its certificate identified `member`, only calls from that member are accepted.
async fn serve_calls(net: TonicNet, member: Option<MemberId>, from: SocketAddr, stream: Stream) {
    if let Err(error) = accept_calls(net, member, stream).await {
        tracing::debug!(%from, %error, "peer connection closed");
    }
}

/// Dispatches calls until the connection closes.
///
/// Like the client, this uses `h2` directly: the per-call overhead of a gRPC framework exceeded the cost of
/// most calls.
async fn accept_calls(net: TonicNet, member: Option<MemberId>, stream: Stream) -> Result<(), BoxError> {
    let mut connection = Builder::new()
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES)
        .max_header_list_size(HEAD_BYTES_MAX)
        .max_concurrent_streams(CALLS_MAX)
        .handshake::<_, Bytes>(stream)
        .await?;
    let pings = connection.ping_pong().expect("invariant: the ping handle is taken only once");
    // The answer to a ping waits behind the caller's requests, of which flow control allows this much.
    let mut keepalive =
        pin!(keepalive_failure(pings, KEEPALIVE_INTERVAL, || CONNECTION_WINDOW_BYTES as usize));
    // Each call runs in its own task, so that a slow call cannot delay heartbeats.
    let mut handlers = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = connection.accept() => accepted,
            () = &mut keepalive => return Err("keepalive ping timed out".into()),
        };
        while handlers.try_join_next().is_some() {}
        match accepted {
            Some(Ok((call, respond))) => {
                handlers.spawn(handle_call(net.clone(), member, call, respond));
            }
            Some(Err(error)) => return Err(error.into()),
            None => return Ok(()),
        }
    }
}

/// Handles one call, unless the caller cancels it first.
async fn handle_call(
    net: TonicNet,
    from: Option<MemberId>,
    call: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
) {
    let canceled = poll_fn(|context| respond.poll_reset(context));
    let reply = match select(pin!(reply_to(net, from, call)), canceled).await {
        Either::Left((reply, _)) => reply,
        Either::Right(_) => return,
    };
    let sent = match reply {
        Ok(reply) => send(&mut respond, &reply),
        Err(status) => respond.send_response(status.into_http(), true).map(drop),
    };
    if let Err(error) = sent {
        tracing::debug!(%error, "failed to send reply to peer");
    }
}

/// Returns the reply to a call, or a gRPC status if the call cannot be passed to the peer service.
async fn reply_to(net: TonicNet, from: Option<MemberId>, call: Request<RecvStream>) -> Result<Reply, Status> {
    if call.uri().path() != PATH {
        return Err(Status::unimplemented("unknown gRPC method"));
    }
    let message = received::<Call>(&mut call.into_body()).await;
    match message {
        Ok(Some(call)) => Ok(Reply::of(dispatch(net, from, call).await)),
        Ok(None) => Err(Status::internal("request has no message")),
        Err(error) => Err(Status::internal(error.to_string())),
    }
}

/// Queues the headers, message and trailers together, so that the connection writes them at once.
fn send(respond: &mut SendResponse<Bytes>, reply: &Reply) -> Result<(), h2::Error> {
    let mut head = Response::new(());
    head.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    let mut end = HeaderMap::new();
    end.insert("grpc-status", HeaderValue::from_static("0"));
    let mut body = respond.send_response(head, false)?;
    body.send_data(framed(reply), false)?;
    body.send_trailers(end)
}

async fn dispatch(net: TonicNet, named: Option<MemberId>, call: Call) -> Result<Bytes, PeerCallError> {
    let from = named.unwrap_or(MemberId(call.from));
    if call.from != from.0 {
        return Err(PeerCallError::Refused(format!(
            "certificate is for member {from}, but the caller claims to be member {}",
            call.from
        )));
    }
    let me = net.inner.me;
    let method = method(call.method)
        .ok_or_else(|| PeerCallError::Refused(format!("{UNKNOWN_METHOD} {}", call.method)))?;
    // A caller fetching cluster information does not know this member's ID.
    if call.to != me.0 && method != PeerMethod::Introduce {
        return Err(PeerCallError::Refused(format!("this is member {me}, not member {}", call.to)));
    }
    let local_cluster = &net.inner.cluster;
    if !local_cluster.is_empty() && !call.cluster.is_empty() && *local_cluster != call.cluster {
        return Err(PeerCallError::Refused(format!(
            "cluster ID mismatch: this member is in cluster {local_cluster}, the caller in cluster {}; \
             after a restore or recovery, members of the old cluster must rejoin with empty data \
             directories",
            call.cluster
        )));
    }
    let service = net.service().ok_or_else(|| PeerCallError::Unreachable("member is starting".to_owned()))?;
    let received = call.body.len();
    let reply = service.handle(from, method, call.body).await;
    if let Some(counts) = net.inner.traffic.of(from) {
        counts.add_bytes(reply.as_ref().map_or(0, Bytes::len), received);
    }
    reply
}
