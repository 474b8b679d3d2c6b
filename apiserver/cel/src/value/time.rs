//! Durations and timestamps: parsing and arithmetic.

use apimachinery::time::parse_utc;
use jiff::SignedDuration;
use jiff::civil::{DateTime, datetime};
use resources::duration;

use crate::meter::{Outcome, failure};

pub(crate) const SECOND: i64 = 1_000_000_000;
pub(crate) const HOUR: i64 = 3600 * SECOND;
pub(crate) const UNIX_EPOCH: DateTime = datetime(1970, 1, 1, 0, 0, 0, 0);
/// The earliest timestamp, which is Go's zero time.
pub(crate) const ZERO: DateTime = datetime(1, 1, 1, 0, 0, 0, 0);

/// Parses the OpenAPI format `duration`, which besides Go's units has days, weeks and units in words.
pub(crate) fn parse_schema_duration(text: &str) -> Option<i64> {
    duration::parse_with_units(&text.replace(' ', "").to_lowercase(), schema_unit).ok()
}

fn schema_unit(unit: &str) -> Option<u64> {
    let words = [
        ("nano", 1),
        ("micro", 1000),
        ("milli", 1_000_000),
        ("sec", SECOND),
        ("min", 60 * SECOND),
        ("hour", HOUR),
        ("hr", HOUR),
        ("d", 24 * HOUR),
        ("w", 168 * HOUR),
    ];
    let word = words.iter().find(|(word, _)| unit.starts_with(word));
    duration::unit_nanos(unit).or(word.map(|(_, nanos)| nanos.unsigned_abs()))
}

/// Parses an RFC 3339 timestamp.
pub(crate) fn parse_timestamp(text: &str) -> Option<DateTime> {
    parse_utc(&text.to_ascii_uppercase()).filter(|time| *time >= ZERO)
}

/// Adds a duration to a timestamp. Fails outside the years 1 to 9999.
pub(crate) fn add(time: DateTime, duration: SignedDuration) -> Outcome<DateTime> {
    time.checked_add(duration).ok().filter(|sum| *sum >= ZERO).ok_or_else(|| failure("timestamp overflow"))
}

/// Converts a duration to seconds, with the rounding of Go's `Duration.Seconds`.
pub(crate) fn seconds(nanos: i64) -> f64 {
    SignedDuration::from_nanos(nanos).as_secs_f64()
}

/// Returns the Unix time in seconds, rounded down.
pub(crate) fn unix_seconds(time: DateTime) -> i64 {
    time.duration_since(ZERO).as_secs() - UNIX_EPOCH.duration_since(ZERO).as_secs()
}

/// Parses an RFC 3339 date as its first instant in UTC.
pub(crate) fn parse_date(text: &str) -> Option<DateTime> {
    parse_timestamp(&format!("{text}T00:00:00Z"))
}
