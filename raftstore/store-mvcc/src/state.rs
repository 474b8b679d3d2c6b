//! The MVCC state and its mutations, including compaction. The counterparts are `kvstore.go` and
//! `key_index.go` in etcd's `mvcc` package.
//!
//! The state is built from persistent data structures, so a copy for readers costs a few reference counts and
//! does not block the writer.
//!
//! All versions of a key are stored together, so a write needs one lookup. When revision `r` overwrites or
//! deletes the live value, that value joins the key's old values, marked as superseded at `r`, and is visible
//! to reads at revisions in `mod_revision..r`. At most one version of a key is visible at any revision, so
//! tombstones need not be stored.
//!
//! Example: key `k` is put at revisions 2 and 5 and deleted at 7. `@2..5` is the value written at 2 and
//! superseded at 5.
//!
//! ```text
//! after 2:         live @2   old []
//! after 5:         live @5   old [@2..5]
//! after 7:         live -    old [@2..5, @5..7]
//! compacted to 5:  live -    old [@2..5, @5..7]   only values superseded before 5 are freed
//! compacted to 6:  live -    old [@5..7]          a read at 6 still sees k@5
//! compacted to 8:  k is removed from the index
//! ```
//!
//! `k@2` survives the compaction to 5 although no read can see it, because it is the `prev` of the event at
//! revision 5, which a watch from 5 still delivers.

use std::cmp::Ordering;
use std::sync::Arc;

use bytes::Bytes;
use imbl::{OrdMap, OrdSet, Vector};
use store_api::metrics::OpCounts;
use store_api::{
    Event, EventKind, Key, KeyRange, LogIndex, Range, RangeResult, Revision, Setting, StoreLeaseId, Term,
};

use crate::fields::Fields;
use crate::hash;
use crate::key_index::{Index, Keyed};
use crate::lease::StoreLease;
use crate::packed::Packed;
use crate::prefetch::prefetch;
use crate::provenance::Provenance;
use crate::revisions::{After, Change, Changes, OldValue, Record, Records, ValueRef};

/// Fixed cost of visiting a key during verification, expressed in bytes hashed.
const KEY_COST_BYTES: u64 = 64;

/// Number of values of a range that are prefetched together.
const UNPACKED_AT_ONCE: usize = 64;

/// One revision: the events of one transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RevisionRecord {
    /// The revision.
    pub revision: Revision,
    /// The events in transaction order, at most one per key.
    pub events: Arc<[Event]>,
    /// The hash of this revision and all earlier ones.
    pub chain_hash: u64,
}

/// A key's live value and old values. At least one of the two is present.
#[derive(Clone, Debug)]
pub(crate) struct Versions {
    live: Option<Packed>,
    /// `None` for most keys.
    old_values: Option<Arc<OldValues>>,
}

#[derive(Clone, Debug)]
struct OldValues {
    /// Shared with the old values, which need the key after they have been evicted.
    key: Arc<[u8]>,
    /// Ordered by superseding revision.
    olds: Vector<Arc<OldValue>>,
}

impl Keyed for Versions {
    fn key(&self) -> &[u8] {
        let key = self.live.as_ref().map(Packed::key).or_else(|| Some(&self.old_values.as_ref()?.key));
        key.expect("invariant: a key has a live or an old value")
    }
}

impl Versions {
    /// Returns the old values, oldest first.
    pub(crate) fn old_values(&self) -> impl DoubleEndedIterator<Item = &Arc<OldValue>> {
        self.old_values.iter().flat_map(|old_values| old_values.olds.iter())
    }

    /// Returns the value visible at `revision`.
    fn at(&self, revision: Revision) -> Option<Value<'_>> {
        if let Some(live) = self.live.as_ref().filter(|live| live.fields().mod_revision <= revision) {
            return Some(Value::Live(live));
        }
        let old_values = &self.old_values.as_ref()?.olds;
        let over = |old: &Arc<OldValue>| {
            if old.superseded_at <= revision { Ordering::Less } else { Ordering::Greater }
        };
        let at = old_values.binary_search_by(over).unwrap_or_else(|at| at);
        old_values.get(at).filter(|old| old.mod_revision <= revision).map(Value::Old)
    }

    /// Turns the live value, if any, into an old value.
    fn supersede(&mut self, superseded_at: Revision) -> Option<(Packed, Arc<OldValue>)> {
        let live = self.live.take()?;
        let old_values = self
            .old_values
            .get_or_insert_with(|| Arc::new(OldValues { key: live.key().into(), olds: Vector::new() }));
        let old = Arc::new(OldValue::new(Arc::clone(&old_values.key), &live, superseded_at));
        Arc::make_mut(old_values).olds.push_back(Arc::clone(&old));
        Some((live, old))
    }

    /// Drops the oldest old value. Returns `true` if the key has no other values and must be removed.
    fn drop_oldest(&mut self) -> bool {
        match &mut self.old_values {
            Some(old_values) if old_values.olds.len() > 1 => drop(Arc::make_mut(old_values).olds.pop_front()),
            _ if self.live.is_none() => return true,
            _ => self.old_values = None,
        }
        false
    }
}

