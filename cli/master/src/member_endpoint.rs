//! The endpoint through which `xebec member remove` works with a kubeconfig alone.

use apimachinery::{ApiError, GroupResource, StatusReason};
use apiserver::ExtensionHandler;
use async_trait::async_trait;
use serde_json::{Value, json};
use store::{Client, StoreHandle};

/// Removes the master that the body's `name` names.
pub const REMOVE_MEMBER_PATH: &str = "/xebec/v1/remove-member";

/// The handler of [`REMOVE_MEMBER_PATH`].
pub(crate) struct RemoveMemberHandler {
    pub(crate) store: StoreHandle,
    pub(crate) client: Client,
}

#[async_trait]
impl ExtensionHandler for RemoveMemberHandler {
    async fn handle(&self, body: &[u8]) -> Result<Value, ApiError> {
        let request: Value = serde_json::from_slice(body).unwrap_or_default();
        let name = request["name"].as_str().ok_or_else(|| ApiError::bad_request("name is required"))?;
        let members = self.store.status().members;
        let member = members.iter().find(|(member, _)| member.name == name);
        let (member, _) =
            member.ok_or_else(|| ApiError::not_found(&GroupResource::new("", "masters"), name))?;
        if members.len() == 1 {
            return Err(ApiError::new(409, StatusReason::Conflict, "it is the only master"));
        }
        self.client
            .remove_member(member.id)
            .await
            .map_err(|error| ApiError::service_unavailable(error.to_string()))?;
        Ok(json!({"removed": name}))
    }
}
