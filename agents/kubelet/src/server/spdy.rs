//! A sans-I/O SPDY/3.1 codec for the frames that port-forward and attach need: stream creation, data, resets
//! and pings. Upstream uses `github.com/moby/spdystream`.
//!
//! Headers are compressed with zlib and a dictionary fixed by the protocol. Each direction of a connection is
//! one zlib stream, so every header block must be decompressed in order, even if it is then ignored.

use bytes::{Buf, Bytes, BytesMut};
use flate2::{Compress, Compression, Decompress, FlushCompress, FlushDecompress, Status};

const VERSION: u16 = 3;
const FRAME_HEAD_BYTES: usize = 8;
const SYN_STREAM: u16 = 1;
const SYN_REPLY: u16 = 2;
const RST_STREAM: u16 = 3;
const PING: u16 = 6;
const GO_AWAY: u16 = 7;
const FLAG_FIN: u8 = 1;
/// Size limit of a control frame. Those of port-forward are a few dozen bytes.
const CONTROL_BYTES_MAX: usize = 64 * 1024;
/// Size limit of a decompressed header block.
const HEADERS_BYTES_MAX: usize = 64 * 1024;
/// The frame length field has 24 bits.
const DATA_BYTES_MAX: usize = (1 << 24) - 1;

/// RST_STREAM status: the receiver refused the stream.
pub(crate) const REFUSED: u32 = 3;
/// RST_STREAM status: the stream has invalid headers or is no longer needed.
pub(crate) const CANCEL: u32 = 5;

/// A protocol error. The connection is unusable afterwards.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SpdyError {
    #[error("unsupported SPDY version {0}")]
    Version(u16),
    #[error("invalid control frame length {0}")]
    Length(usize),
    #[error("invalid header block: {0}")]
    Headers(String),
}

/// A frame, or a fragment of a data frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Frame {
    /// SYN_STREAM: opens a stream.
    Open { stream: u32, headers: Vec<(String, String)> },
    /// SYN_REPLY: accepts a stream.
    Accept { stream: u32 },
    /// Stream data. `end` half-closes the stream.
    Data { stream: u32, data: Bytes, end: bool },
    /// RST_STREAM: aborts a stream in both directions.
    Reset { stream: u32, status: u32 },
    /// PING: must be echoed if the peer initiated it.
    Ping { id: u32 },
    /// GOAWAY: the peer opens no more streams.
    GoAway,
}

/// Incremental frame decoder.
pub(crate) struct Decoder {
    buffer: BytesMut,
    inflate: Decompress,
    /// The partially received data frame: stream ID, remaining length and FIN flag.
    open: Option<(u32, usize, bool)>,
}

impl Decoder {
    pub(crate) fn new() -> Decoder {
        Decoder { buffer: BytesMut::new(), inflate: Decompress::new(true), open: None }
    }

