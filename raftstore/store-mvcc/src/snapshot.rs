//! Snapshots: frames of bytes, the same on every member with the same state and extra bytes.
//!
//! A frame is `length: u32, crc32c of the payload: u32, payload`, little-endian; the payload's first
//! byte is its kind. In order:
//!
//! | kind | holds |
//! |---|---|
//! | header | magic, format, applied index and term, revision, compacted revision, chain hash before it |
//! | base | the keys as they were just before the compacted revision |
//! | records | every revision from the compacted one on: its events, without what a replay tells |
//! | leases | the store leases |
//! | settings | the settings, in order of their names |
//! | origins | when the revisions were made, and by whom; not there where nothing is known of that |
//! | extra | the caller's bytes |
//! | trailer | chain hash, hash of the live keys, hash of the leases, SHA-256 of all frames before |
//!
//! A restore starts from the base, replays the records through the code that apply runs, and compares
//! the hashes it arrives at: so a snapshot that does not describe the state it was taken from is
//! refused, not believed.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use sha2::{Digest, Sha256};
use store_api::{EventKind, KeyRange, LogIndex, Revision, Setting, StoreLeaseId, Term};

use crate::archive::{Archive, Pin};
use crate::codec::{self, Take};
use crate::history::HistoryError;
use crate::hub::give_way;
use crate::mvcc::Mvcc;
use crate::old::{Change, Place, Record};
use crate::origin::{self, Made};
use crate::packed::Packed;
use crate::state::{Draft, State, StoreLease};
use crate::view::View;

const MAGIC: &[u8] = b"xebec snapshot";
/// Has origins.
const FORMAT: u32 = 3;
/// Has none: written as long as there are none, for members of an earlier version.
const FORMAT_WITHOUT_ORIGINS: u32 = 2;
/// About how many bytes the making of a revision takes.
const ORIGIN_BYTES: usize = 48;
/// The values of so many frames are fetched together. History has them by when they ended, in another order than
/// frames: fetched for one frame, nearly each value would cost a block.
const FRAMES_AHEAD: usize = 128;
const FRAME_HEAD_BYTES: usize = 8;
/// More than any frame can be: a length beyond it is damage, and is not waited for.
const FRAME_BYTES_MAX: usize = 1 << 30;

const HEADER: u8 = 1;
const BASE: u8 = 2;
const RECORDS: u8 = 3;
const LEASES: u8 = 4;
const SETTINGS: u8 = 5;
const EXTRA: u8 = 6;
const TRAILER: u8 = 7;
/// Between the settings and the extra bytes.
const ORIGINS: u8 = 8;

/// The kinds in the order in which they come.
const ORDER: [u8; 8] = [HEADER, BASE, RECORDS, LEASES, SETTINGS, ORIGINS, EXTRA, TRAILER];

/// Why a snapshot was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// Written by a version this one does not read.
    #[error("the snapshot has format {0}, which this version does not read")]
    Unsupported(u32),
    /// Damaged.
    #[error("the snapshot is damaged in the frame at byte {at}: {what}")]
    Corrupt {
        /// The offset of the frame.
        at: u64,
        /// What is wrong.
        what: String,
    },
    /// The end is missing.
    #[error("the snapshot ends early, after {0} bytes")]
    Incomplete(u64),
}

/// The frames of a snapshot, in order, one at a time, so that a caller writes them at its own pace
/// while the store goes on. What it still needs is not forgotten meanwhile.
#[derive(Debug)]
pub struct SnapshotWriter {
    _pin: Pin,
    view: View,
    extra: Bytes,
    frame_bytes: usize,
    digest: Sha256,
    stage: Stage,
    /// The values that the next frames have, in their order.
    ahead: VecDeque<Packed>,
}

#[derive(Debug)]
enum Stage {
    Header,
    /// From this key on.
    Base(Bytes),
    /// From this revision on.
    Records(Revision),
    Leases,
    Settings,
    /// From this revision on.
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

