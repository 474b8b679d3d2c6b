//! A borrowed key-value pair: the common input of the hashes and encodings.

use store_api::{KeyValue, Revision, StoreLeaseId};

/// A borrowed view of the fields of a [`KeyValue`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fields<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) value: &'a [u8],
    pub(crate) create_revision: Revision,
    pub(crate) mod_revision: Revision,
    pub(crate) version: u64,
    pub(crate) lease: StoreLeaseId,
}

impl Fields<'_> {
    pub(crate) fn of(kv: &KeyValue) -> Fields<'_> {
        let KeyValue { ref key, ref value, create_revision, mod_revision, version, lease } = *kv;
        Fields { key, value, create_revision, mod_revision, version, lease }
    }

    /// Returns the size of the key and value.
    pub(crate) fn bytes(&self) -> u64 {
        (self.key.len() + self.value.len()) as u64
    }

    /// Returns the integer fields in the order that all hashes and encodings use.
    pub(crate) fn numbers(&self) -> [u64; 4] {
        [self.create_revision.0, self.mod_revision.0, self.version, self.lease.0]
    }
}
