//! The end-to-end test framework: clusters of the real binary, real kubectl and etcdctl, and leak detection.
//! `testbed` starts the processes and injects the faults.
//! The upstream counterpart is `k8s.io/kubernetes/test/e2e/framework`.
//!
//! # Invariants
//! - Scenarios observe the cluster only from outside: exit codes, output and HTTP.
//! - Scenarios poll with [`eventually`] instead of sleeping for a fixed time.
//!
//! # Non-goals
//! There are no mocks, and the product has no test-only switches.

pub mod api;
pub mod binary;
pub mod cluster;
pub mod etcd;
pub mod host;
pub mod host_state;
pub mod kubectl;
pub mod latency;
pub mod leaks;
pub mod masters;
pub mod memory_limit;
pub mod programs;
pub mod registry;
pub mod runner;
pub mod s3;
pub mod scenario;
pub mod store;
pub mod store_load;
pub mod upstream;
pub mod watcher;

pub use binary::Output;
pub use cluster::Cluster;
pub use kubectl::Kubectl;
pub use leaks::PodResources;
pub use runner::{Group, run_all};
pub use scenario::{
    Scenario, check_interrupt, eventually, is_acceptance, note, p50_and_max, report_file, rounds,
    scaled_timeout,
};
