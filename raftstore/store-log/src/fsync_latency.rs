//! WAL fsync latency: a histogram of completed syncs, and the start time of the one in progress.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use store_api::metrics::{DurationHistogram, HistogramSnapshot};
use store_env::BootInstant;

/// Upper bound of the first bucket, as in `etcd_disk_wal_fsync_duration_seconds`.
const FIRST_BOUND: Duration = Duration::from_millis(1);

/// Updated by the writer and readable from any thread.
#[derive(Debug)]
pub(crate) struct FsyncLatency {
    /// The start of the sync in progress, in nanoseconds on the boot clock, or 0 if there is none.
    running_since: AtomicU64,
    /// A moving average of the latest syncs, in microseconds.
    recent_micros: AtomicU64,
    done: DurationHistogram,
}

impl FsyncLatency {
    pub(crate) fn new() -> FsyncLatency {
        FsyncLatency {
            running_since: AtomicU64::new(0),
            recent_micros: AtomicU64::new(0),
            done: DurationHistogram::new(FIRST_BOUND),
        }
    }

    pub(crate) fn begin(&self, now: BootInstant) {
        self.running_since.store(now.0, Ordering::Relaxed);
    }

    pub(crate) fn running_since(&self) -> Option<BootInstant> {
        let since = self.running_since.load(Ordering::Relaxed);
        (since > 0).then_some(BootInstant(since))
    }

    pub(crate) fn observe(&self, elapsed: Duration) {
        self.running_since.store(0, Ordering::Relaxed);
        self.done.observe(elapsed);
        let micros = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
        self.recent_micros
            .store(micros.midpoint(self.recent_micros.load(Ordering::Relaxed)), Ordering::Relaxed);
    }

    pub(crate) fn expected(&self, now: BootInstant) -> Duration {
        let running = self.running_since().map(|since| now.since(since)).unwrap_or_default();
        running.max(Duration::from_micros(self.recent_micros.load(Ordering::Relaxed)))
    }

    pub(crate) fn snapshot(&self) -> HistogramSnapshot {
        self.done.snapshot()
    }
}
