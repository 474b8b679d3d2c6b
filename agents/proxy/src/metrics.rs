//! The proxy's metrics. The upstream counterpart is `pkg/proxy/metrics`.

use std::time::Duration;

use client::metrics::{Counter, Gauge, Histogram, Metric, exponential_buckets, unix_seconds};

const IP_FAMILY: [&str; 1] = ["ip_family"];
const IPV4: [&str; 1] = ["IPv4"];

static SYNC_DURATION: Metric<Histogram, 1> =
    Metric::new("kubeproxy_sync_proxy_rules_duration_seconds", "Time to sync the rules.", IP_FAMILY, || {
        Histogram::new(exponential_buckets(0.001, 2.0, 15))
    });
static LAST_SYNC: Metric<Gauge, 1> = Metric::new(
    "kubeproxy_sync_proxy_rules_last_timestamp_seconds",
    "Time of the last successful sync.",
    IP_FAMILY,
    Gauge::default,
);
static LAST_QUEUED: Metric<Gauge, 1> = Metric::new(
    "kubeproxy_sync_proxy_rules_last_queued_timestamp_seconds",
    "Time at which a sync was last requested.",
    IP_FAMILY,
    Gauge::default,
);
static SYNC_FAILURES: Metric<Counter, 1> = Metric::new(
    "kubeproxy_sync_proxy_rules_nftables_sync_failures",
    "Syncs that nftables rejected.",
    IP_FAMILY,
    Counter::default,
);
pub(crate) static SERVICE_CHANGES: Metric<Counter, 0> =
    Metric::new("kubeproxy_sync_proxy_rules_service_changes", "Service changes.", [], Counter::default);
pub(crate) static ENDPOINT_CHANGES: Metric<Counter, 0> = Metric::new(
    "kubeproxy_sync_proxy_rules_endpoint_changes",
    "EndpointSlice changes.",
    [],
    Counter::default,
);

/// Records that a sync was requested.
pub(crate) fn record_queued() {
    LAST_QUEUED.with(IPV4).set(unix_seconds());
}

/// Records a failed sync.
pub(crate) fn record_failure() {
    SYNC_FAILURES.with(IPV4).inc();
}

/// Records a successful sync.
pub(crate) fn record_sync(duration: Duration) {
    SYNC_DURATION.with(IPV4).observe(duration.as_secs_f64());
    LAST_SYNC.with(IPV4).set(unix_seconds());
}

/// Returns the time of the last successful sync in Unix seconds, or 0 if there was none.
pub(crate) fn last_sync() -> i64 {
    LAST_SYNC.with(IPV4).get() as i64
}
