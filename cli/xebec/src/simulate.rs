//! `xebec sim`: the store on virtual time, by seeds.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use sim::{Mutant, SeedOptions, SimOptions};

use crate::check;

/// Runs the store's own code in a simulator, under crashes and partitions, and judges it.
///
/// Three members with crashes, lost and torn writes, partitions, delay, reordering, changes of the membership and
/// members whose state goes astray, judged by a checker. Exit code 0: pass, 1: violation, 3: unknown.
#[derive(Args, Clone, Debug)]
pub(crate) struct Sim {
    /// How many seeds to run.
    #[arg(long, default_value_t = 20)]
    seeds: u64,
    /// The first of them.
    #[arg(long, default_value_t = 1)]
    first_seed: u64,
    /// Run only this seed, twice, and compare the runs byte by byte.
    #[arg(long, value_name = "SEED")]
    replay: Option<u64>,
    /// How long there is trouble in each seed, in seconds of virtual time.
    #[arg(long, default_value_t = 15)]
    seconds: u64,
    /// How many seeds run at a time.
    #[arg(long, default_value_t = 2)]
    jobs: usize,
    /// Build a fault into the disks and pass if it is caught: they acknowledge before they sync (early-sync),
    /// or a power cut empties them and their members vote on under their old ids (empty-disk).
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
    check::exit_code(sim::run(&options, &mut std::io::stdout()).map_err(Into::into))
}
