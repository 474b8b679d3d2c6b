//! The server's side of a WebSocket (RFC 6455) in constant memory. Upstream uses `golang.org/x/net/websocket`.
//!
//! tungstenite only encodes and decodes the headers here. Its sockets assemble whole messages, and go on reading while
//! their pongs pile up. This reader passes a message on in pieces, and stops while a pong cannot be sent.

use std::io::{self, Cursor};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader, ReadHalf, WriteHalf};
use tokio::sync::mpsc;
use tokio_tungstenite::tungstenite::protocol::CloseFrame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Control, Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::frame::{Frame, FrameHeader};
use tokio_util::task::AbortOnDropHandle;
use transport::Stream;

/// Size of the pieces of a long message, without its prefix. Base64 can be split at any multiple of four.
pub(super) const PIECE_BYTES: usize = 16 * 1024;
/// The protocol's limit on the payload of a control frame.
const CONTROL_BYTES_MAX: u64 = 125;
/// Frames that wait for the client. A reader that is not being polled can occupy one place, so the writer needs another.
const QUEUED_MAX: usize = 2;
/// The time that a client has to take the answer to its close frame.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The sending half. Dropping it discards what has not been sent.
pub(super) struct Writer {
    queue: mpsc::Sender<Frame>,
    _task: AbortOnDropHandle<io::Result<()>>,
}

/// The data of the client's messages, until it closes the connection or breaks the protocol. Reading is cancel safe.
pub(super) type Pieces = futures::stream::BoxStream<'static, Bytes>;

/// Starts serving an upgraded connection. Each piece of a message repeats its first `prefix_bytes`, such as a channel
/// number, and so looks like a message of its own.
pub(super) fn open(stream: Stream, prefix_bytes: usize) -> (Writer, Pieces) {
    let (from, to) = tokio::io::split(stream);
    let (queue, queued) = mpsc::channel(QUEUED_MAX);
    let reader = Reader {
        from: BufReader::new(from),
        replies: queue.clone(),
        prefix_bytes,
        piece: Vec::new(),
        frame: Payload::default(),
    };
    let pieces = futures::stream::unfold(reader, |mut reader| async move {
        let piece = reader.next().await.ok()?;
        Some((piece, reader))
    });
    (Writer { queue, _task: AbortOnDropHandle::new(tokio::spawn(write(queued, to))) }, Box::pin(pieces))
}

impl Writer {
    /// Queues a message. Returns false if the client has disconnected.
    pub(super) async fn send(&self, kind: Data, data: Bytes) -> bool {
        self.queue.send(Frame::message(data, OpCode::Data(kind), true)).await.is_ok()
    }

    /// Sends what is queued, and then a close frame.
    pub(super) async fn close(&self) {
        close(&self.queue).await;
    }
}

async fn close(queue: &mpsc::Sender<Frame>) {
    // kubectl treats a close frame without a code as abnormal.
    let normally = CloseFrame { code: CloseCode::Normal, reason: "".into() };
    if queue.send(Frame::close(Some(normally))).await.is_ok() {
        queue.closed().await;
    }
}

/// Writes frames up to the first close frame.
async fn write(mut queued: mpsc::Receiver<Frame>, mut to: WriteHalf<Stream>) -> io::Result<()> {
    while let Some(frame) = queued.recv().await {
        let is_last = frame.header().opcode == OpCode::Control(Control::Close);
        let mut bytes = Vec::with_capacity(frame.len());
        frame.format(&mut bytes).map_err(io::Error::other)?;
        to.write_all(&bytes).await?;
        to.flush().await?;
        if is_last {
            break;
        }
    }
    Ok(())
}

type Input = BufReader<ReadHalf<Stream>>;

struct Reader {
    from: Input,
    replies: mpsc::Sender<Frame>,
    prefix_bytes: usize,
    piece: Vec<u8>,
    /// The latest data frame.
    frame: Payload,
}

/// The unread part of a frame.
#[derive(Default)]
struct Payload {
    bytes: u64,
    mask: [u8; 4],
    /// Whether another frame of the same message follows.
    is_continued: bool,
}

impl Payload {
    /// Appends up to `bytes_max` of the payload to `out`.
    async fn read(&mut self, from: &mut Input, bytes_max: usize, out: &mut Vec<u8>) -> io::Result<()> {
        let count = usize::try_from(self.bytes).unwrap_or(usize::MAX).min(bytes_max);
        let start = out.len();
        out.resize(start + count, 0);
        from.read_exact(&mut out[start..]).await?;
        for (byte, key) in out[start..].iter_mut().zip(self.mask.iter().cycle()) {
            *byte ^= key;
        }
        self.mask.rotate_left(count % 4);
        self.bytes -= count as u64;
        Ok(())
    }
}

impl Reader {
    async fn next(&mut self) -> io::Result<Bytes> {
        let full = self.prefix_bytes + PIECE_BYTES;
        while self.piece.len() < full {
            if self.frame.bytes == 0 {
                self.frame = self.next_data_frame().await?;
            }
            self.frame.read(&mut self.from, full - self.piece.len(), &mut self.piece).await?;
            if self.frame.bytes == 0 && !self.frame.is_continued {
                return Ok(std::mem::take(&mut self.piece).into());
            }
        }
        let prefix = self.piece[..self.prefix_bytes].to_vec();
        Ok(std::mem::replace(&mut self.piece, prefix).into())
    }

