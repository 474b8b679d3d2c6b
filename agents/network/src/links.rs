//! Links, addresses and routes of one network namespace, managed through rtnetlink.

use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsRawFd;

use futures::{Stream, TryStreamExt};
use nix::errno::Errno;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::address::AddressAttribute;
use rtnetlink::packet_route::link::{InfoData, InfoVxlan, LinkAttribute, LinkFlags, LinkInfo, LinkMessage};
use rtnetlink::packet_route::neighbour::NeighbourFlags;
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteType,
};
use rtnetlink::{
    AddressMessageBuilder, Handle, LinkBridge, LinkMessageBuilder, LinkUnspec, LinkVeth, LinkVxlan,
    NeighbourMessageBuilder, RouteMessageBuilder, new_connection,
};
use tokio::task::AbortHandle;

use crate::namespace::{Namespace, NamespaceError};
use crate::subnet::Subnet;

/// An rtnetlink connection to one namespace. Dropping it aborts its task.
pub struct Links {
    pub(crate) handle: Handle,
    task: AbortHandle,
}

/// A network interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Link {
    /// The interface index.
    pub index: u32,
    /// The interface name, such as `eth0`.
    pub name: String,
    /// The link type, such as `veth` or `bridge`; empty for physical and loopback interfaces.
    pub kind: String,
    /// Whether the interface is administratively up.
    pub up: bool,
    /// The index of the bridge to which the interface is attached.
    pub controller: Option<u32>,
    /// The MTU.
    pub mtu: u32,
    /// The source address of a VXLAN device.
    pub tunnel_source: Option<Ipv4Addr>,
}

/// An IPv4 address on a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    /// The interface index.
    pub link: u32,
    /// The address and its prefix length.
    pub subnet: Subnet,
}

/// An IPv4 unicast route in the main routing table.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    /// The destination CIDR; `0.0.0.0/0` for the default route.
    pub destination: Subnet,
    /// The next hop, or `None` if the destination is directly connected.
    pub gateway: Option<Ipv4Addr>,
    /// The index of the outgoing interface.
    pub link: Option<u32>,
    /// Whether [`Links::replace_route`] created the route, rather than the kernel or an administrator.
    pub ours: bool,
}

/// The routing protocol number that identifies routes created by Xebec.
pub(crate) const ROUTE_PROTOCOL: u8 = 121;
const DUMP_ATTEMPTS: usize = 10;

