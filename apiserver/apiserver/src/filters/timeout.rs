//! Timeout of requests that are not long-running.

use std::time::Duration;

use apimachinery::{ApiError, duration};

use crate::request::query::Query;

/// Maximum duration of a request that is not long-running.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the request timeout: the `timeout` parameter, capped at [`REQUEST_TIMEOUT`].
pub(super) fn request_timeout(query: &Query) -> Result<Duration, ApiError> {
    let Some(text) = query.get("timeout").filter(|text| !text.is_empty()) else {
        return Ok(REQUEST_TIMEOUT);
    };
    let nanos = duration::parse_nanos(text).map_err(|error| {
        ApiError::bad_request(format!("invalid timeout specified in the request URL - {error}"))
    })?;
    match u64::try_from(nanos) {
        Ok(0) | Err(_) => Ok(REQUEST_TIMEOUT),
        Ok(nanos) => Ok(Duration::from_nanos(nanos).min(REQUEST_TIMEOUT)),
    }
}
