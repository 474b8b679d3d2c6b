//! A URL that responds with JSON, with the credentials and CAs for reaching it.

use std::path::Path;
use std::time::Duration;

use http::header::{ACCEPT, CONTENT_TYPE};
use http::{Method, Request, Uri};
use kubeconfig::{Config, Kubeconfig};
use serde_json::Value;
use tokio::sync::Semaphore;
use transport::{BoxError, Route};

use crate::config::ConfigError;

const RESPONSE_BYTES_MAX: usize = 1024 * 1024;
/// Calls in progress. Further ones wait, within their timeout.
const CALLS_MAX: usize = 64;

/// A call that produced no JSON.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    #[error("request to {url} failed: {cause}")]
    Failed { url: String, cause: Box<dyn std::error::Error + Send + Sync> },
    #[error("request to {url} timed out after {timeout:?}")]
    TimedOut { url: String, timeout: Duration },
}

pub(crate) struct Endpoint {
    client: kubeconfig::Client,
    url: Uri,
    calls: Semaphore,
}

impl Endpoint {
    /// Trusts the DER certificates `authorities`, or the system's CAs if there are none.
    pub(crate) fn new(url: Uri, authorities: &[Vec<u8>]) -> Result<Endpoint, ConfigError> {
        let mut config = Config::new(url);
        config.root_cert = (!authorities.is_empty()).then(|| authorities.to_vec());
        Endpoint::with_config(config)
    }

    /// Uses the current context of a kubeconfig file, whose `server` is the complete URL.
    pub(crate) async fn from_kubeconfig(path: &Path) -> Result<Endpoint, ConfigError> {
        let failed = |error| ConfigError::new(error).at(path.display());
        let file = Kubeconfig::read_from(path).map_err(failed)?;
        let config = kubeconfig::current_context(file).map_err(failed)?;
        Endpoint::with_config(config)
    }

    fn with_config(mut config: Config) -> Result<Endpoint, ConfigError> {
        // The client appends each request's path to its base URL, which would add a slash.
        let url = config.cluster_url.clone();
        let mut base = url.clone().into_parts();
        base.path_and_query = Some(http::uri::PathAndQuery::from_static("/"));
        config.cluster_url = Uri::from_parts(base).map_err(ConfigError::new)?;
        let client = kubeconfig::client(&config, Route::external()).map_err(ConfigError::new)?;
        Ok(Endpoint { client, url, calls: Semaphore::new(CALLS_MAX) })
    }

    /// Sends a POST with `body`, or a GET without one.
    pub(crate) async fn call(&self, body: Option<&Value>, timeout: Duration) -> Result<Value, CallError> {
        match tokio::time::timeout(timeout, self.exchange(body)).await {
            Ok(result) => result.map_err(|cause| CallError::Failed { url: self.url.to_string(), cause }),
            Err(_) => Err(CallError::TimedOut { url: self.url.to_string(), timeout }),
        }
    }

    async fn exchange(&self, body: Option<&Value>) -> Result<Value, BoxError> {
        let _permit = self.calls.acquire().await?;
        let request = Request::builder()
            .method(if body.is_some() { Method::POST } else { Method::GET })
            .uri(self.url.path_and_query().map_or("/", |path| path.as_str()))
            .header(ACCEPT, "application/json")
            .header(CONTENT_TYPE, "application/json")
            .body(body.map(Value::to_string).unwrap_or_default().into_bytes().into())?;
        let response = self.client.send(request).await?;
        if !response.status().is_success() {
            return Err(format!("status {}", response.status()).into());
        }
        let bytes = transport::Body::new(response.into_body()).read(RESPONSE_BYTES_MAX).await?;
        Ok(serde_json::from_slice(&bytes)?)
    }
}