    /// Answers control frames until a data frame begins.
    async fn next_data_frame(&mut self) -> io::Result<Payload> {
        loop {
            // One read can hold a thousand frames, and this task shares its thread with all pods.
            tokio::task::consume_budget().await;
            let (header, bytes) = self.header().await?;
            let mask = header.mask.ok_or(io::ErrorKind::InvalidData)?;
            let mut payload = Payload { bytes, mask, is_continued: !header.is_final };
            let control = match header.opcode {
                OpCode::Data(kind) if (kind == Data::Continue) == self.frame.is_continued => {
                    return Ok(payload);
                }
                OpCode::Control(control) if header.is_final && bytes <= CONTROL_BYTES_MAX => control,
                _ => return Err(io::ErrorKind::InvalidData.into()),
            };
            let mut data = Vec::new();
            payload.read(&mut self.from, PIECE_BYTES, &mut data).await?;
            match control {
                // After our close frame, a ping gets no answer, but reading goes on.
                Control::Ping => drop(self.replies.send(Frame::pong(data)).await),
                Control::Pong => {}
                Control::Close | Control::Reserved(_) => {
                    tokio::time::timeout(CLOSE_TIMEOUT, close(&self.replies)).await?;
                    return Err(io::ErrorKind::ConnectionAborted.into());
                }
            }
        }
    }

    /// Reads a frame's header, which has at most 14 bytes, and the length of its payload.
    async fn header(&mut self) -> io::Result<(FrameHeader, u64)> {
        let mut bytes = Vec::new();
        loop {
            bytes.push(self.from.read_u8().await?);
            if let Some(header) = FrameHeader::parse(&mut Cursor::new(&bytes)).map_err(io::Error::other)? {
                return Ok(header);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::{SinkExt, StreamExt};
    use tokio::io::DuplexStream;
    use tokio::time::timeout;
    use tokio_tungstenite::WebSocketStream;
    use tokio_tungstenite::tungstenite::Message;
    use tokio_tungstenite::tungstenite::protocol::Role;
    use transport::BoxError;

    use super::*;

    async fn connect() -> (WebSocketStream<DuplexStream>, Writer, AbortOnDropHandle<Vec<Bytes>>) {
        let (ours, theirs) = tokio::io::duplex(4096);
        let (writer, pieces) = open(Box::new(ours), 1);
        let client = WebSocketStream::from_raw_socket(theirs, Role::Client, None).await;
        (client, writer, AbortOnDropHandle::new(tokio::spawn(pieces.collect())))
    }

    #[tokio::test(start_paused = true)]
    async fn unread_pongs_stop_the_reader_and_none_is_lost() -> Result<(), BoxError> {
        let (mut client, _writer, _pieces) = connect().await;
        let mut sent = 0;
        while timeout(Duration::from_secs(1), client.send(Message::Ping(vec![sent; 125].into())))
            .await
            .is_ok()
        {
            sent += 1;
            assert!(sent < 200, "the server goes on reading");
        }
        for number in 0..sent {
            assert_eq!(client.next().await.transpose()?, Some(Message::Pong(vec![number; 125].into())));
        }
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_message_arrives_in_pieces_however_it_is_fragmented() -> Result<(), BoxError> {
        let message: Vec<u8> = (7..250).cycle().take(3 * PIECE_BYTES + 10).collect();
        for size in [1001, PIECE_BYTES + 1, message.len()] {
            let (mut client, _writer, pieces) = connect().await;
            for (index, fragment) in message.chunks(size).enumerate() {
                let kind = OpCode::Data(if index == 0 { Data::Binary } else { Data::Continue });
                let is_final = (index + 1) * size >= message.len();
                client.send(Message::Frame(Frame::message(fragment.to_vec(), kind, is_final))).await?;
                client.send(Message::Pong("between".into())).await?;
            }
            client.send(Message::text("next")).await?;
            client.close(None).await?;
            assert!(matches!(client.next().await, Some(Ok(Message::Close(_)))));
            let mut expected: Vec<_> =
                message[1..].chunks(PIECE_BYTES).map(|data| [&[7], data].concat()).collect();
            expected.push(b"next".to_vec());
            assert!(pieces.await? == expected, "fragments of {size} bytes");
        }
        Ok(())
    }

    #[tokio::test]
    async fn invalid_frames_end_the_connection() -> Result<(), BoxError> {
        let (unmasked, long_ping, stray_continuation) =
            (b"\x82\x01a", b"\x89\xfe\xff\xffmask", b"\x80\x80mask");
        for frame in [&unmasked[..], long_ping, stray_continuation] {
            let (mut client, _writer, pieces) = connect().await;
            client.get_mut().write_all(frame).await?;
            assert!(pieces.await?.is_empty());
        }
        Ok(())
    }
}
