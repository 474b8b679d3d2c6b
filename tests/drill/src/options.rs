//! Drill selection and parameters.

use std::path::PathBuf;
use std::time::Duration;

/// The available drills.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Drill {
    /// Kills the leader lease holder under write load.
    Failover,
    /// Applies symmetric and asymmetric network partitions.
    SplitBrain,
    /// Pauses the holder until the lease has moved, then resumes it.
    Fencing,
}

impl Drill {
    /// Returns the drill's name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Drill::Failover => "failover",
            Drill::SplitBrain => "split-brain",
            Drill::Fencing => "fencing",
        }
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
    /// The number of times the holder is killed or paused.
    pub runs: u32,
    /// The duration of the split-brain drill, in seconds.
    pub seconds: u64,
    /// Maximum time after a fault is healed for all masters to serve and agree on the holder, in seconds.
    pub converge_seconds: u64,
    /// The file for the last run's history. A failing history is always saved.
    pub history: Option<PathBuf>,
}

impl Options {
    /// Returns [`Options::converge_seconds`] as a duration.
    pub(crate) fn converge(&self) -> Duration {
        Duration::from_secs(self.converge_seconds)
    }
}
