//! The native snapshot format. Members with the same state and extra bytes produce identical snapshots.
//!
//! A snapshot is a sequence of frames, each `length: u32, crc32c of the payload: u32, payload`,
//! little-endian. The first byte of the payload is the frame's kind. The kinds appear in this order:
//!
//! | kind | contents |
//! |---|---|
//! | header | magic, format, applied index and term, revision, compacted revision, chain hash before it |
//! | base | the keys as of just before the compacted revision |
//! | records | the events of each revision from the compacted one on, minus the fields that replay derives |
//! | leases | the store leases |
//! | settings | the settings, sorted by name |
//! | origins | the timestamps and authors of the revisions; omitted if none are known |
//! | extra | the caller's bytes |
//! | trailer | chain hash, hashes of the live keys, leases and settings, SHA-256 of all earlier frames |
//!
//! A restore starts from the base, replays the records through the same code as apply, and compares the
//! resulting hashes with the trailer. A snapshot that does not reproduce its source state is rejected.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use sha2::{Digest, Sha256};
use store_api::{EventKind, KeyRange, LogIndex, Revision, Setting, StoreLeaseId, Term};

use crate::archive::{Archive, Pin};
use crate::codec::{self, Decoder};
use crate::history::HistoryError;
use crate::lease::StoreLease;
use crate::packed::Packed;
use crate::provenance::{self, Provenance};
use crate::revisions::{Change, Record, ValueRef};
use crate::state::{Draft, State, base_revision};
use crate::state_machine::Mvcc;
use crate::view::View;
use crate::yield_now::yield_now;

const MAGIC: &[u8] = b"xebec snapshot";
/// The format that is written.
const FORMAT: u32 = 3;
/// Approximate encoded size of one revision's provenance.
const ORIGIN_BYTES: usize = 48;
/// Number of frames whose values are fetched together. History is ordered by superseding revision, not in
/// frame order, so fetching per frame would read a block for almost every value.
const FRAMES_AHEAD: usize = 128;
/// Limits the size of the values in those frames, because a frame is at least as large as one value.
const BYTES_AHEAD: u64 = 8 << 20;
const FRAME_HEAD_BYTES: usize = 8;
/// Maximum frame length. A larger one is treated as corruption instead of being buffered.
const FRAME_BYTES_MAX: usize = 1 << 30;

const HEADER: u8 = 1;
const BASE: u8 = 2;
const RECORDS: u8 = 3;
const LEASES: u8 = 4;
const SETTINGS: u8 = 5;
const EXTRA: u8 = 6;
const TRAILER: u8 = 7;
/// Appears between the settings and the extra bytes.
const ORIGINS: u8 = 8;

/// The frame kinds in file order.
const ORDER: [u8; 8] = [HEADER, BASE, RECORDS, LEASES, SETTINGS, ORIGINS, EXTRA, TRAILER];

/// The reason a snapshot was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// The snapshot's format version is not supported.
    #[error("unsupported snapshot format {0}")]
    Unsupported(u32),
    /// The snapshot has a format that is no longer read.
    #[error(
        "the snapshot was written by Xebec 0.2.0 or earlier, whose format is no longer supported; restore it with \
         that release and export the data"
    )]
    Obsolete,
    /// The snapshot is corrupt.
    #[error("snapshot is corrupt in the frame at offset {at}: {what}")]
    Corrupt {
        /// The offset of the frame.
        at: u64,
        /// What is wrong with it.
        what: Corruption,
    },
    /// The snapshot is truncated.
    #[error("snapshot is truncated after {0} bytes")]
    Incomplete(u64),
}

