//! The revision log: the changes made by each revision, and the old values that they superseded. The old
//! values themselves are eventually evicted to [`crate::history`].

use std::ops::{Deref, DerefMut, Range};
use std::sync::Arc;

use imbl::Vector;
use parking_lot::Mutex;
use store_api::{EventKind, Revision};

use crate::fields::Fields;
use crate::packed::Packed;
use crate::provenance::Provenance;

/// A value that was overwritten or deleted at revision `superseded_at`. All views share it, so evicting it
/// frees the memory for all of them.
#[derive(Debug)]
pub(crate) struct OldValue {
    key: Arc<[u8]>,
    pub(crate) mod_revision: Revision,
    pub(crate) superseded_at: Revision,
    value_bytes: u32,
    value: Mutex<Option<Packed>>,
}

impl OldValue {
    pub(crate) fn new(key: Arc<[u8]>, kv: &Packed, superseded_at: Revision) -> OldValue {
        let Fields { mod_revision, value, .. } = kv.fields();
        OldValue {
            key,
            mod_revision,
            superseded_at,
            value_bytes: u32::try_from(value.len()).expect("invariant: a value is smaller than 4 GiB"),
            value: Mutex::new(Some(kv.clone())),
        }
    }

    pub(crate) fn key(&self) -> &[u8] {
        &self.key
    }

    /// Returns the size of the key and value.
    pub(crate) fn bytes(&self) -> u64 {
        self.key.len() as u64 + u64::from(self.value_bytes)
    }

    /// Returns the value if it is still in memory.
    pub(crate) fn resident(&self) -> Option<Packed> {
        self.value.lock().clone()
    }

    /// Drops the value from memory. It must already be in history.
    pub(crate) fn evict(&self) {
        let gone = self.value.lock().take();
        // Free the value outside the lock.
        drop(gone);
    }
}

/// One revision's change to one key.
#[derive(Clone, Debug)]
pub(crate) struct Change {
    pub(crate) after: After,
    /// The superseded value, or `None` if the key did not exist.
    pub(crate) prev: Option<Arc<OldValue>>,
}

/// The state of the key after a [`Change`].
#[derive(Clone, Debug)]
pub(crate) enum After {
    /// The written value is still live.
    Live(Packed),
    /// The written value has since been superseded.
    Old(Arc<OldValue>),
    /// The key was deleted. `prev` holds the key.
    Deleted,
}

impl Change {
    pub(crate) fn kind(&self) -> EventKind {
        match self.after {
            After::Live(_) | After::Old(_) => EventKind::Put,
            After::Deleted => EventKind::Delete,
        }
    }

    pub(crate) fn key(&self) -> &[u8] {
        match (&self.after, &self.prev) {
            (After::Live(kv), _) => kv.key(),
            (After::Old(old), _) => old.key(),
            (After::Deleted, Some(prev)) => prev.key(),
            (After::Deleted, None) => &[],
        }
    }

    /// Returns the value that was written, or `None` for a delete.
    pub(crate) fn put(&self) -> Option<ValueRef> {
        match &self.after {
            After::Live(kv) => Some(ValueRef::Resident(kv.clone())),
            After::Old(old) => Some(ValueRef::Old(Arc::clone(old))),
            After::Deleted => None,
        }
    }

    /// Returns the approximate size of the change in a snapshot.
    pub(crate) fn bytes(&self) -> u64 {
        match &self.after {
            After::Live(kv) => kv.fields().bytes(),
            After::Old(old) => old.bytes(),
            After::Deleted => self.key().len() as u64,
        }
    }
}

/// The changes of a revision. The common case of one change needs no allocation.
#[derive(Clone, Debug, Default)]
pub(crate) enum Changes {
    #[default]
    None,
    One(Change),
    Many(Arc<Vec<Change>>),
}

impl Changes {
    pub(crate) fn push(&mut self, change: Change) {
        match self {
            Changes::None => *self = Changes::One(change),
            Changes::One(first) => *self = Changes::Many(Arc::new(vec![first.clone(), change])),
            Changes::Many(all) => Arc::make_mut(all).push(change),
        }
    }
}

impl Deref for Changes {
    type Target = [Change];

    fn deref(&self) -> &[Change] {
        match self {
            Changes::None => &[],
            Changes::One(change) => std::slice::from_ref(change),
            Changes::Many(all) => all,
        }
    }
}

impl DerefMut for Changes {
    fn deref_mut(&mut self) -> &mut [Change] {
        match self {
            Changes::None => &mut [],
            Changes::One(change) => std::slice::from_mut(change),
            Changes::Many(all) => Arc::make_mut(all).as_mut_slice(),
        }
    }
}

/// The record of one revision.
#[derive(Clone, Debug)]
pub(crate) struct Record {
    /// The hash of this revision and all earlier ones.
    pub(crate) chain_hash: u64,
    /// In transaction order, at most one per key.
    pub(crate) changes: Changes,
    /// The timestamp and author, which no hash covers.
    pub(crate) provenance: Provenance,
}

