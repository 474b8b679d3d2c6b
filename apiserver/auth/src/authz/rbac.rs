//! Role-based access control (RBAC): policy rules, the authorizer and privilege escalation prevention. The
//! upstream counterpart is `plugin/pkg/auth/authorizer/rbac`.

mod escalation;
mod index;
mod rule;

pub use escalation::{check_binding, check_role, uncovered_rules};
pub use index::{Grant, RbacIndex};
pub use rule::{GROUP, PolicyRule, RoleRef, Subject};
