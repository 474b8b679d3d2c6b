//! The end-to-end test framework: clusters of the real binary, real kubectl and etcdctl, fault injection and
//! leak detection. The upstream counterpart is `k8s.io/kubernetes/test/e2e/framework`.
//!
//! # Invariants
//! - Scenarios observe the cluster only from outside: exit codes, output and HTTP.
//! - Scenarios poll with [`eventually`] instead of sleeping for a fixed time.
//!
//! # Non-goals
//! There are no mocks, and the product has no test-only switches.

pub mod cluster;
pub mod etcd;
pub mod holdings;
pub mod host;
pub mod image;
pub mod kubectl;
pub mod latency;
pub mod machine;
pub mod registry;
pub mod scenario;
pub mod store;
pub mod store_load;
pub mod watcher;

pub use cluster::Cluster;
pub use holdings::Holdings;
pub use kubectl::{Kubectl, Output};
pub use scenario::{
    Scenario, eventually, go_on, is_acceptance, note, p50_and_max, patience, report_file, rounds, run_all,
};