    /// The last entry that the snapshot covers.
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
        let format = if self.has_origins() { FORMAT } else { FORMAT_WITHOUT_ORIGINS };
        codec::put_u64(&mut out, u64::from(format));
        let (LogIndex(index), Term(term)) = state.applied;
        let numbers = [index, term, state.revision.0, state.compacted.0, state.chain_before_compacted];
        for number in numbers {
            codec::put_u64(&mut out, number);
        }
        out
    }

    /// A frame of the base from `from` on, and the key after it.
    async fn base(&mut self, from: Bytes) -> Result<(Vec<u8>, Option<Bytes>), HistoryError> {
        let mut out = vec![BASE];
        let (places, next) = self.base_places(from.clone());
        if self.ahead.is_empty() {
            self.fetch_ahead(from, Self::base_places).await?;
        }
        for kv in self.ahead.drain(..places.len()) {
            codec::put_key_value(&mut out, &kv.fields());
        }
        Ok((out, next))
    }

    /// Fetches the values of the frames from `from` on. `frame` says where those of one are, and where the next begins.
    async fn fetch_ahead<At>(
        &mut self,
        mut from: At,
        frame: impl Fn(&Self, At) -> (Vec<Place>, Option<At>),
    ) -> Result<(), HistoryError> {
        let mut places = Vec::new();
        for _ in 0..FRAMES_AHEAD {
            let (more, next) = frame(self, from);
            places.extend(more);
            let Some(next) = next else { break };
            from = next;
            give_way().await;
        }
        self.ahead = self.view.archive().fetch(&places).await?.into();
        Ok(())
    }

    fn base_places(&self, from: Bytes) -> (Vec<Place>, Option<Bytes>) {
        let state = self.view.state();
        let (mut places, mut bytes) = (Vec::new(), 0);
        let Some(at) = base_revision(state.compacted) else { return (places, None) };
        for value in state.values_at(&KeyRange { start: from, end: None }, at) {
            if bytes >= self.frame_bytes as u64 {
                return (places, Some(Bytes::copy_from_slice(value.key())));
            }
            bytes += value.bytes();
            places.push(value.place());
        }
        (places, None)
    }

    /// A frame of the revisions from `from` on, and the revision after it.
    async fn records(&mut self, from: Revision) -> Result<(Vec<u8>, Option<Revision>), HistoryError> {
        let mut out = vec![RECORDS];
        let (records, next) = self.some_records(from);
        if self.ahead.is_empty() && !self.record_places(from).0.is_empty() {
            self.fetch_ahead(from, Self::record_places).await?;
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
                let kv = self.ahead.pop_front().expect("invariant: a value for each place");
                let kv = kv.fields();
                out.push(0);
                codec::put_bytes(&mut out, kv.key);
                codec::put_bytes(&mut out, kv.value);
                codec::put_u64(&mut out, kv.lease.0);
            }
        }
        Ok((out, next))
    }

    fn record_places(&self, from: Revision) -> (Vec<Place>, Option<Revision>) {
        let (records, next) = self.some_records(from);
        let changes = records.iter().flat_map(|(_, record)| record.changes.iter());
        (changes.filter_map(Change::put).collect(), next)
    }

    fn some_records(&self, from: Revision) -> (Vec<(Revision, Record)>, Option<Revision>) {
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
        self.view.records_in(..).any(|(_, record)| record.made.is_known())
    }

    /// A frame of what is known of the making of revisions from `from` on, and the revision after it.
    fn origins(&self, from: Revision) -> (Vec<u8>, Option<Revision>) {
        let known = self.view.records_in(from..).filter(|(_, record)| record.made.is_known());
        let mut known = known.map(|(revision, record)| (revision.0, &record.made));
        let some: Vec<(u64, &Made)> = known.by_ref().take(self.frame_bytes.div_ceil(ORIGIN_BYTES)).collect();
        let next = known.next().map(|(revision, _)| Revision(revision));
        ([&[ORIGINS], &origin::encode(&some)[..]].concat(), next)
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
}

