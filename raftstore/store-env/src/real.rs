//! The production environment: tokio, the local file system, `CLOCK_BOOTTIME` and an OS-seeded random number
//! generator.

mod disk;
mod runtime;

use std::fmt::{self, Debug, Formatter};
use std::time::{Duration, SystemTime};

use nix::time::{ClockId, clock_gettime};

pub use self::disk::{RealDisk, RealFile};
pub use self::runtime::TokioRuntime;
use crate::net::PeerNet;
use crate::runtime::{BootInstant, Env};

/// The production [`Env`]. It is generic over the network because the transport needs the cluster's
/// certificates and is implemented in `store-raft`.
#[derive(Clone)]
pub struct RealEnv<N> {
    disk: RealDisk,
    net: N,
}

impl<N: PeerNet> RealEnv<N> {
    /// Creates the environment of a member with the data directory `disk` and the peer transport `net`.
    pub fn new(disk: RealDisk, net: N) -> RealEnv<N> {
        RealEnv { disk, net }
    }
}

impl<N> Debug for RealEnv<N> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.debug_struct("RealEnv").field("disk", &self.disk).finish_non_exhaustive()
    }
}

impl<N: PeerNet> Env for RealEnv<N> {
    type Runtime = TokioRuntime;
    type Disk = RealDisk;
    type Net = N;

    fn disk(&self) -> &RealDisk {
        &self.disk
    }

    fn net(&self) -> &N {
        &self.net
    }

    fn now(&self) -> BootInstant {
        boot_now()
    }

    fn wall_clock(&self) -> SystemTime {
        SystemTime::now()
    }

    fn random(&self) -> u64 {
        rand::random()
    }
}

fn boot_now() -> BootInstant {
    let time =
        clock_gettime(ClockId::CLOCK_BOOTTIME).expect("invariant: Linux has had CLOCK_BOOTTIME since 2.6.39");
    BootInstant::default().plus(Duration::from(time))
}
