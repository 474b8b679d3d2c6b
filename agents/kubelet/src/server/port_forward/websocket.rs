//! Port forwarding over a plain WebSocket, as the Python and JavaScript clients use it. The upstream counterpart
//! is `portforward/websocket.go` in the CRI streaming server.
//!
//! The request lists the ports. Port number `i` has the data channel `2i` and the error channel `2i + 1`, and the
//! first message on each is the port in little-endian order. Beyond upstream, which ignores it, a client may end its
//! half of a connection with the close message of `v5.channel.k8s.io`.

use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;

use crate::server::channels::{Framing, Receiver};
use crate::server::frames::{PIECE_BYTES, Pieces, Writer};
use crate::server::query::Query;
use crate::server::response::HttpError;

/// A channel number is one byte.
const PORTS_MAX: usize = 128;

/// Returns the requested ports. The API server's parameter is `ports` and the kubelet's is `port`.
pub(super) fn ports(query: &Query) -> Result<Vec<u16>, HttpError> {
    let lists = [query.all("port"), query.all("ports")].concat();
    let parse = |text: &str| {
        let port = text.parse().ok().filter(|port| *port > 0);
        port.ok_or_else(|| HttpError::bad_request(format!("unable to parse {text:?} as a port")))
    };
    let ports = lists.iter().flat_map(|list| list.split(',')).map(parse).collect::<Result<Vec<u16>, _>>()?;
    match ports.len() {
        0 => Err(HttpError::bad_request("query parameter \"port\" is required")),
        1..=PORTS_MAX => Ok(ports),
        _ => Err(HttpError::bad_request(format!("at most {PORTS_MAX} ports can be forwarded"))),
    }
}

/// Forwards one connection to each port, until the client or all of the connections have closed.
pub(super) async fn serve<C, F>(
    (sink, mut source): (Writer, Pieces),
    framing: Framing,
    ports: &[u16],
    dial: impl Fn(u16) -> F,
) where
    C: AsyncRead + AsyncWrite,
    F: Future<Output = std::io::Result<C>>,
{
    let sink = &sink;
    let (mut inputs, mut forwards) = (Vec::new(), Vec::new());
    for (channel, &port) in (0..=u8::MAX).step_by(2).zip(ports) {
        framing.send(sink, Some(channel), &port.to_le_bytes()).await;
        framing.send(sink, Some(channel + 1), &port.to_le_bytes()).await;
        let (input, mut chunks) = mpsc::channel::<Bytes>(1);
        inputs.push(Some(input));
        let connection = dial(port);
        forwards.push(async move {
            let (mut from, mut to) = match connection.await {
                Ok(connection) => tokio::io::split(connection),
                Err(error) => {
                    framing.send(sink, Some(channel + 1), error.to_string().as_bytes()).await;
                    return;
                }
            };
            let upload = async move {
                while let Some(chunk) = chunks.recv().await
                    && to.write_all(&chunk).await.is_ok()
                {}
                // The pod may still be responding.
                chunks.close();
                let _ = to.shutdown().await;
                std::future::pending::<()>().await;
            };
            let download = async {
                let mut buffer = vec![0; PIECE_BYTES];
                while let Ok(count @ 1..) = from.read(&mut buffer).await
                    && framing.send(sink, Some(channel), &buffer[..count]).await
                {}
            };
            tokio::select! {
                () = upload => {}
                () = download => {}
            }
        });
    }
    let receive = async {
        while let Some(data) = source.next().await {
            let Some(data) = framing.decode(data) else { return };
            if let [u8::MAX, channel] = data[..]
                && let Some(input) = inputs.get_mut(usize::from(channel / 2))
            {
                *input = None;
            }
            let channel = data.first().filter(|channel| **channel % 2 == 0);
            if let Some(Some(input)) = channel.and_then(|channel| inputs.get(usize::from(channel / 2))) {
                // Data for a closed connection is dropped.
                let _ = input.send(data.slice(1..)).await;
            }
        }
    };
    tokio::select! {
        () = receive => sink.close().await,
        _ = join_all(forwards) => Receiver(source, framing).linger(sink.close()).await,
    }
}

#[cfg(test)]
mod tests {
    use futures::SinkExt;
    use tokio_tungstenite::WebSocketStream;
    use tokio_tungstenite::tungstenite::Message;
    use tokio_tungstenite::tungstenite::protocol::Role;

    use super::*;

    #[test]
    fn ports_are_required_and_validated() {
        assert_eq!(ports(&Query::parse("ports=80,81&ports=82")), Ok(vec![80, 81, 82]));
        assert!(
            ["", "port=0", "port=65536", "ports="].iter().all(|query| ports(&Query::parse(query)).is_err())
        );
    }

    #[tokio::test(start_paused = true)]
    async fn each_port_has_a_data_and_an_error_channel() -> Result<(), Box<dyn std::error::Error>> {
        let (ours, theirs) = tokio::io::duplex(1024);
        let (connection, mut pod) = tokio::io::duplex(1024);
        let connection = parking_lot::Mutex::new(Some(connection));
        let dial = |port| {
            std::future::ready(
                connection.lock().take_if(|_| port == 258).ok_or_else(|| std::io::Error::other("refused")),
            )
        };
        let server = serve(crate::server::frames::open(Box::new(ours), 1), Framing::Binary, &[1, 258], dial);
        let mut client = WebSocketStream::from_raw_socket(theirs, Role::Client, None).await;
        client.send(Message::Binary(Bytes::from_static(b"\x02a"))).await?;
        let pod = async move {
            let byte = pod.read_u8().await?;
            pod.write_u8(byte + 1).await
        };
        let slow_client = async move {
            tokio::time::sleep(std::time::Duration::from_secs(20)).await;
            client.send(Message::Ping(Bytes::new())).await.expect("the connection outlives the pod's");
            let mut received = Vec::new();
            while let Some(Ok(Message::Binary(data))) = client.next().await {
                received.push(data);
            }
            received
        };
        let (_, responded, received) = tokio::join!(server, pod, slow_client);
        responded?;
        let expected: [&[u8]; 6] = [&[0, 1, 0], &[1, 1, 0], &[2, 2, 1], &[3, 2, 1], b"\x01refused", b"\x02b"];
        assert_eq!(received, expected);
        Ok(())
    }
}
