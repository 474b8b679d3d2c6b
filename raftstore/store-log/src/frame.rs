//! The on-disk format of the WAL: segment headers and frames. The counterparts are `encoder.go` and
//! `decoder.go` in etcd's `wal` package.
//!
//! A segment is a header of [`HEADER_BYTES`] followed by frames, each aligned to 8 bytes:
//!
//! ```text
//! length u32 | crc32c u32 | sequence u64 | watermark u64 | epoch u32 | kind u8 | blank u16 | parity u8 | body
//! ```
//!
//! All integers are little-endian. The checksum covers the segment's generation, the frame header without the
//! checksum field, and the body.
//!
//! Frames are written over zeros, so a power loss leaves sectors of zeros. `blank` is the number of such sectors
//! that the body has by itself, and `parity` protects it and the length. With them, [`is_unfinished`] tells a
//! torn write from damage.

use bytes::{Buf, BufMut, BytesMut};
use store_api::{LogIndex, MemberId, Term};

use crate::types::{LogPosition, Vote};

/// The format version that this release writes, and the latest that it can read.
pub(crate) const FORMAT: u32 = 1;
/// Size of the segment header, padded so that it shares no sector with the first frame.
pub(crate) const HEADER_BYTES: u64 = 4096;
/// Size of a frame header.
pub(crate) const FRAME_BYTES: usize = 32;
/// Minimum number of zero bytes written after the last frame of a write.
pub(crate) const TERMINATOR_BYTES: usize = 64;
/// The unit that a disk writes completely or not at all.
pub(crate) const SECTOR_BYTES: usize = 512;

const MAGIC: &[u8; 8] = b"XEBECLOG";
/// The last byte of an encoded [`Meta`]. It is part of the format, but has no meaning.
const META_RESERVED: u8 = 0;

/// A segment header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    /// The segment's number, starting at 1. It is never reused within a WAL.
    pub(crate) generation: u64,
    /// The sequence number of the segment's first frame. All earlier frames are durable.
    pub(crate) first_sequence: u64,
    /// The segment's size in bytes, including this header.
    pub(crate) length: u64,
}

/// The reason a segment header is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BadHeader {
    Damaged,
    Format(u32),
}

impl Header {
    /// Encodes the header, followed by the zero terminator of an empty segment.
    pub(crate) fn encode(&self) -> BytesMut {
        let mut out = BytesMut::zeroed(0);
        out.put_slice(MAGIC);
        out.put_u32_le(FORMAT);
        out.put_u32_le(0);
        out.put_u64_le(self.generation);
        out.put_u64_le(self.first_sequence);
        out.put_u64_le(self.length);
        let crc = crc32c::crc32c(&out);
        out.put_u32_le(crc);
        out.resize(HEADER_BYTES as usize + TERMINATOR_BYTES, 0);
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Header, BadHeader> {
        let (Some(covered), Some(mut crc)) = (bytes.get(..40), bytes.get(40..44)) else {
            return Err(BadHeader::Damaged);
        };
        if &covered[..8] != MAGIC || crc.get_u32_le() != crc32c::crc32c(covered) {
            return Err(BadHeader::Damaged);
        }
        let mut rest = &covered[8..];
        let format = rest.get_u32_le();
        if format == 0 || format > FORMAT {
            return Err(BadHeader::Format(format));
        }
        rest.advance(4);
        Ok(Header {
            generation: rest.get_u64_le(),
            first_sequence: rest.get_u64_le(),
            length: rest.get_u64_le(),
        })
    }
}

/// The bookkeeping fields of a frame header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FrameHead {
    /// The frame's number, consecutive across segments.
    pub(crate) sequence: u64,
    /// The highest sequence number that was durable when this frame was written.
    pub(crate) watermark: u64,
    /// The number of times the WAL had been opened. It never decreases from one frame to the next, so frames
    /// that an earlier recovery discarded are not replayed.
    pub(crate) epoch: u32,
}

/// The state that each segment carries over from earlier ones, so that those can be removed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Meta {
    pub(crate) purged: Option<LogPosition>,
    pub(crate) vote: Option<Vote>,
    pub(crate) committed: Option<LogPosition>,
}

/// The body of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Body<'a> {
    Entry {
        position: LogPosition,
        payload: &'a [u8],
    },
    Vote(Vote),
    Committed(LogPosition),
    TruncateAfter(Option<LogIndex>),
    Purged(LogPosition),
    Watermark,
    /// Written at the start of every segment and every epoch.
    Meta(Meta),
}

const ENTRY: u8 = 1;
const VOTE: u8 = 2;
const COMMITTED: u8 = 3;
const TRUNCATE: u8 = 4;
const PURGED: u8 = 5;
const WATERMARK: u8 = 6;
const META: u8 = 7;

