//! The state itself: persistent maps, so that a copy for readers costs a few reference counts and
//! the writer goes on with its own.
//!
//! All values of a key stand together, so that a write looks the key up once. When revision `r` overwrites
//! or deletes the live value, it moves to the key's past, marked "ended at `r`": it is what a read at any
//! revision in `mod_revision .. r` sees. So at each revision at most one version of a key is valid, and a
//! tombstone needs no place in either.
//!
//! Example. Key `k` is put in revision 2 and 5 and deleted in 7:
//!
//! ```text
//! after 2:  k: live @2   past []
//! after 5:  k: live @5   past [@2 ended 5]
//! after 7:  k: live -    past [@2 ended 5, @5 ended 7]
//! compacted to 5: revisions below 5 go, and with them what they ended:
//!           k: live -    past [@2 ended 5, @5 ended 7]
//! compacted to 6:
//!           k: live -    past [@5 ended 7]: a read at 6 still sees k@5.
//! compacted to 8: nothing is left of k.
//! ```
//!
//! `k@2` outlives the compaction to 5 though no read may see it: it is the `prev` of the event of
//! revision 5, which a watch from 5 still delivers.

use std::cmp::Ordering;
use std::sync::Arc;

use bytes::Bytes;
use imbl::{OrdMap, OrdSet, Vector};
use store_api::metrics::OpCounts;
use store_api::{
    Event, EventKind, Key, KeyRange, LogIndex, Range, RangeResult, Revision, Setting, StoreLeaseId, Term,
};

use crate::hash;
use crate::index::{Index, Keyed};
use crate::old::{After, Change, Changes, Old, Place, Record, Records};
use crate::origin::Made;
use crate::packed::{Fields, Packed};
use crate::prefetch::prefetch;

/// What looking at a key costs beside its content, in bytes that could be hashed meanwhile.
const KEY_COST_BYTES: u64 = 64;

/// So many values of a range are asked of memory together.
const UNPACKED_AT_ONCE: usize = 64;

/// One revision: the events of one transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RevisionRecord {
    /// The revision.
    pub revision: Revision,
    /// Its events in the order of the transaction, at most one a key.
    pub events: Arc<[Event]>,
    /// The hash of this revision and all before it.
    pub chain_hash: u64,
}

/// A store lease as the state machine knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreLease {
    /// Its id.
    pub id: StoreLeaseId,
    /// Seconds to live, counted by whoever leads.
    pub ttl_seconds: u64,
}

/// What a key is and was: at least one of the two.
#[derive(Clone, Debug)]
pub(crate) struct Versions {
    live: Option<Packed>,
    /// Most keys have none.
    past: Option<Arc<Past>>,
}

#[derive(Clone, Debug)]
struct Past {
    /// Shared with the old values, which need it when they have left memory.
    key: Arc<[u8]>,
    /// In the order in which they ended.
    olds: Vector<Arc<Old>>,
}

impl Keyed for Versions {
    fn key(&self) -> &[u8] {
        let key = self.live.as_ref().map(Packed::key).or_else(|| Some(&self.past.as_ref()?.key));
        key.expect("invariant: a key is or was")
    }
}

impl Versions {
    /// The values that ended, in that order.
    pub(crate) fn past(&self) -> impl DoubleEndedIterator<Item = &Arc<Old>> {
        self.past.iter().flat_map(|past| past.olds.iter())
    }

    /// The value as of `revision`.
    fn at(&self, revision: Revision) -> Option<Value<'_>> {
        if let Some(live) = self.live.as_ref().filter(|live| live.fields().mod_revision <= revision) {
            return Some(Value::Live(live));
        }
        let past = &self.past.as_ref()?.olds;
        let over = |old: &Arc<Old>| if old.ended <= revision { Ordering::Less } else { Ordering::Greater };
        let at = past.binary_search_by(over).unwrap_or_else(|at| at);
        past.get(at).filter(|old| old.mod_revision <= revision).map(Value::Old)
    }

    /// Ends the live value, if there is one.
    fn end(&mut self, ended: Revision) -> Option<(Packed, Arc<Old>)> {
        let live = self.live.take()?;
        let past =
            self.past.get_or_insert_with(|| Arc::new(Past { key: live.key().into(), olds: Vector::new() }));
        let old = Arc::new(Old::new(Arc::clone(&past.key), &live, ended));
        Arc::make_mut(past).olds.push_back(Arc::clone(&old));
        Some((live, old))
    }

    /// Forgets the value that ended first; whether nothing is left but the key.
    fn forget_oldest(&mut self) -> bool {
        match &mut self.past {
            Some(past) if past.olds.len() > 1 => drop(Arc::make_mut(past).olds.pop_front()),
            _ if self.live.is_none() => return true,
            _ => self.past = None,
        }
        false
    }
}

