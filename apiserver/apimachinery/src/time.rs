//! Parsing and formatting of `metav1.Time` and `metav1.MicroTime`.

use jiff::Timestamp;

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

fn parse(text: &str) -> Option<Timestamp> {
    // RFC 3339 requires the `T`, seconds and an offset; jiff's parser is more lenient.
    let shaped = text.is_ascii()
        && text.len() >= 20
        && text.as_bytes()[10] == b'T'
        && (text.ends_with('Z') || text[19..].contains(['+', '-']));
    if !shaped { None } else { text.parse().ok() }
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
