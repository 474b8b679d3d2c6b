//! This member's instances of the state machines of `store-election`, which the log store, the RPC clients and
//! handlers and the leadership monitor share.

use std::time::Duration;

use parking_lot::Mutex;
use store_election::{Timer, Voter};

/// The round-trip time from which replication is pipelined. Below it, larger batches gain more than overlap does.
const PIPELINE_DISTANCE_MIN: Duration = Duration::from_millis(10);
/// Rounds per round trip in a pipeline. A write waits for at most this fraction of one before it is sent.
const ROUNDS_PER_TRIP: u32 = 24;
/// Maximum number of rounds, and of appends to one follower, in flight.
pub(crate) const PIPELINE_DEPTH: usize = 48;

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
        (distance >= PIPELINE_DISTANCE_MIN).then(|| distance / ROUNDS_PER_TRIP)
    }
}
