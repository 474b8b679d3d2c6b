//! Drill selection and parameters.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use crate::live::Master;
use crate::names::{self, UnknownName};
use crate::nemesis::Nemesis;

/// A drill. [`Drill::ALL`] describes each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the table is the documentation")]
pub enum Drill {
    SplitBrain,
    Failover,
    Fencing,
    Partition,
    OneWay,
    Ring,
    Clock,
    Disk,
    Member,
    Restore,
    CarelessRestore,
    RollingRestart,
    Watch,
    Conflict,
}

impl Drill {
    /// Every drill, with its name and what it does.
    pub const ALL: [(Drill, &str, &str); 14] = [
        (Drill::SplitBrain, "split-brain", "cuts off the lease holder and a worker during a rollout"),
        (Drill::Failover, "failover", "kills, stops or cuts off the lease holder (--by)"),
        (Drill::Fencing, "fencing", "pauses the lease holder while its controllers write"),
        (Drill::Partition, "partition", "applies and heals random partitions"),
        (Drill::OneWay, "one-way", "drops traffic in one direction"),
        (Drill::Ring, "ring", "leaves each master a different majority"),
        (Drill::Clock, "clock", "steps a master's wall clock back and forth by minutes"),
        (Drill::Disk, "disk", "slows down, fills, fails and corrupts a master's disk"),
        (Drill::Member, "member", "wipes each master in turn, which rejoins as a new member"),
        (Drill::Restore, "restore", "takes a backup under load and restores it"),
        (
            Drill::CarelessRestore,
            "careless-restore",
            "restores on one host, and starts the others with their old data",
        ),
        (Drill::RollingRestart, "rolling-restart", "restarts each master in turn"),
        (Drill::Watch, "watch", "resumes 60 watches across kills and flapping links"),
        (Drill::Conflict, "conflict", "races 64 writers for one resourceVersion at all masters"),
    ];

    /// Returns the drill's name on the command line.
    pub fn name(self) -> &'static str {
        Drill::ALL[self as usize].1
    }

    /// Returns the number of workers that the drill starts.
    pub fn workers(self) -> usize {
        if self == Drill::SplitBrain { 2 } else { 0 }
    }
}

impl FromStr for Drill {
    type Err = UnknownName;

    fn from_str(name: &str) -> Result<Drill, UnknownName> {
        names::find("drill", &Drill::ALL.map(|entry| (entry.0, entry.1)), name)
    }
}

/// The parameters of a drill.
#[derive(Clone, Debug)]
pub struct Options {
    /// The binary under test.
    pub binary: PathBuf,
    /// The drill to run.
    pub drill: Drill,
    /// The seed for faults and traffic.
    pub seed: u64,
    /// The number of masters.
    pub masters: u8,
    /// How often the drill's faults are repeated.
    pub runs: u32,
    /// The least time for which the faults are repeated.
    pub duration: Duration,
    /// How the failover drill removes the lease holder.
    pub by: Vec<Nemesis>,
    /// Maximum time after a partition or pause for all masters to serve and agree on the holder.
    pub converge: Duration,
    /// Whether to wait for Enter between phases.
    pub step: bool,
    /// The masters of the user's own cluster, to use in place of a temporary one.
    pub live: Option<Vec<Master>>,
}

impl Options {
    /// Returns whether the drill neither stops a process nor risks the quorum.
    pub fn is_safe(&self) -> bool {
        self.drill == Drill::Failover
            && self.by.iter().all(|by| matches!(by, Nemesis::Isolate | Nemesis::Transfer))
    }
}
