//! Timeout of requests that are not long-running.

use std::time::Duration;

use apimachinery::{ApiError, duration};

use crate::request::query::Query;

/// Returns the request timeout: the `timeout` parameter, capped at `maximum`.
pub(super) fn request_timeout(query: &Query, maximum: Duration) -> Result<Duration, ApiError> {
    let Some(text) = query.get("timeout").filter(|text| !text.is_empty()) else {
        return Ok(maximum);
    };
    let nanos = duration::parse_nanos(text).map_err(|error| {
        ApiError::bad_request(format!("invalid timeout specified in the request URL - {error}"))
    })?;
    match u64::try_from(nanos) {
        Ok(0) | Err(_) => Ok(maximum),
        Ok(nanos) => Ok(Duration::from_nanos(nanos).min(maximum)),
    }
}
