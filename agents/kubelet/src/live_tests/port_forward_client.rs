//! A port-forward test client that tunnels SPDY frames over a WebSocket, as kubectl does.

use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;

use crate::live_tests::{Certificates, Failure};
use crate::server::spdy::{self, Decoder, Encoder, Frame};

/// Output of the data and error streams of one forwarded connection.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Forwarded {
    pub(super) data: String,
    pub(super) error: String,
}

/// Connects to each of a pod's `ports` in turn over one WebSocket, sends `request`, and reads to the end.
pub(super) async fn forward(
    certificates: &Certificates,
    pod: &str,
    ports: &[u16],
    request: &str,
) -> Result<Vec<Forwarded>, Failure> {
    let mut upgrade = format!("ws://kubelet/portForward/default/{pod}").into_client_request()?;
    upgrade.headers_mut().insert("Sec-WebSocket-Protocol", "SPDY/3.1+portforward.k8s.io".parse()?);
    let (mut socket, _) = tokio_tungstenite::client_async(upgrade, certificates.dial().await?).await?;
    let mut decoder = Decoder::new();
    let mut encoder = Encoder::new()?;
    let mut results = Vec::new();
    for (index, port) in (0_u32..).zip(ports) {
        let (error, data) = (4 * index + 1, 4 * index + 3);
        let (port, id) = (port.to_string(), index.to_string());
        let headers = |kind| [("streamtype", kind), ("port", port.as_str()), ("requestid", id.as_str())];
        let frames = [
            encoder.open(error, &headers("error"))?,
            spdy::data(error, b"", true),
            encoder.open(data, &headers("data"))?,
            spdy::data(data, request.as_bytes(), false),
            spdy::ping(7),
        ];
        for frame in frames {
            socket.send(Message::Binary(frame)).await?;
        }
        let (mut forwarded, mut open, mut accepted, mut pings) = (Forwarded::default(), 2, 0, 0);
        while open > 0 || pings == 0 {
            let bytes: Bytes = match socket.next().await.ok_or("connection to the kubelet lost")?? {
                Message::Binary(bytes) => bytes,
                Message::Close(_) => return Err("the kubelet closed the connection".into()),
                _ => continue,
            };
            decoder.feed(&bytes);
            while let Some(frame) = decoder.next()? {
                match frame {
                    Frame::Accept { .. } => accepted += 1,
                    Frame::Ping { id: 7 } => pings += 1,
                    Frame::Data { stream, data: bytes, end } => {
                        let text = String::from_utf8_lossy(&bytes);
                        if stream == data { &mut forwarded.data } else { &mut forwarded.error }
                            .push_str(&text);
                        open -= i32::from(end);
                    }
                    other => return Err(format!("unexpected frame {other:?}").into()),
                }
            }
        }
        assert_eq!(accepted, 2, "both streams are accepted");
        results.push(forwarded);
    }
    Ok(results)
}