impl SnapshotWriter {
    /// The next frame; `None` after the last. Waits where old values lie on a disk.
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

/// The revision whose keys are the base: the one before the compacted revision, so that the events
/// of the compacted revision are replayed and have their `prev`. `None`: the base is empty.
pub(crate) fn base_revision(compacted: Revision) -> Option<Revision> {
    compacted.0.checked_sub(1).filter(|revision| *revision >= Revision::EMPTY.0).map(Revision)
}

/// Builds a state machine from the bytes of a snapshot, however they are cut.
#[derive(Debug)]
pub struct SnapshotReader {
    /// Bytes of a frame that is not complete.
    pending: BytesMut,
    /// Where `pending` begins.
    at: u64,
    digest: Sha256,
    /// The kind of the last frame.
    last: u8,
    state: State,
    archive: Arc<Archive>,
    /// What the header promises.
    revision: Revision,
    extra: BytesMut,
}

impl Default for SnapshotReader {
    fn default() -> SnapshotReader {
        SnapshotReader::new()
    }
}

impl SnapshotReader {
    /// Before the first byte.
    pub fn new() -> SnapshotReader {
        SnapshotReader::with_archive(Arc::new(Archive::in_memory()))
    }

    /// Before the first byte, for a state whose old values are found through `archive`: show it
    /// [`SnapshotReader::view`] now and then, so that they leave memory while the rest is read.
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

    /// Takes the next bytes. After an error the reader is of no more use.
    pub fn push(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        self.pending.extend_from_slice(bytes);
        while let Some(head) = self.pending.first_chunk::<FRAME_HEAD_BYTES>() {
            let [l0, l1, l2, l3, c0, c1, c2, c3] = *head;
            let len = u32::from_le_bytes([l0, l1, l2, l3]) as usize;
            if len == 0 || len > FRAME_BYTES_MAX {
                return Err(self.corrupt("the length is impossible"));
            }
            if self.pending.len() < FRAME_HEAD_BYTES + len {
                return Ok(());
            }
            let frame = self.pending.split_to(FRAME_HEAD_BYTES + len).freeze();
            let payload = frame.slice(FRAME_HEAD_BYTES..);
            if crc32c::crc32c(&payload) != u32::from_le_bytes([c0, c1, c2, c3]) {
                return Err(self.corrupt("the checksum is wrong"));
            }
            self.take(payload)?;
            self.digest.update(&frame);
            self.at += frame.len() as u64;
        }
        Ok(())
    }

    /// Returns the state machine with the caller's extra bytes, if the snapshot came whole.
    pub fn finish(self) -> Result<(Mvcc, Bytes), SnapshotError> {
        if self.last != TRAILER || self.pending.has_remaining() {
            return Err(SnapshotError::Incomplete(self.at + self.pending.len() as u64));
        }
        Ok((Mvcc::from_state(self.state, self.archive), self.extra.freeze()))
    }

    /// The state as far as it was read.
    pub fn view(&self) -> View {
        View::new(&self.state, &self.archive)
    }

    fn corrupt(&self, what: &str) -> SnapshotError {
        SnapshotError::Corrupt { at: self.at, what: what.into() }
    }

    fn take(&mut self, payload: Bytes) -> Result<(), SnapshotError> {
        let kind = payload[0];
        let rest = &payload[1..];
        // Each kind may follow itself (if it comes in pieces) or the kind before it.
        let place = |kind: u8| ORDER.iter().position(|known| *known == kind);
        let follows = |before: u8| place(kind) == place(before).map_or(Some(0), |before| Some(before + 1));
        let in_order = matches!(kind, BASE | RECORDS | ORIGINS | EXTRA) && kind == self.last
            || follows(self.last)
            || kind == EXTRA && self.last == SETTINGS;
        if !in_order {
            return Err(self.corrupt("the frame is out of order"));
        }
        self.last = kind;
        let short = || "the frame is too short".to_owned();
        let done = match kind {
            HEADER => return self.take_header(Take(rest)),
            BASE => self.take_base(Take(rest)).ok_or_else(short),
            RECORDS => self.take_records(Take(rest)),
            LEASES => self.take_leases(Take(rest)),
            SETTINGS => self.take_settings(Take(rest)).ok_or_else(short),
            ORIGINS => self.take_origins(Take(rest)),
            EXTRA => {
                self.extra.extend_from_slice(rest);
                Ok(())
            }
            _ => self.take_trailer(Take(rest)),
        };
        done.map_err(|what| SnapshotError::Corrupt { at: self.at, what })
    }