/// Offset of an entry's payload within its frame.
pub(crate) const ENTRY_PAYLOAD_AT: usize = FRAME_BYTES + POSITION_BYTES;
const POSITION_BYTES: usize = 24;

/// Returns the padded size of a frame whose body has `body_bytes`.
pub(crate) fn frame_bytes(body_bytes: usize) -> usize {
    (FRAME_BYTES + body_bytes).next_multiple_of(8)
}

/// Returns the padded size of an entry's frame.
pub(crate) fn entry_frame_bytes(payload_bytes: usize) -> usize {
    frame_bytes(POSITION_BYTES + payload_bytes)
}

impl Body<'_> {
    /// Returns the padded size of the frame for this body.
    pub(crate) fn frame_bytes(&self) -> usize {
        let mut counted = BytesMut::new();
        match self {
            Body::Entry { payload, .. } => return entry_frame_bytes(payload.len()),
            other => other.put(&mut counted),
        };
        frame_bytes(counted.len())
    }

    fn kind(&self) -> u8 {
        match self {
            Body::Entry { .. } => ENTRY,
            Body::Vote(_) => VOTE,
            Body::Committed(_) => COMMITTED,
            Body::TruncateAfter(_) => TRUNCATE,
            Body::Purged(_) => PURGED,
            Body::Watermark => WATERMARK,
            Body::Meta(_) => META,
        }
    }

    fn put(&self, out: &mut BytesMut) {
        match self {
            Body::Entry { position, payload } => {
                put_position(out, *position);
                out.put_slice(payload);
            }
            Body::Vote(vote) => put_vote(out, *vote),
            Body::Committed(position) | Body::Purged(position) => put_position(out, *position),
            Body::TruncateAfter(index) => put_option(out, *index, |out, index| out.put_u64_le(index.0)),
            Body::Watermark => {}
            Body::Meta(meta) => {
                put_option(out, meta.purged, put_position);
                put_option(out, meta.vote, put_vote);
                put_option(out, meta.committed, put_position);
                out.put_u8(META_RESERVED);
            }
        }
    }
}

/// Appends a frame to `out`. It will be at `offset` in its segment, which must be aligned to 8 bytes.
pub(crate) fn put_frame(out: &mut BytesMut, generation: u64, offset: u64, head: FrameHead, body: &Body<'_>) {
    let start = out.len();
    out.put_u64_le(0);
    out.put_u64_le(head.sequence);
    out.put_u64_le(head.watermark);
    out.put_u32_le(head.epoch);
    out.put_slice(&[body.kind(), 0, 0, 0]);
    body.put(out);
    let length = u32::try_from(out.len() - start - FRAME_BYTES).expect("invariant: a body fits a segment");
    out[start..start + 4].copy_from_slice(&length.to_le_bytes());
    let blank = u16::try_from(blank_sectors(&out[start..], offset)).unwrap_or(u16::MAX);
    out[start + 29..start + 31].copy_from_slice(&blank.to_le_bytes());
    out[start + 31] = parity(&out[start..]);
    let crc = checksum(generation, &out[start..]);
    out[start + 4..start + 8].copy_from_slice(&crc.to_le_bytes());
    out.resize(start + frame_bytes(length as usize), 0);
}

/// Returns whether the invalid frame at `offset` lacks a sector that was never written, which is what a crash
/// leaves. Otherwise it was written completely and damaged later. The counterpart in etcd is `isTornEntry`.
///
/// `bytes` starts at `offset`, and extends a sector beyond the end that the frame header announces.
pub(crate) fn is_unfinished(bytes: &[u8], offset: u64) -> bool {
    let (first, rest) = bytes.split_at(to_sector_end(offset).min(bytes.len()));
    let second = &rest[..SECTOR_BYTES.min(rest.len())];
    if is_blank(first) || (first.len() < FRAME_BYTES && is_blank(second)) {
        return true;
    }
    let Some(head) = parse_head(bytes) else { return false };
    let Some(frame) = bytes.get(..FRAME_BYTES + head.body_bytes) else { return false };
    let is_reliable = frame[31] == parity(frame) || is_blank(&frame[29..32]);
    is_reliable && blank_sectors(frame, offset) > usize::from((&frame[29..]).get_u16_le())
}

/// Counts the sectors after those of the header in which `frame`, at `offset`, has only zeros.
fn blank_sectors(frame: &[u8], offset: u64) -> usize {
    let after_header = FRAME_BYTES + to_sector_end(offset + FRAME_BYTES as u64) % SECTOR_BYTES;
    let sectors = frame.get(after_header..).unwrap_or_default().chunks(SECTOR_BYTES);
    sectors.filter(|sector| is_blank(sector)).count()
}

