//! A bounded cache of webhook responses.

use std::collections::HashMap;

use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use serde_json::Value;
use sha2::{Digest, Sha256};

/// Entries per generation. When the newer generation is full, it replaces the older one.
const GENERATION_MAX: usize = 4096;

/// The digest of a review, so that the cache holds neither tokens nor client-sized keys.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Key([u8; 32]);

impl Key {
    pub(crate) fn of(review: &Value) -> Key {
        Key(Sha256::digest(review.to_string()).into())
    }
}

/// Values with their expiry, newer generation first.
pub(crate) struct Cache<T>(Mutex<[HashMap<Key, (Timestamp, T)>; 2]>);

impl<T: Clone> Cache<T> {
    pub(crate) fn new() -> Self {
        Cache(Mutex::default())
    }

    pub(crate) fn get(&self, key: Key, now: Timestamp) -> Option<T> {
        let generations = self.0.lock();
        let (expiry, value) = generations.iter().find_map(|entries| entries.get(&key))?;
        (now < *expiry).then(|| value.clone())
    }

    pub(crate) fn insert(&self, key: Key, value: T, now: Timestamp, ttl: SignedDuration) {
        let Ok(expiry) = now.checked_add(ttl) else { return };
        let mut generations = self.0.lock();
        if generations[0].len() >= GENERATION_MAX {
            generations[1] = std::mem::take(&mut generations[0]);
        }
        generations[0].insert(key, (expiry, value));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_entries_are_evicted() {
        let (cache, now) = (Cache::new(), Timestamp::UNIX_EPOCH);
        let key = |number: usize| Key::of(&number.into());
        for number in 0..=2 * GENERATION_MAX {
            cache.insert(key(number), number, now, SignedDuration::from_secs(1));
        }
        assert_eq!(cache.get(key(0), now), None);
        assert_eq!(cache.get(key(GENERATION_MAX), now), Some(GENERATION_MAX));
    }
}