/// What is wrong with a frame of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Corruption {
    /// The length is zero or above the limit.
    #[error("invalid frame length")]
    Length,
    /// The CRC of the frame, or the digest of all frames, is wrong.
    #[error("checksum mismatch")]
    Checksum,
    /// The frame cannot follow the previous one.
    #[error("frame is out of order")]
    Order,
    /// The header lacks the magic bytes.
    #[error("not a snapshot: invalid magic")]
    Magic,
    /// The payload cannot be decoded.
    #[error("frame is truncated or malformed")]
    Malformed,
    /// A revision is out of sequence, has no changes, or deletes a missing key.
    #[error("revision {0} does not follow from the previous ones")]
    Revision(Revision),
    /// A key refers to a store lease that the snapshot lacks.
    #[error("a key is attached to the unknown store lease {0}")]
    UnknownLease(StoreLeaseId),
    /// An origin refers to a revision that the snapshot lacks.
    #[error("origin refers to the unknown revision {0}")]
    UnknownRevision(Revision),
    /// The replay did not reproduce the source state.
    #[error("hashes of the restored state do not match the trailer")]
    StateHash,
}

/// Produces a snapshot one frame at a time, so that the caller can write it at its own pace while the store
/// keeps running. The history that it needs is pinned until it is dropped.
#[derive(Debug)]
pub struct SnapshotWriter {
    _pin: Pin,
    view: View,
    extra: Bytes,
    frame_bytes: usize,
    digest: Sha256,
    stage: Stage,
    /// Prefetched values for the next frames, in order.
    ahead: VecDeque<Packed>,
}

#[derive(Debug)]
enum Stage {
    Header,
    /// Continues at this key.
    Base(Bytes),
    /// Continues at this revision.
    Records(Revision),
    Leases,
    Settings,
    /// Continues at this revision.
    Origins(Revision),
    Extra,
    Trailer,
    Done,
}

impl SnapshotWriter {
    pub(crate) fn new(view: View, extra: Bytes, frame_bytes: usize) -> SnapshotWriter {
        let _pin = view.archive().pin(&view);
        SnapshotWriter {
            _pin,
            view,
            extra,
            frame_bytes,
            digest: Sha256::new(),
            stage: Stage::Header,
            ahead: VecDeque::new(),
        }
    }

    /// Returns the index and term of the last entry that the snapshot covers.
    pub fn applied(&self) -> (LogIndex, Term) {
        self.view.applied()
    }

    fn frame(&mut self, payload: &[u8]) -> Bytes {
        let mut frame = Vec::with_capacity(FRAME_HEAD_BYTES + payload.len());
        let len = u32::try_from(payload.len()).expect("invariant: a frame is smaller than 1 GiB");
        frame.extend_from_slice(&len.to_le_bytes());
        frame.extend_from_slice(&crc32c::crc32c(payload).to_le_bytes());
        frame.extend_from_slice(payload);
        self.digest.update(&frame);
        Bytes::from(frame)
    }

    fn header(&self) -> Vec<u8> {
        let state = self.view.state();
        let mut out = vec![HEADER];
        codec::put_bytes(&mut out, MAGIC);
        codec::put_u64(&mut out, u64::from(FORMAT));
        let (LogIndex(index), Term(term)) = state.applied;
        let numbers = [index, term, state.revision.0, state.compacted.0, state.chain_before_compacted];
        for number in numbers {
            codec::put_u64(&mut out, number);
        }
        out
    }

    /// Encodes the base frame that starts at `from`, and returns the key at which the next one starts.
    async fn base(&mut self, from: Bytes) -> Result<(Vec<u8>, Option<Bytes>), HistoryError> {
        let mut out = vec![BASE];
        let (refs, next) = self.base_refs(from.clone());
        if self.ahead.is_empty() {
            self.fetch_ahead(from, Self::base_refs).await?;
        }
        for kv in self.ahead.drain(..refs.len()) {
            codec::put_key_value(&mut out, &kv.fields());
        }
        Ok((out, next))
    }

    /// Prefetches the values of the frames that start at `from`. `frame` returns the values of one frame and
    /// the start of the next.
    async fn fetch_ahead<At>(
        &mut self,
        mut from: At,
        frame: impl Fn(&Self, At) -> (Vec<ValueRef>, Option<At>),
    ) -> Result<(), HistoryError> {
        let (mut refs, mut bytes) = (Vec::new(), 0);
        for _ in 0..FRAMES_AHEAD {
            if bytes >= BYTES_AHEAD {
                break;
            }
            let (more, next) = frame(self, from);
            bytes += more.iter().map(ValueRef::bytes).sum::<u64>();
            refs.extend(more);
            let Some(next) = next else { break };
            from = next;
            yield_now().await;
        }
        self.ahead = self.view.archive().fetch(&refs).await?.into();
        Ok(())
    }

