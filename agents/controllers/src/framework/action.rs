//! Actions: the API operations that a controller can plan, and their results.

use std::borrow::Cow;
use std::collections::BTreeMap;

use client::discovery::ApiResource;
use client::informer::Kind;
use client::k8s_openapi::api::core::v1::ObjectReference;
use client::path_segment;
use serde::Serialize;
use serde_json::{Value, json};

/// The location of an object or collection in the API.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Target {
    /// The group and version, such as `v1` or `apps/v1`.
    pub api_version: Cow<'static, str>,
    /// The plural resource name, such as `pods`.
    pub plural: Cow<'static, str>,
    /// The namespace; empty for cluster-scoped objects.
    pub namespace: String,
    /// The object name; empty for a collection.
    pub name: String,
}

impl Target {
    /// Creates a target. An empty `name` refers to the collection.
    pub fn new(
        api_version: impl Into<Cow<'static, str>>,
        plural: impl Into<Cow<'static, str>>,
        namespace: impl Into<String>,
        name: impl Into<String>,
    ) -> Target {
        Target {
            api_version: api_version.into(),
            plural: plural.into(),
            namespace: namespace.into(),
            name: name.into(),
        }
    }

    /// Returns the target for `object`.
    pub fn of<K: Kind>(object: &K) -> Target {
        let meta = object.meta();
        let namespace = meta.namespace.clone().unwrap_or_default();
        Target::new(K::api_version(&()), K::plural(&()), namespace, meta.name.clone().unwrap_or_default())
    }

    /// Returns the target for an object of a discovered resource, or for its collection if `name` is empty.
    pub fn discovered(resource: &ApiResource, namespace: &str, name: &str) -> Target {
        Target::new(resource.api_version(), resource.plural.clone(), namespace, name)
    }

    /// Returns the API group; empty for the core group.
    pub fn group(&self) -> &str {
        self.api_version.split_once('/').map_or("", |(group, _)| group)
    }

    /// Returns whether the target belongs to the given group and resource.
    pub fn is(&self, group: &str, plural: &str) -> bool {
        self.plural == plural && self.group() == group
    }

    /// Returns the group-qualified resource name, such as `pods` or `deployments.apps`.
    pub fn group_resource(&self) -> String {
        match self.group() {
            "" => self.plural.to_string(),
            group => format!("{}.{group}", self.plural),
        }
    }

    /// Returns the URL path, such as `/apis/apps/v1/namespaces/ns/deployments/web`.
    pub fn path(&self) -> String {
        let root = if self.api_version.contains('/') { "apis" } else { "api" };
        let mut path = format!("/{root}/{}", self.api_version);
        if !self.namespace.is_empty() {
            path += &format!("/namespaces/{}", path_segment(&self.namespace));
        }
        path += &format!("/{}", self.plural);
        if !self.name.is_empty() {
            path += &format!("/{}", path_segment(&self.name));
        }
        path
    }
}

/// Returns the `ObjectReference` to `object`, for use in events.
pub fn reference<K: Kind>(object: &K) -> ObjectReference {
    ObjectReference { resource_version: object.meta().resource_version.clone(), ..object.object_ref(&()) }
}

