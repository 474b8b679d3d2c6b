//! The binary encoding of snapshots and history blocks: little-endian `u64`s and length-prefixed byte
//! strings.

use store_api::{Revision, StoreLeaseId};

use crate::fields::Fields;

pub(crate) fn put_u64(out: &mut Vec<u8>, number: u64) {
    out.extend_from_slice(&number.to_le_bytes());
}

pub(crate) fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_u64(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

pub(crate) fn put_key_value(out: &mut Vec<u8>, kv: &Fields<'_>) {
    put_bytes(out, kv.key);
    put_bytes(out, kv.value);
    for number in kv.numbers() {
        put_u64(out, number);
    }
}

/// A cursor over a payload. Each method returns `None` if too few bytes remain.
pub(crate) struct Decoder<'a>(pub(crate) &'a [u8]);

impl<'a> Decoder<'a> {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn byte(&mut self) -> Option<u8> {
        let (first, rest) = self.0.split_first()?;
        self.0 = rest;
        Some(*first)
    }

    pub(crate) fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    /// Reads a revision or a version. Those fit in etcd's `int64`, so incrementing one cannot overflow.
    pub(crate) fn counter(&mut self) -> Option<u64> {
        self.u64().filter(|counter| i64::try_from(*counter).is_ok())
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (head, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*head)
    }

    pub(crate) fn bytes(&mut self) -> Option<&'a [u8]> {
        let len = usize::try_from(self.u64()?).ok()?;
        let (head, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(head)
    }

    pub(crate) fn key_value(&mut self) -> Option<Fields<'a>> {
        Some(Fields {
            key: self.bytes()?,
            value: self.bytes()?,
            create_revision: Revision(self.u64()?),
            mod_revision: Revision(self.u64()?),
            version: self.counter()?,
            lease: StoreLeaseId(self.u64()?),
        })
    }
}
