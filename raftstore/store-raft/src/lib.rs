//! One member of the replicated store: openraft over `store-log` and `store-mvcc`, the calls between
//! members, snapshots, the leader lease, and the loop behind [`store_api::StoreHandle`].
//!
//! [`Replica::start`] is the way in and [`Replica::handle`] the way out; nothing generic leaves the
//! crate. Everything is generic over [`store_env::Env`], so that a simulator runs exactly this code.
//!
//! # Invariants
//! - Nothing is acknowledged before a quorum has it on disk and this member has applied it.
//! - `(applied index, effect)` is one step, and each proposal takes effect at most once: it carries an
//!   id that apply looks up in a replicated window, and the last log index it may stand at, so that it
//!   cannot land after the window forgot it.
//! - Two members never hold the leader lease at the same time, by `lease`'s argument, which relies on
//!   send times of acknowledged heartbeats and on the term's quorum, not on synchronised clocks. The
//!   fence relies on no clock at all.
//! - Every byte on disk and between members is of our own format, encoded by `codec` and `wire`.
//! - Fatal errors stop the replica, and [`Replica::stopped`] says why.
//!
//! # Deliberately absent
//! No reads of the wall clock, no tokio timers or tasks, no unordered iteration that has an effect: see
//! `store-env`. No lease reads: a linearizable read asks a quorum. No automatic change of membership.
//!
//! Reading order: [`config`], [`replica`], then inward: `folder`, `node` (what a replica is made of),
//! `propose`, `lead`, `forwarded`, `read`, `membership`, `quorum`, `operations`, `progress`, `lease`, `levels`,
//! `duties`, `disk_health`, `profile`, `divergence`, `retention`, `archiving`, `scrub`; openraft's side of it:
//! `types`, `envelope`, `window`, `log_store`, `state_machine`, `snapshots`, `network`, `peer_service`; `wire` and
//! `codec`; and [`transport::grpc`], the real way to the other members; beside it [`backup`] and [`recovery`].

mod archiving;
pub mod backup;
mod codec;
pub mod config;
mod disk_health;
mod divergence;
mod duties;
mod envelope;
mod folder;
mod forwarded;
mod lead;
mod lease;
mod levels;
mod log_store;
mod membership;
mod network;
mod node;
mod operations;
mod peer_service;
mod profile;
mod progress;
mod propose;
mod quorum;
mod read;
pub mod recovery;
pub mod replica;
mod retention;
mod scrub;
mod snapshots;
mod state_machine;
mod store_leases;
pub mod transport;
mod types;
mod window;
mod wire;

pub use config::{ReplicaConfig, Retention, SnapshotConfig, Timings};
pub use folder::{claim, owner};
pub use replica::{Replica, StartError, TransferError};
pub use wire::ClusterInfo;

#[cfg(test)]
mod tests;
