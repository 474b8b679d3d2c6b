//! Fencing filter. The scheduler and controllers send the Raft term of their leader lease as a fencing token
//! with every write, and the store rejects the write if that term has ended. This has no upstream
//! counterpart.

use apimachinery::{ApiError, StatusReason};
use auth::UserInfo;
use cluster_probes::Mutant;
use http::HeaderMap;
use store_api::Term;

use crate::request::info::RequestInfo;

/// Header that carries the fencing token: the term of the writer's leader lease.
const FENCE: &str = "xebec-fence";

/// Users whose writes must carry a fencing token. The header is rejected from all other users.
pub(super) const FENCED_USERS: [&str; 3] =
    [auth::SCHEDULER, auth::CONTROLLER_MANAGER, "system:cloud-controller-manager"];

/// Returns the fencing token of a request. Reads do not require one.
pub(super) fn fencing_token(
    info: &RequestInfo,
    user: &UserInfo,
    headers: &HeaderMap,
) -> Result<Option<Term>, ApiError> {
    let is_fenced = FENCED_USERS.contains(&user.name.as_str());
    let header = headers.get(FENCE);
    let forbidden = |reason: String| ApiError::new(403, StatusReason::Forbidden, reason);
    match header {
        None if is_fenced && info.is_resource && info.is_mutating() && !is_review(info) => {
            Err(forbidden(format!("writes by {} require the Xebec-Fence header", user.name)))
        }
        None => Ok(None),
        Some(_) if !is_fenced => {
            Err(forbidden(format!("the Xebec-Fence header is not accepted from {:?}", user.name)))
        }
        Some(_) if Mutant::FencingTokenIgnored.is_active() => Ok(None),
        Some(value) => match value.to_str().ok().and_then(|text| text.trim().parse().ok()) {
            Some(term) => Ok(Some(Term(term))),
            None => Err(ApiError::bad_request("the Xebec-Fence header must be a Raft term")),
        },
    }
}

/// Returns whether the request is a review, which uses the create verb but persists nothing.
fn is_review(info: &RequestInfo) -> bool {
    matches!(info.group.as_str(), "authentication.k8s.io" | "authorization.k8s.io")
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn only_fenced_users_may_and_must_send_a_token() {
        fn check(user: &str, verb: &str, header: Option<&'static str>, expect: Result<Option<u64>, u16>) {
            let info = RequestInfo { is_resource: true, verb: verb.into(), ..RequestInfo::default() };
            let mut headers = HeaderMap::new();
            if let Some(value) = header {
                headers.insert(FENCE, HeaderValue::from_static(value));
            }
            let found = fencing_token(&info, &UserInfo::new(user, [""; 0]), &headers);
            assert_eq!(found.map(|t| t.map(|t| t.0)).map_err(|e| e.code), expect, "{user} {verb}");
        }
        check("system:kube-scheduler", "create", Some("7"), Ok(Some(7)));
        check("system:kube-scheduler", "create", None, Err(403));
        check("system:kube-scheduler", "list", None, Ok(None));
        check("system:kube-scheduler", "create", Some("x"), Err(400));
        check("alice", "create", Some("7"), Err(403));
        check("alice", "create", None, Ok(None));
    }
}
