//! The read path: [`Reader`] and immutable [`View`]s. The counterpart is `mvcc.ReadView` in etcd.

use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use store_api::metrics::OpCounts;
use store_api::{
    Event, Key, KeyRange, KeyValue, LogIndex, Range, RangeResult, ReadError, Revision, Setting, StoreLeaseId,
    Term,
};

use crate::archive::Archive;
use crate::history::HistoryError;
use crate::lease::StoreLease;
use crate::packed::Packed;
use crate::revisions::{Change, Record, ValueRef};
use crate::state::{RevisionRecord, State, Value, base_revision};

/// Maximum number of revisions returned by [`View::revisions`].
const REVISIONS_AT_ONCE: usize = 256;
/// The size at which [`View::read_page`] ends a page. Its values may have to be read from the disk or decrypted.
const PAGE_BYTES: u64 = 4 << 20;

/// The current state, shared between the writer and the readers.
#[derive(Debug)]
pub(crate) struct CurrentState {
    inner: Mutex<Inner>,
    /// Counts of the ranges and multi-range transactions that were served without a log entry.
    ranges: AtomicU64,
    txns: AtomicU64,
}

#[derive(Debug)]
struct Inner {
    state: State,
    /// The copy handed to readers since the last change. While no copy exists, the writer updates the state
    /// in place. Otherwise it copies the shared nodes on write.
    shared_copy: Option<Arc<State>>,
}

impl CurrentState {
    pub(crate) fn new(state: State) -> CurrentState {
        let inner = Mutex::new(Inner { state, shared_copy: None });
        CurrentState { inner, ranges: AtomicU64::new(0), txns: AtomicU64::new(0) }
    }

    pub(crate) fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        read(&self.lock().state)
    }

    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut inner = self.lock();
        inner.shared_copy = None;
        change(&mut inner.state)
    }

    pub(crate) fn view(&self, archive: &Arc<Archive>) -> View {
        let mut guard = self.lock();
        let Inner { state, shared_copy } = &mut *guard;
        let state = shared_copy.get_or_insert_with(|| Arc::new(state.clone()));
        View { state: Arc::clone(state), archive: Arc::clone(archive) }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }
}

/// A handle for reading the latest applied state. Cheap to clone and usable from any thread.
///
/// A [`View`] forces the writer to copy on write for as long as it lives, so the queries needed by every
/// request are served here without creating one.
#[derive(Clone, Debug)]
pub struct Reader {
    current: Arc<CurrentState>,
    archive: Arc<Archive>,
}

impl Reader {
    pub(crate) fn new(current: &Arc<CurrentState>, archive: &Arc<Archive>) -> Reader {
        Reader { current: Arc::clone(current), archive: Arc::clone(archive) }
    }

    /// Returns a view of the current state.
    pub fn view(&self) -> View {
        self.current.view(&self.archive)
    }

    /// Returns the current revision.
    pub fn revision(&self) -> Revision {
        self.current.read(|state| state.revision)
    }

    /// Returns the compacted revision, or 0 if nothing has been compacted.
    pub fn compacted(&self) -> Revision {
        self.current.read(|state| state.compacted)
    }

    /// Returns the size of all keys and values. See [`View::stored_bytes`].
    pub fn stored_bytes(&self) -> u64 {
        self.current.read(|state| state.stored_bytes)
    }

    /// See [`View::superseded_bytes`].
    pub fn superseded_bytes(&self) -> u64 {
        self.current.read(|state| state.superseded_bytes)
    }

    /// Returns the size that counts toward the quota. See [`View::used_bytes`].
    pub fn used_bytes(&self) -> u64 {
        self.current.read(State::used_bytes)
    }

    /// Returns a setting. Its version is 0 if it was never set.
    pub fn setting(&self, name: &str) -> Setting {
        self.current.read(|state| state.settings.get(name).cloned().unwrap_or_default())
    }

    /// Returns this member's operation counts.
    pub fn op_counts(&self) -> OpCounts {
        let CurrentState { ranges, txns, .. } = &*self.current;
        let mut ops = self.current.read(|state| state.ops);
        ops.ranges += ranges.load(Ordering::Relaxed);
        ops.txns += txns.load(Ordering::Relaxed);
        ops
    }

    /// Counts a read-only transaction with `ranges` reads that was evaluated on a view.
    pub fn record_read_txn(&self, ranges: usize) {
        self.current.ranges.fetch_add(ranges as u64, Ordering::Relaxed);
        self.current.txns.fetch_add(u64::from(ranges > 1), Ordering::Relaxed);
    }

