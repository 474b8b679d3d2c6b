//! The benchmarks behind `xebec bench`: hardware, resource footprint, pod startup latency, store performance
//! against etcd, the API server and control plane of any cluster, and overload.
//!
//! # Invariants
//! - Measurements use the product binary, run as a user would run it.
//! - Performance claims are ratios against a named peer measured in the same run.
//! - A ratio has a confidence interval, or is replaced by the reason why it would mislead.
//!
//! # Non-goals
//! Microbenchmarks and timed unit tests.

pub mod control_plane;
pub mod footprint;
pub mod hardware;
mod html;
mod interrupt;
mod latency;
pub mod overload;
pub mod pods;
mod process;
mod ratio;
mod report;
mod results_dir;
pub mod store;
mod table;
mod up;

use std::time::Duration;

/// Says which build of Xebec this is. Only the release build is fully optimized.
pub fn build() -> String {
    let (version, profile) = (env!("CARGO_PKG_VERSION"), env!("XEBEC_PROFILE"));
    let advice = if profile == "release" { "" } else { "; `make release` builds a faster one" };
    format!("measured with xebec {version}, {profile} build{advice}")
}

/// Parses the length of a measurement.
fn parse_window(text: &str) -> anyhow::Result<Duration> {
    let window = client::duration::parse(text)?;
    anyhow::ensure!(window >= Duration::from_millis(100), "it must be at least 100ms");
    Ok(window)
}
