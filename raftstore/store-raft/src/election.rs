//! This member's instances of the state machines of `store-election`, which the log store, the RPC clients and
//! handlers and the leadership monitor share.

use std::time::Duration;

use parking_lot::Mutex;
use store_election::{Timer, Voter};

/// The round-trip time from which replication is pipelined. Below it, larger batches gain more than overlap does.
const PIPELINE_DISTANCE_MIN: Duration = Duration::from_millis(10);
/// Rounds per round trip in a pipeline. A write waits for at most this fraction of one before it is sent.
const ROUNDS_PER_TRIP: u32 = 24;
/// The least time between two rounds. A follower works off a queue of appends at about this pace, so with closer
/// rounds one that has formed would never drain.
const SPACING_MIN: Duration = Duration::from_millis(2);
/// Maximum number of rounds, and of appends to one follower, in flight.
pub(crate) const PIPELINE_DEPTH: usize = 48;
/// The payload in flight from which nothing more is pipelined. Such a link is limited by its bandwidth rather than its
/// latency. It is less than one frame of the transport, so that no append overtakes a larger one.
pub(crate) const PIPELINE_BYTES: usize = 1_000_000;

/// The election state. Neither lock is held across an await, or while the other is taken.
#[derive(Debug)]
pub(crate) struct Election {
    pub(crate) voter: Mutex<Voter>,
    pub(crate) timer: Mutex<Timer>,
}

impl Election {
    /// Returns the time between two overlapping rounds of replication, or `None` if a quorum is too near for that.
    pub(crate) fn pipeline_spacing(&self) -> Option<Duration> {
        let distance = self.timer.lock().distance();
        (distance >= PIPELINE_DISTANCE_MIN).then(|| SPACING_MIN.max(distance / ROUNDS_PER_TRIP))
    }

    /// Returns how many rounds may be in flight: those of two round trips, since the estimate of one is low. Further
    /// writes had better wait in one batch here than in many at a follower.
    pub(crate) fn rounds_max(&self) -> usize {
        let Some(spacing) = self.pipeline_spacing() else { return 1 };
        let per_trip = self.timer.lock().distance().as_micros() / spacing.as_micros();
        (2 * per_trip as usize).clamp(1, PIPELINE_DEPTH)
    }
}