    /// Reads a range from memory. See [`View::range`].
    pub fn range(&self, range: &Range) -> Result<RangeResult, ReadError> {
        self.current.ranges.fetch_add(1, Ordering::Relaxed);
        // Looking up one key is cheaper than creating a view.
        if range.revision.is_none() && range.range.is_key() {
            return Ok(self.current.read(|state| state.key_now(range)));
        }
        self.view().range(range)
    }
}

/// An immutable, consistent view of the store.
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

    /// Returns the index and term of the last applied entry.
    pub fn applied(&self) -> (LogIndex, Term) {
        self.state.applied
    }

    /// Returns the latest revision.
    pub fn revision(&self) -> Revision {
        self.state.revision
    }

    /// Returns the compacted revision, or 0 if nothing has been compacted.
    pub fn compacted(&self) -> Revision {
        self.state.compacted
    }

    /// Returns the chain hash, which covers every revision in order.
    pub fn chain_hash(&self) -> u64 {
        self.state.chain_hash
    }

    /// Returns a hash that must be equal on all members at the same applied index. It covers the history, the
    /// live keys, the store leases, the settings, the revision and the compacted revision.
    pub fn state_hash(&self) -> u64 {
        self.state.hash()
    }

    /// Returns the number of live keys.
    pub fn key_count(&self) -> u64 {
        self.state.live_count
    }

    /// Returns the size of all keys and values in bytes, including old revisions. It is not replicated
    /// state, because members free compacted revisions at different times.
    pub fn stored_bytes(&self) -> u64 {
        self.state.stored_bytes
    }

    /// Returns the size that counts toward the quota: [`View::stored_bytes`] without the values that the
    /// compacted revision overwrote or deleted. Those remain for watchers until a later revision is compacted,
    /// and a full store may be unable to create one.
    pub fn used_bytes(&self) -> u64 {
        self.state.used_bytes()
    }

    /// Verifies about `bytes_max` bytes of live values against their hashes, starting at the key `from`.
    /// Returns the key to continue at, if any. The error is a key whose value has been corrupted in memory.
    pub fn verify_live_values(&self, from: &[u8], bytes_max: u64) -> Result<Option<Key>, Key> {
        self.state.verify_live_values(from, bytes_max)
    }

    /// Returns the live value of a key.
    pub fn get(&self, key: &[u8]) -> Option<Arc<KeyValue>> {
        self.state.get(key).map(Packed::unpack)
    }

    /// Reads a range from memory, at the latest or an old revision. Fails with `Unavailable` if a value has
    /// been evicted to history. See [`View::read`].
    pub fn range(&self, range: &Range) -> Result<RangeResult, ReadError> {
        let Some(revision) = self.old_revision(range)? else { return Ok(self.state.range_now(range)) };
        let (result, refs) = self.state.range_old(range, revision);
        let kvs: Option<Vec<_>> = refs.iter().map(|value_ref| Some(value_ref.resident()?.unpack())).collect();
        let kvs = kvs.ok_or_else(|| ReadError::Unavailable(format!("revision {revision} is on disk")))?;
        Ok(RangeResult { kvs, ..result })
    }

    /// Reads a range at the latest or an old revision. Waits for the disk if necessary, and for any history
    /// rebuild.
    pub async fn read(&self, range: &Range) -> Result<RangeResult, ReadError> {
        let Some(revision) = self.old_revision(range)? else { return Ok(self.state.range_now(range)) };
        let (result, refs) = self.state.range_old(range, revision);
        match self.fetch(&refs).await {
            Ok(kvs) => Ok(RangeResult { kvs, ..result }),
            Err(HistoryError::Gone(compacted)) => {
                Err(ReadError::Compacted { requested: revision, compacted })
            }
            Err(error) => Err(ReadError::Unavailable(error.to_string())),
        }
    }

    /// Like [`View::read`], but counts at most one key beyond the limit, and lowers the limit for large values.
    pub async fn read_page(&self, range: &Range) -> Result<RangeResult, ReadError> {
        let revision = self.old_revision(range)?.unwrap_or(self.state.revision);
        let mut page = range.clone();
        if range.limit > 0 {
            let mut values = self.state.values_at(&range.range, revision);
            let mut bytes = 0;
            for (count, value) in (1..=range.limit).zip(&mut values) {
                bytes += value.bytes();
                if bytes >= PAGE_BYTES && !range.count_only {
                    page.limit = count;
                    break;
                }
            }
            if let Some(end) = values.nth(1) {
                page.range.end = Some(Key::copy_from_slice(end.key()));
            }
        }
        self.read(&page).await
    }

    async fn fetch(&self, refs: &[ValueRef]) -> Result<Vec<Arc<KeyValue>>, HistoryError> {
        Ok(self.archive.fetch(refs).await?.iter().map(Packed::unpack).collect())
    }

    /// Checks that the requested revision is readable, and returns it unless it is the latest.
    fn old_revision(&self, range: &Range) -> Result<Option<Revision>, ReadError> {
        let Some(revision) = range.revision else { return Ok(None) };
        self.state.readable(revision)?;
        Ok((revision < self.state.revision).then_some(revision))
    }

    /// Returns the number of retained revisions, including compacted ones that have not been freed yet.
    pub fn record_count(&self) -> usize {
        self.state.records.len()
    }

    /// Returns the cumulative size of the keys and values that were overwritten or deleted on this member.
    pub fn superseded_bytes(&self) -> u64 {
        self.state.superseded_bytes
    }

    /// Returns each readable revision after `revision`, with the bytes of the keys and values that it superseded.
    pub fn superseded_after(&self, revision: Revision) -> impl Iterator<Item = (Revision, u64)> {
        self.records_in(revision.next()..).map(|(revision, record)| (revision, record.superseded_bytes()))
    }

    pub(crate) fn record(&self, revision: Revision) -> Option<&Record> {
        self.state.records.get(revision)
    }

    /// Returns the readable revisions in a range, in order.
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

    /// Returns the events of a revision that are in `range`, in order.
    pub(crate) async fn events(
        &self,
        revision: Revision,
        record: &Record,
        range: &KeyRange,
    ) -> Result<Arc<[Event]>, HistoryError> {
        let changes: Vec<&Change> =
            record.changes.iter().filter(|change| range.contains(change.key())).collect();
        let mut refs = Vec::new();
        for change in &changes {
            refs.push(
                change.put().unwrap_or_else(|| ValueRef::Resident(Packed::tombstone(change.key(), revision))),
            );
            refs.extend(change.prev.as_ref().map(|old| ValueRef::Old(Arc::clone(old))));
        }
        let mut values = self.fetch(&refs).await?.into_iter();
        let mut next = || values.next().expect("invariant: one value was fetched per reference");
        let event = |change: &&Change| Event {
            kind: change.kind(),
            kv: next(),
            prev: change.prev.as_ref().map(|_| next()),
        };
        Ok(changes.iter().map(event).collect())
    }

    /// Returns the keys as of just before the compacted revision, in key order.
    pub async fn base(&self) -> Result<Vec<Arc<KeyValue>>, HistoryError> {
        let Some(at) = base_revision(self.state.compacted) else { return Ok(Vec::new()) };
        let refs: Vec<ValueRef> = self.state.values_at(&KeyRange::all(), at).map(Value::value_ref).collect();
        self.fetch(&refs).await
    }

    /// Returns a batch of revisions starting at `first`, or at the compacted revision if that is later. The
    /// batch is empty at the end.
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

    /// Returns a store lease.
    pub fn lease(&self, id: StoreLeaseId) -> Option<StoreLease> {
        self.state.leases.get(&id).map(|state| state.lease)
    }

    /// Returns all store leases, ordered by ID.
    pub fn leases(&self) -> Vec<StoreLease> {
        self.state.leases.values().map(|state| state.lease).collect()
    }

    /// Returns the keys attached to a store lease, in key order.
    pub fn lease_keys(&self, id: StoreLeaseId) -> Vec<Key> {
        self.state.leases.get(&id).map(|state| state.keys.iter().cloned().collect()).unwrap_or_default()
    }

    /// Returns whether all compacted revisions have been freed.
    pub fn is_reclaimed(&self) -> bool {
        self.state.reclaimable().is_none()
    }

    /// Returns a setting. Its version is 0 if it was never set.
    pub fn setting(&self, name: &str) -> Setting {
        self.state.settings.get(name).cloned().unwrap_or_default()
    }

    /// Returns all settings, ordered by name.
    pub fn settings(&self) -> impl Iterator<Item = (String, Setting)> + '_ {
        self.state.settings.iter().map(|(name, setting)| (name.clone(), setting.clone()))
    }

    /// Returns the chain hash at `revision`, which must be neither compacted nor in the future.
    pub fn chain_hash_at(&self, revision: Revision) -> Result<u64, ReadError> {
        self.state.readable(revision)?;
        if revision < Revision::EMPTY.next() {
            return Ok(0);
        }
        match self.state.records.get(revision) {
            Some(record) => Ok(record.chain_hash),
            // The latest revision may be the compacted one and no longer have a record.
            None => Ok(self.state.chain_hash),
        }
    }
}
