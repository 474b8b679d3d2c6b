//! `xebec sim`: deterministic simulation testing of the store.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use checker::Finding;
use clap::Args;
use drill::report::{Run, html};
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
    /// Write a self-contained HTML report of the seed given by --replay to this file.
    #[arg(long, value_name = "FILE", requires = "replay")]
    html: Option<PathBuf>,
}

/// Runs `xebec sim`.
pub(crate) fn run(options: &Sim) -> ExitCode {
    let report = options.html.as_ref().zip(options.replay);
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
    exit_code::exit_code(sim::run(&options, &mut std::io::stdout()).map_err(Into::into).and_then(|verdict| {
        report.map_or(Ok(()), |(file, seed)| write_report(file, seed, &options.seed))?;
        Ok(verdict)
    }))
}

fn write_report(file: &Path, seed: u64, options: &SeedOptions) -> Result<()> {
    let report = sim::run_seed(seed, options);
    let mutant = options.mutant.map(|mutant| format!(" --mutant {mutant}")).unwrap_or_default();
    let replay = format!("xebec sim --replay {seed} --seconds {}{mutant}", options.fault_duration.as_secs());
    let mut run = Run::new("sim", "xebec", seed, replay, report.history);
    if run.verdict() != report.verdict {
        run.findings.push(Finding::new("the members keep running and converge", "", report.verdict.clone()));
    }
    std::fs::write(file, html("Simulation", &report.verdict, &[run]))
        .with_context(|| format!("failed to write {}", file.display()))
}
