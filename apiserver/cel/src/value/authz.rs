//! The values of Kubernetes' authorizer library, and the interface through which the caller decides a check.

use std::collections::BTreeMap;

/// Decides the checks that an expression makes through `authorizer`.
pub trait Authorizer {
    /// Decides whether `principal` may do what `check` describes.
    fn authorize(&self, principal: &Principal, check: &AccessCheck) -> Decision;
}

/// The user whose permissions are checked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Principal {
    /// The user name.
    pub name: String,
    /// The user's UID.
    pub uid: String,
    /// The user's groups.
    pub groups: Vec<String>,
    /// Additional attributes from the authenticator.
    pub extra: BTreeMap<String, Vec<String>>,
}

/// An action to authorize. An empty string leaves an attribute unspecified.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccessCheck {
    /// The verb.
    pub verb: String,
    /// The path of a non-resource request, for which the remaining fields are empty.
    pub path: Option<String>,
    /// The API group.
    pub group: String,
    /// The resource.
    pub resource: String,
    /// The subresource.
    pub subresource: String,
    /// The namespace.
    pub namespace: String,
    /// The name of the object.
    pub name: String,
    /// The unparsed field selector.
    pub field_selector: String,
    /// The unparsed label selector.
    pub label_selector: String,
}

/// The result of a check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decision {
    /// Whether the action is allowed.
    pub allowed: bool,
    /// The authorizer's explanation.
    pub reason: String,
    /// The error that occurred, if any.
    pub error: Option<String>,
}

/// A check under construction.
#[derive(Clone, Default)]
pub(crate) struct Query {
    /// Replaces the requesting user.
    pub(crate) service_account: Option<Principal>,
    pub(crate) check: AccessCheck,
    /// An upper bound on the bytes that the expression has put into the query.
    pub(crate) len: usize,
}

impl Query {
    pub(crate) fn of(check: &AccessCheck) -> Self {
        Self { check: check.clone(), ..Self::default() }
    }
}
