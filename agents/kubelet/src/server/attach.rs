//! The `/attach` endpoint (`kubectl attach`): proxies between the client's WebSocket channels and the SPDY
//! streams of containerd's CRI streaming server, including the close of stdin.

use std::fmt::Display;
use std::sync::Arc;

use bytes::Bytes;
use client::k8s_openapi::api::core::v1::Pod;
use http::header::{CONNECTION, HOST, UPGRADE};
use http::{Request, Response, StatusCode, Uri};
use hyper::body::Incoming;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use k8s_cri::v1::AttachRequest;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use transport::{Body, BoxError};

use crate::server::channels::{self, Received, STDERR, STDOUT, Sender, Upgrading};
use crate::server::query::Query;
use crate::server::response::HttpError;
use crate::server::spdy::{self, Decoder, Encoder, Frame};
use crate::server::state::{Server, running};

/// The protocol used with containerd. It reports the exit as a `Status` on the error stream.
const PROTOCOL: &str = "v4.channel.k8s.io";
const CHUNK_BYTES: usize = 32 * 1024;
/// Size limit of the `Status` on the error stream.
const STATUS_BYTES_MAX: usize = 64 * 1024;

// The IDs of the SPDY streams.
const ERROR_STREAM: u32 = 1;
const STDIN_STREAM: u32 = 3;
const STDOUT_STREAM: u32 = 5;
const STDERR_STREAM: u32 = 7;
const RESIZE_STREAM: u32 = 9;

/// The streams that the client requested.
#[derive(Clone, Copy, Debug)]
pub(super) struct StreamOptions {
    pub(super) stdin: bool,
    pub(super) stdout: bool,
    pub(super) stderr: bool,
    pub(super) tty: bool,
}

impl StreamOptions {
    pub(super) fn of(query: &Query) -> StreamOptions {
        let either = |ours: &str, also: &str| query.flag(ours) || query.flag(also);
        let tty = query.flag("tty");
        StreamOptions {
            stdin: either("input", "stdin"),
            stdout: either("output", "stdout"),
            // A TTY merges stderr into stdout.
            stderr: either("error", "stderr") && !tty,
            tty,
        }
    }
}

pub(crate) async fn handle(
    server: &Arc<Server>,
    pod: &Pod,
    container: &str,
    query: &Query,
    request: Request<Incoming>,
) -> Result<Response<Body>, HttpError> {
    let slot = server.stream_slot(pod)?;
    let id = running(server, pod, container).await?;
    let options @ StreamOptions { stdin, stdout, stderr, tty } = StreamOptions::of(query);
    let url =
        server.runtime.attach_url(AttachRequest { container_id: id, stdin, stdout, stderr, tty }).await?;
    let (response, upgrading) = channels::accept(request, &channels::PROTOCOLS)?;
    server.spawn_stream(slot, bridge(upgrading, url, options));
    Ok(response)
}

/// Connects the client to the runtime's streaming server at `url`.
pub(super) async fn bridge(upgrading: Upgrading, url: String, options: StreamOptions) {
    let Ok((mut sender, mut receiver)) = upgrading.done().await else { return };
    let (mut backend, mut input) = match Backend::open(&url, options).await {
        Ok(halves) => halves,
        Err(error) => return receiver.linger(sender.finish(&failure(error))).await,
    };
    // The directions are independent, because a process may not read its input until its output has been taken.
    let feed = async {
        while let Some(received) = receiver.next().await {
            if let Some(frame) = input_frame(received, options) {
                // If the runtime has stopped reading, its output and status may still be on their way.
                let _ = send(&mut input, &frame).await;
            }
        }
    };
    let status = tokio::select! {
        () = feed => None,
        status = backend.deliver(&mut sender) => status,
    };
    drop((backend, input));
    if let Some(status) = status {
        receiver.linger(sender.finish(&status)).await;
    }
}

fn failure(cause: impl Display) -> Value {
    channels::failure_status(&format!("error attaching to container: {cause}"))
}

/// Encodes a client's message, unless the client did not request its stream.
fn input_frame(received: Received, options: StreamOptions) -> Option<Bytes> {
    match received {
        Received::Stdin(data) if options.stdin => Some(spdy::data(STDIN_STREAM, &data, false)),
        Received::StdinClosed if options.stdin => Some(spdy::data(STDIN_STREAM, b"", true)),
        Received::Resize { width, height } if options.tty => {
            let size = serde_json::json!({ "Width": width, "Height": height });
            Some(spdy::data(RESIZE_STREAM, size.to_string().as_bytes(), false))
        }
        _ => None,
    }
}

