//! Additional non-resource endpoints supplied by the program that embeds the API server.

use std::sync::Arc;

use async_trait::async_trait;

/// An additional non-resource endpoint. Requests pass through the filter chain and are authorized by path.
pub struct Extension {
    /// Full URL path. Only POST is served.
    pub path: &'static str,
    /// Handler for the endpoint.
    pub handler: Arc<dyn ExtensionHandler>,
}

/// The handler of an [`Extension`].
#[async_trait]
pub trait ExtensionHandler: Send + Sync + 'static {
    /// Returns the JSON response for a request body. Must not block.
    async fn handle(&self, body: &[u8]) -> Result<serde_json::Value, apimachinery::ApiError>;
}
