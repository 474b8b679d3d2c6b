//! The `xebec up` supervisor: runs masters and workers as child processes and manages their host resources.
//!
//! # Invariants
//! - Masters and workers are child processes of the same binary, so an operator can do the same by hand with
//!   `xebec master` and `xebec worker`. This crate links neither.

pub mod cleanup;
mod dns_probe;
pub mod host_network;
pub mod lifecycle;
pub mod processes;
pub mod progress;
mod worker_command;
