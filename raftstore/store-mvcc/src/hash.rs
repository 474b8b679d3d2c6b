//! Hashes that members compare: the first eight bytes of SHA-256, so that they are the same on every
//! machine and in every version.

use sha2::{Digest, Sha256};
use store_api::{Event, EventKind, Revision, Setting};

use crate::packed::Fields;
use crate::state::StoreLease;

fn first_eight(hasher: Sha256) -> u64 {
    let digest = hasher.finalize();
    let mut head = [0; 8];
    head.copy_from_slice(&digest[..8]);
    u64::from_le_bytes(head)
}

/// The hash of any bytes.
pub(crate) fn bytes(bytes: &[u8]) -> u64 {
    let mut hasher = Sha256::new();
    hasher.update(bytes);
    first_eight(hasher)
}

/// The hash of one key with everything that belongs to it.
pub(crate) fn key_value(kv: &Fields<'_>) -> u64 {
    let mut hasher = Sha256::new();
    hasher.update((kv.key.len() as u64).to_le_bytes());
    hasher.update(kv.key);
    hasher.update((kv.value.len() as u64).to_le_bytes());
    hasher.update(kv.value);
    hasher.update(kv.numbers().map(u64::to_le_bytes).as_flattened());
    first_eight(hasher)
}

/// The chain hash after `revision`, whose events come with the hash of what they left of their key: it
/// covers `before`, the hash after the revision before.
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

/// The hash of one store lease.
pub(crate) fn lease(lease: &StoreLease) -> u64 {
    let mut hasher = Sha256::new();
    hasher.update(lease.id.0.to_le_bytes());
    hasher.update(lease.ttl_seconds.to_le_bytes());
    first_eight(hasher)
}

/// The hash of one setting.
pub(crate) fn setting(name: &str, setting: &Setting) -> u64 {
    let mut hasher = Sha256::new();
    hasher.update((name.len() as u64).to_le_bytes());
    hasher.update(name);
    hasher.update(setting.version.to_le_bytes());
    hasher.update(&setting.value);
    first_eight(hasher)
}

/// One hash over numbers.
pub(crate) fn numbers(numbers: &[u64]) -> u64 {
    let mut hasher = Sha256::new();
    for number in numbers {
        hasher.update(number.to_le_bytes());
    }
    first_eight(hasher)
}