fn to_sector_end(offset: u64) -> usize {
    SECTOR_BYTES - (offset % SECTOR_BYTES as u64) as usize
}

/// Returns whether `bytes` are all zero.
pub(crate) fn is_blank(bytes: &[u8]) -> bool {
    bytes.chunks(SECTOR_BYTES).all(|sector| *sector == [0; SECTOR_BYTES][..sector.len()])
}

fn parity(frame: &[u8]) -> u8 {
    frame[..4].iter().chain(&frame[29..31]).fold(0xa5, |parity, byte| parity ^ byte)
}

/// A frame header whose checksum has not been verified yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UnverifiedHead {
    pub(crate) body_bytes: usize,
    pub(crate) head: FrameHead,
}

/// Parses a frame header without verifying it. Returns `None` if the bytes cannot be a frame header.
pub(crate) fn parse_head(bytes: &[u8]) -> Option<UnverifiedHead> {
    let mut head = bytes.get(..FRAME_BYTES)?;
    let body_bytes = head.get_u32_le() as usize;
    head.advance(4);
    let sequence = head.get_u64_le();
    let watermark = head.get_u64_le();
    let epoch = head.get_u32_le();
    (sequence > 0 && watermark < sequence)
        .then_some(UnverifiedHead { body_bytes, head: FrameHead { sequence, watermark, epoch } })
}

/// Decodes the body of the frame at the start of `bytes`. Returns `None` if the frame is invalid.
pub(crate) fn body(bytes: &[u8], generation: u64) -> Option<Body<'_>> {
    let unverified = parse_head(bytes)?;
    let frame = bytes.get(..FRAME_BYTES.checked_add(unverified.body_bytes)?)?;
    let crc = (&frame[4..8]).get_u32_le();
    if crc != checksum(generation, frame) {
        return None;
    }
    let kind = frame[28];
    let mut rest = &frame[FRAME_BYTES..];
    let body = match kind {
        ENTRY => {
            let position = take_position(&mut rest)?;
            return Some(Body::Entry { position, payload: rest });
        }
        VOTE => Body::Vote(take_vote(&mut rest)?),
        COMMITTED => Body::Committed(take_position(&mut rest)?),
        TRUNCATE => Body::TruncateAfter(take_option(&mut rest, |rest| take_u64(rest).map(LogIndex))?),
        PURGED => Body::Purged(take_position(&mut rest)?),
        WATERMARK => Body::Watermark,
        META => {
            let meta = Meta {
                purged: take_option(&mut rest, take_position)?,
                vote: take_option(&mut rest, take_vote)?,
                committed: take_option(&mut rest, take_position)?,
            };
            rest = rest.strip_prefix(&[META_RESERVED])?;
            Body::Meta(meta)
        }
        _ => return None,
    };
    rest.is_empty().then_some(body)
}

fn checksum(generation: u64, frame: &[u8]) -> u32 {
    let crc = crc32c::crc32c(&generation.to_le_bytes());
    let crc = crc32c::crc32c_append(crc, &frame[..4]);
    crc32c::crc32c_append(crc, &frame[8..])
}

fn put_position(out: &mut BytesMut, position: LogPosition) {
    out.put_u64_le(position.term.0);
    out.put_u64_le(position.leader.0);
    out.put_u64_le(position.index.0);
}

fn put_vote(out: &mut BytesMut, vote: Vote) {
    out.put_u64_le(vote.term.0);
    put_option(out, vote.voted_for, |out, member| out.put_u64_le(member.0));
    out.put_u8(u8::from(vote.committed));
}

fn put_option<T>(out: &mut BytesMut, value: Option<T>, put: impl FnOnce(&mut BytesMut, T)) {
    out.put_u8(u8::from(value.is_some()));
    if let Some(value) = value {
        put(out, value);
    }
}

fn take_u64(rest: &mut &[u8]) -> Option<u64> {
    rest.try_get_u64_le().ok()
}

fn take_bool(rest: &mut &[u8]) -> Option<bool> {
    match rest.try_get_u8().ok()? {
        0 => Some(false),
        1 => Some(true),
        _ => None,
    }
}

fn take_position(rest: &mut &[u8]) -> Option<LogPosition> {
    Some(LogPosition {
        term: Term(take_u64(rest)?),
        leader: MemberId(take_u64(rest)?),
        index: LogIndex(take_u64(rest)?),
    })
}

fn take_vote(rest: &mut &[u8]) -> Option<Vote> {
    Some(Vote {
        term: Term(take_u64(rest)?),
        voted_for: take_option(rest, |rest| take_u64(rest).map(MemberId))?,
        committed: take_bool(rest)?,
    })
}

