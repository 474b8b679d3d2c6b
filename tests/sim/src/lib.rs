//! Deterministic simulation testing of the store, in the style of FoundationDB: several members run the
//! production code on virtual time under injected faults, and the recorded history is checked afterward.
//!
//! [`run`] implements `xebec sim`. [`run_seed`] runs one seed.
//!
//! # Invariants
//! - A run depends only on its seed and options, and replays byte for byte.
//! - Faults are injected through the store's environment. The store's own code differs from a release only in a
//!   build with the feature `mutants`.
//! - Histories are judged by the `checker` crate, which shares no code with the store.
//!
//! # Non-goals
//! A run uses no threads and no real clock, disk or network. The drill covers those.
//!
//! # Modules
//! | modules | responsibility |
//! |---|---|
//! | `campaign`, `minimize`, `mutants`, `runner` | running many seeds |
//! | `scenario`, `parameters`, `liveness` | the phases of one seed |
//! | `schedule`, `nemesis`, `operator`, `divergence` | faults |
//! | `workload`, `leases`, `watchers` | clients |
//! | `observer`, `recorder`, `coverage`, `rules`, [`verdict`] | evidence and its evaluation |
//! | `crash_states` | exhaustive crash testing of one member |
//! | `cluster`, [`env`](mod@env) | the members and what they run on |

mod campaign;
mod cluster;
mod coverage;
mod crash_states;
mod divergence;
pub mod env;
mod leases;
mod liveness;
mod minimize;
#[cfg(feature = "mutants")]
pub mod mutants;
mod nemesis;
mod observer;
mod operator;
mod options;
mod parameters;
mod recorder;
mod rules;
mod runner;
mod scenario;
mod schedule;
pub mod verdict;
mod watchers;
mod workload;

use std::io::{self, Write};
use std::time::Instant;

pub use crate::minimize::fewest;
pub use campaign::Summary;
pub use checker::Verdict;
pub use coverage::Coverage;
pub use options::{DiskMutant, SeedOptions, SimOptions};
pub use runner::{replay, run_seed, run_seeds};
pub use verdict::SeedReport;

/// Runs `xebec sim`, and prints its progress and verdict.
pub fn run(options: &SimOptions, out: &mut dyn Write) -> io::Result<Summary> {
    let started = Instant::now();
    let summary = match (options.crash_states, options.replay, options.seed.mutant) {
        (Some(length), ..) => crash_states::run(length, options.seed.durability(), out)?.into(),
        (None, Some(seed), _) => run_replay(seed, &options.seed, out)?,
        (None, None, Some(_)) => campaign::catch_mutant(options, out)?,
        (None, None, None) => campaign::run(options, out)?,
    };
    writeln!(out, "verdict: {}", summary.verdict)?;
    writeln!(out, "took {:.1} s", started.elapsed().as_secs_f64())?;
    Ok(summary)
}

fn run_replay(seed: u64, options: &SeedOptions, out: &mut dyn Write) -> io::Result<Summary> {
    let (report, same) = replay(seed, options);
    for line in &report.trace_lines {
        writeln!(out, "{line}")?;
    }
    for fault in schedule::draw(seed, options) {
        writeln!(out, "{fault}")?;
    }
    writeln!(out, "{report}")?;
    let twice = || match same {
        true => Verdict::Pass,
        false => Verdict::violation("two runs of one seed differ", format!("seed {seed}")),
    };
    Ok(Summary { verdict: report.verdict.and(twice), example: Some((seed, options.clone())) })
}
