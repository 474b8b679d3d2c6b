//! A lock for each key, so that slow work delays only other work on the same thing. The upstream counterpart is
//! `k8s.io/utils/keymutex`.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use tokio::sync::{Mutex, OwnedMutexGuard};

/// Bounded by the number of keys that are locked or awaited.
pub(crate) struct KeyedMutex<K>(parking_lot::Mutex<BTreeMap<K, Weak<Mutex<()>>>>);

impl<K: Ord> KeyedMutex<K> {
    pub(crate) const fn new() -> KeyedMutex<K> {
        KeyedMutex(parking_lot::Mutex::new(BTreeMap::new()))
    }

    pub(crate) async fn lock(&self, key: K) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.0.lock();
            locks.retain(|_, lock| lock.strong_count() > 0);
            let lock = locks.get(&key).and_then(Weak::upgrade).unwrap_or_default();
            locks.insert(key, Arc::downgrade(&lock));
            lock
        };
        lock.lock_owned().await
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn only_the_same_key_waits() {
        let locks = KeyedMutex::new();
        let held = locks.lock(1).await;
        assert!(locks.lock(2).now_or_never().is_some());
        assert!(locks.lock(1).now_or_never().is_none());
        drop(held);
        assert!(locks.lock(1).now_or_never().is_some());
    }
}
