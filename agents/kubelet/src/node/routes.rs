//! Decides which routes to other nodes' pods a node has. The addresses in a Node are untrusted: they must never divert
//! traffic to anything but that Node's own part of the pod CIDR.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use client::k8s_openapi::api::core::v1::Node;
use client::kube::ResourceExt;
use network::Subnet;

/// The Node annotation with the subnet of its link. Two nodes must agree on whether they share a link, which
/// neither can tell from its own subnet alone.
pub(crate) const LINK_ANNOTATION: &str = "xebec.io/link-subnet";

/// What the routes depend on in a Node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Peer {
    pub(crate) pod_cidr: Option<Subnet>,
    pub(crate) address: Option<Ipv4Addr>,
    pub(crate) link: Option<Subnet>,
}

impl Peer {
    pub(crate) fn of(node: &Node) -> Peer {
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
pub(crate) type NextHops = BTreeMap<Subnet, Ipv4Addr>;

/// The routes of one node.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Routes {
    pub(crate) direct: NextHops,
    pub(crate) tunneled: NextHops,
    /// The reason for each Node that gets no route, by name.
    pub(crate) ignored: BTreeMap<String, &'static str>,
}

/// Returns the routes from `me`, which has the `local` addresses, to the `others`. Of two Nodes whose pod CIDRs
/// overlap, the older keeps its route.
pub(crate) fn plan(me: &Peer, local: &[Subnet], cluster_cidr: Subnet, others: &[&Arc<Node>]) -> Routes {
    let mut others = others.to_vec();
    others.sort_by_key(|node| (node.creation_timestamp().map(|time| time.0), node.metadata.name.as_deref()));
    let mut routes = Routes::default();
    let mut taken = Disjoint::default();
    if let Some(own) = me.pod_cidr {
        taken.insert(own);
    }
    for node in others {
        let peer = Peer::of(node);
        let (Some(cidr), Some(address)) = (peer.pod_cidr, peer.address) else { continue };
        let objection = if !cluster_cidr.covers(cidr) {
            "its podCIDR is outside the cluster's pod CIDR"
        } else if me.address.is_some_and(|own| cidr.contains(own)) {
            "its podCIDR contains this node's address"
        } else if !is_other_host(address, local) || cidr.contains(address) {
            "its InternalIP is not the address of another host"
        } else if !taken.insert(cidr) {
            "its podCIDR overlaps that of this node or of an older one"
        } else {
            let hops = if me.shares_link(&peer, local) { &mut routes.direct } else { &mut routes.tunneled };
            hops.insert(cidr, address);
            continue;
        };
        routes.ignored.insert(node.name_any(), objection);
    }
    routes
}

/// Returns whether `address` can be a next hop. The kernel rejects most others, which would fail every node's sync.
fn is_other_host(address: Ipv4Addr, local: &[Subnet]) -> bool {
    let is_special =
        address.is_unspecified() || address.is_loopback() || address.is_multicast() || address.is_broadcast();
    // A /31 has no broadcast address (RFC 3021).
    let is_local = |own: &Subnet| own.address() == address || (own.prefix() < 31 && own.last() == address);
    !is_special && !local.iter().any(is_local)
}

/// CIDRs that do not overlap, by their first address.
#[derive(Default)]
struct Disjoint(BTreeMap<Ipv4Addr, Subnet>);

impl Disjoint {
    /// Adds `cidr` unless it overlaps a member, and returns whether it did.
    fn insert(&mut self, cidr: Subnet) -> bool {
        let nearest = self.0.range(..=cidr.last()).next_back();
        if nearest.is_some_and(|(_, member)| member.last() >= cidr.network()) {
            return false;
        }
        self.0.insert(cidr.network(), cidr);
        true
    }
}

fn pod_cidr(node: &Node) -> Option<Subnet> {
    let written: Subnet = node.spec.as_ref()?.pod_cidr.as_ref()?.parse().ok()?;
    Subnet::new(written.network(), written.prefix()).ok()
}

fn internal_ip(node: &Node) -> Option<Ipv4Addr> {
    let addresses = node.status.as_ref()?.addresses.as_ref()?;
    addresses.iter().find(|address| address.type_ == "InternalIP")?.address.parse().ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn cidr(text: &str) -> Subnet {
        text.parse().expect("a valid CIDR")
    }

    fn peer(link: &str) -> Peer {
        Peer { pod_cidr: None, address: Some(cidr(link).address()), link: Some(cidr(link)) }
    }

    #[test]
    fn two_nodes_agree_on_whether_they_share_a_link() {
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

    #[test]
    fn a_node_gets_a_route_only_to_a_free_part_of_the_pod_cidr() {
        let node = |name: &str, year: u32, pod_cidr: &str, address: &str| {
            let node = json!({
                "metadata": {"name": name, "creationTimestamp": format!("{year}-01-01T00:00:00Z")},
                "spec": {"podCIDR": pod_cidr},
                "status": {"addresses": [{"type": "InternalIP", "address": address}]},
            });
            Arc::new(serde_json::from_value::<Node>(node).expect("a Node"))
        };
        let me = Peer { pod_cidr: Some(cidr("10.244.0.0/24")), ..peer("10.0.0.2/24") };
        let honest = node("honest", 2020, "10.244.1.0/24", "10.0.0.3");
        for (pod_cidr, address, is_routed) in [
            ("10.244.2.0/24", "10.0.0.4", true),
            ("10.244.2.64/26", "192.0.2.4", true),
            ("10.0.0.1/32", "10.0.0.4", false),
            ("0.0.0.0/0", "10.0.0.4", false),
            ("10.244.0.0/15", "10.0.0.4", false),
            ("10.244.0.0/16", "10.0.0.4", false),
            ("10.244.0.7/32", "10.0.0.4", false),
            ("10.244.1.0/24", "10.0.0.4", false),
            ("10.244.1.128/25", "10.0.0.4", false),
            ("10.244.2.0/24", "10.0.0.2", false),
            ("10.244.2.0/24", "10.0.0.255", false),
            ("10.244.2.0/24", "127.0.0.1", false),
            ("10.244.2.0/24", "224.0.0.1", false),
            ("10.244.2.0/24", "10.244.2.9", false),
        ] {
            let newer = node("a-newer", 2021, pod_cidr, address);
            let routes = plan(&me, me.link.as_slice(), cidr("10.244.0.0/16"), &[&newer, &honest]);
            assert_eq!(routes.direct[&cidr("10.244.1.0/24")], Ipv4Addr::new(10, 0, 0, 3));
            let counts = (routes.direct.len() + routes.tunneled.len(), routes.ignored.len());
            assert_eq!(counts, if is_routed { (2, 0) } else { (1, 1) }, "{pod_cidr} {address}: {routes:?}");
        }
    }
}
