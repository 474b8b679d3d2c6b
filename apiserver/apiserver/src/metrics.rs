//! Prometheus metrics of the API server. `/metrics` serves one registry, which also holds the metrics of the
//! store and the process. The upstream counterpart is `k8s.io/apiserver/pkg/endpoints/metrics`.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use store_api::StoreHandle;

/// Maximum number of series in `apiserver_request_total`. Requests with further label sets are counted with
/// empty labels, so that clients cannot exhaust memory by inventing resources or users.
const SERIES_MAX: usize = 8192;

/// Upper bounds of the request latency buckets, in seconds.
const BUCKETS: [f64; 12] = [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0, 10.0];

/// Labels of `apiserver_request_total`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct RequestLabels {
    pub(crate) verb: String,
    pub(crate) group: String,
    pub(crate) version: String,
    pub(crate) resource: String,
    pub(crate) subresource: String,
    pub(crate) code: u16,
    pub(crate) user: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct DurationLabels {
    verb: String,
}

/// The metrics of one API server.
#[derive(Debug)]
pub(crate) struct Metrics {
    registry: Registry,
    requests: Family<RequestLabels, Counter>,
    /// Number of series in `requests`.
    request_series: AtomicUsize,
    durations: Family<DurationLabels, Histogram>,
    /// Read-only requests in flight.
    pub(crate) read_only: Gauge,
    /// Mutating requests in flight.
    pub(crate) mutating: Gauge,
    /// Open watches.
    pub(crate) watches: Gauge,
    /// Requests rejected by the max-in-flight filter.
    pub(crate) rejected: Counter,
    /// Requests whose handler panicked.
    pub(crate) panics: Counter,
    /// Watch events sent.
    pub(crate) watch_events: Counter,
}

impl Metrics {
    /// Registers the API server's own metrics.
    pub(crate) fn new() -> Metrics {
        let mut registry = Registry::default();
        let requests = Family::default();
        registry.register("apiserver_request", "Completed requests", requests.clone());
        let durations: Family<_, _> = Family::new_with_constructor(|| Histogram::new(BUCKETS));
        registry.register(
            "apiserver_request_duration_seconds",
            "Request latency, excluding long-running requests",
            durations.clone(),
        );
        let in_flight = Family::<_, Gauge>::default();
        let read_only = in_flight.get_or_create_owned(&[("request_kind", "readOnly")]);
        let mutating = in_flight.get_or_create_owned(&[("request_kind", "mutating")]);
        registry.register("apiserver_current_inflight_requests", "Requests in flight", in_flight);
        let watches = Gauge::default();
        registry.register("apiserver_longrunning_requests", "Open watches", watches.clone());
        let mut counter = |name: &str, help: &str| {
            let counter: Counter = Counter::default();
            registry.register(name, help, counter.clone());
            counter
        };
        let rejected = counter("apiserver_rejected_requests", "Requests rejected by the max-in-flight limit");
        let panics = counter("apiserver_request_panics", "Requests whose handler panicked");
        let watch_events = counter("apiserver_watch_events", "Watch events sent");
        Metrics {
            registry,
            requests,
            request_series: AtomicUsize::new(0),
            durations,
            read_only,
            mutating,
            watches,
            rejected,
            panics,
            watch_events,
        }
    }

    /// Adds the metrics of `store` and of the process, which are read at scrape time.
    pub(crate) fn with_store(mut self, store: StoreHandle) -> Metrics {
        store_api::metrics::register(&mut self.registry, store.clone());
        store_api::metrics::register_collector(&mut self.registry, move |scrape| {
            let status = store.status();
            scrape.gauge(
                "xebec_store_revision",
                "Latest revision applied by this member.",
                status.revision.0,
            )?;
            scrape.gauge(
                "xebec_store_compacted_revision",
                "Revision of the last compaction.",
                status.compacted.0,
            )?;
            scrape.gauge("xebec_store_term", "Current Raft term.", status.term.0)?;
            scrape.gauge(
                "xebec_store_applied_index",
                "Index of the last applied log entry.",
                status.applied.0,
            )
        });
        store_api::metrics::register_process(&mut self.registry);
        self
    }

    /// Counts a completed request.
    pub(crate) fn count_request(&self, mut labels: RequestLabels) {
        if self.request_series.load(Ordering::Relaxed) >= SERIES_MAX && self.requests.get(&labels).is_none() {
            labels = RequestLabels { code: labels.code, ..RequestLabels::default() };
        }
        let previous = self.requests.get_or_create(&labels).inc();
        if previous == 0 {
            self.request_series.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Records the latency of a request. The caller must bound the set of verbs.
    pub(crate) fn observe_duration(&self, verb: &str, duration: Duration) {
        self.durations
            .get_or_create(&DurationLabels { verb: verb.to_owned() })
            .observe(duration.as_secs_f64());
    }

    /// Renders all metrics in the Prometheus text format.
    pub(crate) fn encode(&self) -> String {
        store_api::metrics::encode(&self.registry)
    }
}

/// Keeps a gauge incremented until it is dropped.
#[derive(Debug)]
pub(crate) struct GaugeGuard(Gauge);

impl GaugeGuard {
    /// Increments `gauge`.
    pub(crate) fn new(gauge: &Gauge) -> GaugeGuard {
        gauge.inc();
        GaugeGuard(gauge.clone())
    }

    /// Increments `gauge`, or returns `None` if it has already reached `limit`.
    pub(crate) fn with_limit(gauge: &Gauge, limit: i64) -> Option<GaugeGuard> {
        let before = gauge.inc();
        let guard = GaugeGuard(gauge.clone());
        (before < limit).then_some(guard)
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_counted_by_label() {
        let metrics = Metrics::new();
        let labels =
            RequestLabels { verb: "get".into(), user: "a\"b".into(), code: 200, ..Default::default() };
        metrics.count_request(labels.clone());
        metrics.count_request(labels);
        metrics.observe_duration("get", Duration::from_millis(3));
        metrics.panics.inc();
        let text = metrics.encode();
        assert!(text.contains(r#"code="200",user="a\"b"} 2"#), "{text}");
        let bucket = text.lines().find(|line| line.contains(r#"le="0.005""#)).unwrap_or_default();
        assert!(bucket.starts_with("apiserver_request_duration_seconds_bucket{"), "{text}");
        assert!(bucket.contains(r#"verb="get""#) && bucket.ends_with("} 1"), "{text}");
        assert!(text.contains("\napiserver_request_panics_total 1\n"), "{text}");
    }

    #[test]
    fn guard_enforces_the_limit_and_decrements_on_drop() {
        let gauge = Gauge::default();
        let first = GaugeGuard::with_limit(&gauge, 1);
        assert!(first.is_some());
        assert!(GaugeGuard::with_limit(&gauge, 1).is_none());
        drop(first);
        assert_eq!(gauge.get(), 0);
    }
}
