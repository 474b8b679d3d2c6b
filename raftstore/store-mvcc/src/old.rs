//! Values that were overwritten or deleted, and what each revision did: the index of the past. The
//! values themselves leave memory for [`crate::history`] when they are old enough.

use std::ops::{Deref, DerefMut, Range};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use imbl::Vector;
use store_api::{EventKind, Revision};

use crate::origin::Made;
use crate::packed::{Fields, Packed};

/// A value that was overwritten or deleted in revision `ended`. All views share it, so that its value
/// leaves all of them at once.
#[derive(Debug)]
pub(crate) struct Old {
    key: Arc<[u8]>,
    pub(crate) mod_revision: Revision,
    pub(crate) ended: Revision,
    value_bytes: u32,
    value: Mutex<Option<Packed>>,
}

impl Old {
    pub(crate) fn new(key: Arc<[u8]>, kv: &Packed, ended: Revision) -> Old {
        let Fields { mod_revision, value, .. } = kv.fields();
        Old {
            key,
            mod_revision,
            ended,
            value_bytes: u32::try_from(value.len()).expect("invariant: a value is smaller than 4 GiB"),
            value: Mutex::new(Some(kv.clone())),
        }
    }

    pub(crate) fn key(&self) -> &[u8] {
        &self.key
    }

    /// Bytes of key and value.
    pub(crate) fn bytes(&self) -> u64 {
        self.key.len() as u64 + u64::from(self.value_bytes)
    }

    /// The value, if it is in memory.
    pub(crate) fn here(&self) -> Option<Packed> {
        self.slot().clone()
    }

    /// The value is in history now, and need not be here.
    pub(crate) fn leave(&self) {
        let gone = self.slot().take();
        // Dropped outside the lock.
        drop(gone);
    }

    fn slot(&self) -> MutexGuard<'_, Option<Packed>> {
        // No statement under the lock can panic.
        self.value.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What one revision did to one key.
#[derive(Clone, Debug)]
pub(crate) struct Change {
    pub(crate) after: After,
    /// What it ended; nothing if the key did not exist.
    pub(crate) prev: Option<Arc<Old>>,
}

/// The key after a [`Change`].
#[derive(Clone, Debug)]
pub(crate) enum After {
    /// It is as it was then.
    Live(Packed),
    /// It was changed again since.
    Old(Arc<Old>),
    /// It was deleted; `prev` has its name.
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

    /// Where the value is that it put, unless it deleted.
    pub(crate) fn put(&self) -> Option<Place> {
        match &self.after {
            After::Live(kv) => Some(Place::Here(kv.clone())),
            After::Old(old) => Some(Place::Old(Arc::clone(old))),
            After::Deleted => None,
        }
    }

    /// About how many bytes of key and value a snapshot has of it.
    pub(crate) fn bytes(&self) -> u64 {
        match &self.after {
            After::Live(kv) => kv.fields().bytes(),
            After::Old(old) => old.bytes(),
            After::Deleted => self.key().len() as u64,
        }
    }
}

/// The changes of a revision. Most have one, which needs no list.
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

/// One revision as it is remembered.
#[derive(Clone, Debug)]
pub(crate) struct Record {
    /// The hash of this revision and all before it.
    pub(crate) chain_hash: u64,
    /// In the order of the transaction, at most one a key.
    pub(crate) changes: Changes,
    /// When it was made and by whom: in no hash.
    pub(crate) made: Made,
}

impl Record {
    /// The values that this revision ended.
    pub(crate) fn ended(&self) -> impl Iterator<Item = &Arc<Old>> {
        self.changes.iter().filter_map(|change| change.prev.as_ref())
    }

    /// Bytes of keys and values that it ended.
    pub(crate) fn superseded_bytes(&self) -> u64 {
        self.ended().map(|old| old.bytes()).sum()
    }
}

/// The revisions that are remembered. None is missing between the first and the last, so that each is found by
/// counting.
#[derive(Clone, Debug, Default)]
pub(crate) struct Records {
    /// Which revision the first is, if there is one.
    first: Revision,
    records: Vector<Record>,
}

impl Records {
    /// Adds a revision, which must follow the last one, if there is one.
    pub(crate) fn push(&mut self, revision: Revision, record: Record) {
        if self.records.is_empty() {
            self.first = revision;
        }
        let next = self.first.0 + self.records.len() as u64;
        assert_eq!(revision.0, next, "invariant: revisions are made in order");
        self.records.push_back(record);
    }

    /// Forgets the first revision.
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
        self.records.get(self.place(revision)?)
    }

    pub(crate) fn get_mut(&mut self, revision: Revision) -> Option<&mut Record> {
        let place = self.place(revision)?;
        self.records.get_mut(place)
    }

    fn place(&self, revision: Revision) -> Option<usize> {
        usize::try_from(revision.0.checked_sub(self.first.0)?).ok()
    }

    /// Those of a range, in order.
    pub(crate) fn range(
        &self,
        range: Range<Revision>,
    ) -> impl DoubleEndedIterator<Item = (Revision, &Record)> {
        let len = self.records.len() as u64;
        let place = |revision: Revision| revision.0.saturating_sub(self.first.0).min(len) as usize;
        let start = place(range.start);
        let end = place(range.end).max(start);
        let first = self.first.0 + start as u64;
        let records = self.records.focus().narrow(start..end).into_iter().enumerate();
        records.map(move |(at, record)| (Revision(first + at as u64), record))
    }
}

/// A value that a read wants, wherever it is.
#[derive(Clone, Debug)]
pub(crate) enum Place {
    /// In memory.
    Here(Packed),
    /// Among the old ones: in memory or in history.
    Old(Arc<Old>),
}

impl Place {
    /// The value, if it is in memory.
    pub(crate) fn here(&self) -> Option<Packed> {
        match self {
            Place::Here(kv) => Some(kv.clone()),
            Place::Old(old) => old.here(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revisions_are_found_by_counting_from_the_first_that_is_left() {
        let mut records = Records::default();
        for revision in 5..1005 {
            let record = Record { chain_hash: revision, changes: Changes::default(), made: Made::default() };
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
