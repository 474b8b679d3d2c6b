//! What a live object counts toward the store's quota (ADR 35). There is no upstream counterpart.
//!
//! A master has three bytes of memory for each byte of its quota, so a cost is a third of the most memory that the object
//! takes in the master and its controller process together.

use std::collections::HashMap;

use crate::keys;

/// The cost of an object's entries in the store's index, a selector index, an informer and the garbage collector.
const OBJECT_BYTES: u64 = 1024;
/// A Lease counts as at least this large, so that a renewal or a new holder needs no more space.
const LEASE_BYTES_MIN: u64 = 2048;
/// An object in a list counts as at least this large. A decoded container or volume has room for all of its absent
/// fields.
const ITEM_BYTES_MIN: usize = 640;
/// The number of objects in lists that an ordinary pod has. Its size pays for them.
const ORDINARY_ITEMS: usize = 16;
/// A field, a label or a string in a list counts as at least this large.
const FIELD_BYTES_MIN: usize = 12;

/// Returns the cost of the object at `key`, whose key and value together have `bytes`.
pub(crate) fn of_object(key: &[u8], bytes: u64) -> u64 {
    let bytes = match resource_of(key) {
        (b"coordination.k8s.io", b"leases") => 2 * bytes.max(LEASE_BYTES_MIN),
        resource if is_decoded(resource) => 2 * bytes,
        _ => bytes,
    };
    OBJECT_BYTES + bytes
}

/// Returns the group and the plural in a key. Both are empty if it is not that of an object.
fn resource_of(key: &[u8]) -> (&[u8], &[u8]) {
    let mut parts = key.strip_prefix(keys::ROOT.as_bytes()).unwrap_or_default().split(|byte| *byte == b'/');
    (parts.next().unwrap_or_default(), parts.next().unwrap_or_default())
}

/// Returns whether controllers may keep whole objects of a resource. Of the others they keep only some metadata.
fn is_decoded(resource: (&[u8], &[u8])) -> bool {
    match resource {
        (b"", _) | (b"core", b"secrets" | b"configmaps" | b"events") => false,
        (group, _) => !group.contains(&b'.') || group.ends_with(b".k8s.io"),
    }
}

/// Returns the bytes to add to the size of an object that consists of many tiny parts. It is zero for most objects.
pub(crate) fn surcharge(key: &[u8], value: &[u8]) -> u64 {
    if !is_decoded(resource_of(key)) {
        return 0;
    }
    let (mut fields, mut items) = (0, 0);
    for (byte, next) in value.iter().zip(value.get(1..).unwrap_or_default()) {
        fields += usize::from(*byte == b',');
        // Without branches, the compiler handles many bytes at a time.
        items += usize::from(((*byte == b',') | (*byte == b'[')) & (*next == b'{'));
    }
    let least = (fields * FIELD_BYTES_MIN).max(items.saturating_sub(ORDINARY_ITEMS) * ITEM_BYTES_MIN);
    least.saturating_sub(value.len()) as u64
}

/// The [`surcharge`] of each live object that has one. It must be remembered, because a replaced value may be on the disk
/// by the time that it is subtracted.
#[derive(Default)]
pub(crate) struct Surcharges(HashMap<Box<[u8]>, u64>);

impl Surcharges {
    /// Records the value of a key, which is empty if it is gone. Returns the previous surcharge and the new one.
    pub(crate) fn replace(&mut self, key: &[u8], value: &[u8]) -> [u64; 2] {
        let after = surcharge(key, value);
        let before = if after == 0 { self.0.remove(key) } else { self.0.insert(key.into(), after) };
        [before.unwrap_or(0), after]
    }

    /// Returns the recorded surcharge of a key.
    pub(crate) fn get(&self, key: &[u8]) -> u64 {
        self.0.get(key).copied().unwrap_or(0)
    }
}
