//! Reading a consistent state.

use std::ops::{Bound, RangeBounds};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use store_api::metrics::OpCounts;
use store_api::{
    Event, Key, KeyRange, KeyValue, LogIndex, Range, RangeResult, ReadError, Revision, Setting, StoreLeaseId,
    Term,
};

use crate::archive::Archive;
use crate::history::HistoryError;
use crate::old::{Change, Place, Record};
use crate::packed::Packed;
use crate::snapshot::{SnapshotWriter, base_revision};
use crate::state::{RevisionRecord, State, StoreLease, Value};

/// How many revisions [`View::revisions`] returns at most.
const REVISIONS_AT_ONCE: usize = 256;

/// The state, where its writer and its readers find it.
#[derive(Debug)]
pub(crate) struct Newest {
    inner: Mutex<Inner>,
    /// Reads that no entry carried, and those of them that were several in one transaction.
    ranges: AtomicU64,
    txns: AtomicU64,
}

#[derive(Debug)]
struct Inner {
    state: State,
    /// What readers were given of it since it last changed. While nobody has a copy, the writer changes
    /// the state's maps in place; it copies only what a copy shares with it.
    given: Option<Arc<State>>,
}

impl Newest {
    pub(crate) fn new(state: State) -> Newest {
        let inner = Mutex::new(Inner { state, given: None });
        Newest { inner, ranges: AtomicU64::new(0), txns: AtomicU64::new(0) }
    }

