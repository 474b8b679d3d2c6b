//! The [`Env`] trait, which combines disk and network with clocks, randomness and task spawning.

use std::fmt::Debug;
use std::hash::Hash;
use std::time::{Duration, SystemTime};

use openraft_rt::AsyncRuntime;

use crate::disk::Disk;
use crate::net::PeerNet;

/// Task spawning, timers and channels, as openraft requires them.
///
/// The functions are static, so an implementation finds its executor through the current thread and the type
/// is only a marker. It is `Copy` and `Ord` so that an openraft type configuration that is generic over it
/// can derive the required traits.
pub trait Runtime: AsyncRuntime + Send + Sync + Copy + Default + Eq + Ord + Hash + Unpin {}

/// An instant on `CLOCK_BOOTTIME`, in nanoseconds since an arbitrary origin. The clock never steps and keeps
/// running during suspend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BootInstant(pub u64);

impl BootInstant {
    /// Returns the instant `duration` later, saturating on overflow.
    #[must_use]
    pub fn plus(self, duration: Duration) -> BootInstant {
        BootInstant(self.0.saturating_add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)))
    }

    /// Returns the instant `duration` earlier, saturating at the clock's origin.
    #[must_use]
    pub fn minus(self, duration: Duration) -> BootInstant {
        BootInstant(self.0.saturating_sub(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)))
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later than `self`.
    pub fn since(self, earlier: BootInstant) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// The environment of one member. Cheap to clone.
pub trait Env: Clone + Debug + Send + Sync + 'static {
    /// Tasks, timers and channels.
    type Runtime: Runtime;
    /// The file system.
    type Disk: Disk;
    /// The peer transport.
    type Net: PeerNet;

    /// Returns the disk. Paths are relative to this member's data directory.
    fn disk(&self) -> &Self::Disk;
    /// Returns the peer transport.
    fn net(&self) -> &Self::Net;
    /// Reads `CLOCK_BOOTTIME`, the clock for leases and timeouts.
    fn now(&self) -> BootInstant;
    /// Reads the wall clock. It is for display and for timestamps fixed before proposing, never for safety.
    fn wall_clock(&self) -> SystemTime;
    /// Returns a random number, for IDs and jitter.
    fn random(&self) -> u64;
}
