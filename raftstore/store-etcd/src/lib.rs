//! etcd's v3 API over a [`store_api::StoreHandle`]: what etcd's clients and tools talk to.
//!
//! [`EtcdServer::start`] is the way in. On one port it answers gRPC, the JSON gateway, and the plain
//! HTTP of health checks and metrics. Every method is a function of the `facade`, and `methods` is the
//! table of all of them.
//!
//! # Invariants
//! - Codes and texts of errors are etcd's, since its clients compare them; limits are its limits.
//! - A read that is not asked to be serializable sees everything acknowledged before it began.
//! - What a write was allowed by is still so when it is applied: the write carries the version of users
//!   and roles that it was judged by, and is judged again if that has changed.
//! - A slow watcher costs its own connection only: no queue grows for it.
//!
//! # Deliberately absent
//! No Raft, no disk: what only a replica can do comes in as [`store_api::Operations`], snapshots for
//! clients as a [`SnapshotSource`]. No retries of writes.
//!
//! Reading order: [`server`] with `cork`, `methods`, `grpc` (framing), `facade`; then the services: `kv` with
//! `range`, `range_stream` and `txn`; `past`; `profile`; `watch`, `lease`, `cluster`, `maintenance`, `alarms`, `auth`,
//! `contest` (elections and locks), `http`; `errors`; [`proto`].

mod alarms;
mod auth;
mod cluster;
mod contest;
mod cork;
mod errors;
mod facade;
mod grpc;
mod http;
mod kv;
mod lease;
mod maintenance;
mod methods;
mod past;
mod profile;
pub mod proto;
mod range;
mod range_stream;
pub mod server;
mod snapshot;
mod txn;
mod watch;

pub use facade::{Limits, Parts};
pub use maintenance::ETCD_VERSION;
pub use server::{EtcdServer, Listen, ListenError};
pub use snapshot::{SnapshotBlob, SnapshotFormat, SnapshotSource};
