//! Tests what a node's pods need, and reports failures as Node conditions and Events. The upstream counterpart is
//! node-problem-detector. A worker runs the checks continuously ([`Detector`]), and `xebec doctor` runs them once.
//!
//! # Invariants
//! - The network is tested with real packets, from [`probe_pod`]s on the pods' bridge. The host's firewall is read only
//!   to explain a failure.
//! - A round costs the same at any cluster size, and sends no API request.
//! - A failure is reported only once it has outlasted what a failover, a restart or a busy host explains (`tracker`).
//! - Nothing is repaired, and no condition affects readiness or scheduling.

pub mod clock;
pub mod cni;
mod config;
mod detector;
pub mod disk;
pub mod dns;
mod finding;
pub mod firewall;
pub mod pod_network;
pub mod probe_pod;
pub mod program;
mod tracker;

pub use config::{ClusterDns, Config};
pub use detector::{Detector, Environment, Scope};
pub use finding::{Check, Finding, Outcome, Severity};
pub use tracker::Condition;
