//! Traits for every side effect of the store: time, disk, network, randomness and task spawning. They make
//! deterministic simulation testing possible.
//!
//! # Invariants
//! - The replica reads clocks, opens files, sends packets, draws random numbers and spawns tasks only through
//!   an [`Env`]. This lets the simulator run exactly the production code.
//! - [`Disk`] guarantees no more than a real disk: data is durable only after [`DiskFile::sync_data`], and a
//!   directory entry only after [`Disk::sync_dir`].
//!
//! # Non-goals
//! There is no option that weakens a guarantee; fault injection lives in the simulator's implementations.
//! There is no peer transport either: `store-raft` implements it and passes it to [`real::RealEnv`].
//!
//! Reading order: [`disk`], [`net`], [`runtime`] (which combines them), then [`real`].

pub mod disk;
pub mod net;
pub mod runtime;

pub mod real;

pub use disk::{Disk, DiskFile, OpenMode};
pub use net::{Lane, PeerCallError, PeerMethod, PeerNet, PeerService};
pub use runtime::{BootInstant, Env, Runtime};
