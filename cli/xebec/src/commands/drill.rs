//! `xebec drill run`: fault injection against real master processes.

use std::path::PathBuf;
use std::process::ExitCode;

use ::drill::{Drill, Options, Verdict};
use anyhow::{Result, ensure};
use clap::{Args, Subcommand, ValueEnum};
use nix::unistd::Uid;

use crate::output::exit_code;

/// Run fault-injection drills against real masters (requires root).
///
/// Starts three masters in separate network namespaces, runs a client workload while injecting faults, and
/// checks the recorded history. Exit code 0: pass, 1: violation, 3: unknown.
#[derive(Subcommand, Clone, Debug)]
pub(crate) enum DrillCommand {
    Run(Run),
}

/// Run one drill on a temporary cluster.
#[derive(Args, Clone, Debug)]
pub(crate) struct Run {
    /// Drill to run.
    name: Name,
    /// Random seed for the faults and the workload.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of times to kill (failover) or pause (fencing) the leader.
    #[arg(long, default_value_t = 1)]
    runs: u32,
    /// Duration of the split-brain drill in seconds.
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// Seconds after a fault ends within which all masters must serve and agree on the leader (split-brain,
    /// fencing).
    #[arg(long, default_value_t = 5)]
    converge_seconds: u64,
    /// Save the history of the last run to this file, for `xebec check lin`. The history of a failed run is
    /// always saved to the system's temporary directory.
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Name {
    /// Kill the leader during a stream of writes.
    Failover,
    /// Repeatedly partition and heal the network between masters.
    SplitBrain,
    /// Pause the leader until another master takes the leader lease, then resume it.
    Fencing,
}

/// Runs `xebec drill`.
pub(crate) fn run(command: &DrillCommand) -> ExitCode {
    let DrillCommand::Run(run) = command;
    exit_code::exit_code(drill(run))
}

fn drill(run: &Run) -> Result<Verdict> {
    ensure!(Uid::effective().is_root(), "drills require root to partition the network; run with sudo");
    let options = Options {
        binary: std::env::current_exe()?,
        drill: match run.name {
            Name::Failover => Drill::Failover,
            Name::SplitBrain => Drill::SplitBrain,
            Name::Fencing => Drill::Fencing,
        },
        seed: run.seed,
        runs: run.runs,
        seconds: run.seconds,
        converge_seconds: run.converge_seconds,
        history: run.history.clone(),
    };
    ::drill::run(&options, &mut std::io::stdout())
}
