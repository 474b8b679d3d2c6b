//! Point-in-time arguments (`--at`, `--from`, `--to`): a revision, a timestamp or a relative time.

use std::time::Duration;

use anyhow::{Result, bail};
use apimachinery::duration;
use jiff::Timestamp;

/// A point in the store's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub enum PointInTime {
    /// The state at this revision.
    Revision(u64),
    /// The state that includes all writes up to this time.
    Time(Timestamp),
}

impl PointInTime {
    /// Parses a revision, an RFC 3339 timestamp, or a duration before `now`.
    ///
    /// Examples: `1234`, `2026-01-02T15:04:05Z`, `5m`, `1h30m`.
    pub fn parse(text: &str, now: Timestamp) -> Result<PointInTime> {
        match text.parse() {
            Ok(revision) => Ok(PointInTime::Revision(revision)),
            Err(_) => PointInTime::parse_time(text, now).map(PointInTime::Time),
        }
    }

    /// Parses an RFC 3339 timestamp or a duration before `now`.
    pub fn parse_time(text: &str, now: Timestamp) -> Result<Timestamp> {
        if let Ok(time) = text.parse() {
            return Ok(time);
        }
        let ago = duration::parse(text).ok();
        match ago.and_then(|ago| now.checked_sub(ago).ok()) {
            Some(time) => Ok(time),
            None => bail!(
                "invalid time {text:?}: expected an RFC 3339 timestamp such as 2026-01-02T15:04:05Z, or a duration \
                 such as 5m"
            ),
        }
    }
}

/// Parses a duration such as `1h30m`. A bare number means seconds.
pub(crate) fn parse_duration(text: &str) -> Result<Duration> {
    match text.parse() {
        Ok(seconds) => Ok(Duration::from_secs(seconds)),
        Err(_) => Ok(duration::parse(text)?),
    }
}

/// Returns the limit that a `--timeout` flag sets, where 0 means none.
pub(crate) fn time_limit(timeout: Duration) -> Duration {
    if timeout.is_zero() { Duration::MAX } else { timeout }
}

/// Parses a flag value. Durations are relative to the local clock.
pub fn parse_flag(text: &str) -> Result<PointInTime> {
    PointInTime::parse(text, Timestamp::now())
}

/// Parses the value of a flag that accepts times but not revisions.
pub fn parse_time_flag(text: &str) -> Result<Timestamp> {
    PointInTime::parse_time(text, Timestamp::now())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revisions_timestamps_and_durations_are_parsed() {
        let now: Timestamp = "2026-01-02T15:04:05Z".parse().expect("valid timestamp");
        let check = |text: &str, expected: &str| {
            let found = PointInTime::parse(text, now).expect("valid point in time");
            assert_eq!(found, PointInTime::Time(expected.parse().expect("valid timestamp")), "{text}");
        };
        assert_eq!(PointInTime::parse("1234", now).expect("valid revision"), PointInTime::Revision(1234));
        check("2026-01-02T10:00:00+02:00", "2026-01-02T08:00:00Z");
        check("5m", "2026-01-02T14:59:05Z");
        check("1h30m", "2026-01-02T13:34:05Z");
        check("90s", "2026-01-02T15:02:35Z");
        for errors in ["", "soon", "-5m", "5", "yesterday"].into_iter().filter(|errors| *errors != "5") {
            assert!(PointInTime::parse(errors, now).is_err(), "{errors:?} was accepted");
        }
        assert!(PointInTime::parse_time("5", now).is_err(), "a bare number is not a time");
    }
}
