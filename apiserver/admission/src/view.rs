//! Read access to cluster state for plugins.

use std::sync::Arc;

use apimachinery::{ApiError, GroupResource};
use async_trait::async_trait;
use auth::Attributes;
use serde_json::Value;

/// Read access to stored objects, in their storage version. The API server implements it over its registry.
#[async_trait]
pub trait View: Send + Sync {
    /// Returns an object, or `None` if it does not exist. `namespace` is empty for cluster-scoped resources.
    async fn get(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Value>>, ApiError>;

    /// Returns an object of the core group, or a 404 error.
    async fn require(&self, resource: &str, namespace: &str, name: &str) -> Result<Arc<Value>, ApiError> {
        let found = self.get("", resource, namespace, name).await?;
        found.ok_or_else(|| ApiError::not_found(&GroupResource::new("", resource), name))
    }

    /// Like [`View::get`], for an object that a controller is about to create, such as a new namespace's
    /// default service account. An implementation may wait briefly before it returns `None`.
    async fn get_or_wait(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Value>>, ApiError> {
        self.get(group, resource, namespace, name).await
    }

    /// Lists the objects of a resource in one namespace, or in all namespaces if `namespace` is empty.
    async fn list(&self, group: &str, resource: &str, namespace: &str) -> Result<Vec<Arc<Value>>, ApiError>;

    /// Returns whether the authorizer allows a request, for checks that also depend on stored objects. A view
    /// without an authorizer allows nothing.
    async fn allows(&self, _attributes: &Attributes<'_>) -> bool {
        false
    }
}
