//! Watches over WebSocket, which the informers of the fabric8 Java client and browsers use: one message for each
//! event. The upstream counterpart is `WatchServer.HandleWS`.

use std::time::Duration;

use apimachinery::ApiError;
use axum::body::Body;
use bytes::{Buf, Bytes};
use futures::{SinkExt, StreamExt};
use http::header::{CONNECTION, CONTENT_TYPE, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, UPGRADE};
use http::{Request, Response, StatusCode};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWriteExt;
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::frame::FrameHeader;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use transport::BoxError;

use crate::audit::UpgradeScope;
use crate::handlers::scope::ResourceRequest;
use crate::handlers::watch;
use crate::response::HandlerResult;

/// The time that a client has to read one event. The event is charged to its tenant until then.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);
/// A client has nothing to send but pings and a close frame.
const RECEIVE_BYTES_MAX: usize = 4096;

/// Serves a watch, over WebSocket if `request` asks for that.
pub(crate) async fn watch(resource: &ResourceRequest<'_>, mut request: Request<Body>) -> HandlerResult {
    let upgrade = request.extensions_mut().remove::<OnUpgrade>();
    let (head, _) = request.into_parts();
    let is_websocket =
        head.headers.get(UPGRADE).is_some_and(|to| to.as_bytes().eq_ignore_ascii_case(b"websocket"));
    let (true, Some(upgrade)) = (is_websocket, upgrade) else { return watch::watch(resource).await };
    let key = head.headers.get(SEC_WEBSOCKET_KEY);
    let key = key.ok_or_else(|| ApiError::bad_request("a WebSocket handshake needs Sec-WebSocket-Key"))?;

    let (watch, events) = watch::watch(resource).await?.into_parts();
    let is_json = watch.headers.get(CONTENT_TYPE).is_some_and(|media_type| media_type == "application/json");
    let scope = UpgradeScope::default();
    let response = Response::builder()
        .status(StatusCode::SWITCHING_PROTOCOLS)
        .header(CONNECTION, "Upgrade")
        .header(UPGRADE, "websocket")
        .header(SEC_WEBSOCKET_ACCEPT, derive_accept_key(key.as_bytes()))
        .extension(scope.clone());
    resource.server.tasks.spawn(async move {
        let _scope = scope;
        if let Err(error) = serve(upgrade, events, is_json).await {
            tracing::debug!(%error, "watch over WebSocket failed");
        }
    });
    response.body(Body::empty()).map_err(ApiError::internal)
}

/// Sends `events`, whose chunks hold whole events, until they end or the client leaves.
async fn serve(upgrade: OnUpgrade, events: Body, is_json: bool) -> Result<(), BoxError> {
    let config = WebSocketConfig::default()
        .read_buffer_size(RECEIVE_BYTES_MAX)
        .max_frame_size(Some(RECEIVE_BYTES_MAX))
        .max_message_size(Some(RECEIVE_BYTES_MAX));
    let mut socket =
        WebSocketStream::from_raw_socket(TokioIo::new(upgrade.await?), Role::Server, Some(config)).await;
    let mut chunks = events.into_data_stream();
    loop {
        tokio::select! {
                    // Reading also answers pings and close frames.
                    received = socket.next() => {
                        if received.transpose()?.is_none() {
                            return Ok(());
                        }
                        // The library would go on reading, and queue the pongs without limit.
                        timeout(SEND_TIMEOUT, socket.flush()).await??;
                    }
                    chunk = chunks.next() => {
                        let Some(mut chunk) = chunk.transpose()? else { break };
                        while !chunk.is_empty() {
                            let (kind, event) = take_event(&mut chunk, is_json)?;
        timeout(SEND_TIMEOUT, send(socket.get_mut(), kind, event)).await??;
                        }
                    }
                }
    }
    let end = CloseFrame { code: CloseCode::Normal, reason: "".into() };
    Ok(timeout(SEND_TIMEOUT, socket.close(Some(end))).await??)
}

/// Writes one message to a connection on which the library has nothing left to send. The library would copy the event
/// into a buffer that is not charged and never shrinks.
async fn send(connection: &mut TokioIo<Upgraded>, kind: Data, event: Bytes) -> Result<(), BoxError> {
    let mut head = Vec::new();
    FrameHeader { opcode: OpCode::Data(kind), ..FrameHeader::default() }
        .format(event.len() as u64, &mut head)?;
    connection.write_all_buf(&mut Bytes::from(head).chain(event)).await?;
    Ok(connection.flush().await?)
}

/// Splits off a line of JSON, or a protobuf message after its length.
fn take_event(chunk: &mut Bytes, is_json: bool) -> Result<(Data, Bytes), BoxError> {
    if is_json {
        let length = chunk.iter().position(|byte| *byte == b'\n').map_or(chunk.len(), |end| end + 1);
        return Ok((Data::Text, chunk.split_to(length)));
    }
    let length = usize::try_from(chunk.try_get_u32()?)?;
    Ok((Data::Binary, chunk.split_to(length.min(chunk.len()))))
}