    fn base_refs(&self, from: Bytes) -> (Vec<ValueRef>, Option<Bytes>) {
        let state = self.view.state();
        let (mut refs, mut bytes) = (Vec::new(), 0);
        let Some(at) = base_revision(state.compacted) else { return (refs, None) };
        for value in state.values_at(&KeyRange { start: from, end: None }, at) {
            if bytes >= self.frame_bytes as u64 {
                return (refs, Some(Bytes::copy_from_slice(value.key())));
            }
            bytes += value.bytes();
            refs.push(value.value_ref());
        }
        (refs, None)
    }

    /// Encodes the records frame that starts at `from`, and returns the revision at which the next one
    /// starts.
    async fn records(&mut self, from: Revision) -> Result<(Vec<u8>, Option<Revision>), HistoryError> {
        let mut out = vec![RECORDS];
        let (records, next) = self.records_for_frame(from);
        if self.ahead.is_empty() && !self.record_refs(from).0.is_empty() {
            self.fetch_ahead(from, Self::record_refs).await?;
        }
        for (revision, record) in &records {
            codec::put_u64(&mut out, revision.0);
            codec::put_u64(&mut out, record.changes.len() as u64);
            for change in record.changes.iter() {
                if change.kind() == EventKind::Delete {
                    out.push(1);
                    codec::put_bytes(&mut out, change.key());
                    continue;
                }
                let kv = self.ahead.pop_front().expect("invariant: one value was fetched per put");
                let kv = kv.fields();
                out.push(0);
                codec::put_bytes(&mut out, kv.key);
                codec::put_bytes(&mut out, kv.value);
                codec::put_u64(&mut out, kv.lease.0);
            }
        }
        Ok((out, next))
    }

    fn record_refs(&self, from: Revision) -> (Vec<ValueRef>, Option<Revision>) {
        let (records, next) = self.records_for_frame(from);
        let changes = records.iter().flat_map(|(_, record)| record.changes.iter());
        (changes.filter_map(Change::put).collect(), next)
    }

    fn records_for_frame(&self, from: Revision) -> (Vec<(Revision, Record)>, Option<Revision>) {
        let (mut records, mut bytes) = (Vec::new(), 0);
        for (revision, record) in self.view.records_in(from..) {
            if bytes >= self.frame_bytes as u64 {
                return (records, Some(revision));
            }
            bytes += 16 + record.changes.iter().map(Change::bytes).sum::<u64>();
            records.push((revision, record.clone()));
        }
        (records, None)
    }

    fn leases(&self) -> Vec<u8> {
        let mut out = vec![LEASES];
        for StoreLease { id: StoreLeaseId(id), ttl_seconds } in self.view.leases() {
            codec::put_u64(&mut out, id);
            codec::put_u64(&mut out, ttl_seconds);
        }
        out
    }

    fn settings(&self) -> Vec<u8> {
        let mut out = vec![SETTINGS];
        for (name, setting) in &self.view.state().settings {
            codec::put_bytes(&mut out, name.as_bytes());
            codec::put_u64(&mut out, setting.version);
            codec::put_bytes(&mut out, &setting.value);
        }
        out
    }

    fn has_origins(&self) -> bool {
        self.view.records_in(..).any(|(_, record)| record.provenance.is_known())
    }

    /// Encodes the origins frame that starts at `from`, and returns the revision at which the next one
    /// starts.
    fn origins(&self, from: Revision) -> (Vec<u8>, Option<Revision>) {
        let known = self.view.records_in(from..).filter(|(_, record)| record.provenance.is_known());
        let mut known = known.map(|(revision, record)| (revision.0, &record.provenance));
        let some: Vec<(u64, &Provenance)> =
            known.by_ref().take(self.frame_bytes.div_ceil(ORIGIN_BYTES)).collect();
        let next = known.next().map(|(revision, _)| Revision(revision));
        ([&[ORIGINS], &provenance::encode(&some)[..]].concat(), next)
    }

