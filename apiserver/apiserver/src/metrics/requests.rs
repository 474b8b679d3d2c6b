//! Request counts and latencies with upstream's labels, on which the standard alerts and dashboards select.

use std::collections::HashSet;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

use super::family::{Labels, histograms, registered};
use crate::request::info::RequestInfo;

/// Maximum number of combinations of verb, resource and scope. Further ones are recorded without a resource.
const TARGETS_MAX: usize = 2048;
/// Upper bounds of the latency buckets, in seconds. The SLI histogram lacks the first two.
pub(super) const BUCKETS: [f64; 23] = [
    0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 1.25, 1.5, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0, 15.0,
    20.0, 30.0, 45.0, 60.0,
];

/// A request whose response has started.
#[derive(Debug)]
pub(crate) struct Completed<'a> {
    pub(crate) info: &'a RequestInfo,
    /// Whether the resource exists. Others are not used as labels, since a client can invent them.
    pub(crate) is_known: bool,
    pub(crate) is_apply: bool,
    pub(crate) is_dry_run: bool,
    /// Whether the server gave up on the request to protect itself.
    pub(crate) is_terminated: bool,
    pub(crate) code: u16,
    /// The length of the response, or 0 if it is streamed.
    pub(crate) response_bytes: usize,
    pub(crate) duration: Duration,
    /// The part of `duration` that does not count against the service level.
    pub(crate) excluded: Duration,
}

impl Completed<'_> {
    fn verb(&self) -> &'static str {
        match (self.info.verb.as_str(), self.info.subresource.as_str()) {
            (_, "log" | "exec" | "portforward" | "attach" | "proxy") => "CONNECT",
            ("get" | "head", _) => "GET",
            ("list", _) => "LIST",
            ("watch", _) => "WATCH",
            ("create" | "post", _) => "POST",
            ("update" | "put", _) => "PUT",
            ("patch", _) if self.is_apply => "APPLY",
            ("patch", _) => "PATCH",
            ("delete" | "deletecollection", _) => "DELETE",
            _ => "other",
        }
    }

    fn labels(&self, with_resource: bool) -> Labels {
        let (info, unnamed) = (self.info, RequestInfo::default());
        let named = if with_resource && info.is_resource { info } else { &unnamed };
        let (component, scope) = match info {
            _ if !info.is_resource => ("", ""),
            _ if !info.name.is_empty() || info.verb == "create" => ("apiserver", "resource"),
            _ if !info.namespace.is_empty() => ("apiserver", "namespace"),
            _ => ("apiserver", "cluster"),
        };
        vec![
            ("component", component.to_owned()),
            ("group", named.group.clone()),
            ("resource", named.resource.clone()),
            ("scope", scope.to_owned()),
            ("subresource", named.subresource.clone()),
            ("verb", self.verb().to_owned()),
            ("version", named.version.clone()),
        ]
    }
}

#[derive(Debug)]
pub(crate) struct RequestMetrics {
    targets: Mutex<HashSet<Labels>>,
    total: Family<Labels, Counter>,
    terminations: Family<Labels, Counter>,
    duration: Family<Labels, Histogram>,
    sli_duration: Family<Labels, Histogram>,
    response_sizes: Family<Labels, Histogram>,
}

impl RequestMetrics {
    pub(super) fn new(registry: &mut Registry) -> RequestMetrics {
        RequestMetrics {
            targets: Mutex::default(),
            total: registered(registry, "apiserver_request", "Completed requests", Family::default()),
            terminations: registered(
                registry,
                "apiserver_request_terminations",
                "Requests ended by flow control or the timeout",
                Family::default(),
            ),
            duration: histograms(
                registry,
                "apiserver_request_duration_seconds",
                "Request latency, excluding long-running requests",
                || Histogram::new(BUCKETS),
            ),
            response_sizes: histograms(
                registry,
                "apiserver_response_sizes",
                "Bytes per unstreamed response",
                || Histogram::new(exponential_buckets(1000.0, 10.0, 7)),
            ),
            sli_duration: histograms(
                registry,
                "apiserver_request_sli_duration_seconds",
                "Request latency without the time in flow control queues and webhooks",
                || Histogram::new(BUCKETS.into_iter().skip(2)),
            ),
        }
    }

    pub(crate) fn record(&self, request: &Completed<'_>) {
        let mut labels = request.labels(request.is_known);
        let mut targets = self.targets.lock();
        if !targets.contains(&labels) && (targets.len() >= TARGETS_MAX || !targets.insert(labels.clone())) {
            labels = request.labels(false);
        }
        drop(targets);
        let (code, is_timed) = (("code", request.code.to_string()), !request.info.is_long_running());
        if is_timed {
            let counted = request.duration.saturating_sub(request.excluded);
            self.sli_duration.get_or_create(&labels).observe(counted.as_secs_f64());
        }
        if request.response_bytes > 0 {
            self.response_sizes.get_or_create(&labels).observe(request.response_bytes as f64);
        }
        if request.is_terminated {
            self.terminations.get_or_create(&[std::slice::from_ref(&code), &labels].concat()).inc();
        }
        labels.insert(1, ("dry_run", if request.is_dry_run { "All" } else { "" }.to_owned()));
        if is_timed {
            self.duration.get_or_create(&labels).observe(request.duration.as_secs_f64());
        }
        labels.insert(0, code);
        self.total.get_or_create(&labels).inc();
    }
}
