//! The scenario runner: filters scenarios by name, runs them in order and reports the results.
//!
//! Setting `ACCEPTANCE=FILE` selects the full-size parameters and writes a Markdown report to `FILE`.

use std::fmt::Write as _;
use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use tokio::signal::unix::{SignalKind, signal};

/// An end-to-end test case.
pub struct Scenario {
    /// The name, such as `api::rbac_is_enforced`.
    pub name: &'static str,
    /// The test body.
    pub run: fn() -> Result<()>,
}

/// Upper limit to which [`scaled_timeout`] extends a timeout.
const SCALED_TIMEOUT_MAX: Duration = Duration::from_secs(300);

/// Measurements recorded by the running scenario.
static NOTES: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Whether SIGINT or SIGTERM was received.
static INTERRUPTED: AtomicBool = AtomicBool::new(false);
/// The conventional exit code of a process interrupted by SIGINT.
const EXIT_INTERRUPTED: i32 = 130;
/// Maximum length of an error message in the report, in characters.
const REASON_CHARS_MAX: usize = 300;

/// Returns an error once SIGINT or SIGTERM has been received. Propagating it fails the scenario, which tears
/// down its clusters.
pub fn check_interrupt() -> Result<()> {
    ensure!(!INTERRUPTED.load(Ordering::Relaxed), "interrupted");
    Ok(())
}

/// Handles signals on a thread that lives as long as the process. A second signal exits immediately.
fn handle_signals() -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (mut interrupt, mut terminate) = {
        let _entered = runtime.enter();
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?)
    };
    std::thread::spawn(move || {
        runtime.block_on(async {
            loop {
                tokio::select! {
                    _ = interrupt.recv() => {}
                    _ = terminate.recv() => {}
                }
                if INTERRUPTED.swap(true, Ordering::Relaxed) {
                    std::process::exit(EXIT_INTERRUPTED);
                }
            }
        });
    });
    Ok(())
}

/// Records a measurement for the running scenario.
pub fn note(text: impl Into<String>) {
    NOTES.lock().push(text.into());
}

/// Returns the iteration count: `quick` in `make test`, `thorough` in `make acceptance`.
pub fn rounds(quick: usize, thorough: usize) -> usize {
    if is_acceptance() { thorough } else { quick }
}

/// Returns the timeout for an operation that should finish within `bound`. `make acceptance` enforces the
/// bound itself; `make test` extends it, because shared CI hosts can stall for seconds.
pub fn scaled_timeout(bound: Duration) -> Duration {
    if is_acceptance() { bound } else { (bound * 6).min(bound.max(SCALED_TIMEOUT_MAX)) }
}

/// Returns whether this is an acceptance run.
pub fn is_acceptance() -> bool {
    std::env::var_os("ACCEPTANCE").is_some()
}

/// Returns the path for an attachment to the acceptance report, or `None` outside acceptance runs.
pub fn report_file(name: &str) -> Option<PathBuf> {
    let table = PathBuf::from(std::env::var_os("ACCEPTANCE")?);
    Some(table.with_file_name(name))
}

/// Formats the median and the maximum of `durations` in milliseconds.
pub fn p50_and_max(durations: &[Duration]) -> String {
    let mut sorted: Vec<u128> = durations.iter().map(Duration::as_millis).collect();
    sorted.sort_unstable();
    match (sorted.get(sorted.len() / 2), sorted.last()) {
        (Some(p50), Some(max)) => format!("p50 {p50} ms, max {max} ms, {} runs", sorted.len()),
        _ => "no runs".to_owned(),
    }
}

