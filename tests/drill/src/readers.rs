//! The pace of the clients that only read.
//!
//! An ordinary client of a leader that is cut off soon hangs in a write, and sends no read at the moment at which a stale
//! answer is possible. Each member therefore has enough readers to get new reads steadily, even while all of them hang.

use std::time::Duration;

use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

/// The time between two reads on one member.
const SPACING: Duration = Duration::from_millis(100);

/// Returns a timer for each reader of one member, given the timeout of a read. The timers tick in turn.
pub(crate) fn turns(timeout: Duration) -> impl Iterator<Item = Interval> {
    let readers = timeout.div_duration_f64(SPACING) as u32 + 1;
    let now = Instant::now();
    (0..readers).map(move |reader| {
        let mut turns = interval_at(now + SPACING * reader, SPACING * readers);
        turns.set_missed_tick_behavior(MissedTickBehavior::Skip);
        turns
    })
}
