//! Kubelet client and upgrade-aware reverse proxy. After a protocol upgrade, bytes are tunneled unchanged in
//! both directions. The upstream counterparts are `pkg/kubelet/client` and `UpgradeAwareHandler`.

use std::io;
use std::time::Duration;

use apimachinery::{ApiError, object};
use async_trait::async_trait;
use axum::body::Body;
use bytes::Bytes;
use http::header::{AUTHORIZATION, CONNECTION, HOST, HeaderName, HeaderValue, UPGRADE};
use http::{HeaderMap, Request, Response, StatusCode, Uri};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use serde_json::Value;
use transport::Stream;
use transport::client::send_over;

use crate::audit::UpgradeScope;
use crate::response::HandlerResult;
use crate::tasks::Tasks;

/// Kubelet port used if the Node's status does not report one.
const KUBELET_PORT: u16 = 10250;
/// Timeouts for connecting to a node and for receiving response headers. The body has no timeout, because
/// `logs -f` and `exec` run until the client disconnects. A TLS handshake between two loaded hosts can take seconds.
const DIAL_TIMEOUT: Duration = Duration::from_secs(30);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of connections that one tenant may be opening to one kubelet. A kubelet cannot tell the tenants behind a
/// master apart during the TLS handshake, so a larger burst would displace the connections of others.
pub(crate) const DIALS_MAX: usize = 16;

/// The address of a kubelet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeAddress {
    /// Node name, which the kubelet's certificate must match.
    pub node: String,
    /// IP address or host name of the node.
    pub host: String,
    /// Kubelet port.
    pub port: u16,
}

/// Opens connections to kubelets, authenticating with the API server's client certificate.
#[async_trait]
pub trait NodeDialer: Send + Sync + 'static {
    /// Opens a new TLS connection, and verifies the kubelet's certificate.
    async fn dial(&self, address: &NodeAddress) -> io::Result<Stream>;
}

/// Hop-by-hop and credential headers, which are not forwarded.
const STRIPPED_HEADERS: [HeaderName; 6] = [
    AUTHORIZATION,
    HOST,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-authorization"),
    HeaderName::from_static("te"),
    HeaderName::from_static("transfer-encoding"),
];

/// Returns the kubelet address reported in a Node's status.
pub(crate) fn kubelet_address(node: &Value) -> Result<NodeAddress, ApiError> {
    let name = object::name(node);
    let addresses = node["status"]["addresses"].as_array().cloned().unwrap_or_default();
    let host = ["InternalIP", "ExternalIP", "Hostname"]
        .iter()
        .find_map(|wanted| addresses.iter().find(|address| address["type"] == *wanted))
        .and_then(|address| address["address"].as_str())
        .ok_or_else(|| ApiError::internal(format_args!("node {name} has no address")))?
        .to_owned();
    let port = node["status"]["daemonEndpoints"]["kubeletEndpoint"]["Port"].as_u64();
    let port =
        port.and_then(|port| u16::try_from(port).ok()).filter(|port| *port != 0).unwrap_or(KUBELET_PORT);
    Ok(NodeAddress { node: name.to_owned(), host, port })
}

/// Returns the query of a request with its leading `?`, or the empty string if there is none.
pub(crate) fn raw_query(request: &Request<Body>) -> String {
    request.uri().query().map(|query| format!("?{query}")).unwrap_or_default()
}

/// Proxies a request to `target` (path and query) on a kubelet.
pub(crate) async fn forward(
    dialer: &dyn NodeDialer,
    tasks: &Tasks,
    address: &NodeAddress,
    target: &str,
    request: Request<Body>,
) -> HandlerResult {
    let dialed = tokio::time::timeout(DIAL_TIMEOUT, dialer.dial(address)).await;
    let stream = match dialed {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return Err(dial_error(address, &error)),
        Err(_) => return Err(dial_error(address, &"timed out")),
    };
    forward_over(stream, tasks, &format!("{}:{}", address.host, address.port), target, request).await
}

