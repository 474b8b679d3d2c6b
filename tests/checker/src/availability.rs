//! When the store accepted writes. Time in which no client tried counts neither for nor against it.

use std::ops::Range;

use crate::history::{Action, History, Operation};

/// A wait for a write is an outage from this length, in nanoseconds. Shorter ones are the latency of a slow disk.
pub const OUTAGE_MIN: u64 = 500_000_000;

/// The time of a run, divided by what its writers saw. Each list is in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Availability {
    /// The intervals in which writes were acknowledged.
    pub served: Vec<Range<u64>>,
    /// The intervals from the first attempt after one acknowledgment until the next one, by any member.
    pub waits: Vec<Range<u64>>,
}

/// An unacknowledged delete is left out, because the expiry of a store lease is recorded as one.
fn is_attempt(operation: &Operation) -> bool {
    let Action::Txn { writes, .. } = &operation.action else { return false };
    operation.is_acknowledged_write() || writes.iter().any(|write| write.value.is_some())
}

impl Availability {
    /// Measures a history.
    pub fn of(history: &History) -> Availability {
        if history.has_few_writes {
            return Availability::default();
        }
        let mut calls = Vec::new();
        let mut acknowledged = Vec::new();
        let mut end = 0;
        for write in history.requests().iter().filter(|operation| is_attempt(operation)) {
            let returned = write.returned.unwrap_or(0).max(write.called);
            calls.push(write.called);
            end = end.max(returned);
            if write.is_acknowledged() {
                acknowledged.push(write.called..returned);
            }
        }
        calls.sort_unstable();
        acknowledged.sort_by_key(|write| write.end);
        let first_call_since = |at: u64| calls.get(calls.partition_point(|call| *call < at)).copied();

        let mut availability = Availability::default();
        let mut previous = calls.first().copied().unwrap_or(0);
        for write in acknowledged {
            let from = first_call_since(previous).unwrap_or(previous).min(write.start).max(previous);
            availability.add_if_short(previous..from);
            availability.add_if_short(from..write.end);
            availability.waits.push(from..write.end);
            previous = write.end;
        }
        if let Some(from) = first_call_since(previous) {
            availability.waits.push(from..end);
        }
        availability
    }

    fn add_if_short(&mut self, time: Range<u64>) {
        if time.is_empty() || time.end - time.start >= OUTAGE_MIN {
            return;
        }
        match self.served.last_mut() {
            Some(last) if last.end == time.start => last.end = time.end,
            _ => self.served.push(time),
        }
    }

    /// Returns the waits of at least [`OUTAGE_MIN`].
    pub fn outages(&self) -> impl Iterator<Item = &Range<u64>> {
        self.waits.iter().filter(|wait| wait.end - wait.start >= OUTAGE_MIN)
    }

    /// Returns the served time as a percentage of itself and the outages, or `None` if there is neither.
    pub fn percent(&self) -> Option<f64> {
        let up: u64 = self.served.iter().map(|time| time.end - time.start).sum();
        let down: u64 = self.outages().map(|time| time.end - time.start).sum();
        (up + down > 0).then(|| 100.0 * up as f64 / (up + down) as f64)
    }
}