/// The changes of a revision in the making: as those see them who are told now, and as they are
/// remembered.
#[derive(Debug, Default)]
pub(crate) struct Draft {
    pub(crate) events: Vec<Event>,
    changes: Changes,
    made: Made,
    /// The operations that made them.
    pub(crate) ops: OpCounts,
}

impl Draft {
    pub(crate) fn new(made: Made) -> Draft {
        Draft { made, ..Draft::default() }
    }

    fn push(&mut self, event: Event, change: Change) {
        self.events.push(event);
        self.changes.push(change);
    }
}

/// A value found by a read in the past.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Value<'a> {
    Live(&'a Packed),
    Old(&'a Arc<Old>),
}

impl<'a> Value<'a> {
    pub(crate) fn key(self) -> &'a [u8] {
        match self {
            Value::Live(kv) => kv.key(),
            Value::Old(old) => old.key(),
        }
    }

    /// Bytes of key and value.
    pub(crate) fn bytes(self) -> u64 {
        match self {
            Value::Live(kv) => kv.fields().bytes(),
            Value::Old(old) => old.bytes(),
        }
    }

    pub(crate) fn place(self) -> Place {
        match self {
            Value::Live(kv) => Place::Here(kv.clone()),
            Value::Old(old) => Place::Old(Arc::clone(old)),
        }
    }
}

/// What a range holds, within its limit.
struct Found<T> {
    values: Vec<T>,
    count: u64,
    more: bool,
}

impl<T> Found<T> {
    /// Keeps what is within the limit as `keep` has it, and counts the rest.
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

/// Everything that apply changes. `Clone` is cheap and shares structure.
#[derive(Clone, Debug)]
pub(crate) struct State {
    pub(crate) applied: (LogIndex, Term),
    pub(crate) revision: Revision,
    pub(crate) compacted: Revision,
    /// The chain hash just before `compacted`: where a restore starts the chain.
    pub(crate) chain_before_compacted: u64,
    pub(crate) chain_hash: u64,
    /// The sum of the hashes of all live keys, wrapping: independent of order.
    pub(crate) live_hash: u64,
    /// The same over the leases.
    pub(crate) lease_hash: u64,
    /// Bytes of keys and values, old ones too, in memory or not. Differs between members while
    /// one reclaims later than the other.
    pub(crate) stored_bytes: u64,
    /// Bytes of keys and values that were ever ended here, since this state was restored: what two times
    /// differ in, is what the history between them holds.
    pub(crate) superseded_bytes: u64,
    pub(crate) keys: Index<Versions>,
    /// How many of them have a live value.
    pub(crate) live_count: u64,
    /// From `compacted` on, and those below it that are not reclaimed yet.
    pub(crate) records: Records,
    pub(crate) leases: OrdMap<StoreLeaseId, LeaseState>,
    pub(crate) settings: OrdMap<String, Setting>,
    /// The sum of the hashes of all settings, wrapping.
    pub(crate) settings_hash: u64,
    /// What was done here. Each member counts for itself.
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

    /// One number over everything that is replicated: see [`crate::View::state_hash`].
    pub(crate) fn hash(&self) -> u64 {
        let State { revision, compacted, chain_hash, live_hash, lease_hash, settings_hash, .. } = *self;
        hash::numbers(&[revision.0, compacted.0, chain_hash, live_hash, lease_hash, settings_hash])
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&Packed> {
        self.keys.get(key)?.live.as_ref()
    }

    /// Has memory bring what writes of these keys will touch, one step for all after the other.
    pub(crate) fn prefetch<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) {
        let found: Vec<&Versions> = keys.filter_map(|key| self.keys.guess(key)).collect();
        let lives = || found.iter().filter_map(|versions| versions.live.as_ref());
        let pasts = || found.iter().filter_map(|versions| versions.past.as_ref());
        prefetch(lives().map(Packed::hash));
        prefetch(
            pasts().map(|past| (Arc::strong_count(past), Arc::strong_count(&past.key), past.olds.len())),
        );
        prefetch(pasts().map(|past| past.olds.back().map(Arc::as_ptr)));
        let made: Vec<_> = lives().filter_map(|live| self.records.get(live.fields().mod_revision)).collect();
        prefetch(made.iter().map(|record| record.changes.len()));
    }

