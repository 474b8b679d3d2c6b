//! Authorization filter.

use apimachinery::ApiError;
use auth::{Attributes, Target, UserInfo};
use http::HeaderMap;
use http::header::UPGRADE;

use crate::audit::AuditContext;
use crate::request::info::RequestInfo;
use crate::request::query::Query;
use crate::state::ServerState;
use ::resources::methods::Methods;

/// Authorizes every verb that the request requires and records the decision for the audit log.
pub(super) async fn authorize(
    server: &ServerState,
    info: &RequestInfo,
    user: &UserInfo,
    query: &Query,
    headers: &HeaderMap,
    audit_context: &mut AuditContext,
) -> Result<(), ApiError> {
    let target = if info.is_resource {
        info.target(query.get("fieldSelector").unwrap_or_default())
    } else {
        if auth::is_open_to_anonymous(&info.path) {
            return Ok(());
        }
        Target::Path(&info.path)
    };
    let additional = Methods::of(&info.subresource).additional_verb(headers.contains_key(UPGRADE));
    for verb in std::iter::once(info.verb.as_str()).chain(additional) {
        let attributes = Attributes { user, verb, target };
        let decision = server.authorize(&attributes).await;
        audit_context.decision = Some((decision.allowed(), decision.reason().to_owned()));
        if !decision.allowed() {
            return Err(auth::forbidden(&attributes, decision.reason()));
        }
    }
    Ok(())
}