/// Runs, in order, the scenarios whose name contains one of the command-line filters, or all if there is
/// none. Supports `--list` and ignores other libtest flags.
///
/// Scenarios create network namespaces, mounts and containers. Without root, each is reported as skipped.
pub fn run_all(scenarios: &[Scenario]) -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).filter(|word| !word.starts_with("--")).collect();
    let mut out = std::io::stdout();
    if std::env::args().any(|argument| argument == "--list") {
        for scenario in scenarios {
            let _ = writeln!(out, "{}: test", scenario.name);
        }
        return ExitCode::SUCCESS;
    }
    let chosen = scenarios.iter().filter(|scenario| {
        words.is_empty() || words.iter().any(|word| scenario.name.contains(word.as_str()))
    });
    if !rustix::process::geteuid().is_root() {
        let mut skipped = 0;
        for scenario in chosen {
            skipped += 1;
            let _ = writeln!(out, "test {} ... skipped (requires root)", scenario.name);
        }
        let _ = writeln!(out, "\n0 passed, 0 failed, {skipped} skipped");
        return ExitCode::SUCCESS;
    }
    let (mut passed, mut failed) = (0, 0);
    if let Err(error) = handle_signals() {
        let _ = writeln!(
            out,
            "failed to install signal handlers; an interrupted run will leak its clusters: {error:#}"
        );
    }
    let mut report = String::from("| scenario | verdict | seconds | figures |\n|---|---|---|---|\n");
    for scenario in chosen {
        if check_interrupt().is_err() {
            failed += 1;
            let _ = writeln!(out, "interrupted before {}", scenario.name);
            break;
        }
        let started = Instant::now();
        let outcome = (scenario.run)();
        let seconds = started.elapsed().as_secs_f64();
        let mut notes = std::mem::take(&mut *NOTES.lock());
        for note in &notes {
            let _ = writeln!(out, "  {note}");
        }
        let verdict = if outcome.is_ok() { "pass" } else { "FAILED" };
        notes.extend(outcome.as_ref().err().map(|error| summarize(&format!("{error:#}"))));
        let figures = notes.join("; ").replace('|', "\\|");
        let _ = writeln!(report, "| {} | {verdict} | {seconds:.1} | {figures} |", scenario.name);
        match outcome {
            Ok(()) => {
                passed += 1;
                let _ = writeln!(out, "test {} ... ok ({seconds:.1} s)", scenario.name);
            }
            Err(error) => {
                failed += 1;
                let _ = writeln!(out, "test {} ... FAILED ({seconds:.1} s)\n{error:#}\n", scenario.name);
            }
        }
    }
    let _ = writeln!(out, "\n{passed} passed, {failed} failed");
    if let Some(path) = std::env::var_os("ACCEPTANCE") {
        let _ = writeln!(report, "\n{passed} passed, {failed} failed.");
        if let Err(error) = std::fs::write(&path, report) {
            let _ = writeln!(out, "failed to write report {}: {error}", path.display());
            failed += 1;
        }
    }
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Collapses `text` to a single line of bounded length.
fn summarize(text: &str) -> String {
    let line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    match line.char_indices().nth(REASON_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &line[..end]),
        None => line,
    }
}

/// Polls `condition` until it returns `Ok`. After the [`scaled_timeout`] of `bound`, returns its last error.
pub fn eventually<T>(what: &str, bound: Duration, mut condition: impl FnMut() -> Result<T>) -> Result<T> {
    let wait = scaled_timeout(bound);
    let started = Instant::now();
    loop {
        match condition() {
            Ok(response) => return Ok(response),
            Err(error) if started.elapsed() >= wait => {
                return Err(error).with_context(|| {
                    format!("timed out after {} s waiting until {what}", wait.as_secs_f64())
                });
            }
            Err(_) => {
                check_interrupt().with_context(|| what.to_owned())?;
                std::thread::sleep(Duration::from_millis(50));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_is_one_bounded_line() {
        assert_eq!(summarize("it failed:\n  exit code 1\n"), "it failed: exit code 1");
        let long = summarize(&"ü".repeat(2 * REASON_CHARS_MAX));
        assert_eq!(long.chars().count(), REASON_CHARS_MAX + 1);
    }
}
