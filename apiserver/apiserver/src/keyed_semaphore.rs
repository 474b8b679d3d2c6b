//! An asynchronous semaphore per key.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A set of fair semaphores, one per key. Unused entries are removed, so the size is bounded by the number of
/// requests in flight.
#[derive(Debug)]
pub(crate) struct KeyedSemaphore {
    permits: usize,
    semaphores: Mutex<HashMap<String, Arc<Semaphore>>>,
}

impl KeyedSemaphore {
    /// Creates a set in which each key has `permits`.
    pub(crate) fn new(permits: usize) -> KeyedSemaphore {
        KeyedSemaphore { permits, semaphores: Mutex::default() }
    }

    /// Waits for a permit of `key`. Dropping the permit releases it.
    pub(crate) async fn acquire(&self, key: &str) -> Option<OwnedSemaphorePermit> {
        let semaphore = {
            let mut semaphores = self.semaphores.lock();
            // Holders and waiters each keep a reference to the semaphore.
            semaphores.retain(|_, semaphore| Arc::strong_count(semaphore) > 1);
            let new = || Arc::new(Semaphore::new(self.permits));
            Arc::clone(semaphores.entry(key.to_owned()).or_insert_with(new))
        };
        semaphore.acquire_owned().await.ok()
    }
}
