//! The hashes that members compare to detect divergence, like etcd's `HashKV`. Each is the first eight bytes
//! of a SHA-256, so it is stable across machines and releases.

use sha2::{Digest, Sha256};
use store_api::{Event, EventKind, Revision, Setting};

use crate::fields::Fields;
use crate::lease::StoreLease;

fn first_eight(hasher: Sha256) -> u64 {
    let digest = hasher.finalize();
    let mut head = [0; 8];
    head.copy_from_slice(&digest[..8]);
    u64::from_le_bytes(head)
}

/// Hashes a byte string.
pub(crate) fn bytes(bytes: &[u8]) -> u64 {
    let mut hasher = Sha256::new();
    hasher.update(bytes);
    first_eight(hasher)
}

/// Hashes a key with its value and metadata.
pub(crate) fn key_value(kv: &Fields<'_>) -> u64 {
    let mut hasher = Sha256::new();
    hasher.update((kv.key.len() as u64).to_le_bytes());
    hasher.update(kv.key);
    hasher.update((kv.value.len() as u64).to_le_bytes());
    hasher.update(kv.value);
    hasher.update(kv.numbers().map(u64::to_le_bytes).as_flattened());
    first_eight(hasher)
}

/// Extends the chain hash `before` by one revision. Each event comes with the hash of the resulting key-value
/// pair.
pub(crate) fn chain<'a>(
    before: u64,
    revision: Revision,
    events: impl Iterator<Item = (&'a Event, u64)>,
) -> u64 {
    let mut hasher = Sha256::new();
    hasher.update(before.to_le_bytes());
    hasher.update(revision.0.to_le_bytes());
    for (event, left) in events {
        hasher.update([match event.kind {
            EventKind::Put => 0,
            EventKind::Delete => 1,
        }]);
        hasher.update(left.to_le_bytes());
    }
    first_eight(hasher)
}

/// Hashes a store lease.
pub(crate) fn lease(lease: &StoreLease) -> u64 {
    let mut hasher = Sha256::new();
    hasher.update(lease.id.0.to_le_bytes());
    hasher.update(lease.ttl_seconds.to_le_bytes());
    first_eight(hasher)
}

/// Hashes a setting.
pub(crate) fn setting(name: &str, setting: &Setting) -> u64 {
    let mut hasher = Sha256::new();
    hasher.update((name.len() as u64).to_le_bytes());
    hasher.update(name);
    hasher.update(setting.version.to_le_bytes());
    hasher.update(&setting.value);
    first_eight(hasher)
}

/// Hashes a sequence of integers.
pub(crate) fn numbers(numbers: &[u64]) -> u64 {
    let mut hasher = Sha256::new();
    for number in numbers {
        hasher.update(number.to_le_bytes());
    }
    first_eight(hasher)
}
