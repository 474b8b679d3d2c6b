//! The WebSocket remote command protocol, `v5.channel.k8s.io` (KEP-4006), and its predecessors.
//!
//! The first byte of each message selects the channel. Version 5 adds a close message (255, channel), which
//! is used to close stdin.

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use futures::StreamExt;
use http::header::{CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, UPGRADE};
use http::{HeaderValue, Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::frame::coding::Data;
use transport::Body;

use crate::server::frames::{self, Pieces, Writer};
use crate::server::response::HttpError;

pub(crate) const STDIN: u8 = 0;
pub(crate) const STDOUT: u8 = 1;
pub(crate) const STDERR: u8 = 2;
pub(crate) const ERROR: u8 = 3;
pub(crate) const RESIZE: u8 = 4;
const CLOSE: u8 = 255;

/// Subprotocols for exec and attach, newest first.
pub(crate) const PROTOCOLS: [&str; 5] = ["v5.channel.k8s.io", V4, V4_BASE64, OLDEST[0], OLDEST[1]];
pub(crate) const V4: &str = "v4.channel.k8s.io";
pub(crate) const V4_BASE64: &str = "v4.base64.channel.k8s.io";
const OLDEST: [&str; 2] = ["channel.k8s.io", "base64.channel.k8s.io"];
/// Subprotocols for a single byte stream without channels.
pub(crate) const PLAIN: [&str; 2] = ["binary.k8s.io", "base64.binary.k8s.io"];
/// Size of the channel number with which a message begins.
pub(super) const CHANNEL_BYTES: usize = 1;
/// The time that a client has to read the output that is in transit when a session ends.
const LINGER_MAX: Duration = Duration::from_secs(60);

/// How a subprotocol carries a channel's data in a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Framing {
    Binary,
    /// Text messages, in which channel 0 is the character `0`.
    Base64,
}

impl Framing {
    pub(crate) fn of(protocol: &str) -> Framing {
        if protocol.contains("base64.") { Framing::Base64 } else { Framing::Binary }
    }

    /// Sends one message. Returns false if the client has disconnected.
    pub(super) async fn send(self, to: &Writer, channel: Option<u8>, data: &[u8]) -> bool {
        let (kind, message) = self.encode(channel, data);
        to.send(kind, message).await
    }

    fn encode(self, channel: Option<u8>, data: &[u8]) -> (Data, Bytes) {
        if self == Framing::Binary {
            return (Data::Binary, [channel.as_slice(), data].concat().into());
        }
        let mut text = String::from_iter(channel.map(|channel| char::from(b'0'.wrapping_add(channel))));
        BASE64_STANDARD.encode_string(data, &mut text);
        (Data::Text, text.into())
    }

    /// Returns a message in binary framing, or `None` if it is malformed.
    pub(crate) fn decode(self, message: Bytes) -> Option<Bytes> {
        let (Framing::Base64, Some((channel, data))) = (self, message.split_first()) else {
            return Some(message);
        };
        let mut decoded = vec![channel.wrapping_sub(b'0')];
        BASE64_STANDARD.decode_vec(data, &mut decoded).ok()?;
        Some(decoded.into())
    }
}

/// A message from the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Received {
    Stdin(Bytes),
    StdinClosed,
    Resize { width: u32, height: u32 },
}

/// An accepted upgrade, which completes once the response has been sent.
pub(crate) struct Upgrading {
    upgrade: OnUpgrade,
    protocol: &'static str,
}

/// The sending half of a session.
pub(crate) struct Sender {
    socket: Writer,
    protocol: &'static str,
}

/// The receiving half of a session.
pub(crate) struct Receiver(pub(super) Pieces, pub(super) Framing);

/// Returns whether the request asks to upgrade to `protocol`.
pub(crate) fn wants(request: &Request<Incoming>, protocol: &str) -> bool {
    let upgrade = request.headers().get(UPGRADE).and_then(|value| value.to_str().ok());
    upgrade.is_some_and(|value| value.eq_ignore_ascii_case(protocol))
}