    fn trailer(&self) -> Vec<u8> {
        let state = self.view.state();
        let mut out = vec![TRAILER];
        for number in [state.chain_hash, state.live_hash, state.lease_hash, state.settings_hash] {
            codec::put_u64(&mut out, number);
        }
        codec::put_bytes(&mut out, &self.digest.clone().finalize());
        out
    }

    /// Returns the next frame, or `None` after the last. May wait for old values to be read from disk.
    pub async fn next(&mut self) -> Result<Option<Bytes>, HistoryError> {
        let payload;
        (payload, self.stage) = match std::mem::replace(&mut self.stage, Stage::Done) {
            Stage::Header => (self.header(), Stage::Base(Bytes::new())),
            Stage::Base(from) => match self.base(from).await? {
                (payload, Some(next)) => (payload, Stage::Base(next)),
                (payload, None) => (payload, Stage::Records(Revision(0))),
            },
            Stage::Records(from) => match self.records(from).await? {
                (payload, Some(next)) => (payload, Stage::Records(next)),
                (payload, None) => (payload, Stage::Leases),
            },
            Stage::Leases => (self.leases(), Stage::Settings),
            Stage::Settings if self.has_origins() => (self.settings(), Stage::Origins(Revision(0))),
            Stage::Settings => (self.settings(), Stage::Extra),
            Stage::Origins(from) => match self.origins(from) {
                (payload, Some(next)) => (payload, Stage::Origins(next)),
                (payload, None) => (payload, Stage::Extra),
            },
            Stage::Extra => {
                let rest = self.extra.split_off(self.frame_bytes.max(1).min(self.extra.len()));
                let piece = std::mem::replace(&mut self.extra, rest);
                let stage = if self.extra.is_empty() { Stage::Trailer } else { Stage::Extra };
                ([&[EXTRA], &piece[..]].concat(), stage)
            }
            Stage::Trailer => (self.trailer(), Stage::Done),
            Stage::Done => return Ok(None),
        };
        Ok(Some(self.frame(&payload)))
    }
}

impl View {
    /// Starts a snapshot of this state. `extra` is returned to the caller on restore, and carries its
    /// deduplication window and membership. Each frame holds about `frame_bytes` of payload, or more if a
    /// single value is larger.
    pub fn snapshot(&self, extra: Bytes, frame_bytes: usize) -> SnapshotWriter {
        SnapshotWriter::new(self.clone(), extra, frame_bytes)
    }
}

/// Rebuilds a state machine from snapshot bytes, which may arrive in chunks of any size.
#[derive(Debug)]
pub struct SnapshotReader {
    /// The bytes of an incomplete frame.
    pending: BytesMut,
    /// The offset of `pending` in the snapshot.
    at: u64,
    digest: Sha256,
    /// The kind of the previous frame.
    last: u8,
    state: State,
    archive: Arc<Archive>,
    /// The revision declared in the header.
    revision: Revision,
    extra: BytesMut,
}

impl Default for SnapshotReader {
    fn default() -> SnapshotReader {
        SnapshotReader::new()
    }
}

impl SnapshotReader {
    /// Creates a reader that keeps all history in memory.
    pub fn new() -> SnapshotReader {
        SnapshotReader::with_archive(Arc::new(Archive::in_memory()))
    }

    /// Creates a reader whose state uses `archive`. Periodically pass [`SnapshotReader::view`] to the
    /// archive, so that old values are evicted while the rest is read.
    pub fn with_archive(archive: Arc<Archive>) -> SnapshotReader {
        SnapshotReader {
            archive,
            pending: BytesMut::new(),
            at: 0,
            digest: Sha256::new(),
            last: 0,
            state: State::new(),
            revision: Revision::EMPTY,
            extra: BytesMut::new(),
        }
    }