impl Record {
    /// Returns the values that this revision superseded.
    pub(crate) fn superseded(&self) -> impl Iterator<Item = &Arc<OldValue>> {
        self.changes.iter().filter_map(|change| change.prev.as_ref())
    }

    /// Returns the total size of the superseded keys and values.
    pub(crate) fn superseded_bytes(&self) -> u64 {
        self.superseded().map(|old| old.bytes()).sum()
    }
}

/// The retained revisions. They are contiguous, so each is found by its offset from the first.
#[derive(Clone, Debug, Default)]
pub(crate) struct Records {
    /// The revision of the first record, if there is one.
    first: Revision,
    records: Vector<Record>,
}

impl Records {
    /// Appends a revision, which must follow the last one, if there is one.
    pub(crate) fn push(&mut self, revision: Revision, record: Record) {
        if self.records.is_empty() {
            self.first = revision;
        }
        let next = self.first.0 + self.records.len() as u64;
        assert_eq!(revision.0, next, "invariant: revisions are appended in order");
        self.records.push_back(record);
    }

    /// Removes the oldest revision.
    pub(crate) fn pop_first(&mut self) -> Option<Record> {
        let record = self.records.pop_front()?;
        self.first = self.first.next();
        Some(record)
    }

    pub(crate) fn len(&self) -> usize {
        self.records.len()
    }

    pub(crate) fn first(&self) -> Option<(Revision, &Record)> {
        Some((self.first, self.records.front()?))
    }

    pub(crate) fn last(&self) -> Option<&Record> {
        self.records.last()
    }

    pub(crate) fn get(&self, revision: Revision) -> Option<&Record> {
        self.records.get(self.offset(revision)?)
    }

    pub(crate) fn get_mut(&mut self, revision: Revision) -> Option<&mut Record> {
        let offset = self.offset(revision)?;
        self.records.get_mut(offset)
    }

    fn offset(&self, revision: Revision) -> Option<usize> {
        usize::try_from(revision.0.checked_sub(self.first.0)?).ok()
    }

    /// Returns the records in `range`, in order.
    pub(crate) fn range(
        &self,
        range: Range<Revision>,
    ) -> impl DoubleEndedIterator<Item = (Revision, &Record)> {
        let len = self.records.len() as u64;
        let offset = |revision: Revision| revision.0.saturating_sub(self.first.0).min(len) as usize;
        let start = offset(range.start);
        let end = offset(range.end).max(start);
        let first = self.first.0 + start as u64;
        let records = self.records.focus().narrow(start..end).into_iter().enumerate();
        records.map(move |(at, record)| (Revision(first + at as u64), record))
    }
}

/// A reference to a value that a read needs.
#[derive(Clone, Debug)]
pub(crate) enum ValueRef {
    /// A value in memory.
    Resident(Packed),
    /// An old value, which may have been evicted to history.
    Old(Arc<OldValue>),
}

impl ValueRef {
    /// Returns the size of the key and value.
    pub(crate) fn bytes(&self) -> u64 {
        match self {
            ValueRef::Resident(kv) => kv.fields().bytes(),
            ValueRef::Old(old) => old.bytes(),
        }
    }

    /// Returns the value if it is in memory.
    pub(crate) fn resident(&self) -> Option<Packed> {
        match self {
            ValueRef::Resident(kv) => Some(kv.clone()),
            ValueRef::Old(old) => old.resident(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lookup_accounts_for_removed_revisions() {
        let mut records = Records::default();
        for revision in 5..1005 {
            let record = Record {
                chain_hash: revision,
                changes: Changes::default(),
                provenance: Provenance::default(),
            };
            records.push(Revision(revision), record);
        }
        for revision in 5..305 {
            assert_eq!(records.pop_first().map(|record| record.chain_hash), Some(revision));
        }
        let hash = |revision| records.get(Revision(revision)).map(|record| record.chain_hash);
        assert_eq!(
            [0, 304, 305, 700, 1004, 1005].map(hash),
            [None, None, Some(305), Some(700), Some(1004), None]
        );
        let range = |start, end| -> Vec<(u64, u64)> {
            let found = records.range(Revision(start)..Revision(end));
            found.map(|(revision, record)| (revision.0, record.chain_hash)).collect()
        };
        assert_eq!(range(0, 307), [(305, 305), (306, 306)]);
        assert_eq!(range(1003, 2000), [(1003, 1003), (1004, 1004)]);
        assert_eq!((range(0, 305), range(400, 300), range(2000, 3000)), (vec![], vec![], vec![]));
        assert_eq!(
            records.range(Revision(0)..Revision(700)).next_back().map(|(at, _)| at),
            Some(Revision(699))
        );
    }
}
