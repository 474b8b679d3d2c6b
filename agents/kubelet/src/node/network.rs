//! Pod network setup on the node: IP forwarding, the CNI bridge configuration and routes to the pod CIDRs of
//! other nodes. Nodes on one link route directly and others through the overlay, like flannel's `vxlan` backend
//! with `DirectRouting`.

use std::collections::BTreeMap;
use std::error::Error;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use client::Informer;
use client::k8s_openapi::api::core::v1::Node;
use client::kube::ResourceExt;
use component_base::Task;
use network::cni::{self, BridgeNetwork};
use network::{Link, LinkError, Links, Namespace, Route, Subnet, overlay, sysctl};
use tokio::sync::Notify;

use crate::config::PodNetwork;
use crate::context::NodeContext;
use crate::cri::CriError;

/// The Node annotation with the subnet of its link. Two nodes must agree on whether they share a link, which
/// neither can tell from its own subnet alone.
pub(crate) const LINK_ANNOTATION: &str = "xebec.io/link-subnet";
/// Interval at which routes are reconciled even if no Node has changed.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
const RETRY: Duration = Duration::from_secs(1);
/// The CNI network name, which also names the directory of its IP allocations.
const NETWORK_NAME: &str = "xebec";
/// The MTU that is assumed if the node's IP is on the loopback interface.
const ETHERNET_MTU: u32 = 1500;

type Failure = Box<dyn Error + Send + Sync>;

/// Reconciles the pod network. Returns immediately if the network is managed externally.
pub(crate) async fn run(node: Arc<NodeContext>, nodes: Informer<Node>, task: Task) {
    let PodNetwork::Bridge { bridge, mtu } = node.config.pod_network.clone() else {
        // An earlier run may have had the built-in network.
        if let Err(error) = cni::remove(&node.config.cni_conf_dir()) {
            tracing::warn!(%error, "failed to remove the built-in CNI configuration");
        }
        task.finish();
        return;
    };
    let changed = Arc::new(Notify::new());
    let notify = changed.clone();
    nodes.on_change(move |change| {
        if change.old.as_deref().map(Peer::of) != change.new.as_deref().map(Peer::of) {
            notify.notify_one();
        }
    });
    let mut state = State { node, bridge, mtu, configured: None, tunnels: None };
    loop {
        let synced = task.report(state.sync(&nodes.list()).await);
        let pause = if synced.is_some() { RESYNC_INTERVAL } else { RETRY };
        // The timeout is the periodic resync.
        let _ = tokio::time::timeout(pause, changed.notified()).await;
    }
}

/// What the routes depend on in a Node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Peer {
    pod_cidr: Option<Subnet>,
    address: Option<Ipv4Addr>,
    link: Option<Subnet>,
}

impl Peer {
    fn of(node: &Node) -> Peer {
        let link = node.annotations().get(LINK_ANNOTATION).and_then(|text| text.parse().ok());
        Peer { pod_cidr: pod_cidr(node), address: internal_ip(node), link }
    }

    /// Returns whether `self` reaches `other` without a router. A node that has published no subnet
    /// is looked for in the `local` subnets.
    fn shares_link(&self, other: &Peer, local: &[Subnet]) -> bool {
        let has = |subnet: &Subnet, peer: &Peer| peer.address.is_some_and(|address| subnet.contains(address));
        match self.link.zip(other.link) {
            Some((own, theirs)) => has(&own, other) && has(&theirs, self),
            None => local.iter().any(|subnet| has(subnet, other)),
        }
    }
}

/// Node addresses by pod CIDR.
type NextHops = BTreeMap<Subnet, Ipv4Addr>;

struct State {
    node: Arc<NodeContext>,
    bridge: String,
    /// The configured MTU, or 0 to derive it.
    mtu: u32,
    configured: Option<BridgeNetwork>,
    /// The index of the overlay device, and the peers that this process has added to it.
    tunnels: Option<(u32, NextHops)>,
}

