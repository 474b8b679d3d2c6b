//! An asynchronous mutex per key.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A set of fair locks, one per key, that serializes writers who would otherwise conflict on the same object.
/// Unused entries are removed, so the size is bounded by the number of requests in flight.
#[derive(Debug, Default)]
pub(crate) struct KeyedMutex {
    locks: Mutex<HashMap<String, Arc<Semaphore>>>,
}

impl KeyedMutex {
    /// Waits for the lock on `key`. Dropping the permit releases it.
    pub(crate) async fn lock(&self, key: &str) -> Option<OwnedSemaphorePermit> {
        let semaphore = {
            let mut locks = self.locks.lock();
            // Holders and waiters each keep a reference to the semaphore.
            locks.retain(|_, semaphore| Arc::strong_count(semaphore) > 1);
            Arc::clone(locks.entry(key.to_owned()).or_insert_with(|| Arc::new(Semaphore::new(1))))
        };
        semaphore.acquire_owned().await.ok()
    }
}
