//! A priority level at run time: its settings, the requests that wait for its seats, and its metrics.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::ApiError;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::borrowing::Claim;
use super::owner::too_many_requests;
use super::queue_set::{Position, QueueSet, Queuing, Rejection, Request};
use crate::metrics::flow_control::{FlowControlMetrics, FlowMetrics};

/// The part of the smoothed demand that remains after a period of one second. Upstream keeps 0.977 after ten.
const SMOOTHING: f64 = 0.9977;

/// The spec of a PriorityLevelConfiguration, converted to seats.
#[derive(Clone, Copy, Debug)]
pub(super) struct Settings {
    is_exempt: bool,
    nominal: u64,
    lower: u64,
    upper: u64,
    queuing: Option<Queuing>,
}

fn number(value: &Value) -> Option<u64> {
    value.as_u64().map(|number| number.min(u32::MAX.into()))
}

fn limits(spec: &Value) -> &Value {
    &spec[if spec["type"] == "Exempt" { "exempt" } else { "limited" }]
}

impl Settings {
    pub(super) fn shares(spec: &Value) -> u64 {
        number(&limits(spec)["nominalConcurrencyShares"]).unwrap_or(0)
    }

    /// Converts `spec`, given the server's `seats` and the `shares` of all levels.
    pub(super) fn new(spec: &Value, seats: u64, shares: u64) -> Settings {
        let nominal = (seats * Settings::shares(spec)).div_ceil(shares.max(1));
        let percent =
            |field: &str| number(&limits(spec)[field]).map(|percent| (nominal * percent + 50) / 100);
        let queuing = &limits(spec)["limitResponse"]["queuing"];
        let positive = |field: &str| number(&queuing[field]).unwrap_or(1).max(1);
        Settings {
            is_exempt: spec["type"] == "Exempt",
            nominal,
            lower: nominal.saturating_sub(percent("lendablePercent").unwrap_or(0)),
            upper: nominal + percent("borrowingLimitPercent").unwrap_or(seats),
            queuing: queuing.is_object().then(|| Queuing {
                queues: positive("queues"),
                hand_size: positive("handSize"),
                length_limit: positive("queueLengthLimit"),
            }),
        }
    }
}

/// The numbers of requests by outcome, for the debug endpoint.
#[derive(Debug, Default)]
pub(super) struct Totals {
    pub(super) dispatched: u64,
    pub(super) rejected: u64,
    pub(super) timed_out: u64,
    pub(super) cancelled: u64,
}

#[derive(Debug)]
pub(super) struct State {
    settings: Settings,
    pub(super) set: QueueSet,
    pub(super) totals: Totals,
    /// Notifies each waiting request of its dispatch.
    waiters: HashMap<u64, oneshot::Sender<()>>,
    peak_demand: u64,
    smoothed_demand: f64,
}

impl State {
    fn dispatch(&mut self) {
        while let Some(id) = self.set.dispatch() {
            self.totals.dispatched += 1;
            if let Some(waiter) = self.waiters.remove(&id) {
                // The receiver lives as long as the request is in the set.
                let _ = waiter.send(());
            }
        }
    }
}

/// A priority level.
#[derive(Debug)]
pub(crate) struct PriorityLevel {
    pub(super) name: String,
    pub(super) state: Mutex<State>,
    metrics: Arc<FlowControlMetrics>,
}

impl PriorityLevel {
    pub(super) fn new(
        name: &str,
        settings: Settings,
        metrics: Arc<FlowControlMetrics>,
    ) -> Arc<PriorityLevel> {
        let state = Mutex::new(State {
            settings,
            set: QueueSet::default(),
            totals: Totals::default(),
            waiters: HashMap::new(),
            peak_demand: 0,
            smoothed_demand: 0.0,
        });
        let level = Arc::new(PriorityLevel { name: name.to_owned(), state, metrics });
        level.configure(settings);
        level.set_limit(settings.nominal);
        level
    }

    pub(super) fn configure(&self, settings: Settings) {
        let mut state = self.state.lock();
        state.settings = settings;
        state.set.queuing = settings.queuing;
    }

    pub(super) fn set_limit(&self, limit: u64) {
        let mut state = self.state.lock();
        let Settings { is_exempt, nominal, lower, upper, .. } = state.settings;
        state.set.limit = (!is_exempt).then_some(limit);
        state.dispatch();
        self.metrics.set_limits(&self.name, [nominal, lower, upper, limit]);
    }

    /// Returns the level's claim to seats and starts a new period of measuring demand.
    pub(super) fn end_period(&self) -> Claim {
        let mut state = self.state.lock();
        let (Settings { is_exempt, nominal, lower, upper, .. }, peak) = (state.settings, state.peak_demand);
        let smoothed = (SMOOTHING * state.smoothed_demand + (1.0 - SMOOTHING) * peak as f64).max(peak as f64);
        (state.peak_demand, state.smoothed_demand) = (state.set.demand, smoothed);
        self.metrics.set_demand(&self.name, [peak, smoothed.round() as u64]);
        Claim { is_exempt, nominal, lower, upper, peak, smoothed }
    }

