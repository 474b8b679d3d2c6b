//! Minimal protobuf codecs for the messages in etcd's backend (`mvccpb/kv.proto`, `leasepb/lease.proto`,
//! `authpb/auth.proto`) and for the store's auth setting.

use bytes::Bytes;
use store_api::{KeyValue, Revision, StoreLeaseId};

use crate::bolt::Pair;

fn put_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

fn put_number(out: &mut Vec<u8>, field: u64, number: u64) {
    if number != 0 {
        put_varint(out, field << 3);
        put_varint(out, number);
    }
}

fn put_bytes(out: &mut Vec<u8>, field: u64, bytes: &[u8]) {
    if !bytes.is_empty() {
        put_varint(out, field << 3 | 2);
        put_varint(out, bytes.len() as u64);
        out.extend_from_slice(bytes);
    }
}

fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0u64;
    for shift in (0..64).step_by(7) {
        let (first, rest) = bytes.split_first()?;
        *bytes = rest;
        number |= u64::from(first & 0x7f) << shift;
        if first & 0x80 == 0 {
            return Some(number);
        }
    }
    None
}

/// The value of a protobuf field.
enum Field<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// Decodes the next field and its number. Returns `None` if the message is malformed.
fn take_field<'a>(bytes: &mut &'a [u8]) -> Option<(u64, Field<'a>)> {
    let tag = take_varint(bytes)?;
    let field = match tag & 7 {
        0 => Field::Number(take_varint(bytes)?),
        2 => {
            let len = usize::try_from(take_varint(bytes)?).ok()?;
            let (value, rest) = bytes.split_at_checked(len)?;
            *bytes = rest;
            Field::Bytes(value)
        }
        _ => return None,
    };
    Some((tag >> 3, field))
}

/// Encodes an `mvccpb.KeyValue`.
pub(crate) fn encode_key_value(kv: &KeyValue) -> Vec<u8> {
    let mut out = Vec::with_capacity(kv.key.len() + kv.value.len() + 32);
    put_bytes(&mut out, 1, &kv.key);
    put_number(&mut out, 2, kv.create_revision.0);
    put_number(&mut out, 3, kv.mod_revision.0);
    put_number(&mut out, 4, kv.version);
    put_bytes(&mut out, 5, &kv.value);
    put_number(&mut out, 6, kv.lease.0);
    out
}

/// Encodes a tombstone: an `mvccpb.KeyValue` with only the key set.
pub(crate) fn encode_tombstone(key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(key.len() + 4);
    put_bytes(&mut out, 1, key);
    out
}

pub(crate) fn decode_key_value(mut bytes: &[u8]) -> Option<KeyValue> {
    let mut kv = KeyValue {
        key: Bytes::new(),
        value: Bytes::new(),
        create_revision: Revision(0),
        mod_revision: Revision(0),
        version: 0,
        lease: StoreLeaseId(0),
    };
    while !bytes.is_empty() {
        match take_field(&mut bytes)? {
            (1, Field::Bytes(key)) => kv.key = Bytes::copy_from_slice(key),
            (2, Field::Number(number)) => kv.create_revision = Revision(number),
            (3, Field::Number(number)) => kv.mod_revision = Revision(number),
            (4, Field::Number(number)) => kv.version = number,
            (5, Field::Bytes(value)) => kv.value = Bytes::copy_from_slice(value),
            (6, Field::Number(number)) => kv.lease = StoreLeaseId(number),
            _ => {}
        }
    }
    Some(kv)
}

/// Encodes a `leasepb.Lease`.
pub(crate) fn encode_lease(id: u64, ttl_seconds: u64) -> Vec<u8> {
    let mut out = Vec::new();
    put_number(&mut out, 1, id);
    put_number(&mut out, 2, ttl_seconds);
    out
}

/// Decodes a `leasepb.Lease` into its ID and TTL in seconds.
pub(crate) fn decode_lease(mut bytes: &[u8]) -> Option<(u64, u64)> {
    let (mut id, mut ttl_seconds) = (0, 0);
    while !bytes.is_empty() {
        match take_field(&mut bytes)? {
            (1, Field::Number(number)) => id = number,
            (2, Field::Number(number)) => ttl_seconds = number,
            _ => {}
        }
    }
    Some((id, ttl_seconds))
}

/// The contents of [`store_api::AUTH_SETTING`] without the token signing key, which etcd's format has no
/// field for. Users and roles are encoded `authpb.User` and `authpb.Role` messages, paired with their names.
#[derive(Default, PartialEq)]
pub(crate) struct Auth<'a> {
    pub(crate) enabled: bool,
    pub(crate) users: Vec<Pair<'a>>,
    pub(crate) roles: Vec<Pair<'a>>,
}

pub(crate) fn encode_auth(auth: &Auth<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    put_number(&mut out, 1, u64::from(auth.enabled));
    for (field, messages) in [(2, &auth.users), (3, &auth.roles)] {
        for (_, message) in messages {
            put_bytes(&mut out, field, message);
        }
    }
    out
}

pub(crate) fn decode_auth(mut bytes: &[u8]) -> Option<Auth<'_>> {
    let mut auth = Auth::default();
    while !bytes.is_empty() {
        match take_field(&mut bytes)? {
            (1, Field::Number(number)) => auth.enabled = number != 0,
            (2, Field::Bytes(user)) => auth.users.push((decode_name(user)?, user)),
            (3, Field::Bytes(role)) => auth.roles.push((decode_name(role)?, role)),
            _ => {}
        }
    }
    Some(auth)
}

/// Extracts the name of an encoded user or role.
fn decode_name(mut bytes: &[u8]) -> Option<&[u8]> {
    let mut name = None;
    while !bytes.is_empty() {
        if let (1, Field::Bytes(found)) = take_field(&mut bytes)? {
            name = Some(found);
        }
    }
    name
}
