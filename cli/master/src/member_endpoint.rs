//! The endpoint through which `xebec member remove` works with a kubeconfig alone.

use apimachinery::{ApiError, GroupResource, StatusReason};
use apiserver::ExtensionHandler;
use async_trait::async_trait;
use endpoints::members::{RemoveRequest, RemoveResponse};
use serde_json::Value;
use store::{Client, StoreHandle};

/// The handler of [`endpoints::members::REMOVE_PATH`].
pub(crate) struct RemoveMemberHandler {
    pub(crate) store: StoreHandle,
    pub(crate) client: Client,
}

#[async_trait]
impl ExtensionHandler for RemoveMemberHandler {
    async fn handle(&self, body: &[u8]) -> Result<Value, ApiError> {
        let RemoveRequest { name } =
            serde_json::from_slice(body).map_err(|_| ApiError::bad_request("name is required"))?;
        let members = self.store.status().members;
        let member = members.iter().find(|(member, _)| member.name == name);
        let (member, _) =
            member.ok_or_else(|| ApiError::not_found(&GroupResource::new("", "masters"), &name))?;
        if members.len() == 1 {
            return Err(ApiError::new(409, StatusReason::Conflict, "it is the only master"));
        }
        self.client
            .remove_member(member.id)
            .await
            .map_err(|error| ApiError::service_unavailable(error.to_string()))?;
        serde_json::to_value(RemoveResponse { removed: name }).map_err(ApiError::internal)
    }
}
