//! The `apiserver_flowcontrol_*` metrics and the in-flight gauges. The upstream counterpart is
//! `k8s.io/apiserver/pkg/util/flowcontrol/metrics`.

use std::sync::Arc;
use std::time::Duration;

use endpoints::pressure::Overload;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use super::family::{Labels, histograms, registered};

const SECONDS: [f64; 13] = [0.0, 0.005, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 15.0, 30.0];

/// The gauges of the requests that are waiting, or of those that are executing.
#[derive(Debug)]
struct Phase {
    requests: Family<Labels, Gauge>,
    seats: Family<Labels, Gauge>,
    /// Read-only and mutating requests.
    by_kind: [Gauge; 2],
}

impl Phase {
    fn new(registry: &mut Registry, name: &str, total: &str) -> Phase {
        let mut gauges =
            |name: String, help| registered(registry, &name, help, Family::<Labels, Gauge>::default());
        let kinds = gauges(format!("apiserver_current_{total}_requests"), "Requests by kind");
        Phase {
            requests: gauges(
                format!("apiserver_flowcontrol_current_{name}_requests"),
                "Requests by flow schema",
            ),
            seats: gauges(format!("apiserver_flowcontrol_current_{name}_seats"), "Seats by flow schema"),
            by_kind: ["readOnly", "mutating"]
                .map(|kind| kinds.get_or_create_owned(&vec![("request_kind", kind.to_owned())])),
        }
    }

    fn add(&self, flow: &FlowMetrics, requests: i64) {
        self.requests.get_or_create(&flow.labels).inc_by(requests);
        self.seats.get_or_create(&flow.labels).inc_by(requests * flow.seats);
        self.by_kind[usize::from(flow.is_mutating)].inc_by(requests);
    }
}

/// The metrics of flow control. Their labels are names of objects that only administrators create.
#[derive(Debug)]
pub(crate) struct FlowControlMetrics {
    /// Requests rejected for lack of memory, or because their tenant had too many.
    pub(crate) over_budget: Counter,
    /// Requests refused because their tenant was in excess.
    pub(crate) shed: Counter,
    overloaded: Gauge,
    /// It has a series only for the few tenants in the current report.
    overload_requests: Family<Labels, Gauge>,
    /// The bytes that count against the total memory, and that total.
    memory: [Gauge; 2],
    waiting: Phase,
    executing: Phase,
    dispatched: Family<Labels, Counter>,
    rejected: Family<Labels, Counter>,
    wait_seconds: Family<Labels, Histogram>,
    execution_seconds: Family<Labels, Histogram>,
    estimated_seats: Family<Labels, Histogram>,
    limits: [Family<Labels, Gauge>; 4],
    demand: [Family<Labels, Gauge>; 2],
}

fn level_labels(level: &str) -> Labels {
    vec![("priority_level", level.to_owned())]
}

impl FlowControlMetrics {
    pub(super) fn new(registry: &mut Registry) -> FlowControlMetrics {
        let help = "Requests rejected for lack of memory, or because their tenant had too many";
        let over_budget = registered(registry, "apiserver_rejected_requests", help, Counter::default());
        let help = "Requests refused because their tenant kept sending more than could be served";
        let shed = registered(registry, "xebec_overload_refused_requests", help, Counter::default());
        let help = "1 while requests are refused or keep being delayed because of overload";
        let overloaded = registered(registry, "xebec_overloaded", help, Gauge::default());
        let help = "Waiting and refused requests of the tenants that cause the current overload";
        let overload_requests = registered(registry, "xebec_overload_requests", help, Family::default());
        let memory = [
            (
                "xebec_request_memory_bytes",
                "Memory that requests hold beyond their tenants' guaranteed parts",
            ),
            ("xebec_request_memory_limit_bytes", "The value of --request-memory"),
        ];
        let memory = memory.map(|(name, help)| registered(registry, name, help, Gauge::default()));
        let waiting = Phase::new(registry, "inqueue", "inqueue");
        let executing = Phase::new(registry, "executing", "inflight");
        let mut counters = |name: &str, help| {
            registered(registry, &format!("apiserver_flowcontrol_{name}"), help, Family::default())
        };
        let dispatched = counters("dispatched_requests", "Requests that got their seats");
        let rejected = counters("rejected_requests", "Requests that got no seats");
        let mut histogram = |name: &str, help, new: fn() -> Histogram| {
            histograms(registry, &format!("apiserver_flowcontrol_{name}"), help, new)
        };
        let seconds = || Histogram::new(SECONDS);
        let wait_seconds = histogram("request_wait_duration_seconds", "Time in a queue", seconds);
        let execution_seconds = histogram("request_execution_seconds", "Time with seats", seconds);
        let estimated_seats =
            histogram("work_estimated_seats", "Seats per request", || Histogram::new([1.0, 2.0, 4.0, 10.0]));
        let mut gauges = |(name, help): (&str, &str)| {
            registered(registry, &format!("apiserver_flowcontrol_{name}"), help, Family::default())
        };
        let limits = [
            ("nominal_limit_seats", "Seats of a priority level without borrowing"),
            ("lower_limit_seats", "Seats that a priority level never lends"),
            ("upper_limit_seats", "Most seats that a priority level may have"),
            ("current_limit_seats", "Seats of a priority level after borrowing"),
        ];
        let demand = [
            ("demand_seats_high_watermark", "Highest demand in the last period"),
            ("demand_seats_smoothed", "Smoothed demand"),
        ];
        FlowControlMetrics {
            over_budget,
            shed,
            overloaded,
            overload_requests,
            memory,
            waiting,
            executing,
            dispatched,
            rejected,
            wait_seconds,
            execution_seconds,
            estimated_seats,
            limits: limits.map(&mut gauges),
            demand: demand.map(&mut gauges),
        }
    }