/// Sends a GET for `target` to a kubelet and reads at most `bytes_max` bytes. The caller must apply a
/// timeout.
pub(crate) async fn get(
    dialer: &dyn NodeDialer,
    address: &NodeAddress,
    target: &str,
    bytes_max: usize,
) -> Result<Bytes, ApiError> {
    let stream = dialer.dial(address).await.map_err(|error| dial_error(address, &error))?;
    let failed = |error: &dyn std::fmt::Display| {
        ApiError::internal(format_args!("request to node {} failed: {error}", address.node))
    };
    let request = Request::get(target)
        .header(HOST, format!("{}:{}", address.host, address.port))
        .header(CONNECTION, "close")
        .body(transport::Body::default())
        .map_err(|error| failed(&error))?;
    let response = send_over(stream, request).await.map_err(|error| failed(&error))?;
    if response.status() != StatusCode::OK {
        return Err(failed(&format_args!("unexpected status {}", response.status())));
    }
    response.into_body().read(bytes_max).await.map_err(|error| failed(&error))
}

fn dial_error(address: &NodeAddress, error: &dyn std::fmt::Display) -> ApiError {
    ApiError::internal(format_args!(
        "error dialing backend: node {} at {}:{}: {error}",
        address.node, address.host, address.port
    ))
}

/// Proxies a request over a dedicated connection, tunneling it if the backend upgrades the protocol.
pub(crate) async fn forward_over(
    stream: Stream,
    tasks: &Tasks,
    host: &str,
    target: &str,
    mut request: Request<Body>,
) -> HandlerResult {
    let failed =
        |error: &dyn std::fmt::Display| ApiError::internal(format_args!("error proxying to {host}: {error}"));
    let client_upgrade = request.extensions_mut().remove::<OnUpgrade>();
    let uri: Uri = target.parse().map_err(|error: http::uri::InvalidUri| failed(&error))?;
    let mut outgoing = Request::new(transport::Body::new(std::mem::take(request.body_mut())));
    *outgoing.method_mut() = request.method().clone();
    *outgoing.uri_mut() = uri;
    *outgoing.headers_mut() = forwarded_headers(request.headers());
    if let Ok(host) = HeaderValue::from_str(host) {
        outgoing.headers_mut().insert(HOST, host);
    }
    let result = tokio::time::timeout(RESPONSE_TIMEOUT, send_over(stream, outgoing)).await;
    let mut response = match result {
        Ok(Ok(response)) => response,
        Ok(Err(error)) => return Err(failed(&error)),
        Err(_) => return Err(failed(&"timed out")),
    };
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        let (mut parts, body) = response.into_parts();
        parts.headers.remove(CONNECTION);
        parts.headers.remove("transfer-encoding");
        return Ok(Response::from_parts(parts, Body::new(body)));
    }
    let Some(client_upgrade) = client_upgrade else {
        return Err(ApiError::bad_request(
            "the backend switched protocols, but the client connection cannot be upgraded",
        ));
    };
    let node_upgrade = hyper::upgrade::on(&mut response);
    let scope = UpgradeScope::default();
    response.extensions_mut().insert(scope.clone());
    let stop = tasks.stop.clone();
    tasks.spawn(async move {
        let _scope = scope;
        tokio::select! {
            () = stop.cancelled() => {}
            () = tunnel(client_upgrade, node_upgrade) => {}
        }
    });
    let (parts, _) = response.into_parts();
    Ok(Response::from_parts(parts, Body::empty()))
}

/// Copies bytes in both directions until both sides close.
async fn tunnel(client: OnUpgrade, node: OnUpgrade) {
    let (client, node) = match tokio::try_join!(client, node) {
        Ok(both) => both,
        Err(error) => {
            tracing::debug!(%error, "connection upgrade failed");
            return;
        }
    };
    let copied = tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(node)).await;
    if let Err(error) = copied {
        tracing::debug!(%error, "tunnel closed with an error");
    }
}

fn forwarded_headers(headers: &HeaderMap) -> HeaderMap {
    let upgrades = headers.contains_key(UPGRADE);
    let mut forwarded = HeaderMap::new();
    for (name, value) in headers {
        let skip = STRIPPED_HEADERS.contains(name)
            || name.as_str().starts_with("impersonate-")
            || name.as_str() == "xebec-fence"
            || (*name == CONNECTION && !upgrades);
        if !skip {
            forwarded.append(name.clone(), value.clone());
        }
    }
    if !upgrades {
        // The connection is not reused, so the backend need not keep it until the client has read the response.
        forwarded.insert(CONNECTION, HeaderValue::from_static("close"));
    }
    forwarded
}