    /// Consumes the next chunk. After an error the reader must be discarded.
    pub fn push(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        self.pending.extend_from_slice(bytes);
        while let Some(head) = self.pending.first_chunk::<FRAME_HEAD_BYTES>() {
            let [l0, l1, l2, l3, c0, c1, c2, c3] = *head;
            let len = u32::from_le_bytes([l0, l1, l2, l3]) as usize;
            if len == 0 || len > FRAME_BYTES_MAX {
                return Err(self.corrupt(Corruption::Length));
            }
            if self.pending.len() < FRAME_HEAD_BYTES + len {
                return Ok(());
            }
            let frame = self.pending.split_to(FRAME_HEAD_BYTES + len).freeze();
            let payload = frame.slice(FRAME_HEAD_BYTES..);
            if crc32c::crc32c(&payload) != u32::from_le_bytes([c0, c1, c2, c3]) {
                return Err(self.corrupt(Corruption::Checksum));
            }
            self.take(payload)?;
            self.digest.update(&frame);
            self.at += frame.len() as u64;
        }
        Ok(())
    }

    /// Returns the state machine and the caller's extra bytes. Fails if the snapshot is incomplete.
    pub fn finish(self) -> Result<(Mvcc, Bytes), SnapshotError> {
        if self.last != TRAILER || self.pending.has_remaining() {
            return Err(SnapshotError::Incomplete(self.at + self.pending.len() as u64));
        }
        Ok((Mvcc::from_state(self.state, self.archive), self.extra.freeze()))
    }

    /// Returns a view of the state restored so far.
    pub fn view(&self) -> View {
        View::new(&self.state, &self.archive)
    }

    fn corrupt(&self, what: Corruption) -> SnapshotError {
        SnapshotError::Corrupt { at: self.at, what }
    }

    fn take(&mut self, payload: Bytes) -> Result<(), SnapshotError> {
        let kind = payload[0];
        let rest = &payload[1..];
        // A frame follows the previous kind, or its own kind if that may span several frames.
        let place = |kind: u8| ORDER.iter().position(|known| *known == kind);
        let follows = |before: u8| place(kind) == place(before).map_or(Some(0), |before| Some(before + 1));
        let in_order = matches!(kind, BASE | RECORDS | ORIGINS | EXTRA) && kind == self.last
            || follows(self.last)
            || kind == EXTRA && self.last == SETTINGS;
        if !in_order {
            return Err(self.corrupt(Corruption::Order));
        }
        self.last = kind;
        let done = match kind {
            HEADER => return self.take_header(Decoder(rest)),
            BASE => self.take_base(Decoder(rest)).ok_or(Corruption::Malformed),
            RECORDS => self.take_records(Decoder(rest)),
            LEASES => self.take_leases(Decoder(rest)),
            SETTINGS => self.take_settings(Decoder(rest)).ok_or(Corruption::Malformed),
            ORIGINS => self.take_origins(Decoder(rest)),
            EXTRA => {
                self.extra.extend_from_slice(rest);
                Ok(())
            }
            _ => self.take_trailer(Decoder(rest)),
        };
        done.map_err(|what| self.corrupt(what))
    }

    fn take_header(&mut self, mut decoder: Decoder<'_>) -> Result<(), SnapshotError> {
        if decoder.bytes() != Some(MAGIC) {
            return Err(self.corrupt(Corruption::Magic));
        }
        let format = decoder.u64().and_then(|format| u32::try_from(format).ok()).unwrap_or(u32::MAX);
        if format < FORMAT {
            return Err(SnapshotError::Obsolete);
        }
        if format > FORMAT {
            return Err(SnapshotError::Unsupported(format));
        }
        let numbers = [decoder.u64(), decoder.u64(), decoder.counter(), decoder.counter(), decoder.u64()];
        let [Some(index), Some(term), Some(revision), Some(compacted), Some(chain)] = numbers else {
            return Err(self.corrupt(Corruption::Malformed));
        };
        self.revision = Revision(revision);
        self.state.applied = (LogIndex(index), Term(term));
        self.state.compacted = Revision(compacted);
        self.state.chain_before_compacted = chain;
        self.state.chain_hash = chain;
        self.state.revision = base_revision(self.state.compacted).unwrap_or(Revision::EMPTY);
        Ok(())
    }

