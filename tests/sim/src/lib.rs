//! Deterministic simulation testing of the store, in the style of FoundationDB: several members run the
//! production code on virtual time under injected faults, and the recorded history is checked afterward.
//!
//! [`run`] implements `xebec sim`, which runs a range of seeds and prints the results. [`run_seed`] runs one
//! seed.
//!
//! # Invariants
//! - A run depends only on its seed and options, and replays byte for byte.
//! - The store has no simulator switches. All faults and mutants are injected through its environment.
//! - The verdict comes from the `checker` crate, which shares no code with the store.
//!
//! # Non-goals
//! A run uses no threads and no real clock, disk or network. The drill covers those.
//!
//! # Modules
//! `scenario` drives one run on a `cluster`. `workload`, `leases` and `watchers` are the clients; `nemesis`,
//! `operator` and `divergence` inject faults; `observer` and `recorder` collect the history for the
//! [`verdict`]. All of them run on [`env`](mod@env).

mod cluster;
mod divergence;
pub mod env;
mod leases;
mod nemesis;
mod observer;
mod operator;
mod options;
mod recorder;
mod scenario;
pub mod verdict;
mod watchers;
mod workload;

use std::io::{self, Write};
use std::time::Instant;

pub use checker::Verdict;
use env::runtime::panic_text;
pub use nemesis::Faults;
pub use options::{Mutant, SeedOptions, SimOptions};
pub use verdict::SeedReport;

/// Runs one seed on a new thread, so that the thread-local state of libraries starts fresh.
pub fn run_seed(seed: u64, options: &SeedOptions) -> SeedReport {
    let options = options.clone();
    std::thread::Builder::new()
        .name(format!("seed-{seed}"))
        .stack_size(env::STACK_BYTES)
        .spawn(move || scenario::run(seed, &options))
        .map_err(|error| error.to_string())
        .and_then(|thread| thread.join().map_err(|panic| panic_text(panic.as_ref()).to_owned()))
        .unwrap_or_else(|reason| SeedReport::panicked(seed, reason))
}

/// Runs `seeds`, `jobs` at a time, and passes the reports to `each` in seed order until it returns `false`.
pub fn run_seeds(
    seeds: impl IntoIterator<Item = u64>,
    jobs: usize,
    options: &SeedOptions,
    mut each: impl FnMut(SeedReport) -> io::Result<bool>,
) -> io::Result<()> {
    let mut seeds = seeds.into_iter().peekable();
    while seeds.peek().is_some() {
        let batch: Vec<u64> = seeds.by_ref().take(jobs.max(1)).collect();
        let reports: Vec<SeedReport> = std::thread::scope(|scope| {
            let running: Vec<_> =
                batch.iter().map(|seed| (*seed, scope.spawn(|| run_seed(*seed, options)))).collect();
            running
                .into_iter()
                .map(|(seed, thread)| {
                    thread.join().unwrap_or_else(|panic| {
                        SeedReport::panicked(seed, panic_text(panic.as_ref()).to_owned())
                    })
                })
                .collect()
        });
        for report in reports {
            if !each(report)? {
                return Ok(());
            }
        }
    }
    Ok(())
}

/// Runs a seed twice. Returns the first report and whether the runs were identical.
pub fn replay(seed: u64, options: &SeedOptions) -> (SeedReport, bool) {
    let (first, second) = (run_seed(seed, options), run_seed(seed, options));
    let same = (first.trace_hash, first.trace_events) == (second.trace_hash, second.trace_events)
        && first.history == second.history;
    (first, same)
}

/// Runs `xebec sim`: prints the configuration, a report per seed, the verdict, and the command to replay a
/// failure.
pub fn run(options: &SimOptions, out: &mut dyn Write) -> io::Result<Verdict> {
    let SeedOptions { fault_duration, mutant, .. } = &options.seed;
    writeln!(
        out,
        "three members, six clients, {:.0} s of fault injection per seed{}",
        fault_duration.as_secs_f64(),
        mutant.map(|mutant| format!(", mutant {mutant}")).unwrap_or_default()
    )?;
    let started = Instant::now();
    let verdict = match (options.replay, mutant) {
        (Some(seed), _) => run_replay(seed, options, out)?,
        (None, None) => run_all(options, out)?,
        (None, Some(_)) => run_mutant(options, out)?,
    };
    writeln!(out, "verdict: {verdict}")?;
    writeln!(out, "took {:.1} s", started.elapsed().as_secs_f64())?;
    Ok(verdict)
}

fn replay_line(seed: u64, options: &SimOptions) -> String {
    let mutant = options.seed.mutant.map(|mutant| format!(" --mutant {mutant}")).unwrap_or_default();
    format!("replay: xebec sim --replay {seed} --seconds {}{mutant}", options.seed.fault_duration.as_secs())
}

fn run_replay(seed: u64, options: &SimOptions, out: &mut dyn Write) -> io::Result<Verdict> {
    let (report, same) = replay(seed, &options.seed);
    for line in &report.trace_lines {
        writeln!(out, "{line}")?;
    }
    writeln!(out, "{report}")?;
    let twice = || match same {
        true => Verdict::Pass,
        false => Verdict::violation("two runs of one seed differ", format!("seed {seed}")),
    };
    Ok(report.verdict.and(twice))
}

fn run_all(options: &SimOptions, out: &mut dyn Write) -> io::Result<Verdict> {
    let mut verdict = if options.seeds == 0 { Verdict::unknown("no seed was run") } else { Verdict::Pass };
    let seeds = options.first_seed..options.first_seed + options.seeds;
    run_seeds(seeds, options.jobs, &options.seed, |report| {
        writeln!(out, "{report}")?;
        let pass = report.verdict.is_pass();
        if !pass {
            writeln!(out, "{}", replay_line(report.seed, options))?;
        }
        verdict = std::mem::replace(&mut verdict, Verdict::Pass).and(|| report.verdict);
        Ok(!matches!(verdict, Verdict::Violation { .. }))
    })?;
    Ok(verdict)
}

fn run_mutant(options: &SimOptions, out: &mut dyn Write) -> io::Result<Verdict> {
    let mut caught = false;
    let seeds = options.first_seed..options.first_seed + options.seeds;
    run_seeds(seeds, options.jobs, &options.seed, |report| {
        writeln!(out, "{report}")?;
        if let Verdict::Violation { what, .. } = &report.verdict {
            caught = true;
            writeln!(out, "mutant caught: {what}")?;
            writeln!(out, "{}", replay_line(report.seed, options))?;
        }
        Ok(!caught)
    })?;
    Ok(match caught {
        true => Verdict::Pass,
        false if options.seeds == 0 => Verdict::unknown("no seed was run"),
        false => Verdict::violation("the mutant was not caught", format!("in {} seeds", options.seeds)),
    })
}
