//! The options of a simulation run.

use std::fmt::{self, Display, Formatter};
use std::str::FromStr;
use std::time::Duration;

use crate::env::Durability;

/// The options for running one seed.
#[derive(Clone, Debug)]
pub struct SeedOptions {
    /// The length of the fault injection phase, in virtual time.
    pub fault_duration: Duration,
    /// If set, only the seed's faults with these numbers are injected.
    pub faults: Option<Vec<usize>>,
    /// The bug to inject into the disks, if any.
    pub mutant: Option<DiskMutant>,
    /// The bug to inject into the store, if any.
    #[cfg(feature = "mutants")]
    pub store_mutant: Option<store_probes::Mutant>,
    /// Number of most recent events kept as text.
    pub trace_lines_max: usize,
}

impl Default for SeedOptions {
    fn default() -> SeedOptions {
        SeedOptions {
            fault_duration: Duration::from_secs(15),
            faults: None,
            mutant: None,
            #[cfg(feature = "mutants")]
            store_mutant: None,
            trace_lines_max: 0,
        }
    }
}

impl SeedOptions {
    /// Returns the command that repeats `seed` with these options.
    pub fn replay_command(&self, seed: u64) -> String {
        let mutant = self.mutant.map(|mutant| format!(" --mutant {mutant}")).unwrap_or_default();
        let faults = self.faults.as_ref().map_or_else(String::new, |numbers| {
            format!(" --faults {}", numbers.iter().map(usize::to_string).collect::<Vec<_>>().join(","))
        });
        let seconds = self.fault_duration.as_secs();
        format!("xebec sim --replay {seed} --seconds {seconds}{mutant}{}", faults.trim_end())
    }

    pub(crate) fn durability(&self) -> Durability {
        match self.mutant {
            None => Durability::Durable,
            Some(DiskMutant::AcknowledgeBeforeSync) => {
                Durability::AcknowledgesEarly(Duration::from_millis(50))
            }
            Some(DiskMutant::WipeOnPowerLoss) => Durability::WipedOnPowerLoss,
        }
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
    /// If set, runs no seeds, but checks the crash states of all workloads with this many operations.
    pub crash_states: Option<usize>,
    /// The number of seeds to run in parallel.
    pub jobs: usize,
    /// The options for each seed. With a mutant, a range of seeds passes if one catches it.
    pub seed: SeedOptions,
}

impl Default for SimOptions {
    fn default() -> SimOptions {
        SimOptions {
            seeds: 20,
            first_seed: 1,
            replay: None,
            crash_states: None,
            jobs: 2,
            seed: SeedOptions::default(),
        }
    }
}

/// A deliberate bug in the simulated disks that the checker must detect. Unlike the store's mutants, these are
/// part of every build.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskMutant {
    /// Disks acknowledge an fsync before the data is durable, so acknowledged writes can be lost.
    AcknowledgeBeforeSync,
    /// A power loss wipes a disk and the member keeps its ID, having forgotten its vote and the entries it
    /// acknowledged.
    WipeOnPowerLoss,
}

impl Display for DiskMutant {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            DiskMutant::AcknowledgeBeforeSync => "early-sync",
            DiskMutant::WipeOnPowerLoss => "empty-disk",
        })
    }
}

impl FromStr for DiskMutant {
    type Err = anyhow::Error;

    fn from_str(name: &str) -> anyhow::Result<DiskMutant> {
        let mut all = [DiskMutant::AcknowledgeBeforeSync, DiskMutant::WipeOnPowerLoss].into_iter();
        let found = all.find(|mutant| mutant.to_string() == name);
        found.ok_or_else(|| anyhow::anyhow!("unknown mutant; expected early-sync or empty-disk"))
    }
}
