//! How long it takes to make a batch durable: of those that are done, and of the one under way.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use store_api::metrics::{DurationHistogram, HistogramSnapshot};
use store_env::BootInstant;

/// The bound of the first bucket, as etcd has it.
const FIRST_BOUND: Duration = Duration::from_millis(1);

/// Counted by the writer, read by anybody.
#[derive(Debug)]
pub(crate) struct SyncTimes {
    /// When the one under way began, in nanoseconds of the boot clock; 0 if none is.
    running_since: AtomicU64,
    done: DurationHistogram,
}

impl SyncTimes {
    pub(crate) fn new() -> SyncTimes {
        SyncTimes { running_since: AtomicU64::new(0), done: DurationHistogram::new(FIRST_BOUND) }
    }

    pub(crate) fn begin(&self, now: BootInstant) {
        self.running_since.store(now.0, Ordering::Relaxed);
    }

    pub(crate) fn running_since(&self) -> Option<BootInstant> {
        let since = self.running_since.load(Ordering::Relaxed);
        (since > 0).then_some(BootInstant(since))
    }

    pub(crate) fn note(&self, took: Duration) {
        self.running_since.store(0, Ordering::Relaxed);
        self.done.observe(took);
    }

    pub(crate) fn read(&self) -> HistogramSnapshot {
        self.done.snapshot()
    }
}