    /// Appends received bytes.
    pub(crate) fn feed(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the next frame, or `None` if more input is needed. Draining the decoder before each `feed`
    /// bounds its buffer to one control frame.
    pub(crate) fn next(&mut self) -> Result<Option<Frame>, SpdyError> {
        loop {
            if let Some(frame) = self.data() {
                return Ok(Some(frame));
            }
            let Some(head) = self.buffer.first_chunk::<FRAME_HEAD_BYTES>() else { return Ok(None) };
            let [a, b, c, d, flags, l1, l2, l3] = *head;
            let length = u32::from_be_bytes([0, l1, l2, l3]) as usize;
            if a & 0x80 == 0 {
                self.buffer.advance(FRAME_HEAD_BYTES);
                self.open = Some((u32::from_be_bytes([a, b, c, d]), length, flags & FLAG_FIN != 0));
                if let Some(frame) = self.empty_data() {
                    return Ok(Some(frame));
                }
                continue;
            }
            let version = u16::from_be_bytes([a & 0x7f, b]);
            if version != VERSION {
                return Err(SpdyError::Version(version));
            }
            if length > CONTROL_BYTES_MAX {
                return Err(SpdyError::Length(length));
            }
            if self.buffer.len() < FRAME_HEAD_BYTES + length {
                return Ok(None);
            }
            self.buffer.advance(FRAME_HEAD_BYTES);
            let body = self.buffer.split_to(length).freeze();
            if let Some(frame) = self.control(u16::from_be_bytes([c, d]), body)? {
                return Ok(Some(frame));
            }
        }
    }

    /// Returns the buffered part of the current data frame.
    fn data(&mut self) -> Option<Frame> {
        let (stream, missing, fin) = self.open?;
        if self.buffer.is_empty() {
            return None;
        }
        let data = self.buffer.split_to(missing.min(self.buffer.len())).freeze();
        let missing = missing - data.len();
        self.open = (missing > 0).then_some((stream, missing, fin));
        Some(Frame::Data { stream, data, end: fin && missing == 0 })
    }

    /// Returns the current data frame if it has no payload.
    fn empty_data(&mut self) -> Option<Frame> {
        let (stream, 0, end) = self.open? else { return None };
        self.open = None;
        Some(Frame::Data { stream, data: Bytes::new(), end })
    }

    fn control(&mut self, kind: u16, mut body: Bytes) -> Result<Option<Frame>, SpdyError> {
        let length = body.len();
        let mut number = || body.try_get_u32().map_err(|_| SpdyError::Length(length));
        Ok(Some(match kind {
            SYN_STREAM => {
                let stream = number()? & 0x7fff_ffff;
                // Skip the associated stream ID, priority and slot.
                let skipped = 6;
                if body.len() < skipped {
                    return Err(SpdyError::Length(length));
                }
                Frame::Open { stream, headers: self.headers(&body[skipped..])? }
            }
            SYN_REPLY => {
                let stream = number()? & 0x7fff_ffff;
                self.headers(&body)?;
                Frame::Accept { stream }
            }
            RST_STREAM => Frame::Reset { stream: number()? & 0x7fff_ffff, status: number()? },
            PING => Frame::Ping { id: number()? },
            GO_AWAY => Frame::GoAway,
            // SETTINGS and WINDOW_UPDATE are ignored, as in other port-forward implementations.
            _ => return Ok(None),
        }))
    }

    fn headers(&mut self, compressed: &[u8]) -> Result<Vec<(String, String)>, SpdyError> {
        let block = self.decompress(compressed)?;
        parse_block(&block).ok_or_else(|| SpdyError::Headers("truncated block".to_owned()))
    }

    fn decompress(&mut self, compressed: &[u8]) -> Result<Vec<u8>, SpdyError> {
        let mut block = Vec::with_capacity(1024);
        let start = self.inflate.total_in();
        loop {
            let taken = usize::try_from(self.inflate.total_in() - start).unwrap_or(usize::MAX);
            let rest = compressed.get(taken..).unwrap_or_default();
            match self.inflate.decompress_vec(rest, &mut block, FlushDecompress::Sync) {
                Ok(_) if block.len() < block.capacity() => return Ok(block),
                Ok(_) => {}
                Err(error) if error.needs_dictionary().is_some() => {
                    self.inflate
                        .set_dictionary(&dictionary())
                        .map_err(|error| SpdyError::Headers(error.to_string()))?;
                    continue;
                }
                Err(error) => return Err(SpdyError::Headers(error.to_string())),
            }
            if block.len() > HEADERS_BYTES_MAX {
                return Err(SpdyError::Headers(format!("more than {HEADERS_BYTES_MAX} bytes")));
            }
            block.reserve(block.len());
        }
    }
}

/// Parses a header block: the pair count, followed by length-prefixed names and values.
fn parse_block(mut block: &[u8]) -> Option<Vec<(String, String)>> {
    fn text(block: &mut &[u8]) -> Option<String> {
        let length = usize::try_from(block.try_get_u32().ok()?).ok()?;
        let (text, rest) = block.split_at_checked(length)?;
        *block = rest;
        Some(String::from_utf8_lossy(text).into_owned())
    }
    let count = block.try_get_u32().ok()?;
    (0..count).map(|_| Some((text(&mut block)?.to_lowercase(), text(&mut block)?))).collect()
}

/// Encoder for frames with headers. Other frames are stateless; see [`data`], [`reset`] and [`ping`].
pub(crate) struct Encoder {
    deflate: Compress,
}

impl Encoder {
    pub(crate) fn new() -> Result<Encoder, SpdyError> {
        let mut deflate = Compress::new(Compression::fast(), true);
        deflate.set_dictionary(&dictionary()).map_err(|error| SpdyError::Headers(error.to_string()))?;
        Ok(Encoder { deflate })
    }

    /// Encodes a SYN_REPLY without headers.
    pub(crate) fn accept(&mut self, stream: u32) -> Result<Bytes, SpdyError> {
        let mut body = stream.to_be_bytes().to_vec();
        body.extend(self.compress(&[])?);
        Ok(control(SYN_REPLY, &body))
    }

