//! Keys, values, key ranges and watch events. The counterpart is etcd's `mvccpb` package.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::ids::{Revision, StoreLeaseId};

/// A key: arbitrary bytes, ordered lexicographically.
pub type Key = Bytes;
/// A value: arbitrary bytes.
pub type Value = Bytes;

/// A key with its value and revision metadata, like etcd's `mvccpb.KeyValue`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyValue {
    /// The key.
    pub key: Key,
    /// The value. Empty in the tombstone of a delete event.
    pub value: Value,
    /// The revision at which the key was last created.
    pub create_revision: Revision,
    /// The revision at which the key was last modified.
    pub mod_revision: Revision,
    /// The number of writes since the key was created. 0 in a tombstone.
    pub version: u64,
    /// The store lease that the key is attached to, or 0 for none.
    pub lease: StoreLeaseId,
}

/// The half-open key interval `[start, end)`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct KeyRange {
    /// The inclusive lower bound.
    pub start: Key,
    /// The exclusive upper bound, or `None` if unbounded.
    pub end: Option<Key>,
}

impl KeyRange {
    /// Returns the range that contains only `key`.
    pub fn key(key: impl Into<Key>) -> KeyRange {
        let start = key.into();
        let mut end = start.to_vec();
        end.push(0);
        KeyRange { start, end: Some(Bytes::from(end)) }
    }

    /// Returns whether this is a single-key range, as built by [`KeyRange::key`].
    pub fn is_key(&self) -> bool {
        self.end.as_ref().and_then(|end| end.strip_suffix(&[0])) == Some(self.start.as_ref())
    }

    /// Returns the range of all keys that start with `prefix`. The empty prefix matches every key.
    ///
    /// Example: the prefix `ab` gives `ab..ac`, `a\xff` gives `a\xff..b`, and `\xff` has no upper bound.
    pub fn prefix(prefix: impl Into<Key>) -> KeyRange {
        let start = prefix.into();
        let mut end = start.to_vec();
        while end.last() == Some(&0xff) {
            end.pop();
        }
        let end = match end.last_mut() {
            Some(last) => {
                *last += 1;
                Some(Bytes::from(end))
            }
            None => None,
        };
        KeyRange { start, end }
    }

    /// Returns the range of all keys.
    pub fn all() -> KeyRange {
        KeyRange { start: Bytes::new(), end: None }
    }

    /// Returns whether `key` is in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        key >= self.start.as_ref() && self.end.as_ref().is_none_or(|end| key < end.as_ref())
    }
}

/// The type of an [`Event`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventKind {
    /// The key was created or updated.
    Put,
    /// The key was deleted.
    Delete,
}

/// A change to one key, made by the transaction at `kv.mod_revision`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// Put or delete.
    pub kind: EventKind,
    /// The key after the change. For a delete this is a tombstone, which has only the key and the revision of
    /// the delete.
    pub kv: Arc<KeyValue>,
    /// The key before the change, or `None` if it did not exist or the earlier revision is compacted.
    pub prev: Option<Arc<KeyValue>>,
}

impl Event {
    /// Returns whether this event created the key.
    pub fn is_create(&self) -> bool {
        self.kind == EventKind::Put && self.kv.create_revision == self.kv.mod_revision
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_range_ends_at_next_prefix() {
        assert_eq!(KeyRange::prefix("ab").end, Some(Bytes::from("ac")));
        assert_eq!(KeyRange::prefix(&b"a\xff"[..]).end, Some(Bytes::from("b")));
        assert_eq!(KeyRange::prefix(&b"\xff"[..]).end, None);
        assert_eq!(KeyRange::prefix("").end, None);
        assert!(!KeyRange::prefix("/ns1/").contains(b"/ns10/x"));
    }

    #[test]
    fn single_key_range_contains_only_that_key() {
        let range = KeyRange::key("a");
        assert!(range.contains(b"a"));
        assert!(!range.contains(b"a\x01"));
    }
}
