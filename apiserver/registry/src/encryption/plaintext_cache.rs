//! Shares decrypted values between their concurrent readers.
//!
//! Responses and watch events refer to stored values instead of copying them. Without this cache, every slow
//! reader of Secrets would pin a copy of its own. The cache keeps no value alive.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use store_api::{Key, KeyValue, Revision};

/// Smaller values cost less to copy than to track.
const SHARED_BYTES_MIN: usize = 1024;
/// The number of entries below which dead ones are not swept.
const SWEEP_MIN: usize = 256;

#[derive(Default)]
pub(super) struct PlaintextCache(Mutex<Entries>);

#[derive(Default)]
struct Entries {
    values: HashMap<(Key, Revision), Weak<Vec<u8>>>,
    sweep_at: usize,
}

struct Shared(Arc<Vec<u8>>);

impl AsRef<[u8]> for Shared {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl PlaintextCache {
    /// Returns the plaintext of `kv`, from `open` unless another reader still holds it.
    pub(super) fn get_or_open<E>(
        &self,
        kv: &KeyValue,
        open: impl FnOnce() -> Result<Vec<u8>, E>,
    ) -> Result<Bytes, E> {
        if kv.value.len() < SHARED_BYTES_MIN {
            return open().map(Bytes::from);
        }
        // The key is copied because it may share its allocation with the value.
        let id = (Key::copy_from_slice(&kv.key), kv.mod_revision);
        if let Some(value) = self.0.lock().values.get(&id).and_then(Weak::upgrade) {
            return Ok(Bytes::from_owner(Shared(value)));
        }
        let value = Arc::new(open()?);
        let mut entries = self.0.lock();
        if entries.values.len() >= entries.sweep_at {
            entries.values.retain(|_, value| value.strong_count() > 0);
            entries.sweep_at = (2 * entries.values.len()).max(SWEEP_MIN);
        }
        entries.values.insert(id, Arc::downgrade(&value));
        Ok(Bytes::from_owner(Shared(value)))
    }
}
