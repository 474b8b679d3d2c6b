//! Metrics of a named work queue. The upstream counterpart is
//! `k8s.io/component-base/metrics/prometheus/workqueue`.

use std::time::Duration;

use crate::metrics::{Counter, Gauge, Histogram, Metric};

const NAME: [&str; 1] = ["name"];

static ADDS: Metric<Counter, 1> = Metric::new("workqueue_adds", "Keys added.", NAME, Counter::default);
static RETRIES: Metric<Counter, 1> =
    Metric::new("workqueue_retries", "Keys added again after a failure.", NAME, Counter::default);
static DEPTH: Metric<Gauge, 1> = Metric::new("workqueue_depth", "Keys waiting.", NAME, Gauge::default);
static QUEUE_DURATION: Metric<Histogram, 1> =
    Metric::new("workqueue_queue_duration_seconds", "Time that a key waits.", NAME, durations);
static WORK_DURATION: Metric<Histogram, 1> =
    Metric::new("workqueue_work_duration_seconds", "Time to process a key.", NAME, durations);
static UNFINISHED: Metric<Gauge, 1> = Metric::new(
    "workqueue_unfinished_work_seconds",
    "Time spent so far on the keys being processed.",
    NAME,
    Gauge::default,
);
static LONGEST: Metric<Gauge, 1> = Metric::new(
    "workqueue_longest_running_processor_seconds",
    "Time spent so far on the key that has been processed the longest.",
    NAME,
    Gauge::default,
);

fn durations() -> Histogram {
    Histogram::new([1e-8, 1e-7, 1e-6, 1e-5, 1e-4, 1e-3, 0.01, 0.1, 1.0, 10.0])
}

/// The series of one queue.
pub(super) struct QueueMetrics {
    name: &'static str,
    pub(super) adds: Counter,
    pub(super) retries: Counter,
    pub(super) queue_duration: Histogram,
    pub(super) work_duration: Histogram,
}

impl QueueMetrics {
    pub(super) fn new(name: &'static str) -> QueueMetrics {
        QueueMetrics {
            name,
            adds: ADDS.with([name]),
            retries: RETRIES.with([name]),
            queue_duration: QUEUE_DURATION.with([name]),
            work_duration: WORK_DURATION.with([name]),
        }
    }

    /// Sets the gauges from the number of waiting keys and the time spent on each key being processed.
    pub(super) fn set_gauges(&self, depth: usize, running: &[Duration]) {
        DEPTH.with([self.name]).set(depth as f64);
        UNFINISHED.with([self.name]).set(running.iter().sum::<Duration>().as_secs_f64());
        LONGEST.with([self.name]).set(running.iter().max().map_or(0.0, Duration::as_secs_f64));
    }
}