/// An API operation planned by a controller.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Creates an object. Succeeds if it already exists.
    Create {
        /// The collection to create the object in.
        target: Target,
        /// The object.
        object: Value,
    },
    /// Creates an object. Fails with [`ActionError::Exists`] if the name is taken.
    CreateNew {
        /// The collection to create the object in.
        target: Target,
        /// The object.
        object: Value,
    },
    /// Replaces an object or subresource. The object's resourceVersion acts as a precondition.
    Update {
        /// The object.
        target: Target,
        /// The subresource, such as `status`; empty for the object itself.
        subresource: &'static str,
        /// The complete new object.
        object: Value,
    },
    /// Applies a JSON merge patch. Include `metadata.resourceVersion` or `metadata.uid` as a precondition if
    /// the plan depends on it.
    Patch {
        /// The object.
        target: Target,
        /// The subresource, such as `status`; empty for the object itself.
        subresource: &'static str,
        /// The patch.
        patch: Value,
    },
    /// Deletes an object. Succeeds if it does not exist.
    Delete {
        /// The object.
        target: Target,
        /// The UID precondition.
        uid: String,
        /// The resourceVersion precondition; empty for none.
        resource_version: String,
        /// The propagation policy: `Background`, `Foreground`, `Orphan`, or empty for the kind's default.
        propagation: &'static str,
        /// The grace period in seconds; `None` for the object's default.
        grace_seconds: Option<i64>,
    },
    /// Reads an object from the API server, bypassing the caches, and fails with [`ActionError::Present`] if
    /// it exists.
    VerifyAbsent {
        /// The object.
        target: Target,
        /// The UID to look for; empty to match any object with this name.
        uid: String,
    },
    /// Reads an object from the API server, and fails with [`ActionError::Conflict`] if it has changed or is gone. It
    /// guards a destructive action on another object, which a precondition cannot do.
    VerifyUnchanged {
        /// The object.
        target: Target,
        /// The version on which the plan is based.
        resource_version: Option<String>,
    },
    /// Deletes all objects in a namespace. Responds with [`Response::NamespaceContent`].
    DeleteNamespaceContent {
        /// The namespace.
        name: String,
    },
    /// Fetches uncached data for the next plan. A failure is reported as [`Response::ReadFailed`].
    Read {
        /// The URL path.
        path: String,
    },
    /// Fetches the current state of an object whose cache may lag. Responds with [`Response::Empty`] if it does not exist.
    Get {
        /// The object.
        target: Target,
    },
    /// Counts uncached objects for the next plan. Responds with [`Response::Count`] or
    /// [`Response::ReadFailed`].
    Count {
        /// The group-qualified resource name, such as `leases.coordination.k8s.io` or `endpoints`.
        resource: String,
        /// The namespace.
        namespace: String,
    },
    /// Runs independent actions concurrently with slow start: one first, then twice as many in each step,
    /// stopping after a failure.
    Batch(Vec<Action>),
    /// Runs one list of actions for each of several objects, which may belong to different tenants. The lists run
    /// concurrently, in batches. A failure ends only its own list, and becomes the failure of this action once the other
    /// lists have run or a few seconds have passed. An update that would exceed the size limit of its object is skipped
    /// instead, because no retry could succeed.
    PerObject(Vec<Vec<Action>>),
    /// Records a core/v1 Event.
    Event {
        /// The object that the event is about.
        regarding: Box<ObjectReference>,
        /// `Normal` or `Warning`.
        event_type: &'static str,
        /// The CamelCase reason.
        reason: &'static str,
        /// The human-readable message.
        message: String,
    },
}

impl Action {
    /// Returns an [`Action::PerObject`] of the `lists` that are not empty, or `None` if all are.
    pub fn per_object(lists: impl IntoIterator<Item = Vec<Action>>) -> Option<Action> {
        let lists: Vec<Vec<Action>> = lists.into_iter().filter(|list| !list.is_empty()).collect();
        (!lists.is_empty()).then_some(Action::PerObject(lists))
    }

    /// Creates a `Normal` event.
    pub fn normal<K: Kind>(object: &K, reason: &'static str, message: String) -> Action {
        Action::Event { regarding: Box::new(reference(object)), event_type: "Normal", reason, message }
    }

    /// Creates a `Warning` event.
    pub fn warning<K: Kind>(object: &K, reason: &'static str, message: String) -> Action {
        Action::Event { regarding: Box::new(reference(object)), event_type: "Warning", reason, message }
    }

    /// Returns an [`Action::Create`] of a `K`, and sets the `apiVersion` and `kind` of `object`.
    pub fn create<K: Kind>(namespace: &str, object: Value) -> Action {
        let (target, object) = new_object::<K>(namespace, object);
        Action::Create { target, object }
    }

    /// Like [`Action::create`], for an [`Action::CreateNew`].
    pub fn create_new<K: Kind>(namespace: &str, object: Value) -> Action {
        let (target, object) = new_object::<K>(namespace, object);
        Action::CreateNew { target, object }
    }

    /// Returns a merge patch of `object`.
    pub fn patch<K: Kind>(object: &K, subresource: &'static str, patch: Value) -> Action {
        Action::Patch { target: Target::of(object), subresource, patch }
    }

    /// Returns a merge patch that fails with a conflict unless `object` still has its resourceVersion.
    pub fn patch_version<K: Kind>(object: &K, subresource: &'static str, mut patch: Value) -> Action {
        patch["metadata"]["resourceVersion"] = json!(object.meta().resource_version);
        Action::patch(object, subresource, patch)
    }

