//! The `xebec up` supervisor: runs masters and workers as child processes and manages their host resources.
//!
//! # Invariants
//! - Masters and workers are child processes of the same binary, so an operator can do the same by hand with
//!   `xebec master` and `xebec worker`. This crate links neither.

mod cleanup;
mod host_network;
mod lifecycle;
mod processes;
mod progress;
mod up;
mod worker_command;

pub use cleanup::{down, purge};
pub use host_network::registry_address;
pub use lifecycle::{is_running, lock};
pub use progress::Progress;
pub use up::{Config, up};
