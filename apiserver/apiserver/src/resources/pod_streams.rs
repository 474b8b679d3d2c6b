//! The `log`, `exec`, `attach` and `portforward` subresources of Pods, which are proxied to the kubelet. The
//! upstream counterpart is `pkg/registry/core/pod/rest`.

use apimachinery::{ApiError, FieldError, FieldErrors, GroupKind, Path, StatusReason, object};
use axum::body::Body;

use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use crate::handlers::admit;
use crate::handlers::scope::ResourceRequest;
use crate::node_proxy::{self, raw_query};
use crate::request::query::Query;
use crate::response::{self, HandlerResult};

/// Maximum number of bytes read from a kubelet's error response.
const REASON_BYTES_MAX: usize = 50_000;
/// Characters escaped in query values: all except the unreserved characters of RFC 3986.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Serves `log`, `exec`, `attach` and `portforward`.
pub(super) async fn connect(resource: &ResourceRequest<'_>, request: Request<Body>) -> HandlerResult {
    let subresource = resource.call.info.subresource.as_str();
    let query = &resource.call.query;
    if subresource == "log" {
        check_log_options(query, resource.name())?;
    } else {
        admit::connect(resource, connect_options(subresource, query)).await?;
    }
    let pod = resource.read(resource.kind, resource.name()).await?;
    let (namespace, name) = (resource.namespace(), resource.name());
    let container = match subresource {
        "portforward" => String::new(),
        _ => container_of(&pod, query.get("container").unwrap_or_default())?,
    };
    let node = pod["spec"]["nodeName"].as_str().unwrap_or_default();
    if node.is_empty() {
        if subresource == "log" {
            return Ok(response::text(StatusCode::NO_CONTENT, "").map(|_| Body::empty()));
        }
        return Err(ApiError::bad_request(format!("pod {name} does not have a host assigned")));
    }
    let target = match subresource {
        "log" => format!("/containerLogs/{namespace}/{name}/{container}{}", log_query(query)),
        "portforward" => format!("/portForward/{namespace}/{name}{}", raw_query(&request)),
        stream => format!("/{stream}/{namespace}/{name}/{container}{}", stream_query(query)),
    };
    let address =
        node_proxy::kubelet_address(&resource.read(resource.stored_kind("", "nodes")?, node).await?)?;
    let _permit = resource.server.dial_permit(&resource.call.user, node).await?;
    let response = node_proxy::forward(
        resource.server.node_dialer()?,
        &resource.server.tasks,
        &address,
        &target,
        request,
    )
    .await?;
    if subresource == "log" && response.status().as_u16() >= 400 {
        return Err(kubelet_error(response).await);
    }
    Ok(response)
}

fn check_log_options(query: &Query, pod: &str) -> Result<(), ApiError> {
    let mut errors = FieldErrors::new();
    for (name, min, detail) in [
        ("tailLines", 0, "must be greater than or equal to 0"),
        ("limitBytes", 1, "must be greater than 0"),
        ("sinceSeconds", 1, "must be greater than 0"),
    ] {
        let value = query.get(name).and_then(|text| text.parse::<i64>().ok()).filter(|value| *value < min);
        errors.extend(value.map(|value| FieldError::invalid(&Path::new(name), value, detail)));
    }
    errors.aggregate(&GroupKind::new("", "PodLogOptions"), pod)
}

/// Returns the fields of the PodExecOptions, PodAttachOptions or PodPortForwardOptions in a query.
fn connect_options(subresource: &str, query: &Query) -> Value {
    let mut options = json!({});
    if subresource == "portforward" {
        let ports = query.all("ports").flat_map(|ports| ports.split(','));
        let ports: Vec<u16> = ports.filter_map(|port| port.parse().ok()).collect();
        return if ports.is_empty() { options } else { json!({"ports": ports}) };
    }
    for flag in ["stdin", "stdout", "stderr", "tty"].into_iter().filter(|flag| query.flag(flag)) {
        options[flag] = json!(true);
    }
    if let Some(container) = query.get("container").filter(|name| !name.is_empty()) {
        options["container"] = json!(container);
    }
    if subresource == "exec" {
        options["command"] = query.all("command").collect();
    }
    options
}