/// Accepts a WebSocket upgrade with the first of `protocols` that the client offers. An empty name stands
/// for a client that offers none.
pub(crate) fn accept(
    mut request: Request<Incoming>,
    protocols: &[&'static str],
) -> Result<(Response<Body>, Upgrading), HttpError> {
    if !wants(&request, "websocket") {
        return Err(HttpError::bad_request(format!(
            "unable to upgrade: only WebSocket is supported, with {protocols:?}"
        )));
    }
    let headers = request.headers();
    let key = headers
        .get(SEC_WEBSOCKET_KEY)
        .ok_or_else(|| HttpError::bad_request("Sec-WebSocket-Key is missing"))?;
    let key = derive_accept_key(key.as_bytes());
    let offered: Vec<&str> = headers
        .get_all(SEC_WEBSOCKET_PROTOCOL)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .map(str::trim)
        .collect();
    let mut served = protocols.iter().copied();
    let protocol = served
        .find(|protocol| offered.contains(protocol) || (protocol.is_empty() && offered.is_empty()))
        .ok_or_else(|| {
            HttpError::bad_request(format!(
                "unsupported protocols {offered:?}; supported protocols are {protocols:?}"
            ))
        })?;
    let mut response = switching("websocket");
    let own = response.headers_mut();
    if !protocol.is_empty() {
        own.insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(protocol));
    }
    let key =
        HeaderValue::from_str(&key).map_err(|_| HttpError::bad_request("Sec-WebSocket-Key is malformed"))?;
    own.insert(SEC_WEBSOCKET_ACCEPT, key);
    Ok((response, Upgrading { upgrade: hyper::upgrade::on(&mut request), protocol }))
}

/// Builds the `101 Switching Protocols` response for `protocol`.
pub(crate) fn switching(protocol: &'static str) -> Response<Body> {
    let mut response = Response::new(Body::default());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    response.headers_mut().insert(UPGRADE, HeaderValue::from_static(protocol));
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    response
}

impl Upgrading {
    pub(crate) fn protocol(&self) -> &'static str {
        self.protocol
    }

    pub(crate) async fn done(self) -> Result<(Sender, Receiver), hyper::Error> {
        let protocol = self.protocol;
        let (socket, receiver) = self.socket(CHANNEL_BYTES).await?;
        Ok((Sender { socket, protocol }, Receiver(receiver, Framing::of(protocol))))
    }

    /// Completes the upgrade and returns the raw WebSocket. See [`frames::open`].
    pub(super) async fn socket(self, prefix_bytes: usize) -> Result<(Writer, Pieces), hyper::Error> {
        Ok(frames::open(Box::new(TokioIo::new(self.upgrade.await?)), prefix_bytes))
    }
}

impl Sender {
    /// Sends data on a channel. Returns false if the client has disconnected.
    pub(crate) async fn send(&mut self, channel: u8, data: &[u8]) -> bool {
        Framing::of(self.protocol).send(&self.socket, Some(channel), data).await
    }

    /// Sends the final status and closes the connection.
    pub(crate) async fn finish(mut self, status: &Value) {
        if let Some(payload) = status_payload(self.protocol, status)
            && !self.send(ERROR, payload.as_bytes()).await
        {
            return;
        }
        self.close().await;
    }

    /// Sends data without a channel prefix. Returns false if the client has disconnected.
    pub(crate) async fn send_plain(&mut self, data: Bytes) -> bool {
        Framing::of(self.protocol).send(&self.socket, None, &data).await
    }

    pub(crate) async fn close(self) {
        self.socket.close().await;
    }
}

/// Returns the error channel's payload for a final status. The oldest protocol sends only failure messages.
fn status_payload(protocol: &str, status: &Value) -> Option<String> {
    if OLDEST.contains(&protocol) {
        status["message"].as_str().map(str::to_owned)
    } else {
        Some(status.to_string())
    }
}

