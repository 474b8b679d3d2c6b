//! What plugins may read.

use std::sync::Arc;

use apimachinery::ApiError;
use async_trait::async_trait;
use serde_json::Value;

/// Read access to the cluster; the API server implements it over its registry. Objects come in their stored
/// version.
#[async_trait]
pub trait View: Send + Sync {
    /// One object, or `None`. `namespace` is empty for cluster-scoped resources.
    async fn get(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Value>>, ApiError>;

    /// One object that a controller is about to make, such as what every new namespace gets: whoever can wait does
    /// so for a moment before it answers that there is none.
    async fn get_or_wait(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Value>>, ApiError> {
        self.get(group, resource, namespace, name).await
    }

    /// All objects of a resource, in one namespace or, with an empty one, in all.
    async fn list(&self, group: &str, resource: &str, namespace: &str) -> Result<Vec<Arc<Value>>, ApiError>;
}
