//! The simulated environment: the `store_env` traits implemented on virtual time, with one thread and one
//! seed.
//!
//! # Invariants
//! - A run depends only on its seed and the code, so two runs of a seed have the same trace hash. Nothing
//!   depends on hash order, threads, the real clock or system randomness.
//! - A crash loses only unsynced data, unless the disk is configured to be faulty.
//! - A message in flight belongs to the network and survives a crash of its sender.
//!
//! # Limitations
//! Computation takes no virtual time; only disk and network operations do. A member is paused only where its
//! tasks await, and each clock keeps one rate for the whole run.
//!
//! Start with [`world`], the entry point for scenarios.

mod clock;
pub mod disk;
pub mod executor;
pub mod history;
pub mod net;
pub mod random;
pub mod runtime;
mod tag;
mod trace;
mod watch;
pub mod world;

pub(crate) use disk::Image;
pub use disk::{DiskConfig, Durability, SimDisk};
pub use executor::{Stalled, record};
pub use history::SimHistory;
pub use net::{Bottleneck, NetConfig, SimNet, SimPeers};
pub use random::SimRng;
pub use runtime::{JoinHandle, Killed, SimRuntime};
pub use tag::Tag;
pub(crate) use world::STACK_BYTES;
pub use world::{Crash, Run, SimEnv, World, WorldConfig, passes, run};
