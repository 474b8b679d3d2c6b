//! Answering the other members.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{Either, select};
use h2::RecvStream;
use h2::server::{Builder, SendResponse};
use http::{HeaderMap, HeaderValue, Request, Response, header};
use store_api::MemberId;
use store_env::{PeerCallError, PeerMethod};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};
use tokio_rustls::TlsAcceptor;
use tonic::Status;

use super::connection::{CONNECTION_WINDOW_BYTES, FRAME_BYTES, STREAM_WINDOW_BYTES, silence};
use super::message::{Answer, Call, PATH, framed, method, received};
use super::tls::{PeerAuth, member_of};
use super::{TonicNet, lock};

/// How long a TLS handshake may take.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// More connections than a cluster's members have among themselves; one more is closed at once.
const CONNECTIONS_MAX: usize = 256;
/// How many calls one member may have open.
const CALLS_MAX: u32 = 4096;
/// How long the head of a call may be.
const HEAD_BYTES_MAX: u32 = 16 * 1024;

/// The open door of a member. Dropping it closes it, too, without waiting.
#[derive(Debug)]
pub struct PeerListener {
    address: SocketAddr,
    stop: Mutex<Option<oneshot::Sender<()>>>,
    task: Mutex<Option<JoinHandle<()>>>,
}

/// Why a member cannot be called.
#[derive(Debug, thiserror::Error)]
#[error("the members' address {address} cannot be opened: {source}")]
pub struct ListenError {
    /// The address.
    pub address: SocketAddr,
    /// What the system said.
    pub source: io::Error,
}

impl PeerListener {
    pub(crate) async fn bind(net: TonicNet, address: SocketAddr) -> Result<PeerListener, ListenError> {
        let failed = |source| ListenError { address, source };
        let listener = TcpListener::bind(address).await.map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        let (stop, stopped) = oneshot::channel();
        let task = tokio::spawn(accept(net, listener, stopped));
        Ok(PeerListener { address, stop: Mutex::new(Some(stop)), task: Mutex::new(Some(task)) })
    }

    /// The address it listens at.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Closes the door and every connection through it.
    pub async fn shutdown(&self) {
        drop(lock(&self.stop).take());
        let task = lock(&self.task).take();
        if let Some(task) = task
            && let Err(error) = task.await
        {
            tracing::warn!(%error, "the members' door did not close well");
        }
    }
}

async fn accept(net: TonicNet, listener: TcpListener, mut stopped: oneshot::Receiver<()>) {
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            _ = &mut stopped => break,
        };
        match accepted {
            Ok((stream, from)) if connections.len() < CONNECTIONS_MAX => {
                connections.spawn(serve(net.clone(), stream, from));
            }
            Ok((_, from)) => tracing::warn!(%from, "too many connections of members: one was closed"),
            Err(error) => {
                tracing::warn!(%error, "a member's connection was not accepted");
                // Out of file descriptors, most likely: do not spin on it.
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
    connections.shutdown().await;
}

/// One connection, from its handshake to its end.
async fn serve(net: TonicNet, stream: TcpStream, from: SocketAddr) {
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(%from, %error, "a connection was gone at once");
        return;
    }
    let (tls, named) = match &net.inner.proof {
        PeerAuth::Plain => return serve_calls(net, None, stream).await,
        PeerAuth::Member(tls) => (tls.server.clone(), true),
        PeerAuth::Ca(tls) => (tls.server.clone(), false),
    };
    let handshake = TlsAcceptor::from(tls).accept(stream);
    let stream = match tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => {
            tracing::debug!(%from, %error, "a connection to the members' door failed its handshake");
            return;
        }
        Err(_) => return,
    };
    if !named {
        return serve_calls(net, None, stream).await;
    }
    let certificates = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let Some(member) = certificates.first().and_then(member_of) else {
        tracing::warn!(%from, "a certificate of the peer CA names no member");
        return;
    };
    serve_calls(net, Some(member), stream).await;
}

/// The calls on a connection; of `member` alone, if its certificate named it.
async fn serve_calls<S>(net: TonicNet, member: Option<MemberId>, stream: S)
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    if let Err(error) = take_calls(net, member, stream).await {
        tracing::debug!(?member, %error, "the connection of a member ended");
    }
}

