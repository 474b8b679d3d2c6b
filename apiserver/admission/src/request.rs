//! The attributes of an admission request. The upstream counterpart is `admission.Attributes` in
//! `k8s.io/apiserver/pkg/admission`.

use std::sync::Arc;

use apimachinery::{ApiError, GroupResource, GroupVersionKind, GroupVersionResource, object};
use auth::UserInfo;
use jiff::Timestamp;
use serde_json::Value;

/// The operation being admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Operation {
    /// Creation of an object.
    Create,
    /// Update, patch or apply of an existing object.
    Update,
    /// Deletion of one object or, if the name is empty, of a collection.
    Delete,
    /// A connection through `exec`, `attach`, `portforward` or `proxy`.
    Connect,
}

/// A request that has been authorized and decoded but not yet persisted.
#[derive(Clone, Debug)]
pub struct AdmissionRequest {
    /// The operation.
    pub operation: Operation,
    /// The kind of `object`. For a subresource with its own body, this is the kind of that body.
    pub gvk: GroupVersionKind,
    /// The resource in the path, without the subresource.
    pub gvr: GroupVersionResource,
    /// The subresource, such as `status`; empty for the main resource.
    pub subresource: String,
    /// The namespace; empty for cluster-scoped resources. For a Namespace it is the Namespace's own name.
    pub namespace: String,
    /// The name; empty if it is yet to be generated from `generateName`.
    pub name: String,
    /// The new object, which mutating plugins may change. `None` for a deletion.
    pub object: Option<Value>,
    /// The stored object. `None` for a creation.
    pub old_object: Option<Arc<Value>>,
    /// The options of the operation, such as DeleteOptions.
    pub options: Option<Value>,
    /// The requesting user.
    pub user: UserInfo,
    /// Whether the request is a dry run.
    pub dry_run: bool,
    /// The time of the request.
    pub now: Timestamp,
    /// At least five random lowercase letters and digits, for names that plugins generate.
    pub random_suffix: String,
}

impl AdmissionRequest {
    /// Returns whether the request targets this resource and not one of its subresources.
    pub fn is(&self, group: &str, resource: &str) -> bool {
        self.is_resource(group, resource) && self.subresource.is_empty()
    }

    /// Returns whether the request targets this resource or one of its subresources.
    pub fn is_resource(&self, group: &str, resource: &str) -> bool {
        self.gvr.group == group && self.gvr.resource == resource
    }

    /// Returns the group and resource, as used in error messages.
    pub fn group_resource(&self) -> GroupResource {
        self.gvr.group_resource()
    }

    /// Returns the new object if the request targets this resource and not one of its subresources.
    pub fn object_of(&self, group: &str, resource: &str) -> Option<&Value> {
        self.object.as_ref().filter(|_| self.is(group, resource))
    }

    /// Returns a 403 error for this object. An unnamed object is identified by its `generateName`.
    pub fn forbidden(&self, message: impl std::fmt::Display) -> ApiError {
        let from_object = self.object.as_ref().map(|object| match object::name(object) {
            "" => object::generate_name(object),
            name => name,
        });
        let name = if self.name.is_empty() { from_object.unwrap_or_default() } else { &self.name };
        ApiError::forbidden(&self.group_resource(), name, message)
    }
}
