//! The `proxy` subresource of Pods, Services and Nodes. The upstream counterparts are the `ProxyREST` types
//! under `pkg/registry/core`.

mod links;

use std::net::SocketAddr;
use std::time::Duration;

use apimachinery::json::items;
use apimachinery::{ApiError, object};
use axum::body::Body;
use http::header::{LOCATION, UPGRADE};
use http::{Method, Request, Response, StatusCode};
use serde_json::{Value, json};
use transport::tls::{ClientTls, Trust};
use transport::{BoxError, Connector, Stream};

use crate::egress::{Destination, Egress, is_routable};
use crate::handlers::admit;
use crate::handlers::scope::ResourceRequest;
use crate::node_proxy::{self, raw_query};
use crate::request::info::RequestInfo;
use crate::response::HandlerResult;

const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of a Service's endpoints that one request tries. Each costs a read of its pod.
const ENDPOINTS_TRIED_MAX: usize = 16;

/// The target in a proxy path: `name`, `name:port` or `scheme:name:port`.
#[derive(Debug, PartialEq, Eq)]
struct ProxyTarget<'a> {
    name: &'a str,
    /// Port number or Service port name. Empty selects the default port.
    port: &'a str,
    tls: bool,
}

impl ProxyTarget<'_> {
    fn parse(text: &str) -> Option<ProxyTarget<'_>> {
        let parts: Vec<&str> = text.split(':').collect();
        let (scheme, name, port) = match parts[..] {
            [name] => ("", name, ""),
            [name, port] => ("", name, port),
            [scheme, name, port] => (scheme, name, port),
            _ => return None,
        };
        let known = matches!(scheme, "" | "http" | "https") && !name.is_empty();
        known.then_some(ProxyTarget { name, port, tls: scheme == "https" })
    }
}

/// Serves `pods/proxy`.
pub(super) async fn pod(resource: &ResourceRequest<'_>, request: Request<Body>) -> HandlerResult {
    serve(resource, request, |request| to_pod(resource, request)).await
}

/// Serves `services/proxy`.
pub(super) async fn service(resource: &ResourceRequest<'_>, request: Request<Body>) -> HandlerResult {
    serve(resource, request, |request| to_service(resource, request)).await
}

/// Serves `nodes/proxy`.
pub(super) async fn node(resource: &ResourceRequest<'_>, request: Request<Body>) -> HandlerResult {
    serve(resource, request, |request| to_node(resource, request)).await
}

/// Proxies a request with `send` and rewrites the links in the response.
async fn serve<F: Future<Output = HandlerResult>>(
    resource: &ResourceRequest<'_>,
    request: Request<Body>,
    send: impl FnOnce(Request<Body>) -> F,
) -> HandlerResult {
    let info = &resource.call.info;
    let has_path = !info.rest.is_empty() || info.path.ends_with('/');
    let options = if has_path { json!({"path": format!("/{}", info.rest)}) } else { json!({}) };
    admit::connect(resource, options).await?;
    if let Some(location) = trailing_slash_redirect(info, &request) {
        let redirect = Response::builder().status(StatusCode::MOVED_PERMANENTLY).header(LOCATION, location);
        return redirect.body(Body::empty()).map_err(ApiError::internal);
    }
    let response = send(request).await?;
    let prefix = info.path.strip_suffix(info.rest.as_str()).unwrap_or(&info.path).trim_end_matches('/');
    Ok(links::prefix_links(prefix.to_owned(), response))
}

/// Returns the redirect target for a GET of the proxy root without a trailing slash. Without the slash,
/// relative links in the page would resolve outside the proxy path.
fn trailing_slash_redirect(info: &RequestInfo, request: &Request<Body>) -> Option<String> {
    let reads = matches!(*request.method(), Method::GET | Method::HEAD);
    let is_root = info.rest.is_empty() && !info.path.ends_with('/');
    let needs_redirect = reads && is_root && !request.headers().contains_key(UPGRADE);
    needs_redirect.then(|| format!("{}/{}", info.path, raw_query(request)))
}

async fn to_pod(resource: &ResourceRequest<'_>, request: Request<Body>) -> HandlerResult {
    let destination = ProxyTarget::parse(resource.name())
        .ok_or_else(|| ApiError::bad_request(format!("invalid pod request {:?}", resource.name())))?;
    let pod = resource.read(resource.kind, destination.name).await?;
    let port = match destination.port {
        "" => first_port(&pod).unwrap_or(80),
        port => port.parse().map_err(|_| ApiError::bad_request(format!("invalid port {port:?}")))?,
    };
    let ip = pod["status"]["podIP"].as_str().unwrap_or_default();
    if ip.is_empty() {
        return Err(ApiError::bad_request(format!("pod {} does not have an address", destination.name)));
    }
    if has_finished(&pod) {
        let message = format!("pod {} has finished, and no longer has its address", destination.name);
        return Err(ApiError::bad_request(message));
    }
    forward(resource, ip, port, Some(&pod), destination.tls, request).await
}