    /// Returns whether the level's requests are never limited.
    pub(crate) fn is_exempt(&self) -> bool {
        self.state.lock().settings.is_exempt
    }

    /// Returns the most seats that one request takes: 15 % of the nominal seats, and so few that each queue of a
    /// hand can have a request executing.
    pub(crate) fn request_seats_max(&self) -> u64 {
        let Settings { nominal, queuing, .. } = self.state.lock().settings;
        (nominal * 15).div_ceil(100).min(nominal / queuing.map_or(1, |queuing| queuing.hand_size)).max(1)
    }

    /// Dispatches or queues `request`, or fails with 429.
    pub(crate) fn enqueue(self: &Arc<Self>, request: Request, is_mutating: bool) -> Result<Ticket, ApiError> {
        let metrics = self.metrics.flow(&self.name, &request.schema, request.seats, is_mutating);
        let (sender, dispatched) = oneshot::channel();
        let mut state = self.state.lock();
        let position = state.set.enqueue(&Arc::new(request));
        if let Ok(position) = position {
            state.peak_demand = state.peak_demand.max(state.set.demand);
            state.waiters.insert(position.id, sender);
            state.dispatch();
        }
        let may_wait = state.settings.queuing.is_some();
        drop(state);
        let mut ticket = Ticket {
            level: Arc::clone(self),
            position: position.ok(),
            dispatched,
            since: Instant::now(),
            rejection: Some(Rejection::Cancelled),
            metrics,
        };
        match position {
            Err(rejection) => Err(ticket.reject(rejection)),
            Ok(_) if ticket.dispatched.try_recv().is_ok() => {
                ticket.start();
                Ok(ticket)
            }
            Ok(_) if may_wait => Ok(ticket),
            Ok(_) => Err(ticket.reject(Rejection::ConcurrencyLimit)),
        }
    }
}

/// A request's place in a queue, and later its seats. Dropping it releases either.
#[derive(Debug)]
pub(crate) struct Ticket {
    level: Arc<PriorityLevel>,
    position: Option<Position>,
    dispatched: oneshot::Receiver<()>,
    /// When the request began to wait or to execute.
    since: Instant,
    /// What dropping the ticket counts as, or `None` once the request executes.
    rejection: Option<Rejection>,
    metrics: FlowMetrics,
}

impl Ticket {
    /// Returns whether the request has no seats yet.
    pub(crate) fn is_waiting(&self) -> bool {
        self.rejection.is_some()
    }

    /// Waits for the seats and returns how long that took, or fails with 429 after `limit`.
    pub(crate) async fn wait(&mut self, limit: Duration) -> Result<Duration, ApiError> {
        if !self.is_waiting() {
            return Ok(Duration::ZERO);
        }
        match tokio::time::timeout_at(self.since + limit, &mut self.dispatched).await {
            Ok(Ok(())) => Ok(self.start()),
            _ => Err(self.reject(Rejection::TimeOut)),
        }
    }

    fn start(&mut self) -> Duration {
        let waited = self.since.elapsed();
        self.metrics.started(waited);
        (self.since, self.rejection) = (Instant::now(), None);
        waited
    }

    fn reject(&mut self, rejection: Rejection) -> ApiError {
        self.rejection = Some(rejection);
        let (level, limit) = (&self.level.name, self.level.state.lock().set.limit.unwrap_or(0));
        let problem = match rejection {
            Rejection::ConcurrencyLimit => "has none for this request, and does not queue",
            Rejection::QueueFull => "has a full queue",
            Rejection::TimeOut | Rejection::Cancelled => "had none for this request in time",
        };
        too_many_requests(format_args!(
            "the priority level {level}, with {limit} seats, {problem}; see its PriorityLevelConfiguration and \
             --max-requests-inflight"
        ))
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let elapsed = self.since.elapsed();
        let mut state = self.level.state.lock();
        if let Some(position) = self.position {
            state.waiters.remove(&position.id);
            state.set.remove(position, self.rejection.map_or(elapsed.as_secs_f64(), |_| 0.0));
            state.dispatch();
        }
        let (total, reason) = match self.rejection {
            None => return self.metrics.finished(elapsed),
            Some(Rejection::ConcurrencyLimit) => (&mut state.totals.rejected, "concurrency-limit"),
            Some(Rejection::QueueFull) => (&mut state.totals.rejected, "queue-full"),
            Some(Rejection::TimeOut) => (&mut state.totals.timed_out, "time-out"),
            Some(Rejection::Cancelled) => (&mut state.totals.cancelled, "cancelled"),
        };
        *total += 1;
        self.metrics.rejected(reason, elapsed);
    }
}
