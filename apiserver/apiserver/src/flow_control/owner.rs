//! The parties among which seats, memory and CPU time are divided. There is no upstream counterpart.

use std::sync::Arc;

use apimachinery::ApiError;
use auth::UserInfo;

/// On whose behalf a request uses resources. They are divided among tenants, and then among a tenant's users.
#[derive(Clone, Debug)]
pub(crate) struct Owner {
    /// See [`tenant_of`].
    pub(crate) tenant: Arc<str>,
    pub(crate) user: Arc<str>,
}

impl Owner {
    pub(crate) fn of(user: &UserInfo) -> Owner {
        Owner { tenant: tenant_of(user).into(), user: user.name.as_str().into() }
    }
}

/// Returns the tenant of `user`: the user, or all service accounts of one namespace, since anyone who has one of
/// those can usually create more.
pub(crate) fn tenant_of(user: &UserInfo) -> String {
    match user.service_account_name() {
        Some((namespace, _)) => format!("namespace {namespace}"),
        None => format!("user {}", user.name),
    }
}

/// Returns upstream's 429, extended by `limit`, which says what ran out and which flag raises it.
pub(super) fn too_many_requests(limit: impl std::fmt::Display) -> ApiError {
    ApiError::too_many_requests(format!("Too many requests, please try again later: {limit}"), 1)
}
