//! Runs seeds, each on a thread of its own.

use std::collections::BTreeMap;
use std::io;
use std::ops::{ControlFlow, Range};
use std::sync::mpsc;

use parking_lot::Mutex;

use crate::env::STACK_BYTES;
use crate::env::runtime::panic_text;
use crate::options::SeedOptions;
use crate::scenario;
use crate::verdict::SeedReport;

/// Runs `work` on a new thread, so that thread-local state starts fresh. Fails with the message of a panic.
pub(crate) fn on_new_thread<T: Send>(name: String, work: impl FnOnce() -> T + Send) -> anyhow::Result<T> {
    std::thread::scope(|scope| {
        let builder = std::thread::Builder::new().name(name).stack_size(STACK_BYTES);
        let thread = builder.spawn_scoped(scope, work)?;
        thread.join().map_err(|panic| anyhow::anyhow!("{}", panic_text(panic.as_ref())))
    })
}

/// Runs one seed.
pub fn run_seed(seed: u64, options: &SeedOptions) -> SeedReport {
    on_new_thread(format!("seed-{seed}"), || scenario::run(seed, options))
        .unwrap_or_else(|reason| SeedReport::panicked(seed, &reason.to_string()))
}

/// Runs `seeds`, `jobs` at a time, and passes the reports to `each` in seed order until it breaks.
pub fn run_seeds(
    seeds: Range<u64>,
    jobs: usize,
    options: &SeedOptions,
    mut each: impl FnMut(SeedReport) -> io::Result<ControlFlow<()>>,
) -> io::Result<()> {
    if jobs <= 1 {
        // Start no seed whose report may not be wanted.
        for seed in seeds {
            if each(run_seed(seed, options))?.is_break() {
                break;
            }
        }
        return Ok(());
    }
    let (mut next, seeds) = (seeds.start, Mutex::new(seeds));
    let take_seed = || seeds.lock().next();
    std::thread::scope(|scope| {
        let (sender, reports) = mpsc::sync_channel(0);
        for sender in std::iter::repeat_n(sender, jobs) {
            scope.spawn(move || {
                while take_seed().is_some_and(|seed| sender.send(run_seed(seed, options)).is_ok()) {}
            });
        }
        let mut early = BTreeMap::new();
        for report in reports {
            early.insert(report.seed, report);
            while let Some(report) = early.remove(&next) {
                next += 1;
                if each(report)?.is_break() {
                    return Ok(());
                }
            }
        }
        Ok(())
    })
}

/// Runs a seed twice. Returns the first report and whether the runs were identical.
pub fn replay(seed: u64, options: &SeedOptions) -> (SeedReport, bool) {
    let (first, second) = (run_seed(seed, options), run_seed(seed, options));
    let same = (first.trace_hash, first.trace_events) == (second.trace_hash, second.trace_events)
        && first.history == second.history;
    (first, same)
}