    /// Replaces the report of overload.
    pub(crate) fn set_overload(&self, overload: Option<Overload>) {
        self.overloaded.set(overload.is_some().into());
        self.overload_requests.clear();
        for client in overload.unwrap_or_default().clients {
            // The encoder does not escape label values, and a user's name may contain anything.
            let labels = vec![("tenant", client.name.replace(['"', '\\', '\n'], "_"))];
            self.overload_requests
                .get_or_create(&labels)
                .set(i64::try_from(client.amount).unwrap_or(i64::MAX));
        }
    }

    /// Sets the bytes that count against the total memory, and that total.
    pub(crate) fn set_memory(&self, held: usize, limit: usize) {
        for (gauge, bytes) in self.memory.iter().zip([held, limit]) {
            gauge.set(i64::try_from(bytes).unwrap_or(i64::MAX));
        }
    }

    /// Sets the nominal, lower, upper and current limit of `level`.
    pub(crate) fn set_limits(&self, level: &str, seats: [u64; 4]) {
        set(&self.limits, level, &seats);
    }

    /// Sets the highest and the smoothed demand of `level`.
    pub(crate) fn set_demand(&self, level: &str, seats: [u64; 2]) {
        set(&self.demand, level, &seats);
    }

    /// Removes the limits and the demand of a deleted level.
    pub(crate) fn remove_level(&self, level: &str) {
        for gauges in self.limits.iter().chain(&self.demand) {
            gauges.remove(&level_labels(level));
        }
    }

    /// Counts a request as waiting. The caller must report how it ends.
    pub(crate) fn flow(
        self: &Arc<Self>,
        level: &str,
        schema: &str,
        seats: u64,
        is_mutating: bool,
    ) -> FlowMetrics {
        let labels = vec![("flow_schema", schema.to_owned()), ("priority_level", level.to_owned())];
        self.estimated_seats.get_or_create(&labels).observe(seats as f64);
        let flow = FlowMetrics { all: Arc::clone(self), labels, seats: seats as i64, is_mutating };
        self.waiting.add(&flow, 1);
        flow
    }
}

fn set(gauges: &[Family<Labels, Gauge>], level: &str, seats: &[u64]) {
    for (gauges, seats) in gauges.iter().zip(seats) {
        gauges.get_or_create(&level_labels(level)).set(*seats as i64);
    }
}

/// Records the progress of one request.
#[derive(Debug)]
pub(crate) struct FlowMetrics {
    all: Arc<FlowControlMetrics>,
    labels: Labels,
    seats: i64,
    is_mutating: bool,
}

impl FlowMetrics {
    /// Returns the labels and one more, sorted by name.
    fn with(&self, name: &'static str, value: &str) -> Labels {
        let mut labels = self.labels.clone();
        labels.insert(labels.partition_point(|(other, _)| *other < name), (name, value.to_owned()));
        labels
    }

    pub(crate) fn started(&self, waited: Duration) {
        self.all.waiting.add(self, -1);
        self.all.executing.add(self, 1);
        self.all.dispatched.get_or_create(&self.labels).inc();
        self.all.wait_seconds.get_or_create(&self.with("execute", "true")).observe(waited.as_secs_f64());
    }

    pub(crate) fn rejected(&self, reason: &str, waited: Duration) {
        self.all.waiting.add(self, -1);
        self.all.rejected.get_or_create(&self.with("reason", reason)).inc();
        self.all.wait_seconds.get_or_create(&self.with("execute", "false")).observe(waited.as_secs_f64());
    }

    pub(crate) fn finished(&self, executed: Duration) {
        self.all.executing.add(self, -1);
        self.all
            .execution_seconds
            .get_or_create(&self.with("type", "regular"))
            .observe(executed.as_secs_f64());
    }
}
