//! Store leases as the state machine records them. Expiry, the job of etcd's lessor, is in `store-raft`.

use store_api::StoreLeaseId;

/// A store lease as recorded in the state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreLease {
    /// The lease ID.
    pub id: StoreLeaseId,
    /// The TTL in seconds. Only the leader tracks the remaining time.
    pub ttl_seconds: u64,
}