/// A finished pod keeps `status.podIP`, although its node gives that address to other pods.
fn has_finished(pod: &Value) -> bool {
    matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"))
}

/// Returns the first port of the first container that declares one.
fn first_port(pod: &Value) -> Option<u16> {
    let mut containers = pod["spec"]["containers"].as_array()?.iter();
    let port = containers.find_map(|container| container["ports"][0]["containerPort"].as_u64())?;
    u16::try_from(port).ok()
}

async fn to_node(resource: &ResourceRequest<'_>, request: Request<Body>) -> HandlerResult {
    let destination = ProxyTarget::parse(resource.name())
        .ok_or_else(|| ApiError::bad_request(format!("invalid node request {:?}", resource.name())))?;
    let address = node_proxy::kubelet_address(&resource.read(resource.kind, destination.name).await?)?;
    // Present the API server's client certificate only to the kubelet port. Another port could be an API
    // server on that node, where the certificate would give the caller administrator access.
    if !matches!(destination.port, "" | "0") && destination.port != address.port.to_string() {
        let invalid = |_| ApiError::bad_request(format!("invalid port {:?}", destination.port));
        let port: u16 = destination.port.parse().map_err(invalid)?;
        return forward(resource, &address.host, port, None, destination.tls, request).await;
    }
    let target = format!("/{}{}", resource.call.info.rest, raw_query(&request));
    let _permit = resource.server.dial_permit(&resource.call.user, &address.node).await?;
    node_proxy::forward(resource.server.node_dialer()?, &resource.server.tasks, &address, &target, request)
        .await
}

async fn to_service(resource: &ResourceRequest<'_>, request: Request<Body>) -> HandlerResult {
    let destination = ProxyTarget::parse(resource.name())
        .ok_or_else(|| ApiError::bad_request(format!("invalid service request {:?}", resource.name())))?;
    let registry = &resource.server.registry;
    let service = resource.read(resource.kind, destination.name).await?;
    let port_name = port_name(&service, destination.port)?;
    let endpoints = resource.read(resource.stored_kind("", "endpoints")?, destination.name).await?;
    let found = addresses(&endpoints, port_name);
    let pick = usize::try_from(registry.random() % found.len().max(1) as u64).unwrap_or_default();
    let pods = resource.stored_kind("", "pods")?;
    // As upstream, an endpoint counts only if a pod of this namespace has its address.
    for (ip, port, name) in found.iter().cycle().skip(pick).take(found.len().min(ENDPOINTS_TRIED_MAX)) {
        let pod = match resource.read(pods, name).await {
            Err(error) if error.code == 404 => continue,
            pod => pod?,
        };
        if pod["status"]["podIP"] == *ip && !has_finished(&pod) {
            return forward(resource, ip, *port, Some(&pod), destination.tls, request).await;
        }
    }
    Err(ApiError::service_unavailable(format!("no endpoints available for service {:?}", resource.name())))
}

/// Resolves a Service port, given by name or number, to the name used in the Service's Endpoints.
fn port_name<'a>(service: &'a Value, destination: &'a str) -> Result<&'a str, ApiError> {
    let Ok(number) = destination.parse::<u64>() else { return Ok(destination) };
    let mut ports = service["spec"]["ports"].as_array().into_iter().flatten();
    match ports.find(|port| port["port"].as_u64() == Some(number)) {
        Some(port) => Ok(port["name"].as_str().unwrap_or_default()),
        None => {
            let reason = format!("no service port {number} found for service {:?}", object::name(service));
            Err(ApiError::service_unavailable(reason))
        }
    }
}

/// Returns the ready addresses in `endpoints` that expose the named port, and the names of their pods.
fn addresses<'a>(endpoints: &'a Value, port_name: &str) -> Vec<(&'a str, u16, &'a str)> {
    let mut found = Vec::new();
    for subset in items(&endpoints["subsets"]) {
        let named = items(&subset["ports"])
            .iter()
            .find(|port| port["name"].as_str().unwrap_or_default() == port_name);
        let number = named.and_then(|port| port["port"].as_u64()).and_then(|port| u16::try_from(port).ok());
        let ready = items(&subset["addresses"]).iter();
        found.extend(ready.filter_map(|address| {
            Some((address["ip"].as_str()?, number?, address["targetRef"]["name"].as_str()?))
        }));
    }
    found
}