    /// Encodes a SYN_STREAM. Client-initiated streams have odd IDs.
    pub(crate) fn open(&mut self, stream: u32, headers: &[(&str, &str)]) -> Result<Bytes, SpdyError> {
        let mut body = stream.to_be_bytes().to_vec();
        body.extend([0; 6]);
        body.extend(self.compress(headers)?);
        Ok(control(SYN_STREAM, &body))
    }

    fn compress(&mut self, headers: &[(&str, &str)]) -> Result<Vec<u8>, SpdyError> {
        let length = |text: &[u8]| u32::try_from(text.len()).unwrap_or(u32::MAX).to_be_bytes();
        let mut block = u32::try_from(headers.len()).unwrap_or(u32::MAX).to_be_bytes().to_vec();
        for text in headers.iter().flat_map(|(name, value)| [name.as_bytes(), value.as_bytes()]) {
            block.extend(length(text));
            block.extend(text);
        }
        let mut compressed = Vec::with_capacity(block.len() + 64);
        let start = self.deflate.total_in();
        loop {
            let taken = usize::try_from(self.deflate.total_in() - start).unwrap_or(usize::MAX);
            let rest = block.get(taken..).unwrap_or_default();
            match self.deflate.compress_vec(rest, &mut compressed, FlushCompress::Sync) {
                Ok(Status::Ok | Status::BufError) if compressed.len() == compressed.capacity() => {
                    compressed.reserve(64)
                }
                Ok(_) => return Ok(compressed),
                Err(error) => return Err(SpdyError::Headers(error.to_string())),
            }
        }
    }
}

fn control(kind: u16, body: &[u8]) -> Bytes {
    let mut frame = Vec::with_capacity(FRAME_HEAD_BYTES + body.len());
    frame.extend((0x8000 | VERSION).to_be_bytes());
    frame.extend(kind.to_be_bytes());
    // No flags are set, and these frames are far below the 24-bit length limit.
    frame.extend(u32::try_from(body.len()).unwrap_or(0).to_be_bytes());
    frame.extend(body);
    frame.into()
}

/// Encodes a data frame. `end` half-closes the stream.
pub(crate) fn data(stream: u32, data: &[u8], end: bool) -> Bytes {
    let data = &data[..data.len().min(DATA_BYTES_MAX)];
    let mut frame = Vec::with_capacity(FRAME_HEAD_BYTES + data.len());
    frame.extend((stream & 0x7fff_ffff).to_be_bytes());
    let length = u32::try_from(data.len()).unwrap_or(0);
    let flags = if end { u32::from(FLAG_FIN) << 24 } else { 0 };
    frame.extend((flags | length).to_be_bytes());
    frame.extend(data);
    frame.into()
}

/// Encodes a RST_STREAM.
pub(crate) fn reset(stream: u32, status: u32) -> Bytes {
    control(RST_STREAM, &[stream.to_be_bytes(), status.to_be_bytes()].concat())
}

/// Encodes a PING.
pub(crate) fn ping(id: u32) -> Bytes {
    control(PING, &id.to_be_bytes())
}

/// Builds the protocol's zlib dictionary: length-prefixed words followed by plain text.
fn dictionary() -> Vec<u8> {
    let mut dictionary = Vec::with_capacity(1423);
    for word in DICTIONARY_WORDS {
        dictionary.extend(u32::try_from(word.len()).unwrap_or(0).to_be_bytes());
        dictionary.extend(word.as_bytes());
    }
    dictionary.extend(DICTIONARY_TEXT.as_bytes());
    dictionary
}

#[rustfmt::skip]
const DICTIONARY_WORDS: [&str; 65] = [
    "options", "head", "post", "put", "delete", "trace", "accept", "accept-charset", "accept-encoding",
    "accept-language", "accept-ranges", "age", "allow", "authorization", "cache-control", "connection",
    "content-base", "content-encoding", "content-language", "content-length", "content-location",
    "content-md5", "content-range", "content-type", "date", "etag", "expect", "expires", "from", "host",
    "if-match", "if-modified-since", "if-none-match", "if-range", "if-unmodified-since", "last-modified",
    "location", "max-forwards", "pragma", "proxy-authenticate", "proxy-authorization", "range", "referer",
    "retry-after", "server", "te", "trailer", "transfer-encoding", "upgrade", "user-agent", "vary", "via",
    "warning", "www-authenticate", "method", "get", "status", "200 OK", "version", "HTTP/1.1", "url",
    "public", "set-cookie", "keep-alive", "origin",
];

const DICTIONARY_TEXT: &str = concat!(
    "100101201202205206300302303304305306307402405406407408409410411412413414415416417502504505",
    "203 Non-Authoritative Information204 No Content301 Moved Permanently400 Bad Request401 Unauthorized",
    "403 Forbidden404 Not Found500 Internal Server Error501 Not Implemented503 Service Unavailable",
    "Jan Feb Mar Apr May Jun Jul Aug Sept Oct Nov Dec 00:00:00 Mon, Tue, Wed, Thu, Fri, Sat, Sun, GMT",
    "chunked,text/html,image/png,image/jpg,image/gif,application/xml,application/xhtml+xml,text/plain,",
    "text/javascript,publicprivatemax-age=gzip,deflate,sdchcharset=utf-8charset=iso-8859-1,utf-,*,enq=0.",
);

#[cfg(test)]
mod tests {
    use super::*;

