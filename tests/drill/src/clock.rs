//! Timestamps and latency summaries.

use std::time::{Duration, Instant};

/// The clock shared by all recorders. It is `CLOCK_MONOTONIC`, which matches the masters'
/// `CLOCK_BOOTTIME` unless the host suspends.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock(Instant);

impl Clock {
    /// Starts a clock at zero.
    pub(crate) fn start() -> Clock {
        Clock(Instant::now())
    }

    /// Returns the nanoseconds since the start.
    pub(crate) fn now(&self) -> u64 {
        u64::try_from(self.0.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }
}

/// Formats the median and the maximum of `times`.
pub(crate) fn p50_and_max(times: &[Duration]) -> String {
    let mut sorted = times.to_vec();
    sorted.sort();
    match (sorted.get(sorted.len() / 2), sorted.last()) {
        (Some(middle), Some(last)) => format!("p50 {} ms, max {} ms", middle.as_millis(), last.as_millis()),
        _ => "not measured".to_owned(),
    }
}