    /// Like [`Action::patch_version`], and also requires the UID of `object`.
    pub fn patch_exact<K: Kind>(object: &K, subresource: &'static str, mut patch: Value) -> Action {
        patch["metadata"]["uid"] = json!(object.meta().uid);
        Action::patch_version(object, subresource, patch)
    }

    /// Creates a status update, conditional on the object's resourceVersion.
    pub fn status<K: Kind + Serialize>(object: &K, status: Value) -> Action {
        let mut with_status = json!(object);
        with_status["status"] = status;
        Action::Update { target: Target::of(object), subresource: "status", object: with_status }
    }

    /// Returns an [`Action::VerifyUnchanged`] of `object`.
    pub fn verify_unchanged<K: Kind>(object: &K) -> Action {
        let resource_version = object.meta().resource_version.clone();
        Action::VerifyUnchanged { target: Target::of(object), resource_version }
    }

    /// Creates a deletion with a UID precondition and the object's default grace period.
    pub fn delete<K: Kind>(object: &K, propagation: &'static str) -> Action {
        Action::Delete {
            target: Target::of(object),
            uid: object.meta().uid.clone().unwrap_or_default(),
            resource_version: String::new(),
            propagation,
            grace_seconds: None,
        }
    }
}

/// Returns the collection of `K` in `namespace`, and `object` with the `apiVersion` and `kind` of `K`.
fn new_object<K: Kind>(namespace: &str, mut object: Value) -> (Target, Value) {
    object["apiVersion"] = json!(K::api_version(&()));
    object["kind"] = json!(K::kind(&()));
    (Target::new(K::api_version(&()), K::plural(&()), namespace, ""), object)
}

/// The result of a successful action.
#[derive(Clone, Debug, PartialEq)]
pub enum Response {
    /// The resulting object, or the `Status` of a deletion.
    Object(Value),
    /// The content that remains in a namespace.
    NamespaceContent(ContentReport),
    /// The number of objects.
    Count(i64),
    /// The error from an [`Action::Read`] or [`Action::Count`].
    ReadFailed(String),
    /// No data.
    Empty,
}

/// The result of one attempt to delete a namespace's content.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ContentReport {
    /// The group versions that failed discovery.
    pub discovery_failures: Vec<String>,
    /// The resources whose objects could not be listed or deleted.
    pub deletion_failures: Vec<String>,
    /// The number of remaining objects, by `resource.group`.
    pub remaining: BTreeMap<String, usize>,
    /// The number of remaining objects, by finalizer.
    pub finalizers: BTreeMap<String, usize>,
}

impl ContentReport {
    /// Returns whether the namespace is known to be empty.
    pub fn is_empty(&self) -> bool {
        self.discovery_failures.is_empty() && self.deletion_failures.is_empty() && self.remaining.is_empty()
    }
}

/// The failure of an action. The remaining actions of the plan are skipped.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum ActionError {
    /// The object was modified after the plan was made.
    #[error("{request}: the object has been modified")]
    Conflict {
        /// The request's method and path.
        request: String,
    },
    /// An object with this name already exists.
    #[error("{request}: the object already exists")]
    Exists {
        /// The request's method and path.
        request: String,
    },
    /// [`Action::VerifyAbsent`] found the object.
    #[error("{request}: the object still exists")]
    Present {
        /// The request's method and path.
        request: String,
    },
    /// The fence rejected the write because the term has ended.
    #[error("the leader lease was lost")]
    Fenced,
    /// An object could not be created, because its namespace is being deleted. Upstream does not report that either.
    #[error("the namespace is being terminated")]
    NamespaceTerminating,
    /// Any other failure.
    #[error("{request}: {message}")]
    Failed {
        /// The request's method and path.
        request: String,
        /// The HTTP status code; 0 if there was no response.
        code: u16,
        /// The error message.
        message: String,
    },
}

/// The result of executing an [`Action`].
pub type ActionResult<'a> = Result<&'a Response, &'a ActionError>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_cannot_add_a_query_or_a_subresource() {
        let path = |name: &str| Target::new("v1", "pods", "ns", name).path();
        assert_eq!(path("system:a-b.c"), "/api/v1/namespaces/ns/pods/system:a-b.c");
        assert_eq!(path("?watch=true"), "/api/v1/namespaces/ns/pods/%3Fwatch%3Dtrue");
        assert_eq!(path("a/proxy/%2F#"), "/api/v1/namespaces/ns/pods/a%2Fproxy%2F%252F%23");
    }
}