/// A revision under construction: its events for watchers and its changes for the revision log.
#[derive(Debug, Default)]
pub(crate) struct Draft {
    pub(crate) events: Vec<Event>,
    changes: Changes,
    provenance: Provenance,
    /// The operations executed so far.
    pub(crate) ops: OpCounts,
}

impl Draft {
    pub(crate) fn new(provenance: Provenance) -> Draft {
        Draft { provenance, ..Draft::default() }
    }

    fn push(&mut self, event: Event, change: Change) {
        self.events.push(event);
        self.changes.push(change);
    }
}

/// A value found by a read at an old revision.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Value<'a> {
    Live(&'a Packed),
    Old(&'a Arc<OldValue>),
}

impl<'a> Value<'a> {
    pub(crate) fn key(self) -> &'a [u8] {
        match self {
            Value::Live(kv) => kv.key(),
            Value::Old(old) => old.key(),
        }
    }

    /// Returns the size of the key and value.
    pub(crate) fn bytes(self) -> u64 {
        match self {
            Value::Live(kv) => kv.fields().bytes(),
            Value::Old(old) => old.bytes(),
        }
    }

    pub(crate) fn value_ref(self) -> ValueRef {
        match self {
            Value::Live(kv) => ValueRef::Resident(kv.clone()),
            Value::Old(old) => ValueRef::Old(Arc::clone(old)),
        }
    }
}

/// The values of a range up to its limit, and the total count.
struct Found<T> {
    values: Vec<T>,
    count: u64,
    more: bool,
}

