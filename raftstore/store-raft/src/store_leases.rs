//! Store leases: the TTL leases that keys can be attached to, not to be confused with the leader lease. The
//! etcd counterpart is the lessor (`server/lease`).
//!
//! Grants and revocations are ordinary commands applied by `store-mvcc`. This module handles the part that
//! depends on time.

pub(crate) mod expiry;
pub(crate) mod keep_alive;
