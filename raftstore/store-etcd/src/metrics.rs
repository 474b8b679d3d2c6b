//! Prometheus metrics of the client listeners, under etcd's names wherever the meaning is the same.
//!
//! The store's own metrics are in [`store_api::metrics`]. To add a metric here, add a field to [`Metrics`] and
//! register it in [`Metrics::register`].

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use store_api::metrics::{Registry, Scrape, register_collector};
use tonic::Code;

use crate::version::ETCD_VERSION;

/// Number of gRPC status codes.
const CODES: usize = 17;

/// Bytes of gRPC messages received by all servers in this process.
pub(crate) static RECEIVED_BYTES: AtomicU64 = AtomicU64::new(0);
/// Bytes of gRPC messages sent by all servers in this process.
pub(crate) static SENT_BYTES: AtomicU64 = AtomicU64::new(0);

/// The metrics of one server.
#[derive(Debug)]
pub(crate) struct Metrics {
    /// Requests received.
    pub(crate) calls: Counter,
    /// Open client connections.
    pub(crate) connections: Gauge,
    /// Indexed by method number, which spares each call the locked map lookups of a `Family`.
    methods: Vec<MethodCounters>,
}

/// The call counters of one gRPC method.
#[derive(Debug)]
struct MethodCounters {
    labels: [(&'static str, &'static str); 3],
    started: AtomicU64,
    /// Indexed by status code.
    handled: [AtomicU64; CODES],
}

/// The service and method name of a gRPC method.
type MethodName = (&'static str, &'static str);

impl Metrics {
    /// Creates the metrics for the given methods, which are numbered in order, unary methods first.
    pub(crate) fn new(unary: &[MethodName], bidi_streams: &[MethodName]) -> Metrics {
        let unary = unary.iter().map(|name| (name, "unary"));
        let names = unary.chain(bidi_streams.iter().map(|name| (name, "bidi_stream")));
        let methods = names.map(|(&(service, method), kind)| MethodCounters {
            labels: [("grpc_method", method), ("grpc_service", service), ("grpc_type", kind)],
            started: AtomicU64::new(0),
            handled: Default::default(),
        });
        Metrics { calls: Counter::default(), connections: Gauge::default(), methods: methods.collect() }
    }

    /// Adds the metrics to `registry`.
    pub(crate) fn register(self: &Arc<Metrics>, registry: &mut Registry) {
        // Scraped as `xebec_store_client_calls_total`.
        registry.register("xebec_store_client_calls", "Client requests received", self.calls.clone());
        registry.register(
            "xebec_store_client_connections",
            "Open client connections",
            self.connections.clone(),
        );
        registry.sub_registry_with_label(("server_version".into(), ETCD_VERSION.into())).register(
            "etcd_server_version",
            "The etcd version whose API is served",
            ConstGauge::new(1_i64),
        );
        let metrics = Arc::clone(self);
        register_collector(registry, move |scrape| metrics.collect_grpc(scrape));
    }

    /// Emits the gRPC counters. Series that are still zero are omitted.
    fn collect_grpc(&self, scrape: &mut Scrape<'_>) -> fmt::Result {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        scrape.counter(
            "etcd_network_client_grpc_received_bytes_total",
            "Bytes of gRPC messages received from clients.",
            load(&RECEIVED_BYTES),
        )?;
        scrape.counter(
            "etcd_network_client_grpc_sent_bytes_total",
            "Bytes of gRPC messages sent to clients.",
            load(&SENT_BYTES),
        )?;
        let started = self.methods.iter().map(|method| (method.labels, load(&method.started)));
        let started = started.filter(|(_, count)| *count > 0);
        scrape.counter_family("grpc_server_started_total", "RPCs started, by method.", started)?;
        let handled = self.methods.iter().flat_map(|method| {
            let counts = (0..).zip(method.handled.iter().map(load)).filter(|(_, count)| *count > 0);
            counts.map(|(code, count)| {
                (([("grpc_code", code_name(Code::from_i32(code)))], method.labels), count)
            })
        });
        scrape.counter_family(
            "grpc_server_handled_total",
            "RPCs completed, by method and status code.",
            handled,
        )
    }
}

/// A guard that counts a call as started when it is created and as handled when it is dropped.
pub(crate) struct CountedCall {
    metrics: Arc<Metrics>,
    method: usize,
    /// The final status code. It stays `Cancelled` if the call is dropped before it completes.
    pub(crate) code: Code,
}

impl CountedCall {
    pub(crate) fn begin(metrics: Arc<Metrics>, method: usize) -> CountedCall {
        if let Some(counters) = metrics.methods.get(method) {
            counters.started.fetch_add(1, Ordering::Relaxed);
        }
        CountedCall { metrics, method, code: Code::Cancelled }
    }
}

impl Drop for CountedCall {
    fn drop(&mut self) {
        let counters = self.metrics.methods.get(self.method);
        if let Some(handled) = counters.and_then(|counters| counters.handled.get(self.code as usize)) {
            handled.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Returns grpc-go's name for a status code.
fn code_name(code: Code) -> String {
    match code {
        Code::Ok => "OK".to_owned(),
        Code::Cancelled => "Canceled".to_owned(),
        other => format!("{other:?}"),
    }
}
