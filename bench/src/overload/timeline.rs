//! The phases of a run, and what happened in each of its seconds.

use std::ops::Range;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use serde::{Serialize, Serializer};
use tokio::time::Instant;

use super::client::Failure;
use crate::table::percentile;

/// The time after which a client gives up, counted from when its operation was due.
pub(super) const DEADLINE: Duration = Duration::from_secs(5);
/// The seconds in which the capacity is measured. The one before them warms the masters up.
pub(super) const CAPACITY: Range<usize> = 1..4;
/// The seconds in which normal latency is measured. The one before them lets the queues drain.
pub(super) const BASELINE: Range<usize> = 5..7;
/// The load before and after the overload, as a share of the capacity.
const NORMAL_LOAD: f64 = 0.25;

/// How the load changes over time. Durations are in seconds.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Schedule {
    pub(super) multiple: f64,
    pub(super) ramp: usize,
    pub(super) hold: usize,
}

impl Schedule {
    /// Returns the seconds of the highest load.
    pub(super) fn held(self) -> Range<usize> {
        BASELINE.end + self.ramp..BASELINE.end + self.ramp + self.hold
    }

    /// Returns the load at a time after the capacity was measured, as a multiple of the capacity.
    pub(super) fn load_at(self, time: Duration) -> f64 {
        if time.as_secs() as usize >= self.held().end {
            return NORMAL_LOAD;
        }
        let progress = (time.as_secs_f64() - BASELINE.end as f64) / self.ramp as f64;
        NORMAL_LOAD + (self.multiple - NORMAL_LOAD) * progress.clamp(0.0, 1.0)
    }
}

/// The outcomes of the operations that were due in one second.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Outcomes {
    pub(super) due: usize,
    pub(super) skipped: usize,
    pub(super) no_stream: usize,
    pub(super) refused: usize,
    pub(super) timed_out: usize,
    pub(super) failed: usize,
    /// The latency of each useful operation.
    #[serde(rename = "useful_p99_ms", serialize_with = "serialize_p99")]
    pub(super) useful_ms: Vec<f64>,
}

fn serialize_p99<S: Serializer>(latencies: &[f64], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_f64(percentile(latencies, 0.99))
}

impl Outcomes {
    /// Returns the number of operations that the load generator started.
    pub(super) fn offered(&self) -> usize {
        self.due - self.skipped
    }

    /// Returns the number of those for which the server allowed a stream.
    pub(super) fn sent(&self) -> usize {
        self.offered() - self.no_stream
    }
}

/// Who performs an operation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Load,
    SecondTenant,
}

/// One second of a run.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Second {
    pub(super) load: Outcomes,
    pub(super) second_tenant: Outcomes,
    /// The useful operations of the load that ended in this second.
    pub(super) completed: usize,
    /// The anonymous memory of all servers.
    pub(super) memory_mib: f64,
    /// The CPU time of all servers, and of the benchmark.
    pub(super) server_cpu_seconds: f64,
    pub(super) client_cpu_seconds: f64,
}

impl Second {
    fn outcomes(&mut self, source: Source) -> &mut Outcomes {
        if source == Source::Load { &mut self.load } else { &mut self.second_tenant }
    }
}

/// Returns the p99 latency of one source. An operation that has not succeeded counts as taking the whole deadline.
pub(super) fn p99_ms(seconds: &[Second], source: Source) -> f64 {
    let (mut latencies, mut offered) = (Vec::new(), 0);
    for second in seconds {
        let outcomes = if source == Source::Load { &second.load } else { &second.second_tenant };
        latencies.extend(&outcomes.useful_ms);
        offered += outcomes.offered();
    }
    latencies.resize(offered, DEADLINE.as_secs_f64() * 1e3);
    percentile(&latencies, 0.99)
}

/// Returns the mean of a figure over some seconds.
pub(super) fn mean(seconds: &[Second], figure: fn(&Second) -> f64) -> f64 {
    seconds.iter().map(figure).sum::<f64>() / seconds.len() as f64
}

/// The record of a run in progress.
pub(super) struct Timeline {
    pub(super) schedule: Schedule,
    pub(super) start: Instant,
    seconds: Mutex<Vec<Second>>,
    first_error: OnceLock<String>,
    has_ended: AtomicBool,
}

impl Timeline {
    pub(super) fn new(schedule: Schedule) -> Timeline {
        Timeline {
            schedule,
            start: Instant::now(),
            seconds: Mutex::default(),
            first_error: OnceLock::new(),
            has_ended: AtomicBool::new(false),
        }
    }

    /// Returns the instant at which a second begins.
    pub(super) fn at(&self, second: usize) -> Instant {
        self.start + Duration::from_secs(second as u64)
    }

    pub(super) fn seconds(&self) -> MutexGuard<'_, Vec<Second>> {
        self.seconds.lock()
    }

    /// Returns the second that contains `time`.
    pub(super) fn second(&self, time: Instant) -> MappedMutexGuard<'_, Second> {
        let (mut seconds, index) = (self.seconds(), (time - self.start).as_secs() as usize);
        if seconds.len() <= index {
            seconds.resize_with(index + 1, Second::default);
        }
        MutexGuard::map(seconds, |seconds| &mut seconds[index])
    }

    /// Runs an operation that was `due` at some time until its deadline, and records the outcome.
    pub(super) async fn measure(
        &self,
        source: Source,
        due: Instant,
        operation: BoxFuture<'_, Result<(), Failure>>,
    ) {
        self.second(due).outcomes(source).due += 1;
        let outcome = tokio::time::timeout_at(due + DEADLINE, operation).await;
        let now = Instant::now();
        let outcome = match outcome {
            Ok(Ok(())) if now > due + DEADLINE => Err(Failure::TimedOut),
            Ok(outcome) => outcome,
            Err(_) => Err(Failure::TimedOut),
        };
        if outcome.is_ok() && source == Source::Load {
            self.second(now).completed += 1;
        }
        let mut second = self.second(due);
        let outcomes = second.outcomes(source);
        match outcome {
            Ok(()) => outcomes.useful_ms.push((now - due).as_secs_f64() * 1e3),
            Err(Failure::Skipped) => outcomes.skipped += 1,
            Err(Failure::NoStream) => outcomes.no_stream += 1,
            Err(Failure::Refused) => outcomes.refused += 1,
            Err(Failure::TimedOut) => outcomes.timed_out += 1,
            Err(Failure::Other(error)) => {
                outcomes.failed += 1;
                self.first_error.get_or_init(|| format!("{error:#}"));
            }
        }
    }

    /// Returns the first failure that was neither a 429 nor a timeout.
    pub(super) fn first_error(&self) -> Option<String> {
        self.first_error.get().cloned()
    }

    /// Tells the bystanders to stop.
    pub(super) fn end(&self) {
        self.has_ended.store(true, Ordering::Relaxed);
    }

    pub(super) fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::Relaxed)
    }
}
