//! `xebec sim`: deterministic simulation testing of the store.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use drill::report::{Run, html};
use sim::{DiskMutant, SeedOptions, SimOptions};

use crate::output::exit_code;

/// Test the store in a deterministic simulator with crashes and network partitions.
///
/// Runs three or five members on virtual time with crashes, pauses, clock drift, network faults, I/O errors,
/// disk corruption and membership changes, then checks liveness and the history. All seeds are run, and the
/// first failure of each rule is minimized. From 500 seeds of 15 seconds on, a coverage counter that stays at
/// zero makes the verdict unknown. Replica logs are hidden unless XEBEC_LOG is set. Exit code 0: pass,
/// 1: violation, 3: unknown.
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
    /// Inject only these faults of the replayed seed, by number; none if the list is empty.
    #[arg(long, value_name = "NUMBERS", value_delimiter = ',', num_args = 0.., requires = "replay")]
    faults: Option<Vec<usize>>,
    /// Instead of running seeds, recover one member from every crash point of every workload with this many
    /// operations [default: 3].
    #[arg(
        long,
        value_name = "OPERATIONS",
        num_args = 0..=1,
        default_missing_value = "3",
        value_parser = clap::value_parser!(u8).range(1..=5),
        conflicts_with_all = ["seeds", "first_seed", "replay", "seconds", "jobs", "mutant", "html"]
    )]
    crash_states: Option<u8>,
    /// Duration of fault injection per seed, in seconds of virtual time.
    #[arg(long, default_value_t = 15, value_parser = clap::value_parser!(u64).range(..=86_400))]
    seconds: u64,
    /// Number of seeds to run in parallel.
    #[arg(long, default_value_t = 2)]
    jobs: usize,
    /// Inject a known bug and pass only if the checker detects it: disks acknowledge writes before fsync
    /// (early-sync), or lose all data on power failure while the member keeps its ID (empty-disk).
    #[arg(long, value_name = "FAULT", num_args = 0..=1, default_missing_value = "early-sync")]
    mutant: Option<DiskMutant>,
    /// Write a self-contained HTML report of the replayed seed, or of a minimized failure, to this file.
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
}

/// Runs `xebec sim`.
pub(crate) fn run(flags: &Sim) -> ExitCode {
    let options = SimOptions {
        seeds: flags.seeds,
        first_seed: flags.first_seed,
        replay: flags.replay,
        crash_states: flags.crash_states.map(usize::from),
        jobs: flags.jobs,
        seed: SeedOptions {
            fault_duration: Duration::from_secs(flags.seconds),
            faults: flags.faults.clone(),
            mutant: flags.mutant,
            ..SeedOptions::default()
        },
    };
    exit_code::exit_code(sim::run(&options, &mut std::io::stdout()).map_err(Into::into).and_then(|summary| {
        if let Some(file) = &flags.html {
            match &summary.example {
                Some((seed, options)) => write_report(file, *seed, options)?,
                None => eprintln!("no seed failed, so {} was not written", file.display()),
            }
        }
        Ok(summary.verdict)
    }))
}

fn write_report(file: &Path, seed: u64, options: &SeedOptions) -> Result<()> {
    let report = sim::run_seed(seed, options);
    let run = Run::new("sim", "xebec", seed, options.replay_command(seed), report.history);
    std::fs::write(file, html("Simulation", &report.verdict, &[run]))
        .with_context(|| format!("failed to write {}", file.display()))
}
