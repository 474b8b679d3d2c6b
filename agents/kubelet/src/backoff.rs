//! The failure counts behind CrashLoopBackOff and ImagePullBackOff, the counterpart of `Backoff` in `k8s.io/client-go/util/flowcontrol`.

use std::collections::BTreeMap;
use std::time::Duration;

use component_base::Backoff;
use jiff::{SignedDuration, Timestamp};

/// The schedule that Kubernetes documents. It has no jitter, because pod statuses quote the delays.
const SCHEDULE: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(300));

/// The position of each key in [`SCHEDULE`]. A key resets after twice the longest delay without a failure. The
/// caller bounds the number of keys, which are the containers or images of one pod.
#[derive(Clone, Debug, Default)]
pub(crate) struct Attempts {
    entries: BTreeMap<String, Entry>,
}

#[derive(Clone, Debug)]
struct Entry {
    failures: u32,
    updated: Timestamp,
}

impl Attempts {
    /// Returns the delay of `key` and its expiry, or `None` if it has expired by `now`. The delay is measured
    /// from `since`, the end of the last attempt.
    pub(crate) fn waiting(
        &self,
        key: &str,
        since: Timestamp,
        now: Timestamp,
    ) -> Option<(Duration, Timestamp)> {
        let entry = self.entries.get(key)?;
        if entry.is_stale(now) {
            return None;
        }
        let delay = SCHEDULE.exact_delay(entry.failures);
        let until = after(since, delay);
        is_pending(until, now).then_some((delay, until))
    }

    /// Records an attempt at `now` and increases the delay.
    pub(crate) fn next(&mut self, key: &str, now: Timestamp) {
        let failures = match self.entries.get(key) {
            Some(entry) if !entry.is_stale(now) => entry.failures.saturating_add(1),
            _ => 1,
        };
        self.entries.insert(key.to_owned(), Entry { failures, updated: now });
    }

    /// Clears the delay of `key`.
    pub(crate) fn reset(&mut self, key: &str) {
        self.entries.remove(key);
    }
}

impl Entry {
    fn is_stale(&self, now: Timestamp) -> bool {
        now.duration_since(self.updated).unsigned_abs() >= SCHEDULE.max() * 2
    }
}

/// Returns whether a retry must still wait for `until`. A time beyond any delay was set by a clock that has since
/// moved back.
pub(crate) fn is_pending(until: Timestamp, now: Timestamp) -> bool {
    now < until && until <= after(now, SCHEDULE.max() * 2)
}

/// Adds `duration` to `time`, saturating on overflow.
pub(crate) fn after(time: Timestamp, duration: Duration) -> Timestamp {
    let duration = SignedDuration::try_from(duration).unwrap_or(SignedDuration::MAX);
    time.checked_add(duration).unwrap_or(Timestamp::MAX)
}

/// Formats a delay as Go does: `10s`, `1m20s`, `5m0s`.
pub(crate) fn format_delay(delay: Duration) -> String {
    let seconds = delay.as_secs();
    match (seconds / 3600, seconds / 60 % 60, seconds % 60) {
        (0, 0, seconds) => format!("{seconds}s"),
        (0, minutes, seconds) => format!("{minutes}m{seconds}s"),
        (hours, minutes, seconds) => format!("{hours}h{minutes}m{seconds}s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_ends_if_the_clock_moves_far_back() {
        let (mut backoff, now) = (Attempts::default(), Timestamp::UNIX_EPOCH);
        backoff.next("a", now);
        let waits = |ahead| backoff.waiting("a", Timestamp::constant(ahead, 0), now).is_some();
        assert_eq!([1, 3600].map(waits), [true, false]);
    }

    #[test]
    fn delays_double_up_to_the_maximum_and_expire() {
        let mut backoff = Attempts::default();
        let start = Timestamp::UNIX_EPOCH;
        assert_eq!(backoff.waiting("a", start, start), None);
        let mut delays = Vec::new();
        let mut now = start;
        for _ in 0..7 {
            backoff.next("a", now);
            let (delay, until) = backoff.waiting("a", now, now).expect("key is in backoff");
            delays.push(delay.as_secs());
            now = until;
            assert_eq!(backoff.waiting("a", start, now), None, "the delay is measured from the given time");
        }
        assert_eq!(delays, [10, 20, 40, 80, 160, 300, 300]);
        now = after(now, Duration::from_secs(600));
        backoff.next("a", now);
        assert_eq!(
            backoff.waiting("a", now, now).map(|(delay, _)| format_delay(delay)),
            Some("10s".to_owned())
        );
    }
}
