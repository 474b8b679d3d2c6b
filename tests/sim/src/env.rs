//! The world that the simulator puts under the store: its traits on virtual time, one thread, one seed.
//!
//! # Invariants
//! - A run depends on its seed and the code, on nothing else: two runs of one seed have the same trace
//!   hash. No hash order, no thread, no clock and no randomness of the machine is looked at.
//! - A disk loses in a crash only what was not synced, unless it is told to lie.
//! - A message in flight belongs to the network, not to the member that sent it.
//!
//! # Deliberately absent
//! Computing takes no time here: only disk and network do. Clocks of members differ in where they
//! start, not in how fast they go.
//!
//! Reading order: [`world`], which a scenario starts from, then [`disk`], [`history`], [`net`], [`runtime`],
//! [`executor`], [`random`].

pub mod disk;
pub mod executor;
pub mod history;
pub mod net;
pub mod random;
pub mod runtime;
mod trace;
mod watch;
pub mod world;

pub use disk::{DiskConfig, Honesty, SimDisk};
pub use executor::{Stalled, Tag, record};
pub use history::SimHistory;
pub use net::{NetConfig, SimNet, SimPeers};
pub use random::SimRng;
pub use runtime::{JoinHandle, Killed, SimRuntime};
pub(crate) use world::STACK_BYTES;
pub use world::{Death, Run, SimEnv, World, WorldConfig, passes, run};
