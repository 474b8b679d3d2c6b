//! Deterministic simulation of a whole cluster (ADR 33), in the manner of FoundationDB and TigerBeetle.
//!
//! # Invariants
//! - Masters and workers are assembled by the functions that `xebec master` and `xebec worker` call. This crate
//!   provides only their hosts.
//! - One binary and one [`Job`] always give the same run.
//! - A run needs no privileges, opens no socket, and changes nothing outside its temporary directory.
//!
//! # Modules
//! Each depends only on those listed after it.
//!
//! - `campaign` runs many seeds, and `job` runs one in a child process.
//! - `scenario` is the run with random faults, and `drills` lets a drill file run here.
//! - `cluster` and `node` start and operate masters and workers, whose hosts are in `master` and `worker`.
//! - [`world`] has time, processes, disks and the network.

mod campaign;
mod cluster;
mod drills;
mod job;
mod master;
mod node;
mod scenario;
mod worker;
pub mod world;

pub use campaign::Campaign;
pub use job::{DrillArgs, Job, Outcome, Subject, run_child};
pub use scenario::plan::RandomFaults;
