//! Untyped JSON requests to the API server. Using one type for all kinds keeps the executor non-generic.

use client::kube::Client;
use client::kube::core::Status;
use http::{Method, Request};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::action::ActionError;

pub(super) const JSON: &str = "application/json";

#[derive(Debug, thiserror::Error)]
pub(super) enum RequestError {
    /// The API server responded with a failure `Status`.
    #[error("{message}")]
    Status {
        code: u16,
        /// The machine-readable reason, such as `NotFound`.
        reason: String,
        message: String,
        /// Whether the status details name an object.
        names_object: bool,
    },
    /// Nothing can be created in the namespace any more.
    #[error("the namespace is being terminated")]
    NamespaceTerminating,
    /// The request could not be sent, or the response could not be read.
    #[error("{0}")]
    Transport(String),
}

impl RequestError {
    /// Classifies the error. `request` is the method and path, for the message.
    pub(super) fn into_action_error(self, request: String) -> ActionError {
        match self {
            RequestError::Status { code: 409, reason, .. } if reason == "AlreadyExists" => {
                ActionError::Exists { request }
            }
            RequestError::Status { code: 409, .. } => ActionError::Conflict { request },
            // A patch that names the UID of an object that has been replaced.
            RequestError::Status { code: 422, message, .. } if message.contains("metadata.uid") => {
                ActionError::Conflict { request }
            }
            RequestError::Status { code: 412, .. } => ActionError::Fenced,
            RequestError::Status { code, message, .. } => ActionError::Failed { request, code, message },
            RequestError::NamespaceTerminating => ActionError::NamespaceTerminating,
            RequestError::Transport(message) => ActionError::Failed { request, code: 0, message },
        }
    }
}

pub(super) async fn get(client: &Client, path: &str) -> Result<Value, RequestError> {
    send(client, Method::GET, path, JSON, None).await
}

/// Sends a request and decodes the response as a `T`, which may leave out the fields that the caller does not need.
pub(super) async fn send<T: DeserializeOwned>(
    client: &Client,
    method: Method,
    path: &str,
    content_type: &str,
    body: Option<&Value>,
) -> Result<T, RequestError> {
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header("content-type", content_type)
        .body(body.map(|body| body.to_string().into_bytes()).unwrap_or_default())
        .map_err(|error| RequestError::Transport(error.to_string()))?;
    let status = match client.request::<T>(request).await {
        Ok(object) => return Ok(object),
        Err(client::kube::Error::Api(status)) => status,
        Err(error) => return Err(RequestError::Transport(error.to_string())),
    };
    let Status { code, reason, message, details, .. } = *status;
    if details.iter().flat_map(|details| &details.causes).any(|cause| cause.reason == "NamespaceTerminating")
    {
        return Err(RequestError::NamespaceTerminating);
    }
    let names_object = details.is_some_and(|details| !details.name.is_empty());
    Err(RequestError::Status { code, reason, message, names_object })
}
