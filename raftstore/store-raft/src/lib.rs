//! One member of the replicated store: Raft consensus (openraft) over the WAL of `store-log` and the state
//! machine of `store-mvcc`. The etcd counterpart is `server/etcdserver`.
//!
//! [`Replica::start`] starts a member and [`Replica::handle`] returns its [`store_api::StoreHandle`], which
//! is not generic. Everything inside is generic over [`store_env::Env`], so the simulator runs exactly this
//! code.
//!
//! # Invariants
//! - A write is acknowledged only after a quorum has it on disk and this member has applied it.
//! - A member that has lost any of its log is another incarnation, whose votes do not count. A member never lets
//!   a leader overwrite entries that it knows to be committed.
//! - The applied index and an entry's effects advance atomically.
//! - A proposal takes effect at most once. Apply looks up its ID in a replicated deduplication window, and
//!   the proposal expires before the window can forget it.
//! - Two members never hold the leader lease at the same time. The proof in `store-election` relies
//!   on quorums and heartbeat send times, not on synchronized clocks. The fence relies on no clock at all.
//! - All disk and wire formats are defined here, never by openraft's own serialization.
//! - A fatal error stops the replica, and [`Replica::stopped`] returns the reason.
//!
//! # Non-goals
//! No decision depends on the wall clock or on unordered iteration, and outside of [`transport::grpc`] all
//! timers and tasks come from `Env`. There are no lease-based reads: a linearizable read always confirms
//! leadership with a quorum. Membership never changes automatically.
//!
//! # Modules
//! Each module depends only on those listed before it.
//!
//! | module | responsibility |
//! |---|---|
//! | [`config`], `error`, `deadline`, `election` | configuration and basic types |
//! | `encoding` | disk and wire formats |
//! | `storage` | data directory, WAL, snapshots, state machine, proposal deduplication |
//! | `state` | the core that all components share |
//! | `write`, `read` | proposals, batching and quota; ReadIndex and local reads |
//! | `leadership` | heartbeats and pre-votes, leader lease, leadership transfer |
//! | `membership` | membership changes, naming of incarnations, feature levels |
//! | `store_leases` | lease renewal and expiry |
//! | `maintenance` | auto-compaction, snapshot triggers, disk health, scrubbing |
//! | `components`, `local_store` | the assembled components and the store traits |
//! | [`transport`] | peer RPCs |
//! | [`backup`], [`recovery`] | backup, restore and recovery from quorum loss |
//! | [`replica`] | startup and shutdown |

pub mod backup;
mod components;
pub mod config;
mod deadline;
mod election;
mod encoding;
mod error;
mod leadership;
mod local_store;
mod maintenance;
mod membership;
mod read;
pub mod recovery;
pub mod replica;
mod state;
mod storage;
mod store_leases;
pub mod transport;
mod write;

pub use config::{ReplicaConfig, Retention, SnapshotConfig, Timings};
pub use encoding::rpc::ClusterInfo;
pub use error::{StartError, TransferError};
pub use replica::Replica;
pub use storage::data_dir::{claim, owner};
pub use store_election::{DEFAULT_TIMEOUT, TimeoutOverride};

#[cfg(test)]
mod tests;