impl<T> Found<T> {
    /// Collects up to `range.limit` values, converted by `keep`, and counts all of them.
    fn collect<V>(range: &Range, mut values: impl Iterator<Item = V>, keep: impl Fn(V) -> T) -> Found<T> {
        let limit =
            if range.limit == 0 { usize::MAX } else { usize::try_from(range.limit).unwrap_or(usize::MAX) };
        let kept: Vec<T> =
            if range.count_only { Vec::new() } else { values.by_ref().take(limit).map(keep).collect() };
        let left_out = values.count();
        let count = (kept.len() + left_out) as u64;
        Found { values: kept, count, more: !range.count_only && left_out > 0 }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct LeaseState {
    pub(crate) lease: StoreLease,
    pub(crate) keys: OrdSet<Key>,
}

/// All state that apply modifies. Clones are cheap and share structure.
#[derive(Clone, Debug)]
pub(crate) struct State {
    pub(crate) applied: (LogIndex, Term),
    pub(crate) revision: Revision,
    pub(crate) compacted: Revision,
    /// The chain hash just before `compacted`, from which a restore resumes the chain.
    pub(crate) chain_before_compacted: u64,
    pub(crate) chain_hash: u64,
    /// The wrapping sum of the hashes of all live keys, which is independent of order.
    pub(crate) live_hash: u64,
    /// The wrapping sum of the hashes of all leases.
    pub(crate) lease_hash: u64,
    /// The size of all keys and values, including old and evicted ones. It can differ between members, which
    /// reclaim at different times.
    pub(crate) stored_bytes: u64,
    /// The part of `stored_bytes` that was superseded at the compacted revision.
    boundary_bytes: u64,
    /// The cumulative size of the keys and values superseded since this state was restored. The difference
    /// between two samples is the size of the history between them.
    pub(crate) superseded_bytes: u64,
    pub(crate) keys: Index<Versions>,
    /// The number of keys with a live value.
    pub(crate) live_count: u64,
    /// The revisions from `compacted` on, and earlier ones that have not been reclaimed yet.
    pub(crate) records: Records,
    pub(crate) leases: OrdMap<StoreLeaseId, LeaseState>,
    pub(crate) settings: OrdMap<String, Setting>,
    /// The wrapping sum of the hashes of all settings.
    pub(crate) settings_hash: u64,
    /// Operation counts, which are local to this member.
    pub(crate) ops: OpCounts,
}

impl State {
    pub(crate) fn new() -> State {
        State {
            applied: (LogIndex(0), Term(0)),
            revision: Revision::EMPTY,
            compacted: Revision(0),
            chain_before_compacted: 0,
            chain_hash: 0,
            live_hash: 0,
            lease_hash: 0,
            stored_bytes: 0,
            boundary_bytes: 0,
            superseded_bytes: 0,
            keys: Index::new(),
            live_count: 0,
            records: Records::default(),
            leases: OrdMap::new(),
            settings: OrdMap::new(),
            settings_hash: 0,
            ops: OpCounts::default(),
        }
    }

    /// Hashes the replicated state. See [`crate::View::state_hash`].
    pub(crate) fn hash(&self) -> u64 {
        let State { revision, compacted, chain_hash, live_hash, lease_hash, settings_hash, .. } = *self;
        hash::numbers(&[revision.0, compacted.0, chain_hash, live_hash, lease_hash, settings_hash])
    }

    /// Implements [`crate::View::used_bytes`].
    pub(crate) fn used_bytes(&self) -> u64 {
        self.stored_bytes.saturating_sub(self.boundary_bytes)
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&Packed> {
        self.keys.get(key)?.live.as_ref()
    }

    /// Prefetches the memory that writes to `keys` will touch, one pointer level at a time.
    pub(crate) fn prefetch<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) {
        let found: Vec<&Versions> = keys.filter_map(|key| self.keys.probable_item(key)).collect();
        let live_versions = || found.iter().filter_map(|versions| versions.live.as_ref());
        let old_lists = || found.iter().filter_map(|versions| versions.old_values.as_ref());
        prefetch(live_versions().map(Packed::hash));
        prefetch(old_lists().map(|old_values| {
            (Arc::strong_count(old_values), Arc::strong_count(&old_values.key), old_values.olds.len())
        }));
        prefetch(old_lists().map(|old_values| old_values.olds.back().map(Arc::as_ptr)));
        let records: Vec<_> =
            live_versions().filter_map(|live| self.records.get(live.fields().mod_revision)).collect();
        prefetch(records.iter().map(|record| record.changes.len()));
    }

    /// Implements [`crate::View::verify_live_values`].
    pub(crate) fn verify_live_values(&self, from: &[u8], bytes_max: u64) -> Result<Option<Key>, Key> {
        let mut bytes = 0;
        for versions in self.keys.range(KeyRange { start: Key::copy_from_slice(from), end: None }) {
            if bytes >= bytes_max {
                return Ok(Some(Key::copy_from_slice(versions.key())));
            }
            // Deleted keys also count toward the budget.
            bytes += KEY_COST_BYTES + versions.live.as_ref().map_or(0, |live| live.fields().bytes());
            if versions.live.as_ref().is_some_and(|live| !live.is_intact()) {
                return Err(Key::copy_from_slice(versions.key()));
            }
        }
        Ok(None)
    }

    /// Returns the live values in a range, in key order.
    pub(crate) fn live_in<'a>(&'a self, range: &KeyRange) -> impl Iterator<Item = &'a Packed> + use<'a> {
        self.keys.range(range.clone()).filter_map(|versions| versions.live.as_ref())
    }

    /// Returns the values in a range as of `revision`, in key order.
    pub(crate) fn values_at<'a>(
        &'a self,
        range: &KeyRange,
        revision: Revision,
    ) -> impl Iterator<Item = Value<'a>> + use<'a> {
        self.keys.range(range.clone()).filter_map(move |versions| versions.at(revision))
    }

    /// Does the same as [`State::range_now`], faster, for a single-key range.
    pub(crate) fn key_now(&self, range: &Range) -> RangeResult {
        let found = self.get(&range.range.start);
        let kvs = found.filter(|_| !range.count_only).map(Packed::unpack).into_iter().collect();
        RangeResult { count: u64::from(found.is_some()), more: false, kvs, revision: self.revision }
    }

    /// Reads a range at the current revision.
    pub(crate) fn range_now(&self, range: &Range) -> RangeResult {
        let found = Found::collect(range, self.live_in(&range.range), |live| live);
        let mut kvs = Vec::with_capacity(found.values.len());
        for some in found.values.chunks(UNPACKED_AT_ONCE) {
            prefetch(some.iter().map(|live| live.hash()));
            kvs.extend(some.iter().map(|live| live.unpack()));
        }
        RangeResult { count: found.count, more: found.more, kvs, revision: self.revision }
    }

    /// Reads a range at an old, readable revision. Returns the result without its values, and references to
    /// them.
    pub(crate) fn range_old(&self, range: &Range, revision: Revision) -> (RangeResult, Vec<ValueRef>) {
        let found = Found::collect(range, self.values_at(&range.range, revision), Value::value_ref);
        let result =
            RangeResult { count: found.count, more: found.more, kvs: Vec::new(), revision: self.revision };
        (result, found.values)
    }

