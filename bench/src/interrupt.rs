//! Turns signals into errors, so that an interrupted benchmark still cleans up.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use tokio::signal::unix::{SignalKind, signal};

/// Short enough that Ctrl-C feels immediate.
const POLL: Duration = Duration::from_millis(100);

static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Catches SIGINT, SIGTERM and SIGHUP for the rest of the process's life.
pub(crate) fn catch_signals() -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut signals = Vec::new();
    for kind in [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()] {
        let _context = runtime.enter();
        signals.push(signal(kind)?);
    }
    std::thread::spawn(move || {
        runtime.block_on(futures::future::select_all(signals.iter_mut().map(|one| Box::pin(one.recv()))));
        raise();
    });
    Ok(())
}

/// Interrupts the benchmark as a signal does.
pub(crate) fn raise() {
    IS_INTERRUPTED.store(true, Ordering::Relaxed);
}

/// Fails if the benchmark has been interrupted.
pub(crate) fn check() -> Result<()> {
    ensure!(!IS_INTERRUPTED.load(Ordering::Relaxed), "interrupted");
    Ok(())
}

/// Sleeps for `time`, or fails when the benchmark is interrupted.
pub(crate) fn sleep(time: Duration) -> Result<()> {
    let begun = Instant::now();
    while begun.elapsed() < time {
        check()?;
        std::thread::sleep(POLL.min(time.saturating_sub(begun.elapsed())));
    }
    check()
}
