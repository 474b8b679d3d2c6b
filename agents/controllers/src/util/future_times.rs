//! Timestamps that lie in the future, because the clock of their writer was ahead.

use std::sync::Arc;

use client::kube::ResourceExt;
use component_base::{Cache, Keep};
use jiff::Timestamp;

/// The number of timestamps that are remembered. Forgetting one only starts its delay again.
const ENTRIES_MAX: usize = 16 * 1024;

/// Remembers when future timestamps were first seen. A delay that counts from then keeps its length, however far ahead
/// the timestamp is. Clones share their memory.
#[derive(Clone, Debug)]
pub struct FutureTimes(Arc<Cache<(Option<String>, Timestamp), Timestamp>>);

impl Default for FutureTimes {
    fn default() -> FutureTimes {
        FutureTimes(Arc::new(Cache::new(ENTRIES_MAX, Keep::Reused)))
    }
}

impl FutureTimes {
    /// Returns `at`, a timestamp in `object`, or the time when it was first seen if it lies after `now`.
    pub fn correct(&self, object: &impl ResourceExt, at: Timestamp, now: Timestamp) -> Timestamp {
        if at <= now {
            return at;
        }
        let key = (object.uid(), at);
        let first_seen = self.0.get(&key).unwrap_or(now).min(now);
        self.0.insert(key, first_seen, 1);
        first_seen
    }
}
