//! The in-memory representation of a key-value pair: a single allocation, a third smaller than a [`KeyValue`]
//! for a 256-byte value.
//!
//! The buffer holds the hash, the key length, the key, the create and mod revisions, the version, the lease
//! ID and the value. Integers are LEB128 varints: 300 is `ac 02`.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use store_api::{KeyValue, Revision, StoreLeaseId};

use crate::fields::Fields;
use crate::hash;

const HASH_BYTES: usize = 8;

/// A packed key-value pair. Clones share the buffer.
#[derive(Clone, Debug)]
pub(crate) struct Packed(Arc<[u8]>);

impl Packed {
    pub(crate) fn new(fields: &Fields<'_>) -> Packed {
        let numbers: usize =
            fields.numbers().into_iter().chain([fields.key.len() as u64]).map(number_bytes).sum();
        let mut buffer: Arc<[u8]> =
            std::iter::repeat_n(0, HASH_BYTES + numbers + fields.bytes() as usize).collect();
        let mut out = Arc::make_mut(&mut buffer);
        out.put_u64_le(hash::key_value(fields));
        put_number(&mut out, fields.key.len() as u64);
        out.put_slice(fields.key);
        for number in fields.numbers() {
            put_number(&mut out, number);
        }
        out.put_slice(fields.value);
        Packed(buffer)
    }

    /// Returns the tombstone that a delete event carries.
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

    /// Converts to a [`KeyValue`] without copying. Its key and value both keep the whole buffer alive.
    pub(crate) fn unpack(&self) -> Arc<KeyValue> {
        let Fields { key, value, create_revision, mod_revision, version, lease } = self.fields();
        let mut buffer = Bytes::from_owner(Arc::clone(&self.0));
        let key = buffer.slice_ref(key);
        buffer.advance(buffer.len() - value.len());
        Arc::new(KeyValue { key, value: buffer, create_revision, mod_revision, version, lease })
    }

    /// Returns the hash computed at creation.
    pub(crate) fn hash(&self) -> u64 {
        u64::from_le_bytes(*self.0.first_chunk().expect("invariant: the buffer starts with the hash"))
    }

    /// Returns whether the contents still match the hash.
    pub(crate) fn is_intact(&self) -> bool {
        hash::key_value(&self.fields()) == self.hash()
    }

    /// Returns a copy with one bit flipped, to simulate faulty memory.
    #[cfg(test)]
    pub(crate) fn flipped(&self, bit: usize) -> Packed {
        let mut bytes = self.0.to_vec();
        bytes[bit / 8] ^= 1 << (bit % 8);
        Packed(bytes.into())
    }

    fn key_and_rest(&self) -> (&[u8], &[u8]) {
        let mut rest = &self.0[HASH_BYTES..];
        let length = take_number(&mut rest) as usize;
        // Clamp a corrupted length instead of panicking. The scrub reports it.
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
    fn pack_and_unpack_round_trip() {
        for number in [0, 127, 128, 300, u64::MAX] {
            for fields in [fields(b"k", b"", number), fields(&[0xff; 200], &[0x80; 300], number)] {
                assert_eq!(Fields::of(&Packed::new(&fields).unpack()), fields);
            }
        }
    }

    #[test]
    fn any_flipped_bit_is_detected() {
        let packed = Packed::new(&fields(b"key", b"value", 300));
        assert!(packed.is_intact());
        assert!((0..8 * packed.0.len()).all(|bit| !packed.flipped(bit).is_intact()));
    }
}
