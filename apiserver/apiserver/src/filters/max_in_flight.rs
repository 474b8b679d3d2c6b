//! Max-in-flight filter: applies backpressure by rejecting requests with 429 when too many are running.
//! Upstream uses this filter for rate limiting when API Priority and Fairness is disabled.

use apimachinery::ApiError;
use auth::UserInfo;

use super::fence::FENCED_USERS;
use crate::flow_control::Account;
use crate::request::info::RequestInfo;
use crate::state::ServerState;

/// Maximum number of read-only requests in flight. Further requests are rejected with 429.
const READ_ONLY_MAX: i64 = 400;

/// Maximum number of mutating requests in flight.
const MUTATING_MAX: i64 = 200;

/// Opens the account of a request and takes a seat unless it is exempt, or fails with 429.
pub(super) fn acquire(
    server: &ServerState,
    info: &RequestInfo,
    caller: &UserInfo,
) -> Result<Account, ApiError> {
    let mut account = server.flow_control.open(caller, is_exempt(caller));
    if is_limited(info, caller) {
        let (taken, limit) = if info.is_mutating() {
            (&server.metrics.mutating, MUTATING_MAX)
        } else {
            (&server.metrics.read_only, READ_ONLY_MAX)
        };
        account.take_seat(info.is_mutating(), taken, limit)?;
    }
    Ok(account)
}

/// Returns whether the request counts against the in-flight limits. Besides long-running requests, the
/// exemptions are `system:masters` (so that an overloaded cluster can be repaired), health checks, and the
/// scheduler and controllers (because in-flight requests may be waiting for them).
fn is_limited(info: &RequestInfo, caller: &UserInfo) -> bool {
    !(info.is_long_running() || auth::is_open_to_anonymous(&info.path) || is_exempt(caller))
}

fn is_exempt(caller: &UserInfo) -> bool {
    caller.in_group(auth::MASTERS) || FENCED_USERS.contains(&caller.name.as_str())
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