    fn take_header(&mut self, mut take: Take<'_>) -> Result<(), SnapshotError> {
        if take.bytes() != Some(MAGIC) {
            return Err(self.corrupt("it is not a snapshot"));
        }
        let format = take.u64().and_then(|format| u32::try_from(format).ok()).unwrap_or(u32::MAX);
        if ![FORMAT, FORMAT_WITHOUT_ORIGINS].contains(&format) {
            return Err(SnapshotError::Unsupported(format));
        }
        let mut number = || take.u64();
        let numbers = (|| Some([number()?, number()?, number()?, number()?, number()?]))();
        let [index, term, revision, compacted, chain] =
            numbers.ok_or_else(|| self.corrupt("the header is too short"))?;
        self.revision = Revision(revision);
        self.state.applied = (LogIndex(index), Term(term));
        self.state.compacted = Revision(compacted);
        self.state.chain_before_compacted = chain;
        self.state.chain_hash = chain;
        self.state.revision = base_revision(self.state.compacted).unwrap_or(Revision::EMPTY);
        Ok(())
    }

    fn take_base(&mut self, mut take: Take<'_>) -> Option<()> {
        while !take.is_empty() {
            self.state.insert_base(&take.key_value()?);
        }
        Some(())
    }

    fn take_records(&mut self, mut take: Take<'_>) -> Result<(), String> {
        while !take.is_empty() {
            let short = "the record is too short";
            let revision = take.u64().ok_or(short)?;
            if Revision(revision) != self.state.revision.next() {
                return Err(format!("revision {revision} does not follow {}", self.state.revision));
            }
            let mut draft = Draft::default();
            for _ in 0..take.u64().ok_or(short)? {
                let deleted = take.byte().ok_or(short)? != 0;
                let key = take.bytes().ok_or(short)?;
                if deleted {
                    if self.state.get(key).is_none() {
                        return Err(format!("revision {revision} deletes a key that is not there"));
                    }
                    self.state.delete(key, &mut draft);
                } else {
                    let value = take.bytes().ok_or(short)?;
                    let lease = StoreLeaseId(take.u64().ok_or(short)?);
                    self.state.put(key, value, lease, &mut draft);
                }
            }
            if self.state.commit(draft).is_none() {
                if Revision(revision) != self.state.compacted {
                    return Err(format!("revision {revision} changes nothing"));
                }
                self.state.pass();
            }
        }
        Ok(())
    }

    fn take_leases(&mut self, mut take: Take<'_>) -> Result<(), String> {
        while !take.is_empty() {
            let (id, ttl_seconds) = (take.u64().zip(take.u64())).ok_or("the store lease is too short")?;
            self.state.grant(StoreLease { id: StoreLeaseId(id), ttl_seconds });
        }
        // Attached here and not in the replay: a lease of an old value may be long gone.
        let read = self.state.clone();
        for kv in read.live_in(&KeyRange::all()).map(Packed::fields) {
            if kv.lease != StoreLeaseId(0) && !self.state.leases.contains_key(&kv.lease) {
                return Err(format!(
                    "a key is attached to the store lease {}, which does not exist",
                    kv.lease
                ));
            }
            self.state.attach(kv.key, kv.lease);
        }
        Ok(())
    }

    fn take_settings(&mut self, mut take: Take<'_>) -> Option<()> {
        while !take.is_empty() {
            let name = std::str::from_utf8(take.bytes()?).ok()?;
            let (version, value) = (take.u64()?, take.bytes()?);
            self.state.set(name, Setting { version, value: Bytes::copy_from_slice(value) });
        }
        Some(())
    }

    fn take_origins(&mut self, take: Take<'_>) -> Result<(), String> {
        for (revision, made) in origin::decode(take).ok_or("the origins are malformed")? {
            let record = self.state.records.get_mut(Revision(revision));
            record.ok_or_else(|| format!("there is no revision {revision} to tell of"))?.made = made;
        }
        Ok(())
    }

    fn take_trailer(&mut self, mut take: Take<'_>) -> Result<(), String> {
        let mut number = || take.u64().ok_or("the trailer is too short");
        let State { chain_hash, live_hash, lease_hash, settings_hash, revision, .. } = self.state;
        if [number()?, number()?, number()?, number()?] != [chain_hash, live_hash, lease_hash, settings_hash]
            || revision != self.revision
        {
            return Err("the state built from it has other hashes than the one it was taken from".into());
        }
        if take.bytes() != Some(self.digest.clone().finalize().as_slice()) {
            return Err("the digest is wrong".into());
        }
        Ok(())
    }
}
