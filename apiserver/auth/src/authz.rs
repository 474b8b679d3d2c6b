//! Authorization: deciding whether a user may perform a request.

pub(crate) mod attributes;
pub(crate) mod authorizer;
pub mod bootstrap_policy;
pub(crate) mod node;
pub mod own_endpoints;
pub mod rbac;
