//! TCP connections from the API server to pods. The upstream counterpart is the `cluster` egress of
//! `k8s.io/apiserver/pkg/server/egressselector`, with the kubelet in place of a Konnectivity agent.
//!
//! A master's host needs no route to pod IPs: it sends an HTTP `CONNECT` to the kubelet of the pod's node, over the
//! mutually authenticated connection that logs and exec use. It dials the address itself if there is no node, or if
//! the kubelet is unreachable.
//!
//! No NetworkPolicy filters a tunnel, and the address in a pod's status may have passed to another pod. A request on
//! behalf of a tenant therefore names the pod in the header `Xebec-Pod`, and the kubelet checks it with the runtime.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::header::HOST;
use http::{Request, StatusCode, Uri};
use http_body_util::{BodyExt, Limited};
use hyper_util::rt::TokioIo;
use registry::{ReadAt, Registry};
use transport::client::send_over;
use transport::{Body, BoxError, Route, Stream};

use crate::node_proxy::{NodeDialer, kubelet_address};

/// Time after which a direct connection is tried alongside a tunnel that is still opening.
const FALLBACK_DELAY: Duration = Duration::from_secs(1);
const POD_HEADER: &str = "xebec-pod";
const ERROR_BYTES_MAX: usize = 1024;

/// The target of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Destination {
    /// `host:port`
    pub(crate) address: String,
    /// The node of the pod that has the address, if any.
    pub(crate) node: Option<String>,
    /// The namespace and name of the pod on `node` that must have the address, if the requester may reach no other.
    pub(crate) pod: Option<(String, String)>,
}

impl Destination {
    /// Returns a URI authority with the node and pod as its user, by which a connection pool tells destinations apart.
    pub(crate) fn to_authority(&self) -> String {
        match self {
            Destination { address, node: None, .. } => address.clone(),
            Destination { address, node: Some(node), pod: None } => format!("{node}@{address}"),
            Destination { address, node: Some(node), pod: Some((namespace, name)) } => {
                format!("{node},{namespace},{name}@{address}")
            }
        }
    }

    pub(crate) fn from_authority(authority: &str) -> Destination {
        let (user, address) = authority.split_once('@').unzip();
        let mut parts = user.into_iter().flat_map(|user| user.split(',')).map(str::to_owned);
        let (node, pod) = (parts.next(), parts.next().zip(parts.next()));
        Destination { address: address.unwrap_or(authority).to_owned(), node, pod }
    }
}

/// Opens connections. The default has no kubelet client and dials only directly.
#[derive(Clone, Default)]
pub(crate) struct Egress {
    kubelets: Option<(Arc<Registry>, Arc<dyn NodeDialer>)>,
}

type Dialed = io::Result<Stream>;

impl Egress {
    pub(crate) fn new(registry: Arc<Registry>, nodes: Option<Arc<dyn NodeDialer>>) -> Egress {
        Egress { kubelets: nodes.map(|nodes| (registry, nodes)) }
    }

    /// Returns the route for URLs whose authority is that of a [`Destination`].
    pub(crate) fn route(&self) -> Route {
        let egress = self.clone();
        Route::Tunnel(Arc::new(move |url: &Uri| {
            let destination =
                Destination::from_authority(url.authority().map_or("", |authority| authority.as_str()));
            let egress = egress.clone();
            Box::pin(async move { egress.dial(&destination).await })
        }))
    }

    /// Connects to `destination`. The caller applies the timeout.
    pub(crate) async fn dial(&self, Destination { address, node, pod }: &Destination) -> Dialed {
        let (Some((registry, dialer)), Some(node)) = (&self.kubelets, node) else {
            return dial_directly(address).await;
        };
        let mut tunnel = Box::pin(open_tunnel(registry, dialer.as_ref(), node, address, pod.as_ref()));
        let mut direct = Box::pin(dial_directly(address));
        let tunneled = match tokio::time::timeout(FALLBACK_DELAY, &mut tunnel).await {
            Ok(tunneled) => tunneled,
            Err(_) => tokio::select! {
                tunneled = &mut tunnel => tunneled,
                dialed = &mut direct => return match dialed {
                    Err(error) => tunnel.await.unwrap_or_else(|no_tunnel| Err(both(&error, node, &no_tunnel))),
                    connected => connected,
                },
            },
        };
        match tunneled {
            Ok(dialed) => dialed,
            Err(no_tunnel) => direct.await.map_err(|error| both(&error, node, &no_tunnel)),
        }
    }
}

fn both(direct: &io::Error, node: &str, tunnel: &BoxError) -> io::Error {
    io::Error::new(
        direct.kind(),
        format!("{direct} (no tunnel through the kubelet of node {node}: {tunnel})"),
    )
}

async fn dial_directly(address: &str) -> Dialed {
    transport::connector::dial(address).await.map_err(io::Error::other)
}

/// Returns the outcome of the kubelet's attempt to connect, which is final, or the reason why it made none.
async fn open_tunnel(
    registry: &Registry,
    dialer: &dyn NodeDialer,
    node: &str,
    address: &str,
    pod: Option<&(String, String)>,
) -> Result<Dialed, BoxError> {
    let catalog = registry.catalog().snapshot();
    let nodes = catalog.stored_kind("", "nodes").ok_or("nodes are not served")?;
    let stored = registry.get(nodes, "", node, ReadAt::Any).await?;
    let kubelet = kubelet_address(&registry::decode(nodes, &stored).await?)?;
    let mut request = Request::connect(address).header(HOST, address);
    if let Some((namespace, name)) = pod {
        request = request.header(POD_HEADER, format!("{namespace}/{name}"));
    }
    let request = request.body(Body::default())?;
    let response = send_over(dialer.dial(&kubelet).await?, request).await?;
    match response.status() {
        StatusCode::OK => Ok(Ok(Box::new(TokioIo::new(hyper::upgrade::on(response).await?)))),
        StatusCode::BAD_GATEWAY => {
            let reason = Limited::new(response.into_body(), ERROR_BYTES_MAX).collect().await?.to_bytes();
            Ok(Err(io::Error::other(String::from_utf8_lossy(&reason).into_owned())))
        }
        status => Err(format!("unexpected status {status}").into()),
    }
}

/// Returns whether `ip` is a routable unicast address. Addresses that tenants can write must be, to prevent SSRF.
pub(crate) fn is_routable(ip: IpAddr) -> bool {
    // Unwrap IPv4-mapped IPv6 addresses.
    let ip = ip.to_canonical();
    let link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !(link_local || ip.is_loopback() || ip.is_multicast() || ip.is_unspecified())
}