/// Proxies a request to `ip:port`, which is an address of `pod` if that is set, without presenting any credentials.
async fn forward(
    resource: &ResourceRequest<'_>,
    ip: &str,
    port: u16,
    pod: Option<&Value>,
    tls: bool,
    request: Request<Body>,
) -> HandlerResult {
    // The address comes from a user-writable status. Block loopback and link-local targets to prevent SSRF.
    let Some(allowed) = ip.parse().ok().filter(|ip| is_routable(*ip)) else {
        return Err(ApiError::bad_request("address not allowed"));
    };
    let node = pod.and_then(|pod| pod["spec"]["nodeName"].as_str());
    let destination = Destination {
        address: SocketAddr::new(allowed, port).to_string(),
        node: node.map(str::to_owned),
        pod: pod.map(|pod| (object::namespace(pod).to_owned(), object::name(pod).to_owned())),
    };
    let permit = resource.server.dial_permit(&resource.call.user, node.unwrap_or(ip)).await?;
    let dial = dial(&resource.server.egress, destination, tls);
    let dialed = tokio::time::timeout(DIAL_TIMEOUT, Box::pin(dial)).await;
    drop(permit);
    let unreachable = |reason: &dyn std::fmt::Display| {
        ApiError::service_unavailable(format!("error trying to reach service: {ip}:{port}: {reason}"))
    };
    let stream = match dialed {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return Err(unreachable(&error)),
        Err(_) => return Err(unreachable(&"timed out")),
    };
    let target = format!("/{}{}", resource.call.info.rest, raw_query(&request));
    node_proxy::forward_over(stream, &resource.server.tasks, &format!("{ip}:{port}"), &target, request).await
}

async fn dial(egress: &Egress, destination: Destination, tls: bool) -> Result<Stream, BoxError> {
    if !tls {
        return Ok(egress.dial(&destination).await?);
    }
    // As upstream, the proxy has no CA with which to verify Pod certificates.
    let tls = ClientTls { trust: Trust::Insecure, identity: None }.http1_config()?;
    let url = format!("https://{}", destination.to_authority()).parse()?;
    Ok(Connector::new(egress.route()).with_tls(tls).connect(&url).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_may_include_scheme_and_port() {
        let destination = |name, port, tls| Some(ProxyTarget { name, port, tls });
        assert_eq!(ProxyTarget::parse("web"), destination("web", "", false));
        assert_eq!(ProxyTarget::parse("web:http"), destination("web", "http", false));
        assert_eq!(ProxyTarget::parse("https:web:443"), destination("web", "443", true));
        assert_eq!(ProxyTarget::parse("https:web:"), destination("web", "", true));
        assert_eq!(ProxyTarget::parse("ftp:web:21"), None);
        assert_eq!(ProxyTarget::parse("a:b:c:d"), None);
    }

    #[test]
    fn default_pod_port_is_the_first_declared() {
        let pod = json!({"spec": {"containers": [{"name": "a"}, {"ports": [{"containerPort": 8080}]}]}});
        assert_eq!(first_port(&pod), Some(8080));
        assert_eq!(first_port(&json!({"spec": {"containers": [{"name": "a"}]}})), None);
    }

    #[test]
    fn service_port_resolves_to_ready_endpoints() {
        let service = json!({"metadata": {"name": "web"}, "spec": {"ports": [{"name": "http", "port": 80}]}});
        assert_eq!(port_name(&service, "80"), Ok("http"));
        assert_eq!(port_name(&service, "http"), Ok("http"));
        assert_eq!(port_name(&service, "81").map_err(|error| error.code), Err(503));
        let endpoints = json!({"subsets": [
            {"addresses": [{"ip": "a"}, {"ip": "b", "targetRef": {"name": "p"}}], "ports": [{"name": "http", "port": 8080}]},
            {"notReadyAddresses": [{"ip": "c"}], "ports": [{"name": "http", "port": 8080}]},
            {"addresses": [{"ip": "d"}], "ports": [{"name": "other", "port": 1}]},
        ]});
        assert_eq!(addresses(&endpoints, "http"), [("b", 8080, "p")]);
        assert!(addresses(&endpoints, "").is_empty());
        let reachable = |ip: &str| ip.parse().is_ok_and(is_routable);
        assert!(reachable("10.244.0.5") && reachable("fd00::1"));
        assert!(!["127.0.0.1", "169.254.169.254", "0.0.0.0", "::1", "fe80::1"].into_iter().any(reachable));
        assert!(!["::ffff:127.0.0.1", "::ffff:169.254.169.254"].into_iter().any(reachable));
    }
}
