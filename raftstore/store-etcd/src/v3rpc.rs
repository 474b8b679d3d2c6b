//! The gRPC services, one module each, and the request conversions that they share (`range`, `txn`). The
//! counterpart is etcd's `etcdserver/api/v3rpc` package.

mod alarm;
mod auth;
mod cluster;
pub(crate) mod election;
pub(crate) mod health;
mod key_history;
mod kv;
pub(crate) mod lease;
pub(crate) mod maintenance;
mod range;
pub(crate) mod range_stream;
mod read_budget;
mod txn;
pub(crate) mod watch;
