//! The endpoint through which `xebec snapshot save` makes a running master write a snapshot to its data
//! directory.

use apimachinery::ApiError;
use apiserver::ExtensionHandler;
use async_trait::async_trait;
use serde_json::{Value, json};
use store::LogIndex;

/// The URL path of a master's snapshot endpoint.
pub(crate) const SNAPSHOT_PATH: &str = "/xebec/v1/snapshot";

/// The handler of [`SNAPSHOT_PATH`]. Wraps the store's snapshot trigger.
pub(crate) struct SnapshotHandler(pub(crate) Box<dyn Fn() -> LogIndex + Send + Sync>);

#[async_trait]
impl ExtensionHandler for SnapshotHandler {
    async fn handle(&self, _body: &[u8]) -> Result<Value, ApiError> {
        Ok(json!({"covers": (self.0)().0}))
    }
}
