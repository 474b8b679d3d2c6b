//! A client directly on HTTP/2. A request has to cost it less than a tenth of what serving it costs the masters, so it
//! neither copies bodies nor decodes responses.

use std::io::BufRead;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use bytes::Bytes;
use h2::RecvStream;
use h2::client::SendRequest;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderValue, Method, Request, StatusCode, Uri};
use serde_json::Value;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use transport::Connector;

/// The flow-control windows of Go's client, and the stream limit that it assumes until the server states one.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 1 << 30;
const INITIAL_STREAMS: usize = 100;
/// The time that a request for setting up or inspecting a cluster may take, including its retries.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
const CALL_RETRY: Duration = Duration::from_millis(200);

/// Why an operation was not useful.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error("the load generator was too busy to start the operation")]
    Skipped,
    #[error("all streams that the server allows on the connection were in use")]
    NoStream,
    #[error("429 Too Many Requests")]
    Refused,
    #[error("no response in time")]
    TimedOut,
    #[error("{0:#}")]
    Other(anyhow::Error),
}

impl From<h2::Error> for Failure {
    fn from(error: h2::Error) -> Failure {
        Failure::Other(error.into())
    }
}

/// One user's connection to one master. It is opened by the first request, and again after it has closed.
pub(super) struct Client {
    connector: Connector,
    url: Uri,
    authorization: Option<HeaderValue>,
    connection: Mutex<Option<Connection>>,
}

struct Connection {
    send: SendRequest<Bytes>,
    /// Each open stream holds a clone.
    streams: Arc<()>,
    driver: JoinSet<Result<(), h2::Error>>,
}

/// The body of a successful response. Dropping it cancels the request.
pub(super) struct Response {
    body: RecvStream,
    _stream: Arc<()>,
}

impl Client {
    pub(super) fn new(connector: Connector, url: Uri, authorization: Option<HeaderValue>) -> Client {
        Client { connector, url, authorization, connection: Mutex::new(None) }
    }

    async fn connect(&self) -> Result<Connection> {
        let (send, connection) = h2::client::Builder::new()
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .initial_max_send_streams(INITIAL_STREAMS)
            // Late responses to thousands of cancelled requests are expected, and must not close the connection.
            .max_local_error_reset_streams(None)
            .handshake(self.connector.connect(&self.url).await?)
            .await?;
        let mut driver = JoinSet::new();
        driver.spawn(connection);
        Ok(Connection { send, streams: Arc::new(()), driver })
    }

    /// Fails if no stream is free. Waiting for one would build a queue in the client, whose delay the server would be
    /// blamed for.
    async fn reserve_stream(&self) -> Result<(SendRequest<Bytes>, Arc<()>), Failure> {
        let mut slot = self.connection.lock().await;
        slot.take_if(|connection| connection.driver.try_join_next().is_some());
        let connection = match &mut *slot {
            Some(connection) => connection,
            None => slot.insert(Box::pin(self.connect()).await.map_err(Failure::Other)?),
        };
        if Arc::strong_count(&connection.streams) > connection.send.current_max_send_streams() {
            return Err(Failure::NoStream);
        }
        Ok((connection.send.clone(), connection.streams.clone()))
    }

    fn request(&self, method: Method, path: &str) -> Result<Request<()>> {
        let mut uri = self.url.clone().into_parts();
        uri.path_and_query = Some(path.parse()?);
        let media = if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
        let mut request = Request::builder().method(method).uri(uri).body(())?;
        request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(media));
        if let Some(authorization) = &self.authorization {
            request.headers_mut().insert(AUTHORIZATION, authorization.clone());
        }
        Ok(request)
    }

    /// Sends a request whose body is the concatenation of `pieces`, and waits for the head of the response.
    pub(super) async fn send(
        &self,
        method: Method,
        path: &str,
        pieces: &[Bytes],
    ) -> Result<Response, Failure> {
        let (mut send, stream) = self.reserve_stream().await?;
        let mut request = self.request(method, path).map_err(Failure::Other)?;
        if !pieces.is_empty() {
            let length: usize = pieces.iter().map(Bytes::len).sum();
            request.headers_mut().insert(http::header::CONTENT_LENGTH, length.into());
        }
        let (response, mut body) = send.send_request(request, pieces.is_empty())?;
        for (index, piece) in pieces.iter().enumerate() {
            body.send_data(piece.clone(), index + 1 == pieces.len())?;
        }
        let (head, body) = response.await?.into_parts();
        let response = Response { body, _stream: stream };
        if head.status.is_success() {
            return Ok(response);
        }
        let text = response.collect().await.unwrap_or_default();
        if head.status == StatusCode::TOO_MANY_REQUESTS {
            return Err(Failure::Refused);
        }
        Err(Failure::Other(anyhow!("{path}: {}: {}", head.status, String::from_utf8_lossy(&text).trim())))
    }

    /// Sends a request, and discards the response as it arrives.
    pub(super) async fn exchange(&self, method: Method, path: &str, pieces: &[Bytes]) -> Result<(), Failure> {
        let mut response = self.send(method, path, pieces).await?;
        while response.next().await?.is_some() {}
        Ok(())
    }

    /// Reads an object outside the measurement. A response that is not JSON yields null.
    pub(super) async fn get(&self, path: &str) -> Result<Value> {
        self.call(Method::GET, path, &[]).await
    }

    /// Creates an object outside the measurement.
    pub(super) async fn create(&self, path: &str, object: Value) -> Result<Value> {
        self.call(Method::POST, path, &[object.to_string().into()]).await
    }

    /// Retries a request until it succeeds, since the cluster may still be starting or recovering.
    pub(super) async fn call(&self, method: Method, path: &str, pieces: &[Bytes]) -> Result<Value> {
        let mut last = Failure::TimedOut;
        let attempts = async {
            loop {
                crate::interrupt::check()?;
                match self.send(method.clone(), path, pieces).await {
                    Ok(response) => return anyhow::Ok(response.collect().await?),
                    Err(failure) => last = failure,
                }
                tokio::time::sleep(CALL_RETRY).await;
            }
        };
        let text = tokio::time::timeout(CALL_TIMEOUT, Box::pin(attempts)).await;
        let text = text.ok().with_context(|| format!("{method} {path}: {last}"))??;
        Ok(serde_json::from_slice(&text).unwrap_or_default())
    }
}

impl Response {
    async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        let Some(piece) = self.body.data().await.transpose()? else { return Ok(None) };
        self.body.flow_control().release_capacity(piece.len())?;
        Ok(Some(piece))
    }

    async fn collect(mut self) -> Result<Vec<u8>, Failure> {
        let mut text = Vec::new();
        while let Some(piece) = self.next().await? {
            text.extend_from_slice(&piece);
        }
        Ok(text)
    }

    /// Reads `count` events of a watch, and closes it.
    pub(super) async fn read_events(mut self, count: usize) -> Result<(), Failure> {
        let mut events = 0;
        while events < count {
            let piece = self.next().await?.context("a watch ended early").map_err(Failure::Other)?;
            // `skip_until` searches several times faster than a loop over the bytes.
            let mut rest = &piece[..];
            while rest.skip_until(b'\n').is_ok_and(|length| length > 0) {
                events += usize::from(!rest.is_empty() || piece.ends_with(b"\n"));
            }
        }
        Ok(())
    }
}
