//! What a live object counts toward the store's quota (ADR 35). There is no upstream counterpart.
//!
//! A master has three bytes of memory for each byte of its quota, so a cost is a third of the most memory that the object
//! takes in the master and its controller process together. The limit of that process allows it about two of the three.

use std::collections::HashMap;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

use crate::keys;

/// The cost of an object's entries in the store's index, a selector index, an informer and the garbage collector.
const OBJECT_BYTES: u64 = 1024;
/// A Lease counts as at least this large, so that a renewal or a new holder needs no more space.
const LEASE_BYTES_MIN: u64 = 2048;
/// Each JSON object adds this much to the size. Decoded, even a map with one entry takes over 500 bytes.
const MAP_BYTES: usize = 128;
/// Each list adds this much.
const LIST_BYTES: usize = 16;
/// An entry of a map or a list counts as at least this large. Decoded, two short strings in a map take about 100 bytes.
const ENTRY_BYTES_MIN: usize = 28;
/// Each finalizer adds this much, for its copies in an informer and in the garbage collector.
const FINALIZER_BYTES: usize = 48;
/// Each owner reference adds this much, for the same two copies.
const OWNER_BYTES: usize = 128;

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

/// The metadata that controllers treat alike for all kinds.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata<'a> {
    #[serde(borrow)]
    managed_fields: Option<&'a RawValue>,
    finalizers: Vec<IgnoredAny>,
    owner_references: Vec<IgnoredAny>,
}

/// Returns the bytes to add to the size of an object for the structure that controllers decode from it. An encrypted
/// value cannot be inspected, so a Secret has no surcharge.
pub(crate) fn surcharge(key: &[u8], value: &[u8]) -> u64 {
    let resource = resource_of(key);
    if matches!(resource, (b"", _) | (b"core", b"secrets")) {
        return 0;
    }
    // The codec stores the metadata first, so the rest need not be parsed.
    let Some(rest) = value.strip_prefix(b"{\"metadata\":") else { return 0 };
    let metadata = Metadata::deserialize(&mut serde_json::Deserializer::from_slice(rest)).unwrap_or_default();
    let mut bytes =
        metadata.finalizers.len() * FINALIZER_BYTES + metadata.owner_references.len() * OWNER_BYTES;
    if is_decoded(resource) {
        // Informers drop the object's `managedFields` before they decode it.
        let dropped = metadata.managed_fields.map_or(0, |fields| weighted_size(fields.get().as_bytes()));
        bytes += weighted_size(value).saturating_sub(dropped + value.len());
    }
    bytes as u64
}

/// Returns the size of compact JSON with the additions for its maps, lists and entries.
fn weighted_size(json: &[u8]) -> usize {
    let mut size = json.len();
    // The addition for each entry of each map or list that is open.
    let mut open = Vec::new();
    let (mut at, mut entry_start, mut field) = (0, 0, &json[..0]);
    while let Some(byte) = json.get(at) {
        match byte {
            b'"' => {
                field = until_quote(&json[at + 1..]);
                at += field.len() + 1;
            }
            b'{' | b'[' => {
                let entry = entry_bytes(std::mem::take(&mut field));
                size += entry + if *byte == b'{' { MAP_BYTES } else { LIST_BYTES };
                open.push(entry);
            }
            b',' => {
                size += open.last().unwrap_or(&0) + ENTRY_BYTES_MIN.saturating_sub(at - entry_start);
                (entry_start, field) = (at, b"");
            }
            b'}' | b']' => _ = open.pop(),
            _ => {}
        }
        at += 1;
    }
    size
}

/// Returns the text before the first quote that is not escaped.
fn until_quote(text: &[u8]) -> &[u8] {
    let mut end = 0;
    while let Some(byte) = text.get(end) {
        match byte {
            b'"' => return &text[..end],
            b'\\' => end += 2,
            _ => end += 1,
        }
    }
    text
}

/// Returns what each entry of a map or a list adds to the size, by the name of its field.
fn entry_bytes(field: &[u8]) -> usize {
    match field {
        // Decoded, one takes up to 3.5 KiB, mostly for fields that it does not set.
        b"containers" | b"initContainers" | b"ephemeralContainers" | b"volumes" => 768,
        // The scheduler and the informers' indexes copy a pod's labels.
        b"labels" => 64,
        _ => 0,
    }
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
