//! gRPC message framing over HTTP/2 bodies.
//!
//! It is hand-written because puts are small and frequent, so per-call overhead dominates: requests are
//! decoded without copying, responses are encoded once into an exactly sized buffer, and all ready messages
//! of a stream are sent in one frame.

use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header};
use http_body::{Body, Frame};
use http_body_util::BodyExt;
use prost::Message;
use tonic::{Code, Status};

use crate::call_memory::Charge;
use crate::metrics::{RECEIVED_BYTES, SENT_BYTES};
use crate::proto::etcdserverpb::RangeResponse;

/// A static name avoids parsing and copying the string for every response.
static GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
/// Size of the message prefix: the compression flag and the length.
const PREFIX_BYTES: usize = 5;
/// Field number of `RangeResponse.kvs`.
const KVS_FIELD: u32 = 2;
/// Target size of the chunks in which a stream is sent.
const CHUNK_BYTES: usize = 64 * 1024;
/// The size of a chunk's buffer. It has headroom for the last key, which may cross the chunk size.
const BUFFER_BYTES: usize = CHUNK_BYTES + CHUNK_BYTES / 4;
/// Estimated memory of a key whose value the store shares.
const HELD_KEY_BYTES: usize = 192;

/// A decoder for the messages of a request body.
pub(crate) struct MessageReader<B> {
    body: B,
    buffer: Bytes,
    /// The reassembly buffer for a message that spans several frames.
    partial: BytesMut,
    bytes_max: usize,
    /// Covers the buffers, and the latest message until the next one is requested.
    charge: Charge,
}

impl<B: Body<Data = Bytes, Error: std::fmt::Display> + Unpin> MessageReader<B> {
    pub(crate) fn new(body: B, bytes_max: usize, charge: Charge) -> MessageReader<B> {
        MessageReader { body, buffer: Bytes::new(), partial: BytesMut::new(), bytes_max, charge }
    }

    /// Returns the next message, or `None` at the end of the stream.
    pub(crate) async fn next<M: Message + Default>(&mut self) -> Result<Option<M>, Status> {
        loop {
            self.charge.set(self.buffer.len() + self.partial.len())?;
            if let Some(message) = self.take()? {
                let decoded = M::decode(message);
                return decoded
                    .map(Some)
                    .map_err(|error| Status::internal(format!("failed to decode request: {error}")));
            }
            match self.body.frame().await {
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        self.push(data);
                    }
                }
                Some(Err(error)) => {
                    return Err(Status::cancelled(format!("failed to read request: {error}")));
                }
                None if self.buffer.is_empty() && self.partial.is_empty() => return Ok(None),
                None => return Err(Status::internal("request ended in the middle of a message")),
            }
        }
    }

    fn push(&mut self, data: Bytes) {
        if self.buffer.is_empty() && self.partial.is_empty() {
            self.buffer = data;
            return;
        }
        self.partial.extend_from_slice(&std::mem::take(&mut self.buffer));
        self.partial.extend_from_slice(&data);
    }

    /// Takes one complete message from the buffer, if there is one.
    fn take(&mut self) -> Result<Option<Bytes>, Status> {
        let arrived: &[u8] = if self.partial.is_empty() { &self.buffer } else { &self.partial };
        let Some((head, rest)) = arrived.split_first_chunk::<PREFIX_BYTES>() else { return Ok(None) };
        let [compressed, a, b, c, d] = *head;
        if compressed != 0 {
            return Err(Status::unimplemented("message compression is not supported"));
        }
        let len = u32::from_be_bytes([a, b, c, d]) as usize;
        if len > self.bytes_max {
            return Err(Status::resource_exhausted(format!(
                "grpc: received message larger than max ({len} vs. {})",
                self.bytes_max
            )));
        }
        if rest.len() < len {
            return Ok(None);
        }
        RECEIVED_BYTES.fetch_add(len as u64, Ordering::Relaxed);
        if !self.partial.is_empty() {
            // What follows the message is copied, because a slice would keep the whole buffer allocated.
            let arrived = std::mem::take(&mut self.partial).freeze().slice(PREFIX_BYTES..);
            self.buffer = Bytes::copy_from_slice(&arrived[len..]);
            return Ok(Some(arrived.slice(..len)));
        }
        self.buffer.advance(PREFIX_BYTES);
        Ok(Some(self.buffer.split_to(len)))
    }
}

