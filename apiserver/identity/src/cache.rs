//! A bounded cache of webhook responses.

use component_base::Keep;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;
use sha2::{Digest, Sha256};

/// Enough for the tokens, or the distinct requests, of a few thousand active users.
const ENTRIES_MAX: usize = 8192;

/// The digest of a review, so that the cache holds neither tokens nor client-sized keys.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Key([u8; 32]);

impl Key {
    pub(crate) fn of(review: &Value) -> Key {
        Key(Sha256::digest(review.to_string()).into())
    }
}

/// Values with their expiry.
pub(crate) struct Cache<T>(component_base::Cache<Key, (Timestamp, T)>);

impl<T: Clone> Cache<T> {
    pub(crate) fn new() -> Self {
        Cache(component_base::Cache::new(ENTRIES_MAX, Keep::Recent))
    }

    pub(crate) fn get(&self, key: Key, now: Timestamp) -> Option<T> {
        let (expiry, value) = self.0.get(&key)?;
        (now < expiry).then_some(value)
    }

    pub(crate) fn insert(&self, key: Key, value: T, now: Timestamp, ttl: SignedDuration) {
        if let Ok(expiry) = now.checked_add(ttl) {
            self.0.insert(key, (expiry, value), 1);
        }
    }
}
