//! The context of a resource request. The upstream counterpart is `RequestScope`.

use std::sync::Arc;

use admission::Operation;
use apimachinery::{ApiError, object};
use auth::{Attributes, Authorizer};
use kinds::Kind;
use registry::{ReadAt, RequestContext};
use serde_json::Value;

use crate::authorizer::Decide;
use crate::request::call::ApiCall;
use crate::response::encode::Redact;
use crate::state::ServerState;

/// Modifies the new object after mutating admission. The last argument is the old object, if any.
pub(crate) type MutateHook = fn(&ApiCall, Operation, &mut Value, Option<&Value>);

/// Checks that the user may write the new object. The last argument is the old object, if any.
pub(crate) type AuthorizeHook =
    fn(&Authorizer, &Decide<'_>, &ApiCall, &Value, Option<&Value>) -> Result<(), ApiError>;

/// Per-resource settings of the generic handlers. The default describes a plain object.
#[derive(Default)]
pub(crate) struct ResourcePolicy {
    /// Warning returned with every response.
    pub(crate) deprecation_warning: Option<&'static str>,
    /// Whether a completed delete returns the object instead of a `Status`.
    pub(crate) returns_deleted_object: bool,
    /// Whether each object is a namespace, and so is authorized and admitted within itself.
    pub(crate) is_namespace: bool,
    /// What lists and watches show of each object, if not all of it.
    pub(crate) redact: Option<Redact>,
    pub(crate) mutate: Option<MutateHook>,
    pub(crate) authorize: Option<AuthorizeHook>,
}

/// A request together with the kind that it resolved to.
#[derive(Clone, Copy)]
pub(crate) struct ResourceRequest<'a> {
    pub(crate) server: &'a ServerState,
    pub(crate) call: &'a ApiCall,
    pub(crate) kind: &'a Arc<Kind>,
    pub(crate) policy: &'a ResourcePolicy,
}

impl ResourceRequest<'_> {
    /// Returns whether the client has asked for the workers' projection, and no redaction takes precedence.
    pub(crate) fn is_projected(&self) -> bool {
        let asked = self.call.headers.get(endpoints::PROJECTION_HEADER);
        self.policy.redact.is_none() && asked.is_some_and(|name| name == endpoints::WORKER_PROJECTION)
    }

    /// Returns what a list or watch shows of each object, if not all of it.
    pub(crate) fn redaction(&self) -> Option<Redact> {
        if self.is_projected() {
            Some(registry::Projection::of(self.kind)?.apply)
        } else {
            self.policy.redact
        }
    }

    /// Returns the namespace in the path, or the empty string for cluster-scoped resources.
    pub(crate) fn namespace(&self) -> &str {
        if self.kind.namespaced() { &self.call.info.namespace } else { "" }
    }

    /// Returns the object name in the path.
    pub(crate) fn name(&self) -> &str {
        &self.call.info.name
    }

    /// Returns the registry context for this request's writes.
    pub(crate) fn context(&self) -> RequestContext {
        RequestContext {
            write: self.call.write_context(),
            now: self.call.now,
            dry_run: self.call.dry_run(),
            is_apply: false,
            owns_cluster: self.call.fence.is_none() && self.server.authorizer.owns_cluster(&self.call.user),
            proposals: Arc::clone(&self.call.proposals),
        }
    }

    /// Returns the storage version of another resource, from this request's catalog snapshot.
    pub(crate) fn stored_kind(&self, group: &str, resource: &str) -> Result<&Arc<Kind>, ApiError> {
        let kind = self.call.catalog.stored_kind(group, resource);
        kind.ok_or_else(|| ApiError::internal(format_args!("resource {resource} is not served")))
    }

    /// Reads the latest state of an object of `kind`, in this request's namespace if the kind is namespaced.
    pub(crate) async fn read(&self, kind: &Kind, name: &str) -> Result<Value, ApiError> {
        let stored = self.server.registry.get(kind, self.namespace(), name, ReadAt::Newest).await?;
        registry::decode(kind, &stored).await
    }

    /// Checks that the user also has `verb` on the target of this request.
    pub(crate) async fn authorize(&self, verb: &str) -> Result<(), ApiError> {
        let attributes = Attributes { user: &self.call.user, verb, target: self.call.info.target("") };
        let decision = self.server.authorize(&attributes).await;
        if decision.allowed() { Ok(()) } else { Err(auth::forbidden(&attributes, decision.reason())) }
    }

    /// Prepares the object of an apply or update for creation because none exists. Fails if the user may not
    /// create it, or if it has a UID and therefore refers to an object that was deleted.
    pub(crate) async fn create_on_update(&self, mut object: Value) -> Result<Value, ApiError> {
        let uid = object::uid(&object);
        if !uid.is_empty() {
            return Err(ApiError::uid_mismatch(&self.kind.group_resource(), self.name(), uid, ""));
        }
        self.authorize("create").await?;
        object::set_resource_version(&mut object, "");
        Ok(object)
    }
}