/// Converts a kubelet's error response into a `Status`, the only error format that clients display.
async fn kubelet_error(response: Response<Body>) -> ApiError {
    let status = response.status();
    let body = Limited::new(response.into_body(), REASON_BYTES_MAX).collect().await;
    let reason = body.map(|body| String::from_utf8_lossy(&body.to_bytes()).trim().to_owned());
    let reason = reason.unwrap_or_else(|error| error.to_string());
    match status {
        StatusCode::BAD_REQUEST => ApiError::bad_request(reason),
        StatusCode::NOT_FOUND => ApiError::new(404, StatusReason::NotFound, reason),
        StatusCode::TOO_MANY_REQUESTS => ApiError::too_many_requests(reason, 1),
        _ => ApiError::internal(reason),
    }
}

/// Returns the requested container, or the Pod's only regular container if none is named.
fn container_of(pod: &Value, wanted: &str) -> Result<String, ApiError> {
    let names = |field: &str| -> Vec<String> {
        let list = pod["spec"][field].as_array().into_iter().flatten();
        list.filter_map(|container| container["name"].as_str()).map(str::to_owned).collect()
    };
    let name = object::name(pod);
    let containers = names("containers");
    if let ([only], "") = (&containers[..], wanted) {
        return Ok(only.clone());
    }
    let all = [names("initContainers"), containers, names("ephemeralContainers")].concat();
    if wanted.is_empty() {
        return Err(ApiError::bad_request(format!(
            "a container name must be specified for pod {name}, choose one of: [{}]",
            all.join(" ")
        )));
    }
    if all.iter().any(|container| container == wanted) {
        return Ok(wanted.to_owned());
    }
    Err(ApiError::bad_request(format!("container {wanted} is not valid for pod {name}")))
}

/// Translates the query of `exec` or `attach` into the kubelet's parameter names.
fn stream_query(query: &Query) -> String {
    let mut pairs = Vec::new();
    for (api_name, kubelet_name) in
        [("stdin", "input"), ("stdout", "output"), ("stderr", "error"), ("tty", "tty")]
    {
        if query.flag(api_name) {
            pairs.push(format!("{kubelet_name}=1"));
        }
    }
    pairs.extend(query.all("command").map(|word| format!("command={}", utf8_percent_encode(word, RESERVED))));
    join(&pairs)
}

fn log_query(query: &Query) -> String {
    let mut pairs = Vec::new();
    for key in ["follow", "previous", "timestamps"] {
        if query.flag(key) {
            pairs.push(format!("{key}=true"));
        }
    }
    for key in ["sinceSeconds", "sinceTime", "tailLines", "limitBytes", "stream"] {
        if let Some(value) = query.get(key).filter(|value| !value.is_empty()) {
            pairs.push(format!("{key}={}", utf8_percent_encode(value, RESERVED)));
        }
    }
    join(&pairs)
}

fn join(pairs: &[String]) -> String {
    if pairs.is_empty() { String::new() } else { format!("?{}", pairs.join("&")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_parameters_are_translated_for_the_kubelet() {
        let query =
            Query::parse("stdin=true&stdout=true&tty=false&command=sh&command=-c&command=echo%20a%26b");
        assert_eq!(stream_query(&query), "?input=1&output=1&command=sh&command=-c&command=echo%20a%26b");
    }

    #[test]
    fn multi_container_pod_requires_a_container_name() {
        let pod = |containers: Value| {
            let mut spec = json!({"initContainers": [{"name": "i"}], "ephemeralContainers": [{"name": "e"}]});
            spec["containers"] = containers;
            json!({"metadata": {"name": "p"}, "spec": spec})
        };
        let two = pod(json!([{"name": "a"}, {"name": "b"}]));
        let error = container_of(&two, "").expect_err("several containers");
        let expected = "a container name must be specified for pod p, choose one of: [i a b e]";
        assert_eq!(error.message, expected);
        assert_eq!(container_of(&two, "i"), Ok("i".to_owned()));
        assert_eq!(container_of(&two, "x").map_err(|error| error.code), Err(400));
        assert_eq!(container_of(&pod(json!([{"name": "a"}])), ""), Ok("a".to_owned()));
    }
}
