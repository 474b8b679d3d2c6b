//! Store access for authenticators.

use std::sync::Arc;

use async_trait::async_trait;
use serde_json::Value;

/// Read access to the objects that credentials refer to. The API server implements it over its registry.
#[async_trait]
pub trait ObjectLookup: Send + Sync {
    /// Returns the stored object, or `None`. `namespace` is empty for cluster-scoped resources.
    async fn lookup(
        &self,
        group: &str,
        resource: &str,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Arc<Value>>, LookupError>;
}

/// A failed store read. The credential cannot be verified and is not accepted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct LookupError(pub String);
