//! The VXLAN overlay (RFC 7348) between nodes that are not on one link, laid out as flannel's is.
//!
//! Each node's device has the network address of its pod CIDR, and a hardware address derived from that. A route to a
//! remote pod CIDR leads to its network address, a static neighbor entry resolves that, and a forwarding entry maps the
//! result to the remote node. Nothing is learned or flooded, and nodes exchange nothing beyond their Node objects.

use std::net::Ipv4Addr;

use crate::links::{LinkError, Links};
use crate::subnet::Subnet;

/// The name of the device.
pub const DEVICE: &str = "xebec-vxlan";
/// The UDP port: the Linux default, which flannel uses too.
pub const PORT: u16 = 8472;
/// The bytes that encapsulation adds to a packet: the Ethernet, VXLAN, UDP and IPv4 headers.
pub const OVERHEAD: u32 = 50;
const VNI: u32 = 1;

/// Creates or updates the device of a node, and returns its index. A device that is already right is left alone.
pub async fn ensure_device(
    links: &Links,
    node_ip: Ipv4Addr,
    pod_cidr: Subnet,
    mtu: u32,
) -> Result<u32, LinkError> {
    let address = Subnet::new(pod_cidr.network(), 32).expect("invariant: 32 is a valid prefix length");
    if let Some(device) = links.find(DEVICE).await? {
        let has_address =
            links.addresses().await?.iter().any(|own| own.link == device.index && own.subnet == address);
        if has_address && device.up && device.tunnel_source == Some(node_ip) {
            if device.mtu != mtu {
                links.set_mtu(DEVICE, mtu).await?;
            }
            return Ok(device.index);
        }
        links.delete(DEVICE).await?;
    }
    links.create_vxlan(DEVICE, VNI, node_ip, PORT, hardware_address(pod_cidr)).await?;
    links.set_mtu(DEVICE, mtu).await?;
    links.add_address(DEVICE, address).await?;
    links.up(DEVICE).await?;
    links.index(DEVICE).await
}

/// Routes `pod_cidr` through the tunnel to the node at `node_ip`.
pub async fn add_peer(links: &Links, pod_cidr: Subnet, node_ip: Ipv4Addr) -> Result<(), LinkError> {
    links.replace_tunnel_neighbor(DEVICE, pod_cidr.network(), hardware_address(pod_cidr), node_ip).await?;
    links.replace_route(pod_cidr, Some(pod_cidr.network()), Some(DEVICE)).await
}

fn hardware_address(pod_cidr: Subnet) -> [u8; 6] {
    let [a, b, c, d] = pod_cidr.network().octets();
    // Locally administered and unicast.
    [0x02, b'X', a, b, c, d]
}
