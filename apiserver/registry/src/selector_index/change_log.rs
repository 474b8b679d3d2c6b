//! The recent changes of a [`Table`](super::table::Table), with the attributes before and after each. The
//! upstream counterpart is the cyclic buffer of `cacher.watchCache`.

use std::collections::VecDeque;
use std::sync::Arc;

use store_api::Revision;

use crate::selection::Selection;
use crate::selector_attributes::Decoded;

/// The least capacity of a log: about 8,000 changes of typical pods, or 35,000 status reports of nodes.
/// Readers that are further behind scan the store.
const CAPACITY_MIN: usize = 4 * 1024 * 1024;
/// Capacity for each object of a large collection. A watch resumes from a bookmark that is up to a minute old, in which
/// time a quarter of all pods may thus change.
const CAPACITY_PER_OBJECT: usize = 128;

/// A copy of a store key. The store's own would keep the object's value allocated.
pub(super) type ObjectKey = Arc<[u8]>;

/// One version of an object.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) revision: Revision,
    pub(super) attributes: Decoded,
}

/// A create, update or delete of an object.
#[derive(Debug)]
pub(super) struct Change {
    pub(super) revision: Revision,
    pub(super) key: ObjectKey,
    pub(super) before: Option<Entry>,
    pub(super) after: Option<Entry>,
}

impl Change {
    /// Returns whether the object is selected before and after the change; neither if a watch omits the change.
    pub(super) fn selected(&self, selection: &Selection) -> (bool, bool) {
        let is_selected = |entry: &Option<Entry>| {
            entry.as_ref().is_some_and(|entry| selection.selects(&self.key, &entry.attributes))
        };
        let selected = (is_selected(&self.before), is_selected(&self.after));
        if let ((true, true), Some(before), Some(after)) = (selected, &self.before, &self.after)
            && selection.skips(&before.attributes, &after.attributes)
        {
            return (false, false);
        }
        selected
    }

    /// Returns whether this is an update that left the attributes as they were, so that both versions share them.
    pub(super) fn keeps_attributes(&self) -> bool {
        let [before, after] = [&self.before, &self.after].map(|entry| entry.as_ref()?.attributes.as_ref());
        before.zip(after).is_some_and(|(before, after)| Arc::ptr_eq(before, after))
    }

    fn bytes(&self) -> usize {
        let own = size_of::<Change>() + self.key.len();
        // The table holds these attributes too, until a later change replaces them and is charged for them.
        if self.keeps_attributes() {
            return own;
        }
        let attributes = self.before.iter().chain(&self.after).filter_map(|entry| entry.attributes.as_ref());
        own + attributes.map(|attributes| attributes.bytes()).sum::<usize>()
    }
}

/// Every change after a revision, in order.
#[derive(Debug)]
pub(super) struct ChangeLog {
    floor: Revision,
    changes: VecDeque<Change>,
    bytes: usize,
    capacity: usize,
    is_full: bool,
}

impl ChangeLog {
    pub(super) fn new(floor: Revision) -> ChangeLog {
        ChangeLog { floor, changes: VecDeque::new(), bytes: 0, capacity: CAPACITY_MIN, is_full: false }
    }

    /// Sets the capacity for a collection of this many objects.
    pub(super) fn size_for(&mut self, objects: usize) {
        self.capacity = CAPACITY_MIN.max(objects * CAPACITY_PER_OBJECT);
    }

    /// Returns the revision after which the log is complete.
    pub(super) fn floor(&self) -> Revision {
        self.floor
    }

    /// Returns whether the log has ever dropped a change.
    pub(super) fn is_full(&self) -> bool {
        self.is_full
    }

    /// Returns the changes after `revision`, or `None` if some may be missing.
    pub(super) fn after(&self, revision: Revision) -> Option<impl Iterator<Item = &Change>> {
        let first = self.changes.partition_point(|change| change.revision <= revision);
        (revision >= self.floor).then(|| self.changes.range(first..))
    }

    pub(super) fn push(&mut self, change: Change) {
        self.bytes += change.bytes();
        self.changes.push_back(change);
        while self.bytes > self.capacity
            && let Some(dropped) = self.changes.pop_front()
        {
            self.bytes -= dropped.bytes();
            (self.floor, self.is_full) = (dropped.revision, true);
        }
    }

    /// Puts `earlier`, which must reach up to the floor, before this log.
    pub(super) fn prepend(&mut self, earlier: ChangeLog) {
        let later = std::mem::replace(self, ChangeLog { capacity: self.capacity, ..earlier });
        later.changes.into_iter().for_each(|change| self.push(change));
    }
}