    fn take_base(&mut self, mut decoder: Decoder<'_>) -> Option<()> {
        while !decoder.is_empty() {
            self.state.insert_base(&decoder.key_value()?);
        }
        Some(())
    }

    fn take_records(&mut self, mut decoder: Decoder<'_>) -> Result<(), Corruption> {
        while !decoder.is_empty() {
            let short = Corruption::Malformed;
            let revision = decoder.u64().ok_or(short)?;
            if Revision(revision) != self.state.revision.next() {
                return Err(Corruption::Revision(Revision(revision)));
            }
            let mut draft = Draft::default();
            for _ in 0..decoder.u64().ok_or(short)? {
                let deleted = decoder.byte().ok_or(short)? != 0;
                let key = decoder.bytes().ok_or(short)?;
                if deleted {
                    if self.state.get(key).is_none() {
                        return Err(Corruption::Revision(Revision(revision)));
                    }
                    self.state.delete(key, &mut draft);
                } else {
                    let value = decoder.bytes().ok_or(short)?;
                    let lease = StoreLeaseId(decoder.u64().ok_or(short)?);
                    self.state.put(key, value, lease, &mut draft);
                }
            }
            if self.state.commit(draft).is_none() {
                if Revision(revision) != self.state.compacted {
                    return Err(Corruption::Revision(Revision(revision)));
                }
                self.state.commit_empty();
            }
        }
        Ok(())
    }

    fn take_leases(&mut self, mut decoder: Decoder<'_>) -> Result<(), Corruption> {
        while !decoder.is_empty() {
            let (id, ttl_seconds) = (decoder.u64().zip(decoder.u64())).ok_or(Corruption::Malformed)?;
            self.state.grant(StoreLease { id: StoreLeaseId(id), ttl_seconds });
        }
        // Attach keys now, not during replay, because an old value's lease may have been revoked since.
        let read = self.state.clone();
        for kv in read.live_in(&KeyRange::all()).map(Packed::fields) {
            if kv.lease != StoreLeaseId(0) && !self.state.leases.contains_key(&kv.lease) {
                return Err(Corruption::UnknownLease(kv.lease));
            }
            self.state.attach(kv.key, kv.lease);
        }
        Ok(())
    }

    fn take_settings(&mut self, mut decoder: Decoder<'_>) -> Option<()> {
        while !decoder.is_empty() {
            let name = std::str::from_utf8(decoder.bytes()?).ok()?;
            let (version, value) = (decoder.counter()?, decoder.bytes()?);
            self.state.set(name, Setting { version, value: Bytes::copy_from_slice(value) });
        }
        Some(())
    }

    fn take_origins(&mut self, decoder: Decoder<'_>) -> Result<(), Corruption> {
        for (revision, provenance) in provenance::decode(decoder).ok_or(Corruption::Malformed)? {
            let record = self.state.records.get_mut(Revision(revision));
            record.ok_or(Corruption::UnknownRevision(Revision(revision)))?.provenance = provenance;
        }
        Ok(())
    }

    fn take_trailer(&mut self, mut decoder: Decoder<'_>) -> Result<(), Corruption> {
        let mut number = || decoder.u64().ok_or(Corruption::Malformed);
        let State { chain_hash, live_hash, lease_hash, settings_hash, revision, .. } = self.state;
        if [number()?, number()?, number()?, number()?] != [chain_hash, live_hash, lease_hash, settings_hash]
            || revision != self.revision
        {
            return Err(Corruption::StateHash);
        }
        if decoder.bytes() != Some(self.digest.clone().finalize().as_slice()) {
            return Err(Corruption::Checksum);
        }
        Ok(())
    }
}
