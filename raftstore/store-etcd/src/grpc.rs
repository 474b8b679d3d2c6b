//! gRPC's framing over HTTP/2 bodies, for messages in and out. It is written out here, not left to a
//! framework, because a put is small and frequent: a request is read without a copy, an answer is
//! encoded once into a buffer of its size, and what a stream has ready goes out in one frame.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header};
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use prost::Message;
use tonic::{Code, Status};

use crate::proto::etcdserverpb::RangeResponse;

/// How a call ended. Given as text, the name would be read and copied for each answer.
static GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
/// A message's flag and length.
const HEAD_BYTES: usize = 5;
/// `RangeResponse.kvs`.
const KVS_FIELD: u32 = 2;
/// How much of a stream goes out in one piece, if so much is ready.
const PIECE_BYTES: usize = 64 * 1024;

/// Bytes of the messages that came in and went out, of all servers of this process, as etcd counts them.
pub(crate) static RECEIVED_BYTES: AtomicU64 = AtomicU64::new(0);
pub(crate) static SENT_BYTES: AtomicU64 = AtomicU64::new(0);

/// Messages in, one after the other.
pub(crate) struct Messages<B> {
    body: B,
    buffer: Bytes,
    /// What arrived in several pieces.
    partial: BytesMut,
    bytes_max: usize,
}

impl<B: Body<Data = Bytes, Error: std::fmt::Display> + Unpin> Messages<B> {
    pub(crate) fn new(body: B, bytes_max: usize) -> Messages<B> {
        Messages { body, buffer: Bytes::new(), partial: BytesMut::new(), bytes_max }
    }

