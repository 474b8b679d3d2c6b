//! Authorization filter.

use apimachinery::ApiError;
use auth::{Attributes, ResourceTarget, Target, UserInfo};

use crate::audit::AuditContext;
use crate::request::info::RequestInfo;
use crate::request::query::Query;
use crate::state::ServerState;

/// Authorizes the request and records the decision for the audit log.
pub(super) fn authorize(
    server: &ServerState,
    info: &RequestInfo,
    user: &UserInfo,
    query: &Query,
    audit_context: &mut AuditContext,
) -> Result<(), ApiError> {
    let target = if info.is_resource {
        Target::Resource(ResourceTarget {
            group: &info.group,
            version: &info.version,
            resource: &info.resource,
            subresource: &info.subresource,
            namespace: &info.namespace,
            name: &info.name,
            field_selector: query.get("fieldSelector").unwrap_or_default(),
        })
    } else {
        if auth::is_open_to_anonymous(&info.path) {
            return Ok(());
        }
        Target::Path(&info.path)
    };
    let attributes = Attributes { user, verb: &info.verb, target };
    let decision = server.authorizer.read().authorize(&attributes);
    audit_context.decision = Some((decision.allowed(), decision.reason().to_owned()));
    if decision.allowed() { Ok(()) } else { Err(auth::forbidden(&attributes, decision.reason())) }
}
