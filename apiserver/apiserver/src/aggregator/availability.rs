//! Probing of extension API servers for their `Available` condition and their discovery documents. The upstream
//! counterparts are `pkg/controllers/status` and the discovery manager of `k8s.io/kube-aggregator`.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::{ApiError, decode, time};
use auth::UserInfo;
use bytes::Bytes;
use http::HeaderMap;
use registry::{Registry, UpdatePart};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::remote::{Documents, Remote, set_identity};
use crate::webhook_client::service_resolver::Unresolved;
use crate::webhook_client::{WebhookClient, WebhookError};
use crate::writer::{API_SERVICES, Writer, is_leader};

/// Interval between checks of the Service's endpoints, and between probes of an unavailable server.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between probes of an available server.
const PROBE_INTERVAL: Duration = Duration::from_secs(15);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of requests that must fail in a row, since each may go to another endpoint.
const PROBE_ATTEMPTS: usize = 3;

/// The reason for which an extension server's document could not be fetched.
#[derive(Debug, thiserror::Error)]
enum ProbeError {
    #[error(transparent)]
    Identity(#[from] ApiError),
    #[error(transparent)]
    Call(#[from] WebhookError),
    #[error("bad status from {url}: {code}")]
    Status { url: String, code: u16 },
    #[error("invalid JSON: {0}")]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Aborted(#[from] tokio::task::JoinError),
}

/// The `Available` condition of an APIService.
pub(super) struct Condition {
    is_available: bool,
    reason: &'static str,
    message: String,
}

impl Condition {
    pub(super) fn local() -> Condition {
        Condition {
            is_available: true,
            reason: "Local",
            message: "Local APIServices are always available".into(),
        }
    }

    fn passed() -> Condition {
        Condition { is_available: true, reason: "Passed", message: "all checks passed".into() }
    }

    fn failed(reason: &'static str, message: String) -> Condition {
        Condition { is_available: false, reason, message }
    }
}

/// Keeps the documents of `remote` and the status of its APIService current, until the future is dropped.
pub(super) async fn monitor(registry: &Registry, client: &WebhookClient, remote: &Remote) {
    let mut passed_at: Option<Instant> = None;
    loop {
        let condition = match remote.service.resolve(registry).await {
            Err(error) => unresolved(remote, error),
            Ok(_) if passed_at.is_some_and(|at| at.elapsed() < PROBE_INTERVAL) => Condition::passed(),
            Ok(_) => match probe(client, remote).await {
                Ok(documents) => {
                    *remote.documents.lock() = Some(Arc::new(documents));
                    passed_at = Some(Instant::now());
                    Condition::passed()
                }
                Err(reason) => Condition::failed(
                    "FailedDiscoveryCheck",
                    format!(
                        "failing or missing response from {}: {reason}",
                        remote.config(&remote.path()).url()
                    ),
                ),
            },
        };
        if !condition.is_available {
            if remote.documents.lock().take().is_some() || remote.outages.lock().is_empty() {
                *remote.outages.lock().entry(condition.reason).or_default() += 1;
            }
            passed_at = None;
        }
        if is_leader(registry)
            && let Err(error) = report_remote(registry, remote, &condition).await
        {
            tracing::debug!(%error, version = %remote.version, "failed to update APIService status");
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

fn unresolved(remote: &Remote, error: Unresolved) -> Condition {
    let service = format!("service/{} in {:?}", remote.service.name, remote.service.namespace);
    match error {
        Unresolved::Service(_) => Condition::failed("ServiceNotFound", format!("{service} is not present")),
        Unresolved::Port(port, _) => {
            Condition::failed("ServicePortError", format!("{service} is not listening on port {port}"))
        }
        Unresolved::Slices(_) => {
            Condition::failed("EndpointsNotFound", format!("cannot find endpointslices for {service}"))
        }
        Unresolved::Endpoints { port_name, .. } => Condition::failed(
            "MissingEndpoints",
            format!("endpointslices for {service} have no addresses with port name {port_name:?}"),
        ),
        Unresolved::Read(error) => {
            Condition::failed("ServiceAccessError", format!("{service} cannot be checked due to: {error}"))
        }
    }
}

async fn probe(client: &WebhookClient, remote: &Remote) -> Result<Documents, ProbeError> {
    let mut resources = fetch(client, remote, &remote.path()).await;
    for _ in 1..PROBE_ATTEMPTS {
        if resources.is_err() {
            resources = fetch(client, remote, &remote.path()).await;
        }
    }
    let resources = resources?;
    // OpenAPI is optional.
    let index = fetch(client, remote, "/openapi/v3").await.unwrap_or_default();
    let v2 = fetch_bytes(client, remote, "/openapi/v2").await.ok();
    Ok(Documents::new(&remote.version, &resources, &index, v2))
}

async fn fetch(client: &WebhookClient, remote: &Remote, path: &str) -> Result<Value, ProbeError> {
    let body = fetch_bytes(client, remote, path).await?;
    let parsed = tokio::task::spawn_blocking(move || decode::from_slice(&body).map(|(value, _)| value)).await;
    Ok(parsed??)
}

async fn fetch_bytes(client: &WebhookClient, remote: &Remote, path: &str) -> Result<Bytes, ProbeError> {
    let mut headers = HeaderMap::new();
    let user = UserInfo::new("system:kube-aggregator", [auth::MASTERS]);
    set_identity(&mut headers, &user)?;
    let response = client.get(&remote.config(path), headers, PROBE_TIMEOUT).await?;
    if !response.status().is_success() {
        return Err(ProbeError::Status { url: remote.config(path).url(), code: response.status().as_u16() });
    }
    Ok(response.into_body())
}

async fn report_remote(registry: &Registry, remote: &Remote, condition: &Condition) -> Result<(), ApiError> {
    let name = format!("{}.{}", remote.version.version, remote.version.group);
    match Writer::new(registry, API_SERVICES)?.get("", &name).await? {
        Some(service) if service["spec"] == remote.spec => report(registry, &service, condition).await,
        _ => Ok(()),
    }
}

/// Sets the `Available` condition of `service` and leaves its other conditions alone.
pub(super) async fn report(
    registry: &Registry,
    service: &Value,
    condition: &Condition,
) -> Result<(), ApiError> {
    let now = time::format_time(registry.now().as_second());
    let status = if condition.is_available { "True" } else { "False" };
    let set = |service: &mut Value| {
        let mut conditions = service["status"]["conditions"].as_array().cloned().unwrap_or_default();
        let index = conditions.iter().position(|known| known["type"] == "Available");
        let unchanged = index.map(|index| &conditions[index]).filter(|known| known["status"] == status);
        let since = unchanged.and_then(|known| known["lastTransitionTime"].as_str()).unwrap_or(&now);
        let new = json!({
            "type": "Available", "status": status, "lastTransitionTime": since,
            "reason": condition.reason, "message": condition.message,
        });
        match index {
            Some(index) => conditions[index] = new,
            None => conditions.push(new),
        }
        service["status"]["conditions"] = Value::Array(conditions);
    };
    Writer::new(registry, API_SERVICES)?.update(service, UpdatePart::Status, set).await
}
