//! The options of a simulation run.

use std::fmt::{self, Display, Formatter};
use std::str::FromStr;
use std::time::Duration;

/// The options for running one seed.
#[derive(Clone, Debug)]
pub struct SeedOptions {
    /// The length of the fault injection phase, in virtual time.
    pub fault_duration: Duration,
    /// The mutant to inject, if any.
    pub mutant: Option<Mutant>,
    /// Number of most recent events kept as text.
    pub trace_lines_max: usize,
}

impl Default for SeedOptions {
    fn default() -> SeedOptions {
        SeedOptions { fault_duration: Duration::from_secs(15), mutant: None, trace_lines_max: 0 }
    }
}

/// The options of `xebec sim`.
#[derive(Clone, Debug)]
pub struct SimOptions {
    /// The number of seeds to run.
    pub seeds: u64,
    /// The first seed.
    pub first_seed: u64,
    /// If set, runs only this seed, twice, and compares the runs.
    pub replay: Option<u64>,
    /// The number of seeds to run in parallel.
    pub jobs: usize,
    /// The options for each seed. With a mutant, the run passes if any seed catches it.
    pub seed: SeedOptions,
}

impl Default for SimOptions {
    fn default() -> SimOptions {
        SimOptions { seeds: 20, first_seed: 1, replay: None, jobs: 2, seed: SeedOptions::default() }
    }
}

/// A deliberate bug in the environment that the checker must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// Disks acknowledge an fsync before the data is durable, so acknowledged writes can be lost.
    AcknowledgeBeforeSync,
    /// A power loss wipes a disk and the member keeps its ID, having forgotten its vote and the entries it
    /// acknowledged.
    WipeOnPowerLoss,
}

impl Display for Mutant {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Mutant::AcknowledgeBeforeSync => "early-sync",
            Mutant::WipeOnPowerLoss => "empty-disk",
        })
    }
}

impl FromStr for Mutant {
    type Err = String;

    fn from_str(name: &str) -> Result<Mutant, String> {
        let mut all = [Mutant::AcknowledgeBeforeSync, Mutant::WipeOnPowerLoss].into_iter();
        let found = all.find(|mutant| mutant.to_string() == name);
        found.ok_or_else(|| "unknown mutant; expected early-sync or empty-disk".to_owned())
    }
}
