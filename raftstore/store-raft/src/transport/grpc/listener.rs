//! The peer listener: accepts connections from other members and dispatches their calls.

use std::collections::HashMap;
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{Either, select};
use h2::RecvStream;
use h2::server::{Builder, SendResponse};
use http::{HeaderMap, HeaderValue, Request, Response, header};
use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, UnixTime};
use store_api::MemberId;
use store_env::{PeerCallError, PeerMethod};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};
use tokio_rustls::TlsAcceptor;
use tonic::Status;

use crate::transport::grpc::client::TonicNet;
use crate::transport::grpc::connection::{
    CONNECTION_WINDOW_BYTES, FRAME_BYTES, HANDSHAKE_TIMEOUT, STREAM_WINDOW_BYTES, keepalive_failure,
};
use crate::transport::grpc::message::{Call, PATH, Reply, framed, method, received};
use crate::transport::grpc::tls::{PeerAuth, PeerTls, TlsConfigs, member_of};

/// Connection limit, far above what a cluster needs. A further connection displaces a handshake, or is closed.
const CONNECTIONS_MAX: usize = 256;
/// Maximum number of concurrent calls per connection.
const CALLS_MAX: u32 = 4096;
/// Maximum size of the request headers, in bytes.
const HEAD_BYTES_MAX: u32 = 16 * 1024;
/// The interval at which a connection checks whether the peer CA has been replaced.
const TRUST_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// A running peer listener. Dropping it stops the listener without waiting.
#[derive(Debug)]
pub struct PeerListener {
    address: SocketAddr,
    stop: Mutex<Option<oneshot::Sender<()>>>,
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
        PeerListener::bind(self.clone(), address).await
    }
}

impl PeerListener {
    async fn bind(net: TonicNet, address: SocketAddr) -> Result<PeerListener, ListenError> {
        let failed = |source| ListenError { address, source };
        let listener = TcpListener::bind(address).await.map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        let (stop, stopped) = oneshot::channel();
        let task = tokio::spawn(accept(net, listener, stopped));
        Ok(PeerListener { address, stop: Mutex::new(Some(stop)), task: Mutex::new(Some(task)) })
    }

    /// Returns the bound address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Stops listening and closes all accepted connections.
    pub async fn shutdown(&self) {
        drop(self.stop.lock().take());
        let task = self.task.lock().take();
        if let Some(task) = task
            && let Err(error) = task.await
        {
            tracing::warn!(%error, "peer listener shutdown failed");
        }
    }
}

/// The connections that have not authenticated yet, oldest first. Dropping a sender closes its connection.
#[derive(Default)]
struct Handshakes(Vec<(IpAddr, oneshot::Sender<()>)>);

impl Handshakes {
    /// Adds a connection, which stays until it drops the receiver.
    fn add(&mut self, address: IpAddr) -> oneshot::Receiver<()> {
        let (sender, displaced) = oneshot::channel();
        self.0.retain(|(_, sender)| !sender.is_closed());
        self.0.push((address, sender));
        displaced
    }

    /// Closes the oldest connection of the address that has the most, so that a flood cannot lock out members.
    fn displace(&mut self) -> bool {
        self.0.retain(|(_, sender)| !sender.is_closed());
        let mut counts = HashMap::<IpAddr, usize>::new();
        for (address, _) in &self.0 {
            *counts.entry(*address).or_default() += 1;
        }
        let oldest = self.0.iter().enumerate().rev().max_by_key(|(_, (address, _))| counts[address]);
        oldest.map(|(index, _)| index).map(|index| self.0.remove(index)).is_some()
    }
}

