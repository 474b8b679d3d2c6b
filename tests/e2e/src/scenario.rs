//! What a scenario uses while it runs: polling, timeouts, notes and interruption.

use std::path::PathBuf;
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

/// Whether SIGINT or SIGTERM was received, or a scenario has timed out.
static INTERRUPTED: AtomicBool = AtomicBool::new(false);
/// The conventional exit code of a process interrupted by SIGINT.
const EXIT_INTERRUPTED: i32 = 130;

/// Returns an error after SIGINT, SIGTERM or the scenario's timeout. Propagating it fails the scenario, which
/// tears down its clusters.
pub fn check_interrupt() -> Result<()> {
    ensure!(!INTERRUPTED.load(Ordering::Relaxed), "interrupted");
    Ok(())
}

/// Makes [`check_interrupt`] fail from now on.
pub(crate) fn interrupt() {
    INTERRUPTED.store(true, Ordering::Relaxed);
}

/// Handles signals on a thread that lives as long as the process. A second signal exits immediately.
pub(crate) fn handle_signals() -> Result<()> {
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

/// Removes and returns the measurements recorded so far.
pub(crate) fn take_notes() -> Vec<String> {
    std::mem::take(&mut *NOTES.lock())
}

/// Returns how long one scenario may run. The longest of `make acceptance`, the crash loop, takes an hour.
pub(crate) fn timeout() -> Duration {
    let is_emulated = std::env::var_os("DISPOSABLE_HOST").is_some();
    Duration::from_mins(if is_acceptance() || is_emulated { 65 } else { 10 })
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