    /// The next message; `None` after the last.
    pub(crate) async fn next<M: Message + Default>(&mut self) -> Result<Option<M>, Status> {
        loop {
            if let Some(message) = self.take()? {
                let decoded = M::decode(message);
                return decoded
                    .map(Some)
                    .map_err(|error| Status::internal(format!("the request cannot be decoded: {error}")));
            }
            match self.body.frame().await {
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        self.push(data);
                    }
                }
                Some(Err(error)) => return Err(Status::cancelled(format!("the request broke off: {error}"))),
                None if self.buffer.is_empty() && self.partial.is_empty() => return Ok(None),
                None => return Err(Status::internal("the request ends within a message")),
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

    /// A whole message, if one has arrived.
    fn take(&mut self) -> Result<Option<Bytes>, Status> {
        let arrived: &[u8] = if self.partial.is_empty() { &self.buffer } else { &self.partial };
        let Some((head, rest)) = arrived.split_first_chunk::<HEAD_BYTES>() else { return Ok(None) };
        let [compressed, a, b, c, d] = *head;
        if compressed != 0 {
            return Err(Status::unimplemented("compressed messages are not taken here"));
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
        if !self.partial.is_empty() {
            self.buffer = std::mem::take(&mut self.partial).freeze();
        }
        self.buffer.advance(HEAD_BYTES);
        RECEIVED_BYTES.fetch_add(len as u64, Ordering::Relaxed);
        Ok(Some(self.buffer.split_to(len)))
    }
}

/// A message as it goes out.
pub(crate) fn encode<M: Message>(message: &M) -> Bytes {
    let mut out = BytesMut::with_capacity(HEAD_BYTES + message.encoded_len());
    encode_into(message, &mut out);
    out.freeze()
}

fn encode_into<M: Message>(message: &M, out: &mut BytesMut) {
    put_head(message.encoded_len(), out);
    put_message(message, out);
}

fn put_head(message_bytes: usize, out: &mut BytesMut) {
    SENT_BYTES.fetch_add(message_bytes as u64, Ordering::Relaxed);
    out.put_u8(0);
    // An answer of 4 GiB is beyond every limit of clients and of the store.
    out.put_u32(u32::try_from(message_bytes).unwrap_or(u32::MAX));
}

fn put_message<M: Message>(message: &M, out: &mut BytesMut) {
    message.encode(out).expect("invariant: a growing buffer has room");
}

/// The body of an answer.
pub(crate) enum Answer {
    /// One message and the status.
    Unary {
        /// The message, until it is sent.
        message: Option<Bytes>,
        /// Whether the status was sent.
        done: bool,
    },
    /// Messages as they come.
    Stream(Outgoing),
    /// Plain HTTP.
    Plain(Bytes),
    /// Plain HTTP in pieces.
    Pieces(BoxStream<'static, Bytes>),
}

/// Messages out.
pub(crate) struct Outgoing {
    messages: BoxStream<'static, Result<Bytes, Status>>,
    /// The stream has ended, with this status, which is still to be sent.
    end: Option<Status>,
    done: bool,
}

impl Body for Answer {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        match self.get_mut() {
            Answer::Unary { message, done } => Poll::Ready(match message.take() {
                Some(message) => Some(Ok(Frame::data(message))),
                None if !std::mem::replace(done, true) => Some(Ok(Frame::trailers(trailers(None)))),
                None => None,
            }),
            Answer::Stream(outgoing) => outgoing.poll(context).map(|frame| frame.map(Ok)),
            Answer::Plain(bytes) if bytes.is_empty() => Poll::Ready(None),
            Answer::Plain(bytes) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
            Answer::Pieces(pieces) => {
                pieces.as_mut().poll_next(context).map(|piece| piece.map(|piece| Ok(Frame::data(piece))))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Answer::Unary { done, .. } => *done,
            Answer::Stream(outgoing) => outgoing.done,
            Answer::Plain(bytes) => bytes.is_empty(),
            Answer::Pieces(_) => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Answer::Plain(bytes) => SizeHint::with_exact(bytes.len() as u64),
            _ => SizeHint::default(),
        }
    }
}

impl Outgoing {
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<Frame<Bytes>>> {
        if self.done {
            return Poll::Ready(None);
        }
        // A single message goes out as it is; only further ones are copied behind it.
        let mut first: Option<Bytes> = None;
        let mut joined = BytesMut::new();
        while self.end.is_none() && first.as_ref().map_or(joined.len(), Bytes::len) < PIECE_BYTES {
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
        if let Some(piece) = first.or_else(|| (!joined.is_empty()).then(|| joined.freeze())) {
            return Poll::Ready(Some(Frame::data(piece)));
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

/// How a call ended; `None` is well.
fn trailers(status: Option<&Status>) -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(2);
    match status {
        Some(status) if status.code() != Code::Ok => {
            // What cannot be a header's value is left out; the code counts.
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

fn response(body: Answer) -> Response<Answer> {
    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

/// The answer to a call of one message.
pub(crate) fn unary<M: Message>(result: Result<M, Status>) -> Response<Answer> {
    match result {
        Ok(message) => response(Answer::Unary { message: Some(encode(&message)), done: false }),
        Err(status) => refusal(&status),
    }
}

/// The answer to a range. A large one is encoded piece by piece as it goes out: so it needs no memory of
/// its size beside what it shows, and what is copied is still in the processor's cache when it is sent.
pub(crate) fn range(result: Result<RangeResponse, Status>) -> Response<Answer> {
    let bytes = result.as_ref().map_or(0, Message::encoded_len);
    let found = match result {
        Ok(found) if bytes > PIECE_BYTES => found,
        small => return unary(small),
    };
    let mut head = BytesMut::with_capacity(HEAD_BYTES);
    put_head(bytes, &mut head);
    let RangeResponse { header, kvs, more, count } = found;
    let rest = RangeResponse { header, kvs: Vec::new(), more, count };
    // Fields may stand in any order; the keys, whose number is theirs, stand last.
    let (mut rest, mut kvs) = (Some(rest), kvs.into_iter());
    // Used in turn: when one's turn comes again, its last piece has left.
    let mut buffers = [BytesMut::new(), head, BytesMut::new()];
    let pieces = std::iter::from_fn(move || {
        buffers.rotate_left(1);
        let out = &mut buffers[0];
        // With room for the last key, which begins before the end.
        out.reserve(PIECE_BYTES + PIECE_BYTES / 4);
        if let Some(rest) = rest.take() {
            put_message(&rest, out);
        }
        while out.len() < PIECE_BYTES
            && let Some(kv) = kvs.next()
        {
            prost::encoding::message::encode(KVS_FIELD, &kv, out);
        }
        (!out.is_empty()).then(|| Ok(out.split().freeze()))
    });
    response(Answer::Stream(Outgoing { messages: stream::iter(pieces).boxed(), end: None, done: false }))
}

/// An answer that is only a status.
pub(crate) fn refusal(status: &Status) -> Response<Answer> {
    let mut response = response(Answer::Plain(Bytes::new()));
    response.headers_mut().extend(trailers(Some(status)));
    response
}

/// The answer to a call of many messages.
pub(crate) fn stream<M: Message + 'static>(
    messages: BoxStream<'static, Result<M, Status>>,
) -> Response<Answer> {
    let messages = messages.map(|message| message.map(|message| encode(&message))).boxed();
    response(Answer::Stream(Outgoing { messages, end: None, done: false }))
}

/// An answer of plain HTTP.
pub(crate) fn plain(
    status: StatusCode,
    content_type: &'static str,
    body: impl Into<Bytes>,
) -> Response<Answer> {
    let mut response = Response::new(Answer::Plain(body.into()));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

#[cfg(test)]
mod tests {
    use http_body_util::StreamBody;

    use super::*;
    use crate::proto::etcdserverpb::{LeaseKeepAliveRequest, PutRequest, ResponseHeader};
    use crate::proto::mvccpb;

    fn body(pieces: Vec<Bytes>) -> impl Body<Data = Bytes, Error = Infallible> + Unpin {
        StreamBody::new(stream::iter(pieces.into_iter().map(|piece| Ok(Frame::data(piece)))))
    }

    #[tokio::test]
    async fn messages_arrive_however_they_are_cut() {
        let sent: Vec<_> = (1..5).map(|id| LeaseKeepAliveRequest { id: id * 1000 }).collect();
        let bytes: Vec<u8> = sent.iter().flat_map(|message| encode(message).to_vec()).collect();
        for size in 1..bytes.len() {
            let pieces = bytes.chunks(size).map(Bytes::copy_from_slice).collect();
            let mut messages = Messages::new(body(pieces), 100);
            for expected in &sent {
                assert_eq!(messages.next().await.expect("whole").as_ref(), Some(expected));
            }
            assert!(messages.next::<LeaseKeepAliveRequest>().await.expect("the end").is_none());
        }
    }

    #[tokio::test]
    async fn what_is_too_large_or_cut_off_is_refused() {
        let message = encode(&PutRequest { key: vec![7; 200].into(), ..PutRequest::default() });
        let large = Messages::new(body(vec![message.clone()]), 100).next::<PutRequest>().await;
        assert_eq!(large.expect_err("too large").code(), Code::ResourceExhausted);
        let cut = Messages::new(body(vec![message.slice(..50)]), 1000).next::<PutRequest>().await;
        assert_eq!(cut.expect_err("cut off").code(), Code::Internal);
    }

    #[tokio::test]
    async fn a_large_range_arrives_as_one_message() {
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
        let mut messages = Messages::new(range(Ok(sent.clone())).into_body(), 1 << 20);
        assert_eq!(messages.next().await.expect("whole"), Some(sent));
        assert!(messages.next::<RangeResponse>().await.expect("the end").is_none());
    }

    #[tokio::test]
    async fn what_is_ready_goes_out_together_and_the_status_last() {
        let messages = stream::iter((1..4).map(|id| Ok(LeaseKeepAliveRequest { id })))
            .chain(stream::iter([Err(Status::unavailable("gone"))]));
        let mut answer = super::stream(messages.boxed()).into_body();
        let data = answer.frame().await.expect("data").expect("no error").into_data().expect("data");
        assert_eq!(data.len(), 3 * (HEAD_BYTES + 2));
        let end = answer.frame().await.expect("end").expect("no error").into_trailers().expect("trailers");
        assert_eq!(end.get("grpc-status").map(HeaderValue::as_bytes), Some(&b"14"[..]));
        assert!(answer.frame().await.is_none());
    }
}
