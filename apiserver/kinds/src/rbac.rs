//! The `rbac.authorization.k8s.io` API group. The upstream counterparts are `pkg/apis/rbac` and
//! `pkg/registry/rbac`.
//!
//! Privilege escalation checks need the authorizer and are made by the API server.

mod role;
mod role_binding;

use crate::builtin_kind::BuiltinKind;

pub(crate) const KINDS: &[BuiltinKind] =
    &[role::ROLE, role::CLUSTER_ROLE, role_binding::ROLE_BINDING, role_binding::CLUSTER_ROLE_BINDING];
