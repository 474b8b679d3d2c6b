//! A key with its value as memory has it: in one piece, a third smaller than as a [`KeyValue`] where the value has 256
//! bytes.
//!
//! The piece has the hash, the length of the key, the key, the two revisions, version and store lease, and the value.
//! Numbers take seven bits a byte (LEB128): 300 is `ac 02`.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use store_api::{KeyValue, Revision, StoreLeaseId};

use crate::hash;

const HASH_BYTES: usize = 8;

/// What a [`KeyValue`] has, borrowed from wherever it is.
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

    /// Bytes of key and value.
    pub(crate) fn bytes(&self) -> u64 {
        (self.key.len() + self.value.len()) as u64
    }

    /// In the order in which hashes and all encodings have them.
    pub(crate) fn numbers(&self) -> [u64; 4] {
        [self.create_revision.0, self.mod_revision.0, self.version, self.lease.0]
    }
}

/// The piece. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Packed(Arc<[u8]>);

impl Packed {
    pub(crate) fn new(fields: &Fields<'_>) -> Packed {
        let numbers: usize =
            fields.numbers().into_iter().chain([fields.key.len() as u64]).map(number_bytes).sum();
        let mut piece: Arc<[u8]> =
            std::iter::repeat_n(0, HASH_BYTES + numbers + fields.bytes() as usize).collect();
        let mut out = Arc::make_mut(&mut piece);
        out.put_u64_le(hash::key_value(fields));
        put_number(&mut out, fields.key.len() as u64);
        out.put_slice(fields.key);
        for number in fields.numbers() {
            put_number(&mut out, number);
        }
        out.put_slice(fields.value);
        Packed(piece)
    }

    /// What a delete leaves of a key in its event.
    pub(crate) fn tombstone(key: &[u8], mod_revision: Revision) -> Packed {
        let (create_revision, lease) = (Revision(0), StoreLeaseId(0));
        Packed::new(&Fields { key, value: &[], create_revision, mod_revision, version: 0, lease })
    }

    pub(crate) fn key(&self) -> &[u8] {
        self.key_and_rest().0
    }

    pub(crate) fn fields(&self) -> Fields<'_> {
        let (key, mut rest) = self.key_and_rest();
        let create_revision = Revision(take_number(&mut rest));
        let mod_revision = Revision(take_number(&mut rest));
        let (version, lease) = (take_number(&mut rest), StoreLeaseId(take_number(&mut rest)));
        Fields { key, value: rest, create_revision, mod_revision, version, lease }
    }

    /// For a reader. Key and value are not copied: each keeps the whole piece.
    pub(crate) fn unpack(&self) -> Arc<KeyValue> {
        let Fields { key, value, create_revision, mod_revision, version, lease } = self.fields();
        let mut piece = Bytes::from_owner(Arc::clone(&self.0));
        let key = piece.slice_ref(key);
        piece.advance(piece.len() - value.len());
        Arc::new(KeyValue { key, value: piece, create_revision, mod_revision, version, lease })
    }

    /// The hash that was taken when it was made.
    pub(crate) fn hash(&self) -> u64 {
        u64::from_le_bytes(*self.0.first_chunk().expect("invariant: it begins with the hash"))
    }

    /// Whether it is still what it was made as.
    pub(crate) fn is_whole(&self) -> bool {
        hash::key_value(&self.fields()) == self.hash()
    }

    /// The same with one bit changed, as by failing memory.
    #[cfg(test)]
    pub(crate) fn flipped(&self, bit: usize) -> Packed {
        let mut bytes = self.0.to_vec();
        bytes[bit / 8] ^= 1 << (bit % 8);
        Packed(bytes.into())
    }

    fn key_and_rest(&self) -> (&[u8], &[u8]) {
        let mut rest = &self.0[HASH_BYTES..];
        let length = take_number(&mut rest) as usize;
        // A length that memory has changed is for the scrub to tell of.
        rest.split_at(length.min(rest.len()))
    }
}

fn number_bytes(number: u64) -> usize {
    (number | 1).ilog2() as usize / 7 + 1
}

fn put_number(out: &mut &mut [u8], mut number: u64) {
    while number >= 0x80 {
        out.put_u8(number as u8 | 0x80);
        number >>= 7;
    }
    out.put_u8(number as u8);
}

fn take_number(bytes: &mut &[u8]) -> u64 {
    let (mut number, mut shift) = (0, 0);
    while let Some(byte) = bytes.split_off_first() {
        number |= u64::from(byte & 0x7f).wrapping_shl(shift);
        shift += 7;
        if *byte < 0x80 {
            break;
        }
    }
    number
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fields<'a>(key: &'a [u8], value: &'a [u8], number: u64) -> Fields<'a> {
        let (create_revision, mod_revision) = (Revision(number / 2), Revision(number));
        Fields { key, value, create_revision, mod_revision, version: number / 3, lease: StoreLeaseId(number) }
    }

    #[test]
    fn it_comes_out_as_it_went_in() {
        for number in [0, 127, 128, 300, u64::MAX] {
            for fields in [fields(b"k", b"", number), fields(&[0xff; 200], &[0x80; 300], number)] {
                assert_eq!(Fields::of(&Packed::new(&fields).unpack()), fields);
            }
        }
    }

    #[test]
    fn a_flipped_bit_anywhere_is_noticed() {
        let packed = Packed::new(&fields(b"key", b"value", 300));
        assert!(packed.is_whole());
        assert!((0..8 * packed.0.len()).all(|bit| !packed.flipped(bit).is_whole()));
    }
}
