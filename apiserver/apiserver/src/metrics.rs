//! Prometheus metrics of the API server. `/metrics` serves one registry, which also holds the metrics of the
//! store and the process. The upstream counterpart is `k8s.io/apiserver/pkg/endpoints/metrics`.

pub(crate) mod admission;
mod family;
pub(crate) mod flow_control;
pub(crate) mod requests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use apimachinery::GroupVersion;
use async_trait::async_trait;
use component_base::Health;
use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use store_api::{Range, StoreHandle};

use self::admission::AdmissionMetrics;
use self::family::{Labels, histograms, registered};
use self::flow_control::FlowControlMetrics;
use self::requests::RequestMetrics;

/// Maximum number of series in `xebec_user_requests_total`. Requests with further label sets are counted with
/// empty labels, so that clients cannot exhaust memory by inventing resources or users.
const SERIES_MAX: usize = 8192;

/// Number of series in each metric of the store's largest users.
const LARGEST_MAX: usize = 10;

/// Upper bounds of the buckets for the remaining lifetime of client certificates, in hours.
const CERTIFICATE_HOURS: [f64; 14] =
    [0.0, 0.5, 1.0, 2.0, 6.0, 12.0, 24.0, 48.0, 96.0, 168.0, 720.0, 2160.0, 4320.0, 8640.0];

/// Labels of `xebec_user_requests_total`.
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

/// Metrics that another process of the master keeps.
#[async_trait]
pub trait MetricsSource: Send + Sync + 'static {
    /// Returns them in the Prometheus text format, or nothing if they are unavailable. Must return within seconds.
    async fn scrape(&self) -> String;
}

impl std::fmt::Debug for dyn MetricsSource {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("MetricsSource")
    }
}

/// The metrics of one API server.
#[derive(Debug)]
pub(crate) struct Metrics {
    registry: Registry,
    sources: Mutex<Vec<Arc<dyn MetricsSource>>>,
    pub(crate) requests: RequestMetrics,
    pub(crate) admission: AdmissionMetrics,
    commit_duration: Family<Labels, Histogram>,
    unavailable_api_services: Family<Labels, Gauge>,
    api_service_outages: Family<Labels, Counter>,
    pub(crate) flow_control: Arc<FlowControlMetrics>,
    user_requests: Family<RequestLabels, Counter>,
    /// Number of series in `user_requests`.
    request_series: AtomicUsize,
    certificate_expiration: Histogram,
    storage_objects: Family<Labels, Gauge>,
    resource_objects: Family<Labels, Gauge>,
    store_used: Gauge,
    store_quota: Gauge,
    largest_objects: Family<Labels, Gauge>,
    largest_histories: Family<Labels, Gauge>,
    /// Open watches.
    pub(crate) watches: Gauge,
    /// Requests whose handler panicked.
    pub(crate) panics: Counter,
    /// Audit events that were dropped.
    pub(crate) audit_errors: Counter,
    /// Watch events sent.
    pub(crate) watch_events: Counter,
}