impl Receiver {
    /// Discards input while `closing` sends the last output, and then until the client disconnects (RFC 6455, section
    /// 7.1.1). A closed socket would answer even a ping with a reset, which destroys the output that is still in transit.
    pub(crate) async fn linger(mut self, closing: impl Future<Output = ()>) {
        let limit = async {
            closing.await;
            tokio::time::sleep(LINGER_MAX).await;
        };
        tokio::select! {
            () = limit => {}
            () = async { while self.0.next().await.is_some() {} } => {}
        }
    }

    /// Returns the next recognized message, or `None` if the client has disconnected.
    pub(crate) async fn next(&mut self) -> Option<Received> {
        loop {
            let data = self.0.next().await?;
            if let Some(received) = parse(&self.1.decode(data)?) {
                return Some(received);
            }
        }
    }
}

fn parse(message: &Bytes) -> Option<Received> {
    match *message.first()? {
        STDIN => Some(Received::Stdin(message.slice(1..))),
        RESIZE => {
            let size: Value = serde_json::from_slice(&message[1..]).ok()?;
            let side = |name: &str| size.get(name)?.as_u64().and_then(|value| u32::try_from(value).ok());
            Some(Received::Resize { width: side("Width")?, height: side("Height")? })
        }
        CLOSE if message.get(1) == Some(&STDIN) => Some(Received::StdinClosed),
        _ => None,
    }
}

/// Builds the `Status` that reports a command's exit code.
pub(crate) fn exit_status(code: u32) -> Value {
    if code == 0 {
        return json!({ "metadata": {}, "status": "Success" });
    }
    json!({
        "metadata": {},
        "status": "Failure",
        "message": format!("command terminated with non-zero exit code: exit code {code}"),
        "reason": "NonZeroExitCode",
        "details": { "causes": [{ "reason": "ExitCode", "message": code.to_string() }] },
    })
}

/// Builds the `Status` for a failure without an exit code.
pub(crate) fn failure_status(message: &str) -> Value {
    json!({
        "metadata": {},
        "status": "Failure",
        "message": format!("Internal error occurred: {message}"),
        "reason": "InternalError",
        "details": { "causes": [{ "message": message }] },
        "code": 500,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_byte_selects_the_channel() {
        let parse = |message: &'static [u8]| parse(&Bytes::from_static(message));
        assert_eq!(parse(b"\x00hi"), Some(Received::Stdin(Bytes::from_static(b"hi"))));
        assert_eq!(parse(b"\xff\x00"), Some(Received::StdinClosed));
        assert_eq!(
            parse(b"\x04{\"Width\":80,\"Height\":24}"),
            Some(Received::Resize { width: 80, height: 24 })
        );
        assert_eq!(parse(b""), None);
        assert_eq!(parse(b"\xff\x01"), None);
    }

    #[test]
    fn base64_framing_uses_text_messages() {
        let framing = Framing::of(V4_BASE64);
        assert_eq!(framing.encode(Some(STDOUT), b"hi"), (Data::Text, "1aGk=".into()));
        assert_eq!(Framing::of(PLAIN[1]).encode(None, b"hi"), (Data::Text, "aGk=".into()));
        assert_eq!(framing.decode("0aGk=".into()), Some("\0hi".into()));
        assert_eq!(framing.decode("0!".into()), None);
    }

    #[test]
    fn oldest_protocol_reports_only_failures() {
        let payload = |protocol, code| status_payload(protocol, &exit_status(code)).unwrap_or_default();
        assert_eq!(payload(OLDEST[0], 0), "");
        assert_eq!(payload(OLDEST[0], 3), "command terminated with non-zero exit code: exit code 3");
        assert_eq!(payload("v4.channel.k8s.io", 0), exit_status(0).to_string());
    }
}
