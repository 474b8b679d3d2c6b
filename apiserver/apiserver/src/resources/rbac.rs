//! RBAC privilege escalation prevention: users cannot grant permissions that they do not hold. The upstream
//! counterparts are the `policybased` packages under `pkg/registry/rbac`.

use apimachinery::ApiError;
use auth::{Authorizer, UserInfo, rbac};
use serde_json::Value;

/// Checks a write of a Role or ClusterRole.
pub(super) fn check_role(
    authorizer: &Authorizer,
    user: &UserInfo,
    role: &Value,
    old: Option<&Value>,
) -> Result<(), ApiError> {
    rbac::check_role(&authorizer.rbac, |attributes| authorizer.authorize(attributes), user, role, old)
}

/// Checks a write of a RoleBinding or ClusterRoleBinding.
pub(super) fn check_binding(
    authorizer: &Authorizer,
    user: &UserInfo,
    binding: &Value,
    old: Option<&Value>,
) -> Result<(), ApiError> {
    rbac::check_binding(&authorizer.rbac, |attributes| authorizer.authorize(attributes), user, binding, old)
}
