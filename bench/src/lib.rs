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
mod results_dir;
pub mod store;
mod table;
mod up;

/// Says which build of Xebec this is. Only the release build is fully optimized.
pub fn build() -> String {
    let (version, profile) = (env!("CARGO_PKG_VERSION"), env!("XEBEC_PROFILE"));
    let advice = if profile == "release" { "" } else { "; `make release` builds a faster one" };
    format!("measured with xebec {version}, {profile} build{advice}")
}
