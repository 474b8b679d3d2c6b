//! A master's client of its own API server. The upstream counterpart is kube-apiserver's loopback client.

use apiserver::{ApiServer, InProcess};
use auth::UserInfo;
use bytes::Bytes;
use http::{Method, Request, StatusCode};
use http_body_util::Full;
use serde_json::Value;
use tower::ServiceExt;

/// An in-process client with full access.
#[derive(Clone)]
pub struct Loopback(InProcess);

impl Loopback {
    /// Creates a client of `server`.
    pub fn new(server: &ApiServer) -> Loopback {
        Loopback(server.in_process(UserInfo::new("system:apiserver", [auth::MASTERS, auth::AUTHENTICATED])))
    }

    /// Sends an object, or a merge patch if `method` is PATCH, and returns the status of the response.
    pub async fn send(&self, method: Method, path: &str, body: &Value) -> StatusCode {
        let content_type =
            if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
        let request = Request::builder().method(method).uri(path).header("content-type", content_type);
        let Ok(request) = request.body(Full::new(Bytes::from(body.to_string()))) else {
            return StatusCode::BAD_REQUEST;
        };
        let Ok(response) = self.0.clone().oneshot(request).await;
        response.status()
    }
}
