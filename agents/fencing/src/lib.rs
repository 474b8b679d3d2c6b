//! The protocol by which a worker stops its fenced pods before the masters replace them (ADR 26). Kubernetes has no
//! counterpart; the closest are Pacemaker's SBD and Self Node Remediation.
//!
//! A worker keeps a [`Permit`] for each pod, and lists those pods in the [`Record`] of its Lease. The leader marks
//! that record as fenced when its [`Monitor`] finds it overdue and a [`Poll`] of the masters allows it.
//! A [`Tenure`] tells the worker from its clones.
//!
//! # Invariants
//! - A pod's permit has expired, by the margin in [`Timing`], before a record that lists it is marked as fenced.
//! - Times are readings of [`now`], and are compared only on the host that took them.
//! - Everything but [`now`] is pure, and `tests/model` checks it.

mod holder;
mod monitor;
mod permit;
mod promises;
mod record;

use std::time::Duration;

use nix::time::{ClockId, clock_gettime};

pub use holder::{CONTENDER_ANNOTATION, Claim, HOLDER_ANNOTATION, Holder, Right, Sightings, Stamp, Tenure};
pub use monitor::{Check, Leadership, Monitor, Renewal};
pub use permit::{Permit, Timing};
pub use promises::{Answer, OnlyMaster, PATH, Poll, PromiseAges, Promises, Question, Voters, Witnesses};
pub use record::{ANNOTATION, LEASE_NAMESPACE, Phase, Record};

/// The label with which a pod or a namespace opts in.
pub const LABEL: &str = "xebec.io/fencing";
/// The `NoSchedule` taint that keeps replacements off a fenced node, which is still `Ready` at first.
pub const TAINT: &str = "xebec.io/fenced";

/// Reads `CLOCK_BOOTTIME`, which all processes of a host share, and which keeps running while it is suspended.
pub fn now() -> Duration {
    let time = clock_gettime(ClockId::CLOCK_BOOTTIME);
    time.expect("invariant: Linux has had CLOCK_BOOTTIME since 2.6.39").into()
}
