//! The scheduler's metrics. The upstream counterpart is `pkg/scheduler/metrics`.

use std::time::Duration;

use client::informer::{Index, IndexValue, Informer};
use client::k8s_openapi::api::core::v1::Pod;
use client::metrics::{Counter, Gauge, Histogram, Metric, exponential_buckets};

use crate::cache::Attempts;
use crate::snapshot::{NAME, is_waiting, node_name};

/// The pods that [`count_pending`] counts, by their queue.
pub(crate) const PENDING_PODS: Index<Pod> =
    Index { name: "pending", values: |pod| queue_of(pod).map(IndexValue::of).into_iter().collect() };

static ATTEMPTS: Metric<Counter, 2> = Metric::new(
    "scheduler_schedule_attempts",
    "Attempts to schedule a pod.",
    ["profile", "result"],
    Counter::default,
);
static ATTEMPT_DURATION: Metric<Histogram, 2> = Metric::new(
    "scheduler_scheduling_attempt_duration_seconds",
    "Time to select a node and bind the pod.",
    ["profile", "result"],
    || Histogram::new(exponential_buckets(0.001, 2.0, 15)),
);
static POD_DURATION: Metric<Histogram, 1> = Metric::new(
    "scheduler_pod_scheduling_sli_duration_seconds",
    "Time from a pod's first attempt until it is bound.",
    ["attempts"],
    || Histogram::new(exponential_buckets(0.01, 2.0, 20)),
);
pub(crate) static ALGORITHM_DURATION: Metric<Histogram, 0> =
    Metric::new("scheduler_scheduling_algorithm_duration_seconds", "Time to select a node.", [], || {
        Histogram::new(exponential_buckets(0.001, 2.0, 15))
    });
static PENDING: Metric<Gauge, 1> =
    Metric::new("scheduler_pending_pods", "Pods without a node.", ["queue"], Gauge::default);
pub(crate) static PREEMPTION_ATTEMPTS: Metric<Counter, 0> =
    Metric::new("scheduler_preemption_attempts", "Attempts to preempt pods.", [], Counter::default);
pub(crate) static PREEMPTION_VICTIMS: Metric<Histogram, 0> =
    Metric::new("scheduler_preemption_victims", "Victims of a preemption.", [], || {
        Histogram::new(exponential_buckets(1.0, 2.0, 7))
    });

/// Records an attempt whose `result` is `scheduled`, `unschedulable` or `error`.
pub(crate) fn record_attempt(result: &str, duration: Duration) {
    ATTEMPTS.with([NAME, result]).inc();
    ATTEMPT_DURATION.with([NAME, result]).observe(duration.as_secs_f64());
}

/// Records that a pod has been bound. As upstream, high numbers of attempts share a series.
pub(crate) fn record_scheduled(attempts: Attempts) {
    let count = if attempts.count < 15 { attempts.count.to_string() } else { "15+".to_owned() };
    POD_DURATION.with([count.as_str()]).observe(attempts.since.elapsed().as_secs_f64());
}

/// Counts the pending pods without decoding them. Only the leader reports any. A pod in backoff counts as unschedulable.
pub(crate) fn count_pending(pods: &Informer<Pod>, is_leading: bool) {
    for queue in ["active", "backoff", "gated", "unschedulable"] {
        let count = if is_leading { pods.find_keys(&PENDING_PODS, IndexValue::of(queue)).len() } else { 0 };
        PENDING.with([queue]).set(count as f64);
    }
}

fn queue_of(pod: &Pod) -> Option<&'static str> {
    if !is_waiting(pod) {
        let is_gated = pod.spec.as_ref()?.scheduling_gates.as_ref().is_some_and(|gates| !gates.is_empty());
        return (is_gated && node_name(pod).is_none()).then_some("gated");
    }
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let has_failed = conditions.any(|condition| condition.reason.as_deref() == Some("Unschedulable"));
    Some(if has_failed { "unschedulable" } else { "active" })
}
