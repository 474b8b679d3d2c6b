//! `xebec sim`: deterministic simulation testing of the store.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use sim::{Mutant, SeedOptions, SimOptions};

use crate::output::exit_code;

/// Test the store in a deterministic simulator with crashes and network partitions.
///
/// Runs three members on virtual time with crashes, lost and torn writes, partitions, message delay and
/// reordering, membership changes and state corruption, then checks the history. Replica logs are hidden
/// unless XEBEC_LOG is set. Exit code 0: pass, 1: violation, 3: unknown.
#[derive(Args, Clone, Debug)]
pub(crate) struct Sim {
    /// Number of seeds to run.
    #[arg(long, default_value_t = 20)]
    seeds: u64,
    /// First seed.
    #[arg(long, default_value_t = 1)]
    first_seed: u64,
    /// Run only this seed, twice, and verify that both runs are byte-identical.
    #[arg(long, value_name = "SEED")]
    replay: Option<u64>,
    /// Duration of fault injection per seed, in seconds of virtual time.
    #[arg(long, default_value_t = 15)]
    seconds: u64,
    /// Number of seeds to run in parallel.
    #[arg(long, default_value_t = 2)]
    jobs: usize,
    /// Inject a known bug and pass only if the checker detects it: disks acknowledge writes before fsync
    /// (early-sync), or lose all data on power failure while the member keeps its ID (empty-disk).
    #[arg(long, value_name = "FAULT", num_args = 0..=1, default_missing_value = "early-sync")]
    mutant: Option<Mutant>,
}

/// Runs `xebec sim`.
pub(crate) fn run(options: &Sim) -> ExitCode {
    let options = SimOptions {
        seeds: options.seeds,
        first_seed: options.first_seed,
        replay: options.replay,
        jobs: options.jobs,
        seed: SeedOptions {
            fault_duration: Duration::from_secs(options.seconds),
            mutant: options.mutant,
            ..SeedOptions::default()
        },
    };
    exit_code::exit_code(sim::run(&options, &mut std::io::stdout()).map_err(Into::into))
}
