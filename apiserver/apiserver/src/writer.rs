//! The reads and writes of the API server's own controllers. They bypass admission, like those of bootstrap.

use std::sync::Arc;

use apimachinery::{ApiError, object};
use kinds::Kind;
use registry::{NoAdmission, ReadAt, Registry, RequestContext, Update, UpdatePart};
use serde_json::Value;

/// Group and resource of APIServices.
pub(crate) const API_SERVICES: (&str, &str) = ("apiregistration.k8s.io", "apiservices");

pub(crate) fn is_leader(registry: &Registry) -> bool {
    registry.store().leader_lease().is_some_and(|lease| lease.is_self)
}

/// Access to the objects of one resource.
pub(crate) struct Writer<'a> {
    registry: &'a Registry,
    kind: Arc<Kind>,
}

impl<'a> Writer<'a> {
    pub(crate) fn new(
        registry: &'a Registry,
        (group, resource): (&str, &str),
    ) -> Result<Writer<'a>, ApiError> {
        let kind = registry.catalog().snapshot().stored_kind(group, resource).cloned();
        Ok(Writer { registry, kind: kind.ok_or_else(ApiError::no_such_path)? })
    }

    fn context(&self, verb: &str) -> RequestContext {
        self.registry.own_context(verb, "kube-apiserver")
    }

    /// Reads an object from local state.
    pub(crate) async fn get(&self, namespace: &str, name: &str) -> Result<Option<Value>, ApiError> {
        match self.registry.get(&self.kind, namespace, name, ReadAt::Any).await {
            Err(error) if error.code == 404 => Ok(None),
            stored => registry::decode(&self.kind, &stored?).await.map(Some),
        }
    }

    /// Creates an object, unless another master was faster.
    pub(crate) async fn create(&self, new: Value) -> Result<(), ApiError> {
        let (context, namespace) = (self.context("create"), object::namespace(&new).to_owned());
        match self.registry.create(&context, &self.kind, &namespace, new, &NoAdmission).await {
            Err(error) if error.code != 409 => Err(error),
            _ => Ok(()),
        }
    }

    /// Applies `change` to the latest state of `known`, unless it leaves `known` as it is.
    pub(crate) async fn update(
        &self,
        known: &Value,
        part: UpdatePart,
        change: impl Fn(&mut Value) + Send + Sync,
    ) -> Result<(), ApiError> {
        let change = |current: &Value| -> Result<Value, ApiError> {
            let mut new = current.clone();
            change(&mut new);
            Ok(new)
        };
        if change(known)? == *known {
            return Ok(());
        }
        let update = Update {
            namespace: object::namespace(known),
            name: object::name(known),
            subresource: if part == UpdatePart::Status { "status" } else { "" },
            part,
            change: &change,
        };
        self.registry.update(&self.context("update"), &self.kind, &update, &NoAdmission).await.map(drop)
    }

    /// Deletes a cluster-scoped object, provided that it has not changed.
    pub(crate) async fn delete(&self, known: &Value) -> Result<(), ApiError> {
        let resource_version = Some(object::resource_version(known).to_owned());
        let options = registry::DeleteOptions { resource_version, ..Default::default() };
        let (context, name) = (self.context("delete"), object::name(known));
        self.registry.delete(&context, &self.kind, "", name, &options, &NoAdmission).await.map(drop)
    }
}