/// The sending half of a SPDY connection to containerd's streaming server.
type Input = WriteHalf<TokioIo<Upgraded>>;

async fn send(input: &mut Input, frame: &[u8]) -> std::io::Result<()> {
    input.write_all(frame).await?;
    input.flush().await
}

/// An event from containerd.
enum Event {
    Output { channel: u8, data: Bytes },
    Ended(Value),
}

/// The receiving half of a SPDY connection to containerd's streaming server.
struct Backend {
    connection: ReadHalf<TokioIo<Upgraded>>,
    decoder: Decoder,
    status: Vec<u8>,
}

impl Backend {
    async fn open(url: &str, options: StreamOptions) -> Result<(Backend, Input), BoxError> {
        let (connection, mut input) = tokio::io::split(TokioIo::new(dial(url).await?));
        let mut encoder = Encoder::new()?;
        for (is_requested, stream, kind) in [
            (true, ERROR_STREAM, "error"),
            (options.stdin, STDIN_STREAM, "stdin"),
            (options.stdout, STDOUT_STREAM, "stdout"),
            (options.stderr, STDERR_STREAM, "stderr"),
            (options.tty, RESIZE_STREAM, "resize"),
        ] {
            if is_requested {
                send(&mut input, &encoder.open(stream, &[("streamtype", kind)])?).await?;
            }
        }
        Ok((Backend { connection, decoder: Decoder::new(), status: Vec::new() }, input))
    }

    /// Sends all output to the client. Returns the final status, or `None` if the client has disconnected.
    async fn deliver(&mut self, sender: &mut Sender) -> Option<Value> {
        loop {
            match self.next().await {
                Some(Event::Output { channel, data }) => {
                    if !sender.send(channel, &data).await {
                        return None;
                    }
                }
                Some(Event::Ended(status)) => return Some(status),
                None => return Some(failure("the runtime closed the connection without a status")),
            }
        }
    }

    /// Returns the next event, or `None` if containerd has closed the connection.
    async fn next(&mut self) -> Option<Event> {
        loop {
            match self.decoder.next() {
                Ok(Some(frame)) => {
                    if let Some(event) = self.event(frame) {
                        return Some(event);
                    }
                }
                Ok(None) => {
                    let mut buffer = vec![0; CHUNK_BYTES];
                    let count = self.connection.read(&mut buffer).await.ok().filter(|count| *count > 0)?;
                    self.decoder.feed(&buffer[..count]);
                }
                Err(error) => return Some(Event::Ended(failure(error))),
            }
        }
    }

    fn event(&mut self, frame: Frame) -> Option<Event> {
        let Frame::Data { stream, data, end } = frame else { return None };
        if stream == ERROR_STREAM {
            if self.status.len() + data.len() <= STATUS_BYTES_MAX {
                self.status.extend_from_slice(&data);
            }
            let status = serde_json::from_slice(&self.status).ok();
            // An error stream that closes without a status means success.
            return status.or_else(|| end.then(|| channels::exit_status(0))).map(Event::Ended);
        }
        let channel = match stream {
            STDOUT_STREAM => STDOUT,
            STDERR_STREAM => STDERR,
            _ => return None,
        };
        (!data.is_empty()).then_some(Event::Output { channel, data })
    }
}

/// Connects to containerd's streaming server and upgrades the connection to SPDY.
async fn dial(url: &str) -> Result<Upgraded, BoxError> {
    let uri: Uri = url.parse().map_err(|error| format!("{url}: {error}"))?;
    let authority = uri.authority().map(ToString::to_string).unwrap_or_default();
    let stream = transport::connector::dial(&authority).await?;
    let request = Request::post(uri.path_and_query().map_or("/", |path| path.as_str()))
        .header(HOST, &authority)
        .header(CONNECTION, "Upgrade")
        .header(UPGRADE, "SPDY/3.1")
        .header("X-Stream-Protocol-Version", PROTOCOL)
        .body(Body::default())?;
    let response = transport::client::send_over(stream, request).await?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Err(format!("containerd responded with {}", response.status()).into());
    }
    Ok(hyper::upgrade::on(response).await?)
}
