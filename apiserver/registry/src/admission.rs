//! The hook through which the registry calls admission control during a write. The upstream counterparts are
//! the `rest.ValidateObjectFunc` and `rest.TransformFunc` callbacks.

use std::sync::Arc;

use apimachinery::{ApiError, GroupResource};
use async_trait::async_trait;
use serde_json::Value;
use tokio::sync::OwnedSemaphorePermit;

/// A pending write, which admission may inspect and modify.
#[derive(Debug, Default)]
pub struct Change {
    /// Object name. Empty if it has not been generated yet.
    pub name: String,
    /// New state of the object. For a delete this is `None`, unless admission sets the state to store while
    /// the object is terminating.
    pub object: Option<Value>,
    /// Current state of the object, or `None` for a create.
    pub old: Option<Arc<Value>>,
    /// Other objects to write in the same transaction. Ignored in a dry run.
    pub companions: Vec<Companion>,
    /// Lock held until the attempt ends. It serializes writers of the same companion to avoid repeated
    /// conflicts; correctness does not depend on it.
    pub lock: Option<OwnedSemaphorePermit>,
}

/// An object updated atomically with the target of a request, such as the ResourceQuota being charged.
#[derive(Clone, Debug)]
pub struct Companion {
    /// Resource under which the object is stored.
    pub resource: GroupResource,
    /// New state, in the storage version. Its resourceVersion is a precondition: if the object has changed
    /// since, the transaction fails and the attempt is retried.
    pub object: Value,
}

/// Admission callbacks. The registry calls them once per attempt, with the state read by that attempt.
#[async_trait]
pub trait AdmissionHook: Send + Sync {
    /// Runs mutating admission, which may modify the object or reject the write.
    async fn mutate(&self, change: &mut Change) -> Result<(), ApiError>;

    /// Runs validating admission, which may reject the write.
    async fn validate(&self, change: &mut Change) -> Result<(), ApiError>;
}

/// An [`AdmissionHook`] that admits everything, used for the server's own writes.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoAdmission;

#[async_trait]
impl AdmissionHook for NoAdmission {
    async fn mutate(&self, _: &mut Change) -> Result<(), ApiError> {
        Ok(())
    }

    async fn validate(&self, _: &mut Change) -> Result<(), ApiError> {
        Ok(())
    }
}