async fn accept(net: TonicNet, listener: TcpListener, mut stopped: oneshot::Receiver<()>) {
    let mut connections = JoinSet::new();
    let mut handshakes = Handshakes::default();
    loop {
        while connections.try_join_next().is_some() {}
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            _ = &mut stopped => break,
        };
        match accepted {
            Ok((stream, from)) if connections.len() < CONNECTIONS_MAX || handshakes.displace() => {
                connections.spawn(serve(net.clone(), stream, from, handshakes.add(from.ip())));
                // Lets a displaced connection close its socket before the next one is accepted.
                tokio::task::yield_now().await;
            }
            Ok((_, from)) => tracing::warn!(%from, "rejected peer connection: too many connections"),
            Err(error) => {
                tracing::warn!(%error, "failed to accept peer connection");
                // Most likely out of file descriptors; back off instead of spinning.
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
    connections.shutdown().await;
}

/// Authenticates and serves one connection.
async fn serve(net: TonicNet, stream: TcpStream, from: SocketAddr, displaced: oneshot::Receiver<()>) {
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(%from, %error, "failed to set TCP_NODELAY on peer connection");
        return;
    }
    let (tls, named) = match &net.inner.auth {
        PeerAuth::Plain => {
            drop(displaced);
            return serve_calls(net, None, from, stream).await;
        }
        PeerAuth::Member(tls) => (tls.clone(), true),
        PeerAuth::Ca(tls) => (tls.clone(), false),
    };
    let configs = tls.configs();
    let handshake = TlsAcceptor::from(configs.server.clone()).accept(stream);
    let handshake = tokio::select! {
        handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake) => handshake,
        _ = displaced => return,
    };
    let stream = match handshake {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => {
            tracing::debug!(%from, %error, "peer TLS handshake failed");
            return;
        }
        Err(_) => return,
    };
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
    let member = chain.first().filter(|_| named).and_then(member_of);
    if named && member.is_none() {
        tracing::warn!(%from, "rejected peer connection: certificate has no member name");
        return;
    }
    tokio::select! {
        () = serve_calls(net, member, from, stream) => {}
        () = distrusted(&tls, configs, &chain) => {
            tracing::info!(%from, "closing peer connection: its CA is no longer trusted");
        }
    }
}

/// Completes when a configuration that replaces `verified` rejects the issuer of `chain`.
async fn distrusted(tls: &PeerTls, mut verified: Arc<TlsConfigs>, chain: &[CertificateDer<'_>]) {
    let Some((leaf, intermediates)) = chain.split_first() else { return };
    // Expiry does not end an established connection.
    let accepted_at = UnixTime::now();
    loop {
        tokio::time::sleep(TRUST_CHECK_INTERVAL).await;
        let previous = std::mem::replace(&mut verified, tls.configs());
        if !Arc::ptr_eq(&previous, &verified)
            && verified.verifier.verify_client_cert(leaf, intermediates, accepted_at).is_err()
        {
            return;
        }
    }
}

/// Serves a connection. If its certificate identified `member`, only calls from that member are accepted.
async fn serve_calls<S>(net: TonicNet, member: Option<MemberId>, from: SocketAddr, stream: S)
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    if let Err(error) = accept_calls(net, member, stream).await {
        tracing::debug!(%from, %error, "peer connection closed");
    }
}

/// Dispatches calls until the connection closes.
///
/// Like the client, this uses `h2` directly: the per-call overhead of a gRPC framework exceeded the cost of
/// most calls.
async fn accept_calls<S>(net: TonicNet, member: Option<MemberId>, stream: S) -> Result<(), String>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let failed = |error: h2::Error| error.to_string();
    let mut connection = Builder::new()
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES)
        .max_header_list_size(HEAD_BYTES_MAX)
        .max_concurrent_streams(CALLS_MAX)
        .handshake::<_, Bytes>(stream)
        .await
        .map_err(failed)?;
    let pings = connection.ping_pong().expect("invariant: the ping handle is taken only once");
    let mut keepalive = pin!(keepalive_failure(pings));
    // Each call runs in its own task, so that a slow call cannot delay heartbeats.
    let mut handlers = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = connection.accept() => accepted,
            () = &mut keepalive => return Err("keepalive ping timed out".to_owned()),
        };
        while handlers.try_join_next().is_some() {}
        match accepted {
            Some(Ok((call, respond))) => {
                handlers.spawn(handle_call(net.clone(), member, call, respond));
            }
            Some(Err(error)) => return Err(failed(error)),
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
        Err(reason) => Err(Status::internal(reason)),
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
        .ok_or_else(|| PeerCallError::Refused(format!("unknown peer method {}", call.method)))?;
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
