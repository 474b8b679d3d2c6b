//! Timeout of requests that are not long-running.

use std::time::Duration;

use apimachinery::ApiError;

use crate::request::query::Query;

/// Maximum duration of a request that is not long-running.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the request timeout: the `timeout` parameter, capped at [`REQUEST_TIMEOUT`].
pub(super) fn request_timeout(query: &Query) -> Result<Duration, ApiError> {
    let Some(text) = query.get("timeout").filter(|text| !text.is_empty()) else {
        return Ok(REQUEST_TIMEOUT);
    };
    let requested = parse_duration(text).ok_or_else(|| {
        ApiError::bad_request(format!("invalid timeout specified in the request URL: {text:?}"))
    })?;
    Ok(if requested.is_zero() { REQUEST_TIMEOUT } else { requested.min(REQUEST_TIMEOUT) })
}

/// Parses a non-negative Go duration such as `30s`, `1m30s` or `500ms`.
fn parse_duration(text: &str) -> Option<Duration> {
    let mut rest = text;
    let mut total = 0.0_f64;
    if rest == "0" {
        return Some(Duration::ZERO);
    }
    if rest.is_empty() {
        return None;
    }
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !(c.is_ascii_digit() || c == '.'))?;
        let number: f64 = rest[..digits].parse().ok()?;
        rest = &rest[digits..];
        let (unit, seconds) =
            [("ms", 0.001), ("us", 1e-6), ("ns", 1e-9), ("h", 3600.0), ("m", 60.0), ("s", 1.0)]
                .into_iter()
                .find(|(unit, _)| rest.starts_with(unit))?;
        total += number * seconds;
        rest = &rest[unit.len()..];
    }
    Duration::try_from_secs_f64(total).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_go_durations() {
        assert_eq!(parse_duration("1m30s"), Some(Duration::from_secs(90)));
        assert_eq!(parse_duration("500ms"), Some(Duration::from_millis(500)));
        assert_eq!(parse_duration("0s"), Some(Duration::ZERO));
        for text in ["", "5", "s", "1x", "-1s"] {
            assert_eq!(parse_duration(text), None, "{text:?}");
        }
    }
}