impl State {
    async fn sync(&mut self, nodes: &[Arc<Node>]) -> Result<(), Failure> {
        let node = self.node.clone();
        let config = &node.config;
        let (me, others): (Vec<_>, Vec<_>) = nodes.iter().partition(|one| one.name_any() == config.node_name);
        let Some(own_cidr) = config.pod_cidr.or_else(|| pod_cidr(me.first()?)) else { return Ok(()) };
        let me = Peer { pod_cidr: Some(own_cidr), address: Some(config.node_ip), link: config.link_subnet };
        let links = Links::open(None)?;
        let local: Vec<Subnet> = links.addresses().await?.into_iter().map(|address| address.subnet).collect();
        let (mut direct, mut tunneled) = (NextHops::new(), NextHops::new());
        for other in others.into_iter().map(|other| Peer::of(other)) {
            let hops = if me.shares_link(&other, &local) { &mut direct } else { &mut tunneled };
            hops.extend(other.pod_cidr.filter(|cidr| *cidr != own_cidr).zip(other.address));
        }

        let link = links.link_of(config.node_ip).await.ok().filter(|(link, _)| link.name != "lo");
        let overhead = if tunneled.is_empty() { 0 } else { overlay::OVERHEAD };
        let mtu = match self.mtu {
            0 => link.map_or(ETHERNET_MTU, |(link, _)| link.mtu).saturating_sub(overhead),
            configured => configured,
        };
        let network = BridgeNetwork {
            name: NETWORK_NAME.to_owned(),
            bridge: self.bridge.clone(),
            pod_cidr: own_cidr,
            data_dir: config.cni_data_dir(),
            mtu,
        };
        // The steps are independent, so the failure of one does not hold back the others.
        let mut configured = Ok(());
        if self.configured.as_ref() != Some(&network) {
            configured = configure(&node, &network).await;
            self.configured = configured.is_ok().then_some(network);
        }
        let existing = links.routes().await?;
        let mut routed = self.sync_tunnels(&links, own_cidr, mtu, &tunneled, &existing).await;
        for (destination, gateway) in direct.iter().filter(|(to, via)| !has_route(&existing, **to, **via)) {
            routed = routed.and(links.replace_route(*destination, Some(*gateway), None).await);
        }
        // `xebec up` creates routes too, but none to a network of a node's size.
        let is_stale = |route: &&Route| {
            let to = &route.destination;
            route.ours
                && to.prefix() == own_cidr.prefix()
                && !direct.contains_key(to)
                && !tunneled.contains_key(to)
        };
        for route in existing.iter().filter(is_stale) {
            routed = routed.and(links.delete_route(route.destination).await);
        }
        self.resize_pods(&links, own_cidr, mtu).await?;
        configured?;
        Ok(routed?)
    }

    async fn sync_tunnels(
        &mut self,
        links: &Links,
        own_cidr: Subnet,
        mtu: u32,
        wanted: &NextHops,
        existing: &[Route],
    ) -> Result<(), LinkError> {
        let known = self.tunnels.take();
        if wanted.is_empty() {
            return links.delete(overlay::DEVICE).await;
        }
        let index = overlay::ensure_device(links, self.node.config.node_ip, own_cidr, mtu).await?;
        let added = known.filter(|(known, _)| *known == index).map(|(_, added)| added).unwrap_or_default();
        if added.is_empty() {
            tracing::info!(mtu, nodes = wanted.len(), "using the VXLAN overlay for nodes on other links");
        }
        let mut result = Ok(());
        for (cidr, address) in wanted {
            if added.get(cidr) != Some(address) || !has_route(existing, *cidr, cidr.network()) {
                result = result.and(overlay::add_peer(links, *cidr, *address).await);
            }
        }
        self.tunnels = result.is_ok().then(|| (index, wanted.clone()));
        result
    }

    /// Gives running pods the current MTU. A bridge silently drops frames between ports with different MTUs.
    async fn resize_pods(&self, links: &Links, own_cidr: Subnet, mtu: u32) -> Result<(), Failure> {
        let all = links.list().await?;
        let Some(bridge) = all.iter().find(|link| link.name == self.bridge) else { return Ok(()) };
        let is_wrong = |link: &&Link| link.controller == Some(bridge.index) && link.mtu != mtu;
        let wrong: Vec<&Link> = all.iter().filter(is_wrong).collect();
        if !wrong.is_empty() {
            tracing::info!(mtu, pods = wrong.len(), "changing the MTU of running pods");
            for sandbox in self.node.cri.sandboxes(&[]).await? {
                if let Err(error) = self.resize_sandbox(&sandbox.id, own_cidr, mtu).await {
                    tracing::debug!(%error, sandbox = sandbox.id, "failed to change the MTU; the sandbox may have stopped");
                }
            }
        }
        for link in wrong.into_iter().chain(Some(bridge).filter(|bridge| bridge.mtu != mtu)) {
            links.set_mtu(&link.name, mtu).await?;
        }
        Ok(())
    }

