//! A bounded cache of webhook responses.

use std::ops::Range;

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

/// Values with the period in which they are valid. It has a start, so that a clock that moves back does not prolong it.
pub(crate) struct Cache<T>(component_base::Cache<Key, (Range<Timestamp>, T)>);

impl<T: Clone> Cache<T> {
    pub(crate) fn new() -> Self {
        Cache(component_base::Cache::new(ENTRIES_MAX, Keep::Recent))
    }

    pub(crate) fn get(&self, key: Key, now: Timestamp) -> Option<T> {
        let (validity, value) = self.0.get(&key)?;
        validity.contains(&now).then_some(value)
    }

    pub(crate) fn insert(&self, key: Key, value: T, now: Timestamp, ttl: SignedDuration) {
        if let Ok(expiry) = now.checked_add(ttl) {
            self.0.insert(key, (now..expiry, value), 1);
        }
    }
}
