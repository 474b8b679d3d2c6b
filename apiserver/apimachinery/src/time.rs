//! Parsing and formatting of `metav1.Time` and `metav1.MicroTime`.

use jiff::civil::DateTime;
use jiff::fmt::temporal::Pieces;
use jiff::tz::Offset;
use jiff::{SignedDuration, Timestamp};

/// `9999-12-31T23:59:59Z` in Unix seconds: the last time of RFC 3339, and the usual "never" (RFC 5280, 4.1.2.5).
const END_OF_TIME: i64 = 253_402_300_799;

/// Formats a `metav1.Time`: RFC 3339 in UTC with second precision, such as `2026-01-02T03:04:05Z`.
pub fn format_time(unix_seconds: i64) -> String {
    let time = Timestamp::from_second(unix_seconds).unwrap_or(Timestamp::UNIX_EPOCH);
    time.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

/// Formats a `metav1.MicroTime`: RFC 3339 in UTC with microsecond precision.
pub fn format_micro_time(unix_micros: i64) -> String {
    let time = Timestamp::from_microsecond(unix_micros).unwrap_or(Timestamp::UNIX_EPOCH);
    time.strftime("%Y-%m-%dT%H:%M:%S.%6fZ").to_string()
}

/// Parses an RFC 3339 time into Unix seconds.
pub fn parse_time(text: &str) -> Option<i64> {
    Some(parse(text)?.as_second())
}

/// Parses an RFC 3339 time into Unix microseconds.
pub fn parse_micro_time(text: &str) -> Option<i64> {
    Some(parse(text)?.as_microsecond())
}

/// Returns the canonical `metav1.Time` form, or `None` if the time is malformed.
pub fn canonical_time(text: &str) -> Option<String> {
    parse_time(text).map(format_time)
}

/// Returns the canonical `metav1.MicroTime` form, or `None` if the time is malformed.
pub fn canonical_micro_time(text: &str) -> Option<String> {
    parse_micro_time(text).map(format_micro_time)
}

/// Returns the parse error message, or `None` if the time is valid. The empty string is the valid zero time.
pub fn parse_error(text: &str) -> Option<String> {
    if text.is_empty() || parse(text).is_some() {
        return None;
    }
    let quoted = crate::status::quote(text);
    Some(format!("parsing time {quoted} as \"2006-01-02T15:04:05Z07:00\": cannot parse {quoted} as \"2006\""))
}

/// Parses an RFC 3339 time into UTC. Unlike a [`Timestamp`], the result reaches the end of the year 9999.
pub fn parse_utc(text: &str) -> Option<DateTime> {
    // The parser also accepts the abbreviated and annotated forms of ISO 8601 and RFC 9557.
    if !matches!(text.as_bytes().get(10..17)?, [b'T', _, _, b':', _, _, b':']) || text.ends_with(']') {
        return None;
    }
    let pieces = Pieces::parse(text).ok()?;
    let offset = SignedDuration::from_secs(pieces.to_numeric_offset()?.seconds().into());
    pieces.date().to_datetime(pieces.time()?).checked_sub(offset).ok()
}

/// Returns the Unix seconds to store in a built-in kind, or `None` if they are out of range.
///
/// The last 26 hours of the year 9999 become [`Timestamp::MAX`]. The agents, like every user of k8s-openapi, could not
/// decode an object with a later time.
pub(crate) fn storable_seconds(unix_seconds: i64) -> Option<i64> {
    let is_valid = (Timestamp::MIN.as_second()..=END_OF_TIME).contains(&unix_seconds);
    is_valid.then(|| unix_seconds.min(Timestamp::MAX.as_second()))
}

/// Saturates as [`storable_seconds`] does.
fn parse(text: &str) -> Option<Timestamp> {
    let time = Offset::UTC.to_timestamp(parse_utc(text)?);
    time.or_else(|_| Timestamp::from_second(Timestamp::MAX.as_second())).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_written_in_utc_without_fractions() {
        assert_eq!(format_time(0), "1970-01-01T00:00:00Z");
        assert_eq!(format_micro_time(1_500_000), "1970-01-01T00:00:01.500000Z");
        assert_eq!(canonical_time("2026-01-02T05:04:05.75+02:00").as_deref(), Some("2026-01-02T03:04:05Z"));
        assert_eq!(
            canonical_micro_time("2026-01-02T03:04:05.1234567Z").as_deref(),
            Some("2026-01-02T03:04:05.123456Z")
        );
    }

    #[test]
    fn end_of_time_is_stored_as_the_last_time_that_agents_decode() {
        let never = "9999-12-31T23:59:59Z";
        assert_eq!(canonical_time(never).as_deref(), Some("9999-12-30T22:00:00Z"));
        assert_eq!(canonical_micro_time(never).as_deref(), Some("9999-12-30T22:00:00.000000Z"));
        assert_eq!(storable_seconds(END_OF_TIME), parse_time(never));
        assert_eq!(storable_seconds(END_OF_TIME + 1), None);
    }

    #[test]
    fn non_rfc_3339_times_are_rejected() {
        for text in [
            "yesterday",
            "2026-01-02",
            "2026-01-02T03:04:05",
            "2026-13-02T03:04:05Z",
            "日本語日本語日本語日本",
        ] {
            assert_eq!(parse_time(text), None, "{text}");
            assert!(parse_error(text).is_some(), "{text}");
        }
        assert_eq!(parse_error(""), None);
    }
}
