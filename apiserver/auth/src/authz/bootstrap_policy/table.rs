//! Types and shared rules of the role tables. The rule syntax is described in the parent module.

/// The rule that lets a component record events.
pub(super) const EVENTS: &str = "create,patch,update | core,events.k8s.io | events";

/// A role: its name and rules.
pub(super) type Role = (&'static str, &'static [&'static str]);
/// A binding: its name, the role's name, and subjects as `user:x`, `group:x` or `account:namespace/x`.
pub(super) type Binding = (&'static str, &'static str, &'static [&'static str]);
