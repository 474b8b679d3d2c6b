//! Which history has outlived `--history-retention`.
//!
//! The store measures age on the monotonic clock, so everything counts as new after a restart. Masters that restart
//! weekly would never expire a week's history. The holder goes by the revisions' timestamps instead.

use std::time::{Duration, SystemTime};

/// The rounds in one retention period, which is also the granularity of the store's own compaction.
const ROUNDS: u32 = 64;
/// A master must stay up this long to expire anything. A round examines every revision's timestamp.
const INTERVAL_MAX: Duration = Duration::from_secs(600);

/// How far one master has expired the history.
#[derive(Debug)]
pub struct Expiry {
    retention: Duration,
    cutoff: SystemTime,
}

impl Expiry {
    /// Creates the state of a master that starts.
    pub fn new(retention: Duration) -> Expiry {
        Expiry { retention, cutoff: SystemTime::UNIX_EPOCH }
    }

    /// Returns the pause before each round.
    pub fn interval(&self) -> Duration {
        (self.retention / ROUNDS).min(INTERVAL_MAX)
    }

    /// Runs a round on a history that starts at `oldest`. Returns the time before which it expires, if any of it does.
    /// That time advances by at most two intervals, so a clock that jumps ahead does not wipe the history.
    pub fn advance(&mut self, oldest: SystemTime, now: SystemTime) -> Option<SystemTime> {
        let limit = oldest.max(self.cutoff) + 2 * self.interval();
        self.cutoff = limit.min(now - self.retention);
        (self.cutoff > oldest).then_some(self.cutoff)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cutoff_follows_the_clock_but_not_its_jumps() {
        let day = Duration::from_secs(86_400);
        let oldest = SystemTime::UNIX_EPOCH + 1000 * day;
        let mut expiry = Expiry::new(day);
        assert_eq!(expiry.advance(oldest, oldest + day / 2), None);
        assert_eq!(expiry.advance(oldest, oldest + day + INTERVAL_MAX), Some(oldest + INTERVAL_MAX));
        assert_eq!(expiry.advance(oldest, oldest + 365 * day), Some(oldest + 3 * INTERVAL_MAX));
        assert_eq!(expiry.advance(oldest, oldest + day), None, "the clock was corrected");
    }
}
