//! RBAC privilege escalation prevention: users cannot grant permissions that they do not hold. The upstream
//! counterparts are the `policybased` packages under `pkg/registry/rbac`.

use apimachinery::ApiError;
use auth::{Authorizer, rbac};
use serde_json::Value;

use crate::authorizer::Decide;
use crate::request::call::ApiCall;

/// Checks a write of a Role or ClusterRole.
pub(super) fn check_role(
    authorizer: &Authorizer,
    decide: &Decide<'_>,
    call: &ApiCall,
    role: &Value,
    old: Option<&Value>,
) -> Result<(), ApiError> {
    rbac::check_role(&authorizer.rbac, decide, &call.user, role, old)
}

/// Checks a write of a RoleBinding or ClusterRoleBinding.
pub(super) fn check_binding(
    authorizer: &Authorizer,
    decide: &Decide<'_>,
    call: &ApiCall,
    binding: &Value,
    old: Option<&Value>,
) -> Result<(), ApiError> {
    rbac::check_binding(&authorizer.rbac, decide, &call.user, binding, old)
}