    fn frames(decoder: &mut Decoder, bytes: &[u8]) -> Result<Vec<Frame>, SpdyError> {
        decoder.feed(bytes);
        let mut frames = Vec::new();
        while let Some(frame) = decoder.next()? {
            frames.push(frame);
        }
        Ok(frames)
    }

    #[test]
    fn dictionary_matches_the_specification() -> Result<(), Box<dyn std::error::Error>> {
        assert_eq!(dictionary().len(), 1423);
        // The Adler-32 checksum that every implementation sends in its first header block.
        assert_eq!(Compress::new(Compression::fast(), true).set_dictionary(&dictionary())?, 0xe3c6_a7c2);
        Ok(())
    }

    #[test]
    fn syn_stream_from_the_go_implementation_is_decoded() {
        // Output of the Go implementation for the single header `streamtype: stdout`.
        let bytes = b"\x80\x03\x00\x01\x00\x00\x00\x2b\x00\x00\x00\x01\x00\x00\x00\x00\x00\x00\
            \x78\xf9\xe3\xc6\xa7\xc2\x62\x60\x60\x60\x04\xa7\xb3\x92\xa2\xd4\xc4\x5c\x68\x51\xc2\x56\
            \x5c\x92\x92\x5f\x5a\x02\x00\x00\x00\xff\xff";
        let headers = vec![("streamtype".to_owned(), "stdout".to_owned())];
        assert_eq!(frames(&mut Decoder::new(), bytes), Ok(vec![Frame::Open { stream: 1, headers }]));
    }

    #[test]
    fn frames_round_trip_in_any_chunk_size() -> Result<(), SpdyError> {
        let mut encoder = Encoder::new()?;
        let value = "v".repeat(3000);
        let bytes = [
            encoder.open(1, &[("port", "80"), ("Long", &value)])?,
            encoder.accept(1)?,
            encoder.open(3, &[("port", "81")])?,
            data(1, b"hello", false),
            data(3, b"", true),
            ping(7),
            reset(1, CANCEL),
        ]
        .concat();
        let header = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        let others = [
            Frame::Accept { stream: 1 },
            Frame::Open { stream: 3, headers: vec![header("port", "81")] },
            Frame::Data { stream: 3, data: Bytes::new(), end: true },
            Frame::Ping { id: 7 },
            Frame::Reset { stream: 1, status: CANCEL },
        ];
        for size in [1, 7, bytes.len()] {
            let mut decoder = Decoder::new();
            let mut read = Vec::new();
            for piece in bytes.chunks(size) {
                read.extend(frames(&mut decoder, piece)?);
            }
            assert_eq!(
                read.remove(0),
                Frame::Open { stream: 1, headers: vec![header("port", "80"), header("long", &value)] }
            );
            let mut text = Vec::new();
            read.retain(|frame| match frame {
                Frame::Data { stream: 1, data, end: false } => {
                    text.extend_from_slice(data);
                    false
                }
                _ => true,
            });
            assert_eq!(
                (text.as_slice(), read.as_slice()),
                (b"hello".as_slice(), others.as_slice()),
                "{size}"
            );
        }
        Ok(())
    }

    #[test]
    fn malformed_frames_are_rejected() {
        assert_eq!(frames(&mut Decoder::new(), b"\x80\x02\0\x01\0\0\0\0"), Err(SpdyError::Version(2)));
        let long = frames(&mut Decoder::new(), b"\x80\x03\0\x01\0\xff\xff\xff");
        assert_eq!(long, Err(SpdyError::Length(0xff_ffff)));
        let short = frames(&mut Decoder::new(), b"\x80\x03\0\x06\0\0\0\x01\0");
        assert_eq!(short, Err(SpdyError::Length(1)));
        let garbage = frames(&mut Decoder::new(), b"\x80\x03\0\x02\0\0\0\x06\0\0\0\x01ab");
        assert!(matches!(garbage, Err(SpdyError::Headers(_))), "{garbage:?}");
    }
}