    /// Writes a key as part of the revision in `draft`.
    pub(crate) fn put(&mut self, key: &[u8], value: &[u8], lease: StoreLeaseId, draft: &mut Draft) {
        let revision = self.revision.next();
        let make = |prev: Option<Fields<'_>>| {
            let create_revision = prev.map_or(revision, |prev| prev.create_revision);
            let version = prev.map_or(1, |prev| prev.version + 1);
            Packed::new(&Fields { key, value, create_revision, mod_revision: revision, version, lease })
        };
        let (live, superseded) = match self.keys.get_mut(key) {
            Some(versions) => {
                let live = make(versions.live.as_ref().map(Packed::fields));
                let superseded = versions.supersede(revision);
                versions.live = Some(live.clone());
                (live, superseded)
            }
            None => {
                let live = make(None);
                self.keys.insert(Versions { live: Some(live.clone()), old_values: None });
                (live, None)
            }
        };
        if let Some((before, old)) = &superseded {
            self.record_superseded(before, old);
        }
        self.attach(key, lease);
        self.record_live(&live);
        let (before, old) = superseded.unzip();
        draft.push(
            Event { kind: EventKind::Put, kv: live.unpack(), prev: before.as_ref().map(Packed::unpack) },
            Change { after: After::Live(live), prev: old },
        );
    }

    /// Deletes a key, if it is live, as part of the revision in `draft`.
    pub(crate) fn delete(&mut self, key: &[u8], draft: &mut Draft) {
        let revision = self.revision.next();
        let Some((live, old)) = self.keys.get_mut(key).and_then(|versions| versions.supersede(revision))
        else {
            return;
        };
        self.record_superseded(&live, &old);
        let tombstone = Packed::tombstone(key, revision);
        draft.push(
            Event { kind: EventKind::Delete, kv: tombstone.unpack(), prev: Some(live.unpack()) },
            Change { after: After::Deleted, prev: Some(old) },
        );
    }

    /// Commits `draft` as the next revision. Returns `None` if it has no changes.
    pub(crate) fn commit(&mut self, draft: Draft) -> Option<RevisionRecord> {
        let Draft { events, changes, provenance, ops } = draft;
        self.ops.add_txn(ops);
        if events.is_empty() {
            return None;
        }
        self.revision = self.revision.next();
        let hashes = changes.iter().zip(&events).map(|(change, event)| match &change.after {
            After::Live(live) => live.hash(),
            After::Old(_) | After::Deleted => hash::key_value(&Fields::of(&event.kv)),
        });
        self.chain_hash = hash::chain(self.chain_hash, self.revision, events.iter().zip(hashes));
        let record = Record { chain_hash: self.chain_hash, changes, provenance };
        self.records.push(self.revision, record);
        // A restore knows the compacted revision before it replays it.
        if self.revision == self.compacted {
            self.measure_boundary();
        }
        Some(RevisionRecord { revision: self.revision, events: events.into(), chain_hash: self.chain_hash })
    }

    /// Jumps to `revision`, as an empty revision with all earlier ones compacted.
    pub(crate) fn begin_at(&mut self, revision: Revision) {
        self.revision = Revision(revision.0 - 1);
        self.chain_before_compacted = self.chain_hash;
        self.compacted = revision;
        self.commit_empty();
    }

    /// Commits an empty revision. Only the first revision after a restore is empty.
    pub(crate) fn commit_empty(&mut self) {
        self.revision = self.revision.next();
        self.chain_hash = hash::chain(self.chain_hash, self.revision, std::iter::empty());
        let provenance = Provenance::default();
        self.records
            .push(self.revision, Record { chain_hash: self.chain_hash, changes: Changes::None, provenance });
    }

    /// Makes the revisions below `revision` unreadable. [`State::reclaim`] frees them later.
    pub(crate) fn compact(&mut self, revision: Revision) {
        if let Some(before) = revision.0.checked_sub(1).and_then(|r| self.records.get(Revision(r))) {
            self.chain_before_compacted = before.chain_hash;
        }
        self.compacted = revision;
        self.measure_boundary();
    }

    fn measure_boundary(&mut self) {
        let record = self.records.get(self.compacted);
        self.boundary_bytes = record.map_or(0, |record| record.superseded().map(|old| old.bytes()).sum());
    }

    /// Frees up to `records_max` compacted revisions and returns whether more remain.
    pub(crate) fn reclaim(&mut self, records_max: usize) -> bool {
        for _ in 0..records_max {
            if self.reclaimable().is_none() {
                return false;
            }
            if let Some(record) = self.records.pop_first() {
                for old in record.superseded() {
                    self.stored_bytes -= old.bytes();
                    // Revisions are freed in order, so this is the key's oldest value.
                    if self.keys.get_mut(old.key()).is_some_and(Versions::drop_oldest) {
                        self.keys.remove(old.key());
                    }
                }
            }
        }
        self.reclaimable().is_some()
    }

    pub(crate) fn reclaimable(&self) -> Option<Revision> {
        self.records.first().map(|(revision, _)| revision).filter(|revision| *revision < self.compacted)
    }

    /// Accounts for a new live value.
    fn record_live(&mut self, live: &Packed) {
        self.live_count += 1;
        self.live_hash = self.live_hash.wrapping_add(live.hash());
        self.stored_bytes += live.fields().bytes();
    }

    /// Updates the counters, the revision log and the lease when a live value is superseded.
    fn record_superseded(&mut self, live: &Packed, old: &Arc<OldValue>) {
        let kv = live.fields();
        self.live_count -= 1;
        self.live_hash = self.live_hash.wrapping_sub(live.hash());
        self.superseded_bytes += old.bytes();
        // Replace the reference in the revision that wrote the value, or it could never be evicted.
        if let Some(record) = self.records.get_mut(kv.mod_revision) {
            let wrote =
                |change: &&mut Change| matches!(&change.after, After::Live(live) if live.key() == kv.key);
            if let Some(change) = record.changes.iter_mut().find(wrote) {
                change.after = After::Old(Arc::clone(old));
            }
        }
        if kv.lease != StoreLeaseId(0)
            && let Some(state) = self.leases.get_mut(&kv.lease)
        {
            state.keys.remove(kv.key);
        }
    }

    pub(crate) fn attach(&mut self, key: &[u8], lease: StoreLeaseId) {
        if lease != StoreLeaseId(0)
            && let Some(state) = self.leases.get_mut(&lease)
        {
            state.keys.insert(Bytes::copy_from_slice(key));
        }
    }

    pub(crate) fn grant(&mut self, lease: StoreLease) {
        self.lease_hash = self.lease_hash.wrapping_add(hash::lease(&lease));
        self.leases.insert(lease.id, LeaseState { lease, keys: OrdSet::new() });
    }

    /// Removes a lease. The caller must delete its keys.
    pub(crate) fn revoke(&mut self, id: StoreLeaseId) -> Option<LeaseState> {
        let state = self.leases.remove(&id)?;
        self.lease_hash = self.lease_hash.wrapping_sub(hash::lease(&state.lease));
        Some(state)
    }

    /// Stores a setting.
    pub(crate) fn set(&mut self, name: &str, setting: Setting) {
        self.settings_hash = self.settings_hash.wrapping_add(hash::setting(name, &setting));
        if let Some(before) = self.settings.insert(name.to_owned(), setting) {
            self.settings_hash = self.settings_hash.wrapping_sub(hash::setting(name, &before));
        }
    }

    /// Inserts a value from a snapshot's base. Returns whether the key was new.
    pub(crate) fn insert_base(&mut self, kv: &Fields<'_>) -> bool {
        let (live, is_new) = (Packed::new(kv), self.keys.get(kv.key).is_none());
        self.record_live(&live);
        self.keys.insert(Versions { live: Some(live), old_values: None });
        is_new
    }
}

/// Returns the revision of a snapshot's base, or `None` if the base is empty. It is the one before the
/// compacted revision, so that the events of the compacted revision are replayed and have their `prev`.
pub(crate) fn base_revision(compacted: Revision) -> Option<Revision> {
    compacted.0.checked_sub(1).filter(|revision| *revision >= Revision::EMPTY.0).map(Revision)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corrupted_live_value_is_detected() {
        let mut state = State::new();
        let mut draft = Draft::default();
        for key in ["a", "b", "c"] {
            state.put(key.as_bytes(), b"value", StoreLeaseId(0), &mut draft);
        }
        state.commit(draft);
        assert_eq!(state.verify_live_values(b"", u64::MAX), Ok(None));
        assert_eq!(state.verify_live_values(b"", 1), Ok(Some(Key::from("b"))));
        let live = state.keys.get_mut(&b"b"[..]).and_then(|versions| versions.live.as_mut());
        let live = live.expect("the key is live");
        *live = live.flipped(0);
        assert_eq!(state.verify_live_values(b"", u64::MAX), Err(Key::from("b")));
        assert_eq!(state.verify_live_values(b"c", u64::MAX), Ok(None));
    }
}