/// Has every call answered that comes, until the connection ends.
///
/// As on the calling side, HTTP/2 is spoken here and not by a framework, which took longer over a call than what most
/// calls ask for.
async fn take_calls<S>(net: TonicNet, member: Option<MemberId>, stream: S) -> Result<(), String>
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
    let pings = connection.ping_pong().expect("invariant: nobody else has asked for it");
    let mut silent = pin!(silence(pings));
    // On tasks of their own, so that no heartbeat waits for the answer to something else.
    let mut answering = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = connection.accept() => accepted,
            () = &mut silent => return Err("it does not answer".to_owned()),
        };
        while answering.try_join_next().is_some() {}
        match accepted {
            Some(Ok((call, respond))) => {
                answering.spawn(answer(net.clone(), member, call, respond));
            }
            Some(Err(error)) => return Err(failed(error)),
            None => return Ok(()),
        }
    }
}

/// Answers one call, unless its member gives it up before.
async fn answer(
    net: TonicNet,
    from: Option<MemberId>,
    call: Request<RecvStream>,
    mut respond: SendResponse<Bytes>,
) {
    let given_up = poll_fn(|context| respond.poll_reset(context));
    let answer = match select(pin!(answer_to(net, from, call)), given_up).await {
        Either::Left((answer, _)) => answer,
        Either::Right(_) => return,
    };
    let sent = match answer {
        Ok(answer) => send(&mut respond, &answer),
        Err(status) => respond.send_response(status.into_http(), true).map(drop),
    };
    if let Err(error) = sent {
        tracing::debug!(%error, "an answer was not sent");
    }
}

/// The answer to a call; a status alone, if that does not get as far as this member's service.
async fn answer_to(
    net: TonicNet,
    from: Option<MemberId>,
    call: Request<RecvStream>,
) -> Result<Answer, Status> {
    if call.uri().path() != PATH {
        return Err(Status::unimplemented("there is one method only"));
    }
    let message = received::<Call>(&mut call.into_body()).await;
    match message {
        Ok(Some(call)) => Ok(Answer::of(take(net, from, call).await)),
        Ok(None) => Err(Status::internal("the call has no message")),
        Err(why) => Err(Status::internal(why)),
    }
}

/// Sends an answer, its head and the end that gRPC wants, all at once: the connection has its turn afterwards.
fn send(respond: &mut SendResponse<Bytes>, answer: &Answer) -> Result<(), h2::Error> {
    let mut head = Response::new(());
    head.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    let mut end = HeaderMap::new();
    end.insert("grpc-status", HeaderValue::from_static("0"));
    let mut body = respond.send_response(head, false)?;
    body.send_data(framed(answer), false)?;
    body.send_trailers(end)
}

async fn take(net: TonicNet, named: Option<MemberId>, call: Call) -> Result<Bytes, PeerCallError> {
    let from = named.unwrap_or(MemberId(call.from));
    if call.from != from.0 {
        return Err(PeerCallError::Refused(format!(
            "the certificate is member {from}'s, the call claims to be member {}'s",
            call.from
        )));
    }
    let me = net.inner.me;
    let method = method(call.method)
        .ok_or_else(|| PeerCallError::Refused(format!("method {} is not known here", call.method)))?;
    // Who asks for the members does not know whom it asks.
    if call.to != me.0 && method != PeerMethod::Introduce {
        return Err(PeerCallError::Refused(format!("this is member {me}, not member {}", call.to)));
    }
    let mine = &net.inner.cluster;
    if !mine.is_empty() && !call.cluster.is_empty() && *mine != call.cluster {
        return Err(PeerCallError::Refused(format!(
            "this is a member of cluster {mine}, the caller is one of cluster {}: a cluster that was restored or \
             recovered takes members of the one before only anew, with empty data folders",
            call.cluster
        )));
    }
    let service = net.service().ok_or_else(|| PeerCallError::Unreachable("it is starting".to_owned()))?;
    let received = call.body.len();
    let answer = service.handle(from, method, call.body).await;
    if let Some(counts) = net.inner.traffic.of(from) {
        counts.note(answer.as_ref().map_or(0, Bytes::len), received);
    }
    answer
}
