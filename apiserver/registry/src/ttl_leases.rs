//! Store leases for objects with a TTL, such as Events. The store deletes an object when its lease expires.
//! The upstream counterpart is the lease manager in `k8s.io/apiserver/pkg/storage/etcd3`.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use store_api::StoreLeaseId;
use tokio::time::Instant;

/// Period during which one lease is shared by all writes with the same TTL, to keep the number of leases
/// small. Leases are granted for the TTL plus this period, so every object lives for at least its TTL.
pub(crate) const REUSE_PERIOD: Duration = Duration::from_secs(60);

/// The most recently granted lease for each TTL, and the time of the grant.
#[derive(Debug, Default)]
pub(crate) struct TtlLeases(Mutex<HashMap<Duration, (StoreLeaseId, Instant)>>);

impl TtlLeases {
    /// Returns a lease that can still be reused for `ttl`.
    pub(crate) fn get(&self, ttl: Duration) -> Option<StoreLeaseId> {
        self.0.lock().get(&ttl).filter(|(_, granted)| granted.elapsed() < REUSE_PERIOD).map(|(id, _)| *id)
    }

    /// Records a newly granted lease and drops the entries that can no longer be reused.
    pub(crate) fn insert(&self, ttl: Duration, id: StoreLeaseId) {
        let mut leases = self.0.lock();
        leases.retain(|_, (_, granted)| granted.elapsed() < REUSE_PERIOD);
        leases.insert(ttl, (id, Instant::now()));
    }
}
