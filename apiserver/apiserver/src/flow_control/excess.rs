//! Decides whether a tenant asks for more than it can get. The nearest relative is CoDel (RFC 8289). Nothing here reads
//! a clock.
//!
//! Delay alone is no evidence. A burst and a client with a fixed number of requests both wait long, and all their
//! requests succeed in the end. Only a queue that keeps growing while it is served can never be worked off.

use std::time::Duration;

use tokio::time::Instant;

/// The shortest period of observation. A period lasts until a request has been served, so a stall is only one period.
const PERIOD: Duration = Duration::from_millis(500);
/// The consecutive periods after which growth is excess, and delay is reported.
const LASTING_PERIODS: u32 = 6;
/// The same for a queue that overflows.
const OVERFLOWING_PERIODS: u32 = 2;
/// The longest wait of a request while its tenant is in excess. Shorter waits are never a reason to refuse any.
pub(super) const WAIT_MAX: Duration = Duration::from_millis(500);
/// The queue that is left to a tenant in excess, as the time that serving it takes.
const TARGET_WAIT: Duration = Duration::from_millis(200);
/// The bounds of that queue in requests. The upper one leaves room within the smallest `--tenant-requests`.
pub(super) const QUEUE_MIN: usize = 4;
const QUEUE_MAX: usize = 100;
/// The time without a refusal that ends the excess. It is longer than `Retry-After`.
const CALM: Duration = Duration::from_secs(2);
/// A queue that is kept longer than this counts as growing. Its client has usually run out of HTTP/2 streams, and
/// queues the rest itself.
const QUEUE_SATURATED: usize = 1024;

/// What has become of the waiting requests of one tenant.
#[derive(Debug, Default)]
pub(super) struct Trend {
    period: Period,
    growing_periods: u32,
    delayed_periods: u32,
    served_per_second: f64,
    /// While the tenant is in excess, the time of the latest refusal.
    last_refusal: Option<Instant>,
    /// The refusals since the tenant last had no queue.
    pub(super) refused: u64,
}

#[derive(Debug, Default)]
struct Period {
    start: Option<Instant>,
    waiting_at_start: usize,
    served: usize,
    abandoned: usize,
    refused: usize,
}

impl Trend {
    /// Counts a request that has got what it waited for.
    pub(super) fn count_served(&mut self) {
        self.period.served += 1;
    }

    /// Counts a request whose client or deadline has ended its wait.
    pub(super) fn count_abandoned(&mut self) {
        self.period.abandoned += 1;
    }

    /// Counts a request that has got 429.
    pub(super) fn count_refused(&mut self, now: Instant) {
        self.period.refused += 1;
        self.refused += 1;
        if self.last_refusal.is_some() {
            self.last_refusal = Some(now);
        }
    }

    /// Records that `waiting` requests wait, the oldest of them for `longest_wait`.
    pub(super) fn observe(&mut self, waiting: usize, longest_wait: Duration, now: Instant) {
        self.last_refusal.take_if(|last| now - *last >= CALM);
        if waiting == 0 && self.last_refusal.is_none() {
            *self = Trend::default();
            return;
        }
        let length = now - *self.period.start.get_or_insert(now);
        let Period { waiting_at_start, served, abandoned, refused, .. } = self.period;
        if length < PERIOD || served == 0 {
            return;
        }
        let arrived = (waiting + served + abandoned + refused).saturating_sub(waiting_at_start);
        let is_growing =
            arrived > served + served / 10 || (waiting > QUEUE_SATURATED && arrived > served / 2);
        let is_delayed = longest_wait >= WAIT_MAX;
        self.growing_periods = if is_growing { self.growing_periods.saturating_add(1) } else { 0 };
        self.delayed_periods = if is_delayed { self.delayed_periods.saturating_add(1) } else { 0 };
        // If a full queue refuses most requests anyway, waiting for more evidence spares nobody.
        let periods = if refused > served { OVERFLOWING_PERIODS } else { LASTING_PERIODS };
        if self.growing_periods >= periods && (is_delayed || refused > 0) {
            self.last_refusal = Some(now);
        }
        self.served_per_second = served as f64 / length.as_secs_f64();
        self.period = Period { start: Some(now), waiting_at_start: waiting, ..Period::default() };
    }

    /// Returns how many requests may wait, or `None` unless the tenant is in excess.
    pub(super) fn queue_limit(&self) -> Option<usize> {
        self.last_refusal?;
        Some(((self.served_per_second * TARGET_WAIT.as_secs_f64()) as usize).clamp(QUEUE_MIN, QUEUE_MAX))
    }

    /// Returns whether the tenant's requests are refused, or have been waiting long for a while.
    pub(super) fn is_overloaded(&self) -> bool {
        self.last_refusal.is_some() || self.delayed_periods >= LASTING_PERIODS
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    /// Runs a queue in steps of 100 ms, and returns the steps in which it was in excess. `load` maps the step and the
    /// length of the queue to the arrivals and the capacity.
    fn steps_in_excess(load: fn(u32, usize) -> (usize, usize)) -> Vec<u32> {
        let (mut trend, mut queue, start) = (Trend::default(), VecDeque::new(), Instant::now());
        let mut steps = Vec::new();
        for step in 0..300 {
            let now = start + step * Duration::from_millis(100);
            let (arrivals, capacity) = load(step, queue.len());
            queue.extend(vec![now; arrivals]);
            queue.drain(..capacity.min(queue.len())).for_each(|_| trend.count_served());
            trend.observe(queue.len(), now - *queue.front().unwrap_or(&now), now);
            if let Some(limit) = trend.queue_limit() {
                queue.drain(..queue.len().saturating_sub(limit)).for_each(|_| trend.count_refused(now));
                steps.push(step);
            }
        }
        steps
    }

    #[test]
    fn a_flood_is_in_excess_from_three_seconds_after_its_start_to_two_after_its_end() {
        let steps = steps_in_excess(|step, _| (if step < 100 { 100 } else { 5 }, 10));
        assert_eq!(steps, Vec::from_iter(30..120));
    }

    #[test]
    fn a_burst_a_closed_loop_and_a_stall_are_not_excess() {
        let burst = steps_in_excess(|step, _| (if step < 10 { 300 } else { 0 }, 10));
        let closed_loop = steps_in_excess(|_, waiting| (1000 - waiting, 10));
        let stall = steps_in_excess(|step, _| (8, if (20..100).contains(&step) { 0 } else { 10 }));
        assert_eq!((burst, closed_loop, stall), (vec![], vec![], vec![]));
    }
}