    pub(crate) fn look<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        look(&self.lock().state)
    }

    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut inner = self.lock();
        inner.given = None;
        change(&mut inner.state)
    }

    pub(crate) fn view(&self, archive: &Arc<Archive>) -> View {
        let mut guard = self.lock();
        let Inner { state, given } = &mut *guard;
        let state = given.get_or_insert_with(|| Arc::new(state.clone()));
        View { state: Arc::clone(state), archive: Arc::clone(archive) }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // What is refused is refused before anything has changed; no statement of a change can panic.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Shows the newest state: every entry that was applied, at once. Cheap to clone, for any number of
/// threads.
///
/// A [`View`] stays as it is, at the price that the writer copies what it changes while the view lives; so
/// what is asked for with every request is answered here, without one.
#[derive(Clone, Debug)]
pub struct Reader {
    newest: Arc<Newest>,
    archive: Arc<Archive>,
}

impl Reader {
    pub(crate) fn new(newest: &Arc<Newest>, archive: &Arc<Archive>) -> Reader {
        Reader { newest: Arc::clone(newest), archive: Arc::clone(archive) }
    }

    /// The newest state.
    pub fn view(&self) -> View {
        self.newest.view(&self.archive)
    }

    /// The newest revision.
    pub fn revision(&self) -> Revision {
        self.newest.look(|state| state.revision)
    }

    /// The compacted revision; 0 if nothing was ever compacted.
    pub fn compacted(&self) -> Revision {
        self.newest.look(|state| state.compacted)
    }

    /// Bytes of keys and values kept; see [`View::stored_bytes`].
    pub fn stored_bytes(&self) -> u64 {
        self.newest.look(|state| state.stored_bytes)
    }

    /// A setting; version 0 if it was never set.
    pub fn setting(&self, name: &str) -> Setting {
        self.newest.look(|state| state.settings.get(name).cloned().unwrap_or_default())
    }

    /// What was done to keys here, so far.
    pub fn op_counts(&self) -> OpCounts {
        let Newest { ranges, txns, .. } = &*self.newest;
        let mut ops = self.newest.look(|state| state.ops);
        ops.ranges += ranges.load(Ordering::Relaxed);
        ops.txns += txns.load(Ordering::Relaxed);
        ops
    }

    /// Counts a transaction that only reads, so many ranges, of a view.
    pub fn record_read_txn(&self, ranges: usize) {
        self.newest.ranges.fetch_add(ranges as u64, Ordering::Relaxed);
        self.newest.txns.fetch_add(u64::from(ranges > 1), Ordering::Relaxed);
    }

    /// Reads a range from memory; see [`View::range`].
    pub fn range(&self, range: &Range) -> Result<RangeResult, ReadError> {
        self.newest.ranges.fetch_add(1, Ordering::Relaxed);
        // One key is found sooner than a view is made.
        if range.revision.is_none() && range.range.is_key() {
            return Ok(self.newest.look(|state| state.key_now(range)));
        }
        self.view().range(range)
    }
}

/// A state of the store that never changes.
#[derive(Clone, Debug)]
pub struct View {
    state: Arc<State>,
    archive: Arc<Archive>,
}

impl View {
    pub(crate) fn new(state: &State, archive: &Arc<Archive>) -> View {
        View { state: Arc::new(state.clone()), archive: Arc::clone(archive) }
    }

    pub(crate) fn state(&self) -> &State {
        &self.state
    }

    /// The last applied entry.
    pub fn applied(&self) -> (LogIndex, Term) {
        self.state.applied
    }

    /// The newest revision.
    pub fn revision(&self) -> Revision {
        self.state.revision
    }

    /// The compacted revision; 0 if nothing was ever compacted.
    pub fn compacted(&self) -> Revision {
        self.state.compacted
    }

    /// The hash of every revision ever made, in order.
    pub fn chain_hash(&self) -> u64 {
        self.state.chain_hash
    }

    /// One number over everything that must be equal on members that applied the same index:
    /// history, live keys, store leases, settings, the revision and the compacted revision.
    pub fn state_hash(&self) -> u64 {
        self.state.hash()
    }

    /// The number of live keys.
    pub fn key_count(&self) -> u64 {
        self.state.live_count
    }

    /// Bytes of keys and values kept: live ones and old revisions. What a quota looks at before
    /// proposing; not part of the replicated state, as members free compacted revisions at their own
    /// pace.
    pub fn stored_bytes(&self) -> u64 {
        self.state.stored_bytes
    }

    /// Compares live values with what they were made as, from a key on, about `bytes_max` of them. Says where to go
    /// on, if there are more. The error names a key whose value the machine's memory has changed.
    pub fn verify_live_values(&self, from: &[u8], bytes_max: u64) -> Result<Option<Key>, Key> {
        self.state.verify_live_values(from, bytes_max)
    }

    /// The live value of one key.
    pub fn get(&self, key: &[u8]) -> Option<Arc<KeyValue>> {
        self.state.get(key).map(Packed::unpack)
    }

    /// Reads a range from memory: now, or at an old revision. What has moved to history is refused with
    /// `Unavailable`: see [`View::read`].
    pub fn range(&self, range: &Range) -> Result<RangeResult, ReadError> {
        let Some(revision) = self.old_revision(range)? else { return Ok(self.state.range_now(range)) };
        let (result, places) = self.state.range_old(range, revision);
        let kvs: Option<Vec<_>> = places.iter().map(|place| Some(place.here()?.unpack())).collect();
        let kvs = kvs.ok_or_else(|| ReadError::Unavailable(format!("revision {revision} is on disk")))?;
        Ok(RangeResult { kvs, ..result })
    }

    /// Reads a range, now or at an old revision; waits for the disk where that is needed, and while the
    /// history is being repaired.
    pub async fn read(&self, range: &Range) -> Result<RangeResult, ReadError> {
        let Some(revision) = self.old_revision(range)? else { return Ok(self.state.range_now(range)) };
        let (result, places) = self.state.range_old(range, revision);
        match self.fetch(&places).await {
            Ok(kvs) => Ok(RangeResult { kvs, ..result }),
            Err(HistoryError::Gone(compacted)) => {
                Err(ReadError::Compacted { requested: revision, compacted })
            }
            Err(error) => Err(ReadError::Unavailable(error.to_string())),
        }
    }

    async fn fetch(&self, places: &[Place]) -> Result<Vec<Arc<KeyValue>>, HistoryError> {
        Ok(self.archive.fetch(places).await?.iter().map(Packed::unpack).collect())
    }

    /// The revision that a range asks for, if it is not the newest; it can be read.
    fn old_revision(&self, range: &Range) -> Result<Option<Revision>, ReadError> {
        let Some(revision) = range.revision else { return Ok(None) };
        self.state.readable(revision)?;
        Ok((revision < self.state.revision).then_some(revision))
    }

    /// How many revisions are remembered, those that are compacted and not yet freed included.
    pub fn record_count(&self) -> usize {
        self.state.records.len()
    }

    /// Bytes of keys and values that revisions applied here have overwritten or deleted so far.
    pub fn superseded_bytes(&self) -> u64 {
        self.state.superseded_bytes
    }

    pub(crate) fn record(&self, revision: Revision) -> Option<&Record> {
        self.state.records.get(revision)
    }

    /// The revisions of a range that can be read, in order.
    pub(crate) fn records_in(
        &self,
        revisions: impl RangeBounds<Revision>,
    ) -> impl Iterator<Item = (Revision, &Record)> {
        let start = match revisions.start_bound() {
            Bound::Included(first) => *first,
            Bound::Excluded(before) => before.next(),
            Bound::Unbounded => Revision(0),
        };
        let end = match revisions.end_bound() {
            Bound::Included(last) => last.next(),
            Bound::Excluded(end) => *end,
            Bound::Unbounded => self.state.revision.next(),
        };
        self.state.records.range(start.max(self.state.compacted)..end)
    }

    /// The events of a revision that lie in a range, in order.
    pub(crate) async fn events(
        &self,
        revision: Revision,
        record: &Record,
        range: &KeyRange,
    ) -> Result<Arc<[Event]>, HistoryError> {
        let changes: Vec<&Change> =
            record.changes.iter().filter(|change| range.contains(change.key())).collect();
        let mut places = Vec::new();
        for change in &changes {
            places
                .push(change.put().unwrap_or_else(|| Place::Here(Packed::tombstone(change.key(), revision))));
            places.extend(change.prev.as_ref().map(|old| Place::Old(Arc::clone(old))));
        }
        let mut values = self.fetch(&places).await?.into_iter();
        let mut next = || values.next().expect("invariant: a value for each place");
        let event = |change: &&Change| Event {
            kind: change.kind(),
            kv: next(),
            prev: change.prev.as_ref().map(|_| next()),
        };
        Ok(changes.iter().map(event).collect())
    }

    /// The keys as they were just before the compacted revision, in order.
    pub async fn base(&self) -> Result<Vec<Arc<KeyValue>>, HistoryError> {
        let Some(at) = base_revision(self.state.compacted) else { return Ok(Vec::new()) };
        let places: Vec<Place> = self.state.values_at(&KeyRange::all(), at).map(Value::place).collect();
        self.fetch(&places).await
    }

    /// Some revisions from `first` on, in order; none if there are no more. They begin later if `first`
    /// is below the compacted one.
    pub async fn revisions(&self, first: Revision) -> Result<Vec<RevisionRecord>, HistoryError> {
        let mut revisions = Vec::new();
        for (revision, record) in self.records_in(first..).take(REVISIONS_AT_ONCE) {
            let events = self.events(revision, record, &KeyRange::all()).await?;
            revisions.push(RevisionRecord { revision, events, chain_hash: record.chain_hash });
        }
        Ok(revisions)
    }

    pub(crate) fn archive(&self) -> &Arc<Archive> {
        &self.archive
    }

    /// One store lease.
    pub fn lease(&self, id: StoreLeaseId) -> Option<StoreLease> {
        self.state.leases.get(&id).map(|state| state.lease)
    }

    /// All store leases, by id.
    pub fn leases(&self) -> Vec<StoreLease> {
        self.state.leases.values().map(|state| state.lease).collect()
    }

    /// The keys attached to a store lease, in order.
    pub fn lease_keys(&self, id: StoreLeaseId) -> Vec<Key> {
        self.state.leases.get(&id).map(|state| state.keys.iter().cloned().collect()).unwrap_or_default()
    }

    /// Whether everything compacted has been freed.
    pub fn is_reclaimed(&self) -> bool {
        self.state.reclaimable().is_none()
    }

    /// A setting; version 0 if it was never set.
    pub fn setting(&self, name: &str) -> Setting {
        self.state.settings.get(name).cloned().unwrap_or_default()
    }

    /// All settings that were ever set, by name.
    pub fn settings(&self) -> impl Iterator<Item = (String, Setting)> + '_ {
        self.state.settings.iter().map(|(name, setting)| (name.clone(), setting.clone()))
    }

    /// The chain hash after `revision`, if that is neither compacted nor in the future.
    pub fn chain_hash_at(&self, revision: Revision) -> Result<u64, ReadError> {
        self.state.readable(revision)?;
        if revision < Revision::EMPTY.next() {
            return Ok(0);
        }
        match self.state.records.get(revision) {
            Some(record) => Ok(record.chain_hash),
            // The newest revision may be the compacted one, whose record is gone.
            None => Ok(self.state.chain_hash),
        }
    }

    /// Writes this state as a snapshot with `extra` beside it: bytes the caller gets back at restore
    /// (its dedup window, membership). Frames hold about `frame_bytes` of payload, more where a single
    /// value is larger.
    pub fn snapshot(&self, extra: Bytes, frame_bytes: usize) -> SnapshotWriter {
        SnapshotWriter::new(self.clone(), extra, frame_bytes)
    }
}
