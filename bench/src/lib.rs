//! The benchmarks behind `xebec bench`: resource footprint, pod startup latency, store performance against
//! etcd, and the API server and control plane of any cluster.
//!
//! # Invariants
//! - Measurements use the product binary, run as a user would run it.
//! - Performance claims are ratios against a named peer measured in the same run.
//!
//! # Non-goals
//! Microbenchmarks and timed unit tests. The only in-process measurement is that of the embedded store.

pub mod control_plane;
pub mod footprint;
mod html;
pub mod pods;
mod process;
pub mod store;
mod table;
mod up;
