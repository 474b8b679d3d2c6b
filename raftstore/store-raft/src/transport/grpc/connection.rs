//! One connection to another member.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use h2::client::{Builder, ResponseFuture, SendRequest};
use h2::{Ping, PingPong};
use http::{HeaderValue, Request, Uri, header};
use store_api::MemberId;
use store_env::PeerCallError;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::AbortHandle;
use tokio_rustls::TlsConnector;
use tonic::Status;

use super::message::{Answer, Call, PATH, framed, received};
use super::tls::{PeerAuth, host_name, peer_name, server_name};

/// How long connecting may take, TLS included.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// How often an open connection is tried, and how long that may take.
const KEEPALIVE: Duration = Duration::from_secs(1);
/// How much may be on its way unread, for one call and for all.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 2 << 20;
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 4 << 20;
/// How much goes in one frame, which is one call of the system: a whole message of entries.
pub(crate) const FRAME_BYTES: u32 = 1 << 20;

/// TCP, with TLS or without.
pub(crate) trait PeerStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> PeerStream for S {}

/// An open connection; it closes when this is dropped.
///
/// Calls are put on HTTP/2 here and not by a client's framework: that sends head, message and end of each call one
/// after the other, and every piece wakes the member.
#[derive(Debug)]
pub(crate) struct Connection {
    send: SendRequest<Bytes>,
    uri: Uri,
    driver: AbortHandle,
    /// Calls in a row that were not answered in time.
    timeouts: AtomicU32,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

impl Connection {
    pub(crate) async fn open(proof: PeerAuth, to: MemberId, address: &str) -> Result<Connection, String> {
        let open = async {
            let stream = TcpStream::connect(address).await.map_err(|error| format!("{address}: {error}"))?;
            stream.set_nodelay(true).map_err(|error| error.to_string())?;
            let (tls, name) = match proof {
                PeerAuth::Plain => return Ok(Box::new(stream) as Box<dyn PeerStream>),
                PeerAuth::Member(tls) => (tls, server_name(to)),
                PeerAuth::Ca(tls) => (tls, host_name(address)?),
            };
            let secured = TlsConnector::from(tls.client).connect(name, stream).await;
            secured.map(|stream| Box::new(stream) as Box<dyn PeerStream>).map_err(|error| {
                format!("{address}: no TLS connection to member {to}: {}", tls_failure(&error))
            })
        };
        let stream = tokio::time::timeout(CONNECT_TIMEOUT, open)
            .await
            .map_err(|_| format!("{address}: no connection within {CONNECT_TIMEOUT:?}"))??;
        let (send, mut connection) = Builder::new()
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES)
            .enable_push(false)
            .handshake::<_, Bytes>(stream)
            .await
            .map_err(|error| format!("{address}: no HTTP/2 connection: {error}"))?;
        let pings = connection.ping_pong().expect("invariant: nobody else has asked for it");
        let driver = tokio::spawn(async move {
            let ended = tokio::select! {
                // After a moment in which this member stood still, the answer to a ping may be there unread.
                biased;
                ended = connection => ended.map_err(|error| error.to_string()),
                () = silence(pings) => Err("it does not answer".to_owned()),
            };
            if let Err(error) = ended {
                tracing::debug!(member = %to, %error, "the connection to a member ended");
            }
        });
        let uri = Uri::builder()
            .scheme("https")
            .authority(peer_name(to))
            .path_and_query(PATH)
            .build()
            .expect("invariant: the name of a member is an authority");
        Ok(Connection { send, uri, driver: driver.abort_handle(), timeouts: AtomicU32::new(0) })
    }

    /// Whether no call can begin any more, though earlier ones may still be answered: the member may have said so, and
    /// HTTP/2 has numbers for a thousand million calls, which busy members use up within days.
    pub(crate) fn is_closed(&self) -> bool {
        matches!(self.send.clone().ready().now_or_never(), Some(Err(_)))
    }

    pub(crate) fn timeouts(&self) -> u32 {
        self.timeouts.load(Ordering::Relaxed)
    }

    pub(crate) fn note_timeout(&self) {
        self.timeouts.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) async fn call(&self, call: Call) -> Result<Bytes, PeerCallError> {
        // Nothing has been sent yet: what fails here did not reach the peer.
        let unsent = |error: h2::Error| PeerCallError::Unreachable(error.to_string());
        let mut send = self.send.clone().ready().await.map_err(unsent)?;
        let mut request = Request::new(());
        *request.method_mut() = http::Method::POST;
        *request.uri_mut() = self.uri.clone();
        let headers = request.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
        let (response, mut body) = send.send_request(request, false).map_err(unsent)?;
        let answer = match body.send_data(framed(&call), true) {
            Ok(()) => answer_in(response).await,
            Err(error) => Err(error.to_string()),
        };
        let answer = answer.map_err(PeerCallError::Refused)?;
        self.timeouts.store(0, Ordering::Relaxed);
        answer.into_result()
    }
}

/// The answer to a call, or why there is none.
async fn answer_in(response: ResponseFuture) -> Result<Answer, String> {
    let failed = |error: h2::Error| error.to_string();
    let (head, mut body) = response.await.map_err(failed)?.into_parts();
    if let Some(answer) = received::<Answer>(&mut body).await? {
        return Ok(answer);
    }
    // What does not get as far as the member's service has a status alone.
    let status = body.trailers().await.map_err(failed)?.unwrap_or(head.headers);
    Err(Status::from_header_map(&status).map_or_else(
        || format!("HTTP status {}", head.status),
        |status| format!("{:?}: {}", status.code(), status.message()),
    ))
}

/// Ready when the other end has left a ping without an answer.
pub(crate) async fn silence(mut pings: PingPong) {
    loop {
        tokio::time::sleep(KEEPALIVE).await;
        let answer = tokio::time::timeout(KEEPALIVE, pings.ping(Ping::opaque())).await;
        if !matches!(answer, Ok(Ok(_))) {
            return;
        }
    }
}

/// What a failed handshake says, with what to do about it where that is known.
fn tls_failure(error: &std::io::Error) -> String {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    match inner {
        Some(rustls::Error::InvalidCertificate(_)) => {
            format!(
                "{error}; all members' certificates must be of one peer CA: give this member and that one theirs"
            )
        }
        _ => error.to_string(),
    }
}