impl Metrics {
    /// Registers the API server's own metrics.
    pub(crate) fn new() -> Metrics {
        let mut registry = Registry::default();
        let requests = RequestMetrics::new(&mut registry);
        let admission = AdmissionMetrics::new(&mut registry);
        let commit_duration = histograms(
            &mut registry,
            "etcd_request_duration_seconds",
            "Latency of writes to the store",
            || Histogram::new(requests::BUCKETS),
        );
        let flow_control = Arc::new(FlowControlMetrics::new(&mut registry));
        let user_requests =
            registered(&mut registry, "xebec_user_requests", "Completed requests by user", Family::default());
        let api_service_outages = registered(
            &mut registry,
            "aggregator_unavailable_apiservice",
            "Times that an extension API server became unavailable",
            Family::default(),
        );
        let certificate_expiration = registered(
            &mut registry,
            "apiserver_client_certificate_expiration_seconds",
            "Remaining lifetime of the certificate of each request",
            Histogram::new(CERTIFICATE_HOURS.map(|hours| hours * 3600.0)),
        );
        let mut gauges =
            |name, help| registered(&mut registry, name, help, Family::<Labels, Gauge>::default());
        gauges("kubernetes_build_info", "The version").get_or_create(&build_labels()).set(1);
        let unavailable_api_services =
            gauges("aggregator_unavailable_apiservice", "1 while an extension API server is unavailable");
        let storage_objects = gauges("apiserver_storage_objects", "Stored objects");
        let resource_objects = gauges("apiserver_resource_objects", "Stored objects");
        let largest_objects = gauges("xebec_store_largest_bytes", "The largest users of the store's quota");
        let largest_histories =
            gauges("xebec_store_recent_history_bytes", "The largest sources of recent history");
        let watches = gauges("apiserver_longrunning_requests", "Open watches")
            .get_or_create_owned(&vec![("component", "apiserver".to_owned()), ("verb", "WATCH".to_owned())]);
        let [store_used, store_quota] = [
            ("xebec_store_used_bytes", "What all objects count toward the store's quota"),
            ("xebec_store_quota_bytes", "The use at which the store is full"),
        ]
        .map(|(name, help)| registered(&mut registry, name, help, Gauge::default()));
        let mut counter = |name, help| registered(&mut registry, name, help, Counter::default());
        let panics = counter("apiserver_request_panics", "Requests whose handler panicked");
        let audit_errors = counter("apiserver_audit_error", "Audit events that were dropped");
        let watch_events = counter("apiserver_watch_events", "Watch events sent");
        Metrics {
            registry,
            sources: Mutex::default(),
            admission,
            commit_duration,
            unavailable_api_services,
            api_service_outages,
            requests,
            request_series: AtomicUsize::new(0),
            flow_control,
            user_requests,
            certificate_expiration,
            storage_objects,
            resource_objects,
            store_used,
            store_quota,
            largest_objects,
            largest_histories,
            watches,
            panics,
            audit_errors,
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

    /// Counts a completed request by its user.
    pub(crate) fn count_request(&self, mut labels: RequestLabels) {
        if self.request_series.load(Ordering::Relaxed) >= SERIES_MAX
            && self.user_requests.get(&labels).is_none()
        {
            labels = RequestLabels { code: labels.code, ..RequestLabels::default() };
        }
        let previous = self.user_requests.get_or_create(&labels).inc();
        if previous == 0 {
            self.request_series.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Records the remaining lifetime of the certificate that a request came with.
    pub(crate) fn observe_certificate(&self, seconds_left: i64) {
        self.certificate_expiration.observe(seconds_left as f64);
    }

    /// Updates the numbers and sizes of stored objects from this member's state.
    pub(crate) fn count_objects(&self, objects: &registry::Registry) {
        self.store_used.set(objects.shares().used_now() as i64);
        self.store_quota.set(objects.shares().quota().unwrap_or(0) as i64);
        for (family, holdings) in [
            (&self.largest_objects, objects.shares().largest(LARGEST_MAX)),
            (&self.largest_histories, objects.shares().largest_histories(LARGEST_MAX)),
        ] {
            family.clear();
            for holding in holdings {
                let labels = vec![("namespace", holding.namespace), ("resource", holding.resource)];
                family.get_or_create(&labels).set(holding.bytes as i64);
            }
        }
        self.storage_objects.clear();
        self.resource_objects.clear();
        let catalog = objects.catalog().snapshot();
        for kind in catalog.kinds().iter().filter(|kind| kind.gvk == kind.storage && kind.has_verb("watch")) {
            let resource = kind.group_resource();
            let range =
                Range { count_only: true, ..Range::now(registry::keys::collection_range(&resource, "")) };
            let count = objects.store().range_local(&range).map_or(-1, |result| result.count as i64);
            self.storage_objects.get_or_create(&vec![("resource", resource.to_string())]).set(count);
            let labels =
                vec![("group", resource.group.to_string()), ("resource", resource.resource.to_string())];
            self.resource_objects.get_or_create(&labels).set(count);
        }
    }

    /// Records the latency of a write to the store, made for a request with `verb`.
    pub(crate) fn observe_commit(&self, verb: &str, duration: Duration) {
        let operation = match verb {
            "create" => "create",
            "delete" | "deletecollection" => "delete",
            _ => "update",
        };
        let labels = vec![("operation", operation.to_owned())];
        self.commit_duration.get_or_create(&labels).observe(duration.as_secs_f64());
    }

    /// Replaces the set of extension API servers, each with whether it is available and its outages by reason.
    pub(crate) fn set_api_services<'a>(
        &self,
        services: impl Iterator<Item = (&'a GroupVersion, bool, BTreeMap<&'static str, u64>)>,
    ) {
        self.unavailable_api_services.clear();
        self.api_service_outages.clear();
        for (GroupVersion { group, version }, is_available, outages) in services {
            let labels = vec![("name", format!("{version}.{group}"))];
            self.unavailable_api_services.get_or_create(&labels).set(i64::from(!is_available));
            for (reason, count) in outages {
                let labels = [&labels[..], &[("reason", reason.to_owned())]].concat();
                self.api_service_outages.get_or_create(&labels).inner().store(count, Ordering::Relaxed);
            }
        }
    }

    /// Adds the health of the background jobs.
    pub(crate) fn with_health(mut self, health: &Health) -> Metrics {
        self.registry.register_collector(Box::new(health.clone()));
        self
    }

    pub(crate) fn add_source(&self, source: Arc<dyn MetricsSource>) {
        self.sources.lock().push(source);
    }

    /// Renders the server's metrics and those of its sources in the Prometheus text format.
    pub(crate) async fn scrape(&self) -> String {
        let (mut text, sources) = (self.encode(), self.sources.lock().clone());
        for source in sources {
            text += &source.scrape().await;
        }
        text
    }

    fn encode(&self) -> String {
        store_api::metrics::encode(&self.registry)
    }
}

/// Returns the labels of `kubernetes_build_info`.
fn build_labels() -> Labels {
    let info = crate::version::info();
    let fields =
        [("git_version", "gitVersion"), ("major", "major"), ("minor", "minor"), ("platform", "platform")];
    fields.map(|(label, field)| (label, info[field].as_str().unwrap_or_default().to_owned())).into()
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
        metrics.requests.record(&requests::Completed {
            info: &crate::RequestInfo::parse(&http::Method::GET, "/api/v1/nodes/a", ""),
            is_known: true,
            is_apply: false,
            is_dry_run: false,
            is_terminated: false,
            code: 200,
            response_bytes: 0,
            duration: std::time::Duration::from_millis(3),
            excluded: std::time::Duration::ZERO,
        });
        metrics.panics.inc();
        let text = metrics.encode();
        assert!(text.contains(r#"code="200",user="a\"b"} 2"#), "{text}");
        let bucket = text.lines().find(|line| line.contains(r#"le="0.005""#)).unwrap_or_default();
        assert!(bucket.starts_with("apiserver_request_duration_seconds_bucket{"), "{text}");
        assert!(bucket.contains(r#"verb="GET""#) && bucket.ends_with("} 1"), "{text}");
        assert!(text.contains("\napiserver_request_panics_total 1\n"), "{text}");
    }

    #[test]
    fn guard_decrements_on_drop() {
        let gauge = Gauge::default();
        let first = GaugeGuard::new(&gauge);
        assert_eq!(gauge.get(), 1);
        drop(first);
        assert_eq!(gauge.get(), 0);
    }
}