    async fn resize_sandbox(&self, id: &str, own_cidr: Subnet, mtu: u32) -> Result<(), Failure> {
        let Some(path) = self.node.cri.sandbox_network(id).await? else { return Ok(()) };
        let inside = Links::open(Some(&Namespace::open(&path)?))?;
        for address in inside.addresses().await?.iter().map(|known| known.subnet.address()) {
            if own_cidr.contains(address) {
                inside.set_mtu(&inside.link_of(address).await?.0.name, mtu).await?;
            }
        }
        Ok(())
    }
}

fn has_route(existing: &[Route], destination: Subnet, gateway: Ipv4Addr) -> bool {
    existing
        .iter()
        .any(|route| route.ours && route.destination == destination && route.gateway == Some(gateway))
}

async fn configure(node: &NodeContext, network: &BridgeNetwork) -> Result<(), Failure> {
    sysctl::set(None, "net.ipv4.ip_forward", "1")?;
    let dir = node.config.cni_conf_dir();
    let changed = cni::write(&dir, network).map_err(|error| format!("{}: {error}", dir.display()))?;
    if changed {
        tracing::info!(pod_cidr = %network.pod_cidr, "configured pod network");
    }
    Ok(stop_sandboxes_outside(node, network.pod_cidr).await?)
}

/// Stops the sandboxes whose address is from an earlier pod CIDR of this node, which may now belong to another
/// one. Their pod workers then re-create them.
async fn stop_sandboxes_outside(node: &NodeContext, pod_cidr: Subnet) -> Result<(), CriError> {
    // A third-party CNI configuration may take precedence, and it has its own address ranges.
    let allocations = node.config.cni_data_dir().join(NETWORK_NAME);
    for sandbox in node.cri.sandboxes(&[]).await? {
        let status = node.cri.sandbox_status(&sandbox.id).await?.status;
        let ip = status.and_then(|status| status.network?.ip.parse::<Ipv4Addr>().ok());
        let is_stale = |ip: &Ipv4Addr| !pod_cidr.contains(*ip) && allocations.join(ip.to_string()).exists();
        if let Some(ip) = ip.filter(is_stale) {
            tracing::warn!(sandbox = sandbox.id, %ip, %pod_cidr, "pod CIDR changed; re-creating pod sandbox");
            node.cri.stop_sandbox(&sandbox.id).await?;
        }
    }
    Ok(())
}

fn pod_cidr(node: &Node) -> Option<Subnet> {
    node.spec.as_ref()?.pod_cidr.as_ref()?.parse().ok()
}

fn internal_ip(node: &Node) -> Option<Ipv4Addr> {
    let addresses = node.status.as_ref()?.addresses.as_ref()?;
    addresses.iter().find(|address| address.type_ == "InternalIP")?.address.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_nodes_agree_on_whether_they_share_a_link() {
        let peer = |text: &str| {
            let link: Subnet = text.parse().expect("a valid CIDR");
            Peer { pod_cidr: None, address: Some(link.address()), link: Some(link) }
        };
        for (a, b, expected) in [
            ("10.0.0.1/24", "10.0.0.2/24", true),
            ("10.0.0.1/24", "10.0.1.2/24", false),
            ("10.0.0.1/16", "10.0.1.2/24", false),
            ("10.0.0.1/32", "10.0.0.2/24", false),
        ] {
            let (a, b) = (peer(a), peer(b));
            assert_eq!([a.shares_link(&b, &[]), b.shares_link(&a, &[])], [expected; 2], "{a:?} {b:?}");
        }
        let (own, unknown) = (peer("10.0.0.1/24"), Peer { link: None, ..peer("10.0.0.2/24") });
        assert!(own.shares_link(&unknown, own.link.as_slice()));
    }
}