/// An error from a link, address or route operation.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    /// The namespace could not be entered.
    #[error("failed to open netlink in the network namespace")]
    Namespace(#[from] NamespaceError),
    /// The netlink socket could not be opened.
    #[error("failed to open a netlink socket")]
    Socket(#[source] io::Error),
    /// The object to create already exists.
    #[error("{what} already exists")]
    Exists {
        /// The link, address or route.
        what: String,
    },
    /// The link does not exist.
    #[error("link {name} not found")]
    Missing {
        /// The link name.
        name: String,
    },
    /// The kernel rejected the request.
    #[error("failed to {operation}: {reason}")]
    Kernel {
        /// The attempted operation.
        operation: String,
        /// The description of the errno.
        reason: String,
    },
}

impl Links {
    /// Opens a connection to `namespace`, or to the calling thread's namespace if it is `None`. Must be
    /// called within a tokio runtime.
    pub fn open(namespace: Option<&Namespace>) -> Result<Links, LinkError> {
        let runtime = tokio::runtime::Handle::current();
        let opened = match namespace {
            Some(namespace) => namespace.run(|| {
                let _inside = runtime.enter();
                new_connection()
            })?,
            None => new_connection(),
        };
        let (connection, handle, _) = opened.map_err(LinkError::Socket)?;
        Ok(Links { handle, task: runtime.spawn(connection).abort_handle() })
    }

    /// Lists all links.
    pub async fn list(&self) -> Result<Vec<Link>, LinkError> {
        let messages = dump("list links", || self.handle.link().dump().execute()).await?;
        Ok(messages.iter().map(link).collect())
    }

    /// Returns the link called `name`, if it exists.
    pub async fn find(&self, name: &str) -> Result<Option<Link>, LinkError> {
        let mut found = self.handle.link().dump().match_name(name).execute();
        match found.try_next().await {
            Ok(message) => Ok(message.as_ref().map(link)),
            Err(error) if errno(&error) == Some(Errno::ENODEV) => Ok(None),
            Err(error) => Err(kernel(&format!("look up link {name}"), &error)),
        }
    }

    /// Returns the index of the link called `name`, or [`LinkError::Missing`].
    pub async fn index(&self, name: &str) -> Result<u32, LinkError> {
        let link = self.find(name).await?;
        link.map(|link| link.index).ok_or_else(|| LinkError::Missing { name: name.to_owned() })
    }

    /// Creates a bridge that is up.
    pub async fn create_bridge(&self, name: &str) -> Result<(), LinkError> {
        self.add(&format!("bridge {name}"), LinkBridge::new(name).up().build()).await
    }

    /// Creates a bridge that is up, and that keeps its `hardware` address as ports come and go.
    pub async fn create_bridge_with_address(&self, name: &str, hardware: [u8; 6]) -> Result<(), LinkError> {
        self.add(&format!("bridge {name}"), LinkBridge::new(name).up().address(hardware.into()).build()).await
    }

    /// Creates a veth pair in this namespace, in the down state.
    pub async fn create_veth(&self, name: &str, peer: &str) -> Result<(), LinkError> {
        self.add(&format!("veth pair {name}, {peer}"), LinkVeth::new(name, peer).build()).await
    }

    /// Creates a VXLAN device with `local` as its source address. Learning is disabled, so the caller must
    /// add routes and neighbor entries.
    pub async fn create_vxlan(
        &self,
        name: &str,
        vni: u32,
        local: Ipv4Addr,
        port: u16,
        hardware: [u8; 6],
    ) -> Result<(), LinkError> {
        let message = LinkVxlan::new(name, vni)
            .local(local)
            .port(port)
            .learning(false)
            .address(hardware.into())
            .build();
        self.add(&format!("vxlan {name}"), message).await
    }

    /// Resolves `address` on a VXLAN device to `hardware`, and sends frames for that to `remote`.
    pub async fn replace_tunnel_neighbor(
        &self,
        name: &str,
        address: Ipv4Addr,
        hardware: [u8; 6],
        remote: Ipv4Addr,
    ) -> Result<(), LinkError> {
        let entry =
            NeighbourMessageBuilder::new().ifindex(self.index(name).await?).link_layer_address(&hardware);
        let forwarding = entry.clone().family(AddressFamily::Bridge).flags(NeighbourFlags::Own);
        for entry in [forwarding.destination(remote.into()), entry.destination(address.into())] {
            let request = self.handle.neighbour().replace(entry.build());
            request
                .execute()
                .await
                .map_err(|error| kernel(&format!("add neighbor {address} to {name}"), &error))?;
        }
        Ok(())
    }

    /// Sets the MTU of a link.
    pub async fn set_mtu(&self, name: &str, mtu: u32) -> Result<(), LinkError> {
        let message = self.by_name(name).await?.mtu(mtu).build();
        self.change(&format!("set the MTU of link {name} to {mtu}"), message).await
    }

    /// Sets a link's MAC address.
    pub async fn set_hardware_address(&self, name: &str, hardware: [u8; 6]) -> Result<(), LinkError> {
        let message = self.by_name(name).await?.address(hardware.to_vec()).build();
        self.change(&format!("set the hardware address of link {name}"), message).await
    }

    /// Moves a link into another namespace, which sets it down and clears its addresses.
    pub async fn move_to(&self, name: &str, namespace: &Namespace) -> Result<(), LinkError> {
        let file = File::open(namespace.path()).map_err(LinkError::Socket)?;
        let message = self.by_name(name).await?.setns_by_fd(file.as_raw_fd()).build();
        self.change(&format!("move link {name} to {:?}", namespace.path()), message).await
    }

    /// Renames a link that is down.
    pub async fn rename(&self, name: &str, to: &str) -> Result<(), LinkError> {
        let message = self.by_name(name).await?.name(to).build();
        self.change(&format!("rename link {name} to {to}"), message).await
    }

    /// Attaches a link to a bridge.
    pub async fn attach(&self, name: &str, bridge: &str) -> Result<(), LinkError> {
        let controller = self.index(bridge).await?;
        let message = self.by_name(name).await?.controller(controller).build();
        self.change(&format!("attach link {name} to {bridge}"), message).await
    }

    /// Brings a link up.
    pub async fn up(&self, name: &str) -> Result<(), LinkError> {
        let message = self.by_name(name).await?.up().build();
        self.change(&format!("bring link {name} up"), message).await
    }

    /// Takes a link down.
    pub async fn down(&self, name: &str) -> Result<(), LinkError> {
        let message = self.by_name(name).await?.down().build();
        self.change(&format!("take link {name} down"), message).await
    }

    /// Deletes a link, and its peer if it is a veth. Succeeds if the link does not exist.
    pub async fn delete(&self, name: &str) -> Result<(), LinkError> {
        let Some(link) = self.find(name).await? else { return Ok(()) };
        match self.handle.link().del_ifindex(link.index).execute().await {
            Err(error) if errno(&error) != Some(Errno::ENODEV) => {
                Err(kernel(&format!("delete link {name}"), &error))
            }
            _ => Ok(()),
        }
    }

    /// Lists all IPv4 addresses.
    pub async fn addresses(&self) -> Result<Vec<Address>, LinkError> {
        let start = || self.handle.address().dump().match_family(AddressFamily::Inet).execute();
        let mut found = Vec::new();
        for message in dump("list addresses", start).await? {
            // On a point-to-point link Address is the peer's: Local is ours wherever it is given.
            let local = message.attributes.iter().find_map(|attribute| match attribute {
                AddressAttribute::Local(IpAddr::V4(address)) => Some(*address),
                _ => None,
            });
            if let Some(subnet) = local.and_then(|a| Subnet::new(a, message.header.prefix_len).ok()) {
                found.push(Address { link: message.header.index, subnet });
            }
        }
        Ok(found)
    }

    /// Returns the link that has `address`, and the subnet of that address.
    pub async fn link_of(&self, address: Ipv4Addr) -> Result<(Link, Subnet), LinkError> {
        let missing = || LinkError::Missing { name: format!("with address {address}") };
        let found = self.addresses().await?.into_iter().find(|known| known.subnet.address() == address);
        let Address { link: index, subnet } = found.ok_or_else(missing)?;
        let mut found = self.handle.link().dump().match_ifindex(index).execute();
        let message = found.try_next().await.map_err(|error| kernel("look up a link", &error))?;
        Ok((link(&message.ok_or_else(missing)?), subnet))
    }

    /// Adds an address to a link. Succeeds if the link already has it.
    pub async fn add_address(&self, name: &str, subnet: Subnet) -> Result<(), LinkError> {
        let index = self.index(name).await?;
        let request = self.handle.address().add_ip(index, IpAddr::V4(subnet.address()), subnet.prefix());
        match request.execute().await {
            Err(error) if errno(&error) != Some(Errno::EEXIST) => {
                Err(kernel(&format!("add address {subnet} to {name}"), &error))
            }
            _ => Ok(()),
        }
    }

    /// Adds `address/32` to a link, or renews it. The kernel removes it `seconds` after the last renewal.
    pub async fn lease_address(&self, name: &str, address: Ipv4Addr, seconds: u32) -> Result<(), LinkError> {
        let index = self.index(name).await?;
        let message = AddressMessageBuilder::<Ipv4Addr>::new().ifindex(index).address(address, 32);
        let request = self.handle.address().replace(message.lifetimes(seconds, seconds).build());
        request.execute().await.map_err(|error| kernel(&format!("add address {address} to {name}"), &error))
    }

    /// Removes an address that [`Links::lease_address`] added. Succeeds if it has expired.
    pub async fn release_address(&self, name: &str, address: Ipv4Addr) -> Result<(), LinkError> {
        self.delete_address(name, Subnet::new(address, 32).expect("invariant: 32 is a valid prefix length"))
            .await
    }

    /// Removes an address from a link. Succeeds if the link does not have it.
    pub async fn delete_address(&self, name: &str, subnet: Subnet) -> Result<(), LinkError> {
        let (index, address) = (self.index(name).await?, subnet.address());
        match self.handle.address().del_ip(index, address.into(), subnet.prefix()).execute().await {
            Err(error) if errno(&error) != Some(Errno::EADDRNOTAVAIL) => {
                Err(kernel(&format!("remove address {address} from {name}"), &error))
            }
            _ => Ok(()),
        }
    }

    /// Lists the IPv4 unicast routes in the main table.
    pub async fn routes(&self) -> Result<Vec<Route>, LinkError> {
        let start = || self.handle.route().dump().match_family(AddressFamily::Inet).execute();
        let mut found: Vec<Route> = dump("list routes", start).await?.iter().filter_map(route).collect();
        found.sort();
        Ok(found)
    }

    /// Creates or replaces the route to `destination`, through `gateway` or directly through `link`. With both, the
    /// gateway need not be in a subnet of the link.
    pub async fn replace_route(
        &self,
        destination: Subnet,
        gateway: Option<Ipv4Addr>,
        link: Option<&str>,
    ) -> Result<(), LinkError> {
        let mut builder = RouteMessageBuilder::<Ipv4Addr>::new_static()
            .destination_prefix(destination.network(), destination.prefix())
            .protocol(RouteProtocol::from(ROUTE_PROTOCOL));
        if let Some(gateway) = gateway {
            builder = builder.gateway(gateway);
        }
        if let Some(link) = link {
            builder = builder.output_interface(self.index(link).await?);
            if gateway.is_some() {
                builder = builder.onlink();
            }
        }
        let request = self.handle.route().replace(builder.build());
        request.execute().await.map_err(|error| kernel(&format!("add a route to {destination}"), &error))
    }

    /// Deletes the route that [`Links::replace_route`] created to `destination`. Succeeds if it does not exist.
    pub async fn delete_route(&self, destination: Subnet) -> Result<(), LinkError> {
        let message = RouteMessageBuilder::<Ipv4Addr>::new_static()
            .destination_prefix(destination.network(), destination.prefix())
            .protocol(RouteProtocol::from(ROUTE_PROTOCOL))
            .build();
        match self.handle.route().del(message).execute().await {
            Err(error) if errno(&error) != Some(Errno::ESRCH) => {
                Err(kernel(&format!("delete the route to {destination}"), &error))
            }
            _ => Ok(()),
        }
    }

    async fn by_name(&self, name: &str) -> Result<LinkMessageBuilder<LinkUnspec>, LinkError> {
        Ok(LinkUnspec::new_with_ifindex(self.index(name).await?))
    }

    async fn add(&self, what: &str, message: LinkMessage) -> Result<(), LinkError> {
        self.handle.link().add(message).execute().await.map_err(|error| match errno(&error) {
            Some(Errno::EEXIST) => LinkError::Exists { what: what.to_owned() },
            _ => kernel(&format!("create {what}"), &error),
        })
    }

    async fn change(&self, operation: &str, message: LinkMessage) -> Result<(), LinkError> {
        self.handle.link().change(message).execute().await.map_err(|error| kernel(operation, &error))
    }
}

impl Drop for Links {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Collects a dump, and starts it again if a change interrupts it, as happens while pods come and go.
async fn dump<T, S>(operation: &str, start: impl Fn() -> S) -> Result<Vec<T>, LinkError>
where
    S: Stream<Item = Result<T, rtnetlink::Error>>,
{
    for _ in 0..DUMP_ATTEMPTS {
        match start().try_collect().await {
            Err(rtnetlink::Error::IncompleteDump) => {}
            // The socket is busy until the rest of an interrupted dump has been read.
            Err(error) if errno(&error) == Some(Errno::EBUSY) => {}
            result => return result.map_err(|error| kernel(operation, &error)),
        }
    }
    Err(kernel(operation, &rtnetlink::Error::IncompleteDump))
}

fn link(message: &LinkMessage) -> Link {
    let mut found = Link {
        index: message.header.index,
        name: String::new(),
        kind: String::new(),
        up: message.header.flags.contains(LinkFlags::Up),
        controller: None,
        mtu: 0,
        tunnel_source: None,
    };
    for attribute in &message.attributes {
        match attribute {
            LinkAttribute::IfName(name) => found.name.clone_from(name),
            LinkAttribute::Controller(index) => found.controller = Some(*index),
            LinkAttribute::Mtu(mtu) => found.mtu = *mtu,
            LinkAttribute::LinkInfo(infos) => {
                found.tunnel_source = infos.iter().find_map(|info| match info {
                    LinkInfo::Data(InfoData::Vxlan(options)) => {
                        options.iter().find_map(|option| match option {
                            InfoVxlan::Local(address) => Some(*address),
                            _ => None,
                        })
                    }
                    _ => None,
                });
                found.kind = infos
                    .iter()
                    .find_map(|info| match info {
                        LinkInfo::Kind(kind) => Some(kind.to_string()),
                        _ => None,
                    })
                    .unwrap_or_default();
            }
            _ => {}
        }
    }
    found
}

fn route(message: &RouteMessage) -> Option<Route> {
    if message.header.table != RouteHeader::RT_TABLE_MAIN || message.header.kind != RouteType::Unicast {
        return None;
    }
    let mut destination = Ipv4Addr::UNSPECIFIED;
    let mut gateway = None;
    let mut link = None;
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(RouteAddress::Inet(address)) => destination = *address,
            RouteAttribute::Gateway(RouteAddress::Inet(address)) => gateway = Some(*address),
            RouteAttribute::Oif(index) => link = Some(*index),
            _ => {}
        }
    }
    let destination = Subnet::new(destination, message.header.destination_prefix_length).ok()?;
    let ours = message.header.protocol == RouteProtocol::from(ROUTE_PROTOCOL);
    Some(Route { destination, gateway, link, ours })
}

fn errno(error: &rtnetlink::Error) -> Option<Errno> {
    match error {
        rtnetlink::Error::NetlinkError(message) => Some(Errno::from_raw(message.code.saturating_abs())),
        _ => None,
    }
}

fn kernel(operation: &str, error: &rtnetlink::Error) -> LinkError {
    let reason = match errno(error) {
        Some(errno) => errno.desc().to_owned(),
        None => error.to_string(),
    };
    LinkError::Kernel { operation: operation.to_owned(), reason }
}