/// Encodes a message with its gRPC prefix.
pub(crate) fn encode<M: Message>(message: &M) -> Bytes {
    let mut out = BytesMut::with_capacity(PREFIX_BYTES + message.encoded_len());
    encode_into(message, &mut out);
    out.freeze()
}

fn encode_into<M: Message>(message: &M, out: &mut BytesMut) {
    put_prefix(message.encoded_len(), out);
    put_message(message, out);
}

fn put_prefix(message_bytes: usize, out: &mut BytesMut) {
    SENT_BYTES.fetch_add(message_bytes as u64, Ordering::Relaxed);
    out.put_u8(0);
    // A 4 GiB response would exceed every client and store limit anyway.
    out.put_u32(u32::try_from(message_bytes).unwrap_or(u32::MAX));
}

fn put_message<M: Message>(message: &M, out: &mut BytesMut) {
    message.encode(out).expect("invariant: BytesMut grows on demand");
}

/// A response extension: the memory that the body holds besides its frames.
#[derive(Clone, Copy)]
pub(crate) struct HeldBytes(pub(crate) usize);

/// A response body.
pub(crate) enum ResponseBody {
    /// One gRPC message followed by the status.
    Unary {
        /// The message, until it is sent.
        message: Option<Bytes>,
        /// Whether the status was sent.
        done: bool,
    },
    /// A stream of gRPC messages.
    Stream(MessageSender),
    /// A plain HTTP body.
    Plain(Bytes),
    /// A streamed plain HTTP body.
    Chunked(BoxStream<'static, Bytes>),
}

/// The sending side of a gRPC stream.
pub(crate) struct MessageSender {
    messages: BoxStream<'static, Result<Bytes, Status>>,
    /// The final status, once the stream has ended and until it is sent.
    end: Option<Status>,
    done: bool,
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        match self.get_mut() {
            ResponseBody::Unary { message, done } => Poll::Ready(match message.take() {
                Some(message) => Some(Ok(Frame::data(message))),
                None if !std::mem::replace(done, true) => Some(Ok(Frame::trailers(trailers(None)))),
                None => None,
            }),
            ResponseBody::Stream(outgoing) => outgoing.poll(context).map(|frame| frame.map(Ok)),
            ResponseBody::Plain(bytes) if bytes.is_empty() => Poll::Ready(None),
            ResponseBody::Plain(bytes) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
            ResponseBody::Chunked(chunks) => {
                chunks.as_mut().poll_next(context).map(|chunk| chunk.map(|chunk| Ok(Frame::data(chunk))))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            ResponseBody::Unary { done, .. } => *done,
            ResponseBody::Stream(outgoing) => outgoing.done,
            ResponseBody::Plain(bytes) => bytes.is_empty(),
            ResponseBody::Chunked(_) => false,
        }
    }
}

impl MessageSender {
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<Frame<Bytes>>> {
        if self.done {
            return Poll::Ready(None);
        }
        // A single message is sent without copying. Only a batch is copied into one buffer.
        let mut first: Option<Bytes> = None;
        let mut joined = BytesMut::new();
        while self.end.is_none() && first.as_ref().map_or(joined.len(), Bytes::len) < CHUNK_BYTES {
            match self.messages.as_mut().poll_next(context) {
                Poll::Ready(Some(Ok(message))) if first.is_none() && joined.is_empty() => {
                    first = Some(message);
                }
                Poll::Ready(Some(Ok(message))) => {
                    joined.extend_from_slice(&first.take().unwrap_or_default());
                    joined.extend_from_slice(&message);
                }
                Poll::Ready(Some(Err(status))) => self.end = Some(status),
                Poll::Ready(None) => self.end = Some(Status::ok("")),
                Poll::Pending => break,
            }
        }
        if let Some(chunk) = first.or_else(|| (!joined.is_empty()).then(|| joined.freeze())) {
            return Poll::Ready(Some(Frame::data(chunk)));
        }
        match self.end.take() {
            Some(status) => {
                self.done = true;
                Poll::Ready(Some(Frame::trailers(trailers(Some(&status)))))
            }
            None => Poll::Pending,
        }
    }
}

/// A body that keeps its call charged as long as it exists, and charges each frame until the connection has sent it.
pub(crate) struct ChargedBody {
    body: ResponseBody,
    call: Charge,
    /// Whether the body waits for room before it encodes a frame.
    is_paced: bool,
    room: Option<BoxFuture<'static, ()>>,
}

impl ChargedBody {
    /// Wraps `body`, which is paced if it is streamed and not urgent.
    pub(crate) fn new(body: ResponseBody, call: Charge, is_urgent: bool) -> ChargedBody {
        let is_paced = !is_urgent && matches!(body, ResponseBody::Stream(_) | ResponseBody::Chunked(_));
        ChargedBody { body, call, is_paced, room: None }
    }
}

impl Body for ChargedBody {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        if self.is_paced && self.room.is_none() {
            self.room = self.call.room_for_frame();
        }
        if let Some(room) = &mut self.room {
            ready!(room.as_mut().poll(context));
            self.room = None;
        }
        let polled = Pin::new(&mut self.body).poll_frame(context);
        polled.map_ok(|frame| match frame.into_data().map(|data| self.call.frame(data)) {
            Ok(Ok(data)) => Frame::data(data),
            Ok(Err(status)) => Frame::trailers(trailers(Some(&status))),
            Err(trailers) => trailers,
        })
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

/// Builds the trailers that end a call. `None` means OK.
fn trailers(status: Option<&Status>) -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(2);
    match status {
        Some(status) if status.code() != Code::Ok => {
            // If the status cannot be encoded as headers, report INTERNAL (13).
            if status.add_header(&mut trailers).is_err() {
                trailers.insert(&GRPC_STATUS, HeaderValue::from_static("13"));
            }
        }
        _ => {
            trailers.insert(&GRPC_STATUS, HeaderValue::from_static("0"));
        }
    }
    trailers
}

fn response(body: ResponseBody) -> Response<ResponseBody> {
    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

/// Builds the response to a unary call.
pub(crate) fn unary<M: Message>(result: Result<M, Status>) -> Response<ResponseBody> {
    match result {
        Ok(message) => response(ResponseBody::Unary { message: Some(encode(&message)), done: false }),
        Err(status) => error_response(&status),
    }
}

/// Builds the response to a Range call. A large response is encoded chunk by chunk while it is sent, so it
/// needs no buffer of its full size and each chunk is still in the CPU cache when it is written.
pub(crate) fn range(result: Result<RangeResponse, Status>) -> Response<ResponseBody> {
    let bytes = result.as_ref().map_or(0, Message::encoded_len);
    let found = match result {
        Ok(found) if bytes > CHUNK_BYTES => found,
        small => return unary(small),
    };
    let mut head = BytesMut::with_capacity(PREFIX_BYTES);
    put_prefix(bytes, &mut head);
    let RangeResponse { header, kvs, more, count } = found;
    let rest = RangeResponse { header, kvs: Vec::new(), more, count };
    let kept_buffers = (bytes / CHUNK_BYTES).min(kvs.len().saturating_sub(1)).min(3);
    let held = HeldBytes(kvs.len() * HELD_KEY_BYTES + kept_buffers * BUFFER_BYTES);
    // Protobuf fields may appear in any order, so the keys go last.
    let (mut rest, mut kvs) = (Some(rest), kvs.into_iter());
    // Rotate three buffers: by the time one is reused, its previous chunk has been sent.
    let mut buffers = [BytesMut::new(), head, BytesMut::new()];
    let chunks = std::iter::from_fn(move || {
        buffers.rotate_left(1);
        let out = &mut buffers[0];
        out.reserve(BUFFER_BYTES);
        if let Some(rest) = rest.take() {
            put_message(&rest, out);
        }
        while out.len() < CHUNK_BYTES
            && let Some(kv) = kvs.next()
        {
            prost::encoding::message::encode(KVS_FIELD, &kv, out);
        }
        // `held` covers neither the last buffer nor one that a large value has grown, so those go with their chunks.
        let is_kept = out.len() <= BUFFER_BYTES && !kvs.as_slice().is_empty();
        let chunk = if is_kept { out.split() } else { std::mem::take(out) };
        (!chunk.is_empty()).then(|| Ok(chunk.freeze()))
    });
    let messages = stream::iter(chunks).boxed();
    let mut response = response(ResponseBody::Stream(MessageSender { messages, end: None, done: false }));
    response.extensions_mut().insert(held);
    response
}

/// Builds a trailers-only response.
pub(crate) fn error_response(status: &Status) -> Response<ResponseBody> {
    let mut response = response(ResponseBody::Plain(Bytes::new()));
    response.headers_mut().extend(trailers(Some(status)));
    response
}

/// Builds the response to a streaming call.
pub(crate) fn stream<M: Message + 'static>(
    messages: BoxStream<'static, Result<M, Status>>,
) -> Response<ResponseBody> {
    let messages = messages.map(|message| message.map(|message| encode(&message))).boxed();
    response(ResponseBody::Stream(MessageSender { messages, end: None, done: false }))
}

/// Builds a plain HTTP response.
pub(crate) fn plain(
    status: StatusCode,
    content_type: &'static str,
    body: impl Into<Bytes>,
) -> Response<ResponseBody> {
    let body: Bytes = body.into();
    let mut response = Response::new(ResponseBody::Plain(body.clone()));
    response.headers_mut().insert(header::CONTENT_LENGTH, body.len().into());
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

#[cfg(test)]
mod tests {
    use http_body_util::StreamBody;

    use super::*;
    use crate::call_memory::CallMemory;
    use crate::proto::etcdserverpb::{LeaseKeepAliveRequest, PutRequest, ResponseHeader};
    use crate::proto::mvccpb;

    fn reader<B: Body<Data = Bytes, Error = !> + Unpin>(body: B, bytes_max: usize) -> MessageReader<B> {
        MessageReader::new(body, bytes_max, CallMemory::new(usize::MAX).open(Default::default()))
    }

    fn body(chunks: Vec<Bytes>) -> impl Body<Data = Bytes, Error = !> + Unpin {
        StreamBody::new(stream::iter(chunks.into_iter().map(|chunk| Ok(Frame::data(chunk)))))
    }

    #[tokio::test]
    async fn messages_are_reassembled_from_any_split() {
        let sent: Vec<_> = (1..5).map(|id| LeaseKeepAliveRequest { id: id * 1000 }).collect();
        let bytes: Vec<u8> = sent.iter().flat_map(|message| encode(message).to_vec()).collect();
        for size in 1..bytes.len() {
            let chunks = bytes.chunks(size).map(Bytes::copy_from_slice).collect();
            let mut messages = reader(body(chunks), 100);
            for expected in &sent {
                assert_eq!(messages.next().await.expect("a complete message").as_ref(), Some(expected));
            }
            assert!(messages.next::<LeaseKeepAliveRequest>().await.expect("a clean end of stream").is_none());
        }
    }

    #[tokio::test]
    async fn oversized_and_truncated_messages_are_rejected() {
        let message = encode(&PutRequest { key: vec![7; 200].into(), ..PutRequest::default() });
        let large = reader(body(vec![message.clone()]), 100).next::<PutRequest>().await;
        assert_eq!(large.expect_err("the message is too large").code(), Code::ResourceExhausted);
        let cut = reader(body(vec![message.slice(..50)]), 1000).next::<PutRequest>().await;
        assert_eq!(cut.expect_err("the message is truncated").code(), Code::Internal);
    }

    #[tokio::test]
    async fn large_range_is_sent_as_one_message() {
        let kv = |n: usize| mvccpb::KeyValue {
            key: format!("{n:08}").into(),
            value: vec![7; 300].into(),
            ..mvccpb::KeyValue::default()
        };
        let sent = RangeResponse {
            header: Some(ResponseHeader { revision: 5, ..ResponseHeader::default() }),
            kvs: (0..1000).map(kv).collect(),
            more: true,
            count: 2000,
        };
        let mut messages = reader(range(Ok(sent.clone())).into_body(), 1 << 20);
        assert_eq!(messages.next().await.expect("a complete message"), Some(sent));
        assert!(messages.next::<RangeResponse>().await.expect("a clean end of stream").is_none());
    }

    #[tokio::test]
    async fn ready_messages_are_batched_before_the_trailers() {
        let messages = stream::iter((1..4).map(|id| Ok(LeaseKeepAliveRequest { id })))
            .chain(stream::iter([Err(Status::unavailable("gone"))]));
        let mut body = super::stream(messages.boxed()).into_body();
        let data = body.frame().await.expect("data").expect("no error").into_data().expect("data");
        assert_eq!(data.len(), 3 * (PREFIX_BYTES + 2));
        let end = body.frame().await.expect("end").expect("no error").into_trailers().expect("trailers");
        assert_eq!(end.get("grpc-status").map(HeaderValue::as_bytes), Some(&b"14"[..]));
        assert!(body.frame().await.is_none());
    }
}