fn take_option<T>(rest: &mut &[u8], take: impl FnOnce(&mut &[u8]) -> Option<T>) -> Option<Option<T>> {
    if take_bool(rest)? { take(rest).map(Some) } else { Some(None) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_round_trip(body: Body<'_>) {
        let head = FrameHead { sequence: 9, watermark: 7, epoch: 3 };
        let mut out = BytesMut::new();
        put_frame(&mut out, 5, HEADER_BYTES, head, &body);
        assert_eq!(out.len(), body.frame_bytes());
        assert_eq!(parse_head(&out).expect("a frame").head, head);
        assert_eq!(super::body(&out, 5), Some(body));
        assert_eq!(super::body(&out, 6), None, "the generation differs");
        for at in 0..out.len() {
            let mut damaged = out.clone();
            damaged[at] ^= 0x10;
            let padding = at >= FRAME_BYTES + parse_head(&out).expect("a frame").body_bytes;
            assert_eq!(super::body(&damaged, 5).is_some(), padding, "byte {at}");
        }
    }

    #[test]
    fn frames_round_trip_and_corruption_is_detected() {
        let position = LogPosition { term: Term(4), leader: MemberId(2), index: LogIndex(77) };
        let vote = Vote { term: Term(4), voted_for: Some(MemberId(2)), committed: true };
        check_round_trip(Body::Entry { position, payload: b"payload" });
        check_round_trip(Body::Entry { position, payload: b"" });
        check_round_trip(Body::Vote(vote));
        check_round_trip(Body::Vote(Vote { voted_for: None, ..vote }));
        check_round_trip(Body::Committed(position));
        check_round_trip(Body::TruncateAfter(None));
        check_round_trip(Body::TruncateAfter(Some(LogIndex(3))));
        check_round_trip(Body::Purged(position));
        check_round_trip(Body::Watermark);
        check_round_trip(Body::Meta(Meta::default()));
        check_round_trip(Body::Meta(Meta {
            purged: Some(position),
            vote: Some(vote),
            committed: Some(position),
        }));
    }

    #[test]
    fn header_distinguishes_corruption_from_a_newer_format() {
        let header = Header { generation: 3, first_sequence: 100, length: 1 << 20 };
        let bytes = header.encode();
        assert_eq!(Header::decode(&bytes), Ok(header));
        let mut damaged = bytes.clone();
        damaged[17] ^= 1;
        assert_eq!(Header::decode(&damaged), Err(BadHeader::Damaged));
        let mut later = bytes.clone();
        later[8] = 2;
        let crc = crc32c::crc32c(&later[..40]);
        later[40..44].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(Header::decode(&later), Err(BadHeader::Format(2)));
    }

    /// A frame of the first format, which all later releases must be able to read.
    #[test]
    fn format_1_stays_readable() {
        let frame = "1b0000004d50272205000000000000000400000000000000010000000100000001000000000000\
                     00020000000000000003000000000000006162630000000000";
        let bytes = hex::decode(frame).expect("valid hex");
        let position = LogPosition { term: Term(1), leader: MemberId(2), index: LogIndex(3) };
        assert_eq!(body(&bytes, 1), Some(Body::Entry { position, payload: b"abc" }));
    }

    #[test]
    fn only_a_missing_sector_makes_a_frame_unfinished() {
        let position = LogPosition { term: Term(4), leader: MemberId(0), index: LogIndex(77) };
        let head = FrameHead { sequence: 9, watermark: 7, epoch: 3 };
        let payload = [&[1; 600][..], &[0; 1100], &[1; 600], &[0; 40]].concat();
        for offset in [0, 8, 256, 480, 488, 504] {
            let mut frame = BytesMut::new();
            put_frame(&mut frame, 5, offset as u64, head, &Body::Entry { position, payload: &payload });
            let written = [&vec![1; offset][..], &frame, &[0; 1 << 16]].concat();
            for at in offset..offset + FRAME_BYTES + POSITION_BYTES + payload.len() {
                let mut damaged = written.clone();
                damaged[at] ^= 1 << (at % 8);
                assert!(!is_unfinished(&damaged[offset..], offset as u64), "byte {at} from {offset}");
            }
            for sector in (0..offset + frame.len()).step_by(SECTOR_BYTES) {
                let mut torn = written.clone();
                torn[sector..sector + SECTOR_BYTES].fill(0);
                let torn = &torn[offset..];
                assert!(
                    body(torn, 5).is_some() || is_unfinished(torn, offset as u64),
                    "{sector} from {offset}"
                );
            }
        }
    }
}
