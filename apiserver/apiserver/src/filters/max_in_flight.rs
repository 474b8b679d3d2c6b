//! Max-in-flight filter: applies backpressure by rejecting requests with 429 when too many are running.
//! Upstream uses this filter for rate limiting when API Priority and Fairness is disabled.

use apimachinery::ApiError;
use auth::UserInfo;

use super::fence::FENCED_USERS;
use crate::metrics::{GaugeGuard, Metrics};
use crate::request::info::RequestInfo;

/// Maximum number of read-only requests in flight. Further requests are rejected with 429.
const READ_ONLY_MAX: i64 = 400;

/// Maximum number of mutating requests in flight.
const MUTATING_MAX: i64 = 200;

/// Acquires an in-flight slot, or fails with 429. Returns `None` for exempt requests.
pub(super) fn acquire(
    metrics: &Metrics,
    info: &RequestInfo,
    caller: &UserInfo,
) -> Result<Option<GaugeGuard>, ApiError> {
    if !is_limited(info, caller) {
        return Ok(None);
    }
    let (gauge, limit) = if info.is_mutating() {
        (&metrics.mutating, MUTATING_MAX)
    } else {
        (&metrics.read_only, READ_ONLY_MAX)
    };
    let slot = GaugeGuard::with_limit(gauge, limit);
    if slot.is_none() {
        metrics.rejected.inc();
        return Err(ApiError::too_many_requests("Too many requests, please try again later.", 1));
    }
    Ok(slot)
}

/// Returns whether the request counts against the in-flight limits. Besides long-running requests, the
/// exemptions are `system:masters` (so that an overloaded cluster can be repaired), health checks, and the
/// scheduler and controllers (because in-flight requests may be waiting for them).
fn is_limited(info: &RequestInfo, caller: &UserInfo) -> bool {
    let is_exempt = caller.in_group(auth::MASTERS) || FENCED_USERS.contains(&caller.name.as_str());
    !(info.is_long_running() || auth::is_open_to_anonymous(&info.path) || is_exempt)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_applies_except_to_exempt_requests() {
        let limited = |path: &str, group: &str| {
            is_limited(&RequestInfo::parse(&http::Method::GET, path, ""), &UserInfo::new("alice", [group]))
        };
        assert!(limited("/api/v1/pods", "dev") && limited("/openapi/v2", "dev"));
        assert!(!limited("/openapi/v2", auth::MASTERS) && !limited("/readyz", "dev"));
        assert!(!limited("/api/v1/watch/pods", "dev"));
        let info = RequestInfo::parse(&http::Method::POST, "/api/v1/namespaces/a/serviceaccounts", "");
        assert!(FENCED_USERS.iter().all(|name| !is_limited(&info, &UserInfo::new(*name, ["dev"]))));
    }
}
