//! The benchmarks behind `xebec bench`: resource footprint, pod startup latency, and store performance
//! against etcd.
//!
//! # Invariants
//! - Measurements use the product binary, run as a user would run it.
//! - Performance claims are ratios against a named peer measured in the same run.
//!
//! # Non-goals
//! Microbenchmarks and timed unit tests. The only in-process measurement is that of the embedded store.

pub mod footprint;
pub mod pods;
pub mod store;
mod table;
mod up;
