//! Role-based access control: rules, the index of roles and bindings, the decision, and the check that nobody grants
//! what they do not hold.

mod escalation;
mod index;
mod rule;

pub use escalation::{check_binding, check_role, uncovered_rules};
pub use index::{Grant, RbacIndex};
pub use rule::{PolicyRule, RoleRef, Subject};

/// The API group of roles and bindings.
pub const GROUP: &str = "rbac.authorization.k8s.io";
