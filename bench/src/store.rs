//! Benchmarks of any store that serves the etcd v3 protocol, with the same client for all. The upstream counterpart is
//! etcd's `tools/benchmark`.
//!
//! [`sweep`] measures the latency of the user's workload at fixed rates, and [`suite`] the throughput of a fixed set
//! of workloads.

mod client;
mod cluster;
pub(crate) mod endpoint;
mod grpc;
mod keyspace;
pub(crate) mod ladder;
pub(crate) mod member;
mod message;
pub(crate) mod open_loop;
pub(crate) mod session;
pub mod suite;
pub mod sweep;
mod target;
pub(crate) mod workload;