    /// [`crate::View::verify_live_values`].
    pub(crate) fn verify_live_values(&self, from: &[u8], bytes_max: u64) -> Result<Option<Key>, Key> {
        let mut bytes = 0;
        for versions in self.keys.range(KeyRange { start: Key::copy_from_slice(from), end: None }) {
            if bytes >= bytes_max {
                return Ok(Some(Key::copy_from_slice(versions.key())));
            }
            // A key that is gone takes a look, too.
            bytes += KEY_COST_BYTES + versions.live.as_ref().map_or(0, |live| live.fields().bytes());
            if versions.live.as_ref().is_some_and(|live| !live.is_whole()) {
                return Err(Key::copy_from_slice(versions.key()));
            }
        }
        Ok(None)
    }

    /// The live values of a range, in key order.
    pub(crate) fn live_in<'a>(&'a self, range: &KeyRange) -> impl Iterator<Item = &'a Packed> + use<'a> {
        self.keys.range(range.clone()).filter_map(|versions| versions.live.as_ref())
    }

    /// The values of a range as of `revision`, in key order.
    pub(crate) fn values_at<'a>(
        &'a self,
        range: &KeyRange,
        revision: Revision,
    ) -> impl Iterator<Item = Value<'a>> + use<'a> {
        self.keys.range(range.clone()).filter_map(move |versions| versions.at(revision))
    }

    /// [`State::range_now`] of a range that is one key.
    pub(crate) fn key_now(&self, range: &Range) -> RangeResult {
        let found = self.get(&range.range.start);
        let kvs = found.filter(|_| !range.count_only).map(Packed::unpack).into_iter().collect();
        RangeResult { count: u64::from(found.is_some()), more: false, kvs, revision: self.revision }
    }

    /// Reads a range as of now.
    pub(crate) fn range_now(&self, range: &Range) -> RangeResult {
        let found = Found::collect(range, self.live_in(&range.range), |live| live);
        let mut kvs = Vec::with_capacity(found.values.len());
        for some in found.values.chunks(UNPACKED_AT_ONCE) {
            prefetch(some.iter().map(|live| live.hash()));
            kvs.extend(some.iter().map(|live| live.unpack()));
        }
        RangeResult { count: found.count, more: found.more, kvs, revision: self.revision }
    }

    /// Reads a range as of an old revision, which must be readable: the answer but for the values.
    pub(crate) fn range_old(&self, range: &Range, revision: Revision) -> (RangeResult, Vec<Place>) {
        let found = Found::collect(range, self.values_at(&range.range, revision), Value::place);
        let result =
            RangeResult { count: found.count, more: found.more, kvs: Vec::new(), revision: self.revision };
        (result, found.values)
    }

    /// Writes a key as part of the revision that `draft` collects.
    pub(crate) fn put(&mut self, key: &[u8], value: &[u8], lease: StoreLeaseId, draft: &mut Draft) {
        let revision = self.revision.next();
        let make = |prev: Option<Fields<'_>>| {
            let create_revision = prev.map_or(revision, |prev| prev.create_revision);
            let version = prev.map_or(1, |prev| prev.version + 1);
            Packed::new(&Fields { key, value, create_revision, mod_revision: revision, version, lease })
        };
        let (live, ended) = match self.keys.get_mut(key) {
            Some(versions) => {
                let live = make(versions.live.as_ref().map(Packed::fields));
                let ended = versions.end(revision);
                versions.live = Some(live.clone());
                (live, ended)
            }
            None => {
                let live = make(None);
                self.keys.insert(Versions { live: Some(live.clone()), past: None });
                (live, None)
            }
        };
        if let Some((before, old)) = &ended {
            self.note_end(before, old);
        }
        self.attach(key, lease);
        self.note_live(&live);
        let (before, old) = ended.unzip();
        draft.push(
            Event { kind: EventKind::Put, kv: live.unpack(), prev: before.as_ref().map(Packed::unpack) },
            Change { after: After::Live(live), prev: old },
        );
    }

    /// Deletes a key as part of the revision that `draft` collects, if it is live.
    pub(crate) fn delete(&mut self, key: &[u8], draft: &mut Draft) {
        let revision = self.revision.next();
        let Some((live, old)) = self.keys.get_mut(key).and_then(|versions| versions.end(revision)) else {
            return;
        };
        self.note_end(&live, &old);
        let tombstone = Packed::tombstone(key, revision);
        draft.push(
            Event { kind: EventKind::Delete, kv: tombstone.unpack(), prev: Some(live.unpack()) },
            Change { after: After::Deleted, prev: Some(old) },
        );
    }

    /// Closes the revision that `draft` collected; none if nothing changed.
    pub(crate) fn commit(&mut self, draft: Draft) -> Option<RevisionRecord> {
        let Draft { events, changes, made, ops } = draft;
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
        let record = Record { chain_hash: self.chain_hash, changes, made };
        self.records.push(self.revision, record);
        Some(RevisionRecord { revision: self.revision, events: events.into(), chain_hash: self.chain_hash })
    }

    /// Makes `revision` out of the revisions before it, in which nothing changed: it is the newest, and
    /// all before it are compacted.
    pub(crate) fn begin_at(&mut self, revision: Revision) {
        self.revision = Revision(revision.0 - 1);
        self.chain_before_compacted = self.chain_hash;
        self.compacted = revision;
        self.pass();
    }

    /// A revision in which nothing changes: only the first one after a restore is.
    pub(crate) fn pass(&mut self) {
        self.revision = self.revision.next();
        self.chain_hash = hash::chain(self.chain_hash, self.revision, std::iter::empty());
        let made = Made::default();
        self.records
            .push(self.revision, Record { chain_hash: self.chain_hash, changes: Changes::None, made });
    }

    /// Everything below `revision` is no longer to be read. Freeing it is [`State::reclaim`]'s.
    pub(crate) fn compact(&mut self, revision: Revision) {
        if let Some(before) = revision.0.checked_sub(1).and_then(|r| self.records.get(Revision(r))) {
            self.chain_before_compacted = before.chain_hash;
        }
        self.compacted = revision;
    }

    /// Frees at most `records_max` compacted revisions; whether more are left.
    pub(crate) fn reclaim(&mut self, records_max: usize) -> bool {
        for _ in 0..records_max {
            if self.reclaimable().is_none() {
                return false;
            }
            if let Some(record) = self.records.pop_first() {
                for old in record.ended() {
                    self.stored_bytes -= old.bytes();
                    // Revisions are freed in order, so that it is the key's oldest.
                    if self.keys.get_mut(old.key()).is_some_and(Versions::forget_oldest) {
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

    /// Counts a new live value.
    fn note_live(&mut self, live: &Packed) {
        self.live_count += 1;
        self.live_hash = self.live_hash.wrapping_add(live.hash());
        self.stored_bytes += live.fields().bytes();
    }

    /// Notes everywhere else that a live value has become an old one.
    fn note_end(&mut self, live: &Packed, old: &Arc<Old>) {
        let kv = live.fields();
        self.live_count -= 1;
        self.live_hash = self.live_hash.wrapping_sub(live.hash());
        self.superseded_bytes += old.bytes();
        // The revision that made it must not keep its value in memory.
        if let Some(record) = self.records.get_mut(kv.mod_revision) {
            let made =
                |change: &&mut Change| matches!(&change.after, After::Live(live) if live.key() == kv.key);
            if let Some(change) = record.changes.iter_mut().find(made) {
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

    /// Takes a lease away; its keys are the caller's to delete.
    pub(crate) fn revoke(&mut self, id: StoreLeaseId) -> Option<LeaseState> {
        let state = self.leases.remove(&id)?;
        self.lease_hash = self.lease_hash.wrapping_sub(hash::lease(&state.lease));
        Some(state)
    }

    /// Gives a setting its new value.
    pub(crate) fn set(&mut self, name: &str, setting: Setting) {
        self.settings_hash = self.settings_hash.wrapping_add(hash::setting(name, &setting));
        if let Some(before) = self.settings.insert(name.to_owned(), setting) {
            self.settings_hash = self.settings_hash.wrapping_sub(hash::setting(name, &before));
        }
    }

    /// Takes a value of a snapshot's base; whether its key is new.
    pub(crate) fn insert_base(&mut self, kv: &Fields<'_>) -> bool {
        let (live, is_new) = (Packed::new(kv), self.keys.get(kv.key).is_none());
        self.note_live(&live);
        self.keys.insert(Versions { live: Some(live), past: None });
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_that_memory_changed_is_found() {
        let mut state = State::new();
        let mut draft = Draft::default();
        for key in ["a", "b", "c"] {
            state.put(key.as_bytes(), b"value", StoreLeaseId(0), &mut draft);
        }
        state.commit(draft);
        assert_eq!(state.verify_live_values(b"", u64::MAX), Ok(None));
        assert_eq!(state.verify_live_values(b"", 1), Ok(Some(Key::from("b"))));
        let live = state.keys.get_mut(&b"b"[..]).and_then(|versions| versions.live.as_mut());
        let live = live.expect("it lives");
        *live = live.flipped(0);
        assert_eq!(state.verify_live_values(b"", u64::MAX), Err(Key::from("b")));
        assert_eq!(state.verify_live_values(b"c", u64::MAX), Ok(None));
    }
}
