//! Authorization attributes and decisions. The upstream counterpart is
//! `k8s.io/apiserver/pkg/authorization/authorizer`.

use apimachinery::ApiError;
use apimachinery::status::RequestDescription;

use crate::user::UserInfo;

/// The attributes of a request that authorizers evaluate.
#[derive(Clone, Copy, Debug)]
pub struct Attributes<'a> {
    /// The requesting user.
    pub user: &'a UserInfo,
    /// `get`, `list`, `watch`, `create`, `update`, `patch`, `delete`, `deletecollection`, a special verb such
    /// as `escalate`, or the lowercase HTTP method for a non-resource request.
    pub verb: &'a str,
    /// The resource or path being accessed.
    pub target: Target<'a>,
}

/// The target of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target<'a> {
    /// An API resource.
    Resource(ResourceTarget<'a>),
    /// A non-resource path, such as `/version`.
    Path(&'a str),
}

/// A collection or a single object. An empty string means unset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResourceTarget<'a> {
    /// API group, empty for the core group.
    pub group: &'a str,
    /// API version. Authorizers ignore it.
    pub version: &'a str,
    /// Plural resource name.
    pub resource: &'a str,
    /// Subresource, such as `status`.
    pub subresource: &'a str,
    /// Namespace; empty for cluster-scoped resources and requests across namespaces.
    pub namespace: &'a str,
    /// Object name; empty for collections.
    pub name: &'a str,
    /// The unparsed field selector, which lets a kubelet list the pods on its own node.
    pub field_selector: &'a str,
}

/// An authorization decision, with the reason shown in the audit log and by `kubectl auth can-i`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Allow the request.
    Allow(String),
    /// Deny the request without consulting further authorizers.
    Deny(String),
    /// Defer to the next authorizer. The request is denied if there is none.
    NoOpinion(String),
}

impl Decision {
    /// Returns whether the request is allowed.
    pub fn allowed(&self) -> bool {
        matches!(self, Decision::Allow(_))
    }

    /// Returns the reason, which may be empty.
    pub fn reason(&self) -> &str {
        match self {
            Decision::Allow(r) | Decision::Deny(r) | Decision::NoOpinion(r) => r,
        }
    }
}

/// Returns upstream's 403 error for a request that was not authorized.
pub fn forbidden(attributes: &Attributes<'_>, reason: &str) -> ApiError {
    let mut request = RequestDescription {
        user: &attributes.user.name,
        verb: attributes.verb,
        ..RequestDescription::default()
    };
    match &attributes.target {
        Target::Path(path) => request.path = path,
        Target::Resource(target) => {
            request.group = target.group;
            request.resource = target.resource;
            request.subresource = target.subresource;
            request.namespace = target.namespace;
            request.name = target.name;
        }
    }
    ApiError::forbidden_request(&request, reason)
}
