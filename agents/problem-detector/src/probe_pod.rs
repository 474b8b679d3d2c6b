//! A stand-in for a pod: a network namespace on the pods' bridge, with an address of the node's pod CIDR. Its packets
//! meet the same routes and rules as those of a pod that no NetworkPolicy selects.
//!
//! The namespace has no name. It ends with its process and its last connection, and takes its link with it.

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use network::cni::probe_address;
use network::{LinkError, Links, Namespace, Subnet, sysctl};
use nix::sched::{CloneFlags, unshare};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use transport::listener::{ConnectionLimits, Connections, Listener, Shutdown};

use crate::cni::Bridge;

/// The port on which a [`Role::Server`] accepts connections and closes them: that of the discard protocol. An echo request
/// would not do, because ufw forwards those while it drops everything else.
const PORT: u16 = 9;
/// Allows for one retransmission of the SYN.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_millis(2500);
const CONNECTIONS_MAX: usize = 16;
const PING_TIMEOUT: Duration = Duration::from_secs(1);
/// The first large packet may only serve to learn the path MTU, and another may be lost.
const PING_ATTEMPTS: usize = 3;
const IP_HEADER_BYTES: usize = 20;
const ICMP_ECHO_REQUEST: u8 = 8;

/// What a probe pod is for. The discriminant selects its address and its link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The worker's target for the probes of this node and of the others.
    Server = 0,
    /// The source of the worker's probes.
    Client = 1,
    /// The source of the probes of `xebec doctor`.
    Doctor = 2,
}

impl Role {
    /// Returns the name of its port on the bridge.
    pub fn link(self) -> String {
        format!("xebec-probe{}", self as u32)
    }
}

/// Returns where the [`Role::Server`] of the node with `pod_cidr` listens.
pub(crate) fn server_address(pod_cidr: Subnet) -> Option<SocketAddrV4> {
    Some(SocketAddrV4::new(probe_address(pod_cidr, Role::Server as u32)?, PORT))
}

/// A network namespace that lasts as long as this value and the sockets in it.
#[derive(Debug)]
pub struct AnonymousNamespace {
    namespace: Namespace,
    _file: File,
}

impl AnonymousNamespace {
    /// Creates an empty namespace. Requires root.
    pub async fn create() -> Result<AnonymousNamespace> {
        let (sender, created) = tokio::sync::oneshot::channel();
        // The thread stays in the new namespace, so it must not be one of a pool.
        std::thread::Builder::new().spawn(move || {
            let entered = unshare(CloneFlags::CLONE_NEWNET).map_err(io::Error::from);
            drop(sender.send(entered.and_then(|()| File::open("/proc/thread-self/ns/net"))));
        })?;
        let file = created.await?.context("failed to create a network namespace")?;
        let namespace = Namespace::open(Path::new(&format!("/proc/self/fd/{}", file.as_raw_fd())))?;
        Ok(AnonymousNamespace { namespace, _file: file })
    }

    /// Returns the namespace.
    pub fn get(&self) -> &Namespace {
        &self.namespace
    }
}

/// An attached probe pod.
#[derive(Debug)]
pub struct ProbePod {
    namespace: AnonymousNamespace,
    _server: Option<AbortOnDropHandle<()>>,
}

impl ProbePod {
    /// Attaches a probe pod to `bridge`, which must be up, in place of an earlier one of the same role.
    pub async fn attach(links: &Links, bridge: &Bridge, role: Role) -> Result<ProbePod> {
        let address = probe_address(bridge.pod_cidr, role as u32).context("the pod CIDR is too small")?;
        let anonymous = AnonymousNamespace::create().await?;
        let namespace = anonymous.get();
        // Fails if the kernel has no IPv6. The link would send router solicitations to the pods.
        let _ = sysctl::set(Some(namespace), "net.ipv6.conf.default.disable_ipv6", "1");
        let group = nix::unistd::getegid();
        sysctl::set(Some(namespace), "net.ipv4.ping_group_range", &format!("{group} {group}"))?;

        let (outer, inner) = (role.link(), format!("{}p", role.link()));
        links.delete(&outer).await?;
        links.create_veth(&outer, &inner).await?;
        if bridge.mtu != 0 {
            links.set_mtu(&outer, bridge.mtu).await?;
            links.set_mtu(&inner, bridge.mtu).await?;
        }
        // With a random MAC address, the host's ARP cache would send probes to the previous pod after a restart.
        let [a, b, c, d] = address.octets();
        links.set_hardware_address(&inner, [0x02, 0x70, a, b, c, d]).await?;
        links.move_to(&inner, namespace).await?;
        links.attach(&outer, &bridge.name).await?;
        links.up(&outer).await?;
        let inside = Links::open(Some(namespace))?;
        inside.add_address(&inner, Subnet::new(address, bridge.pod_cidr.prefix())?).await?;
        inside.up(&inner).await?;
        inside.replace_route(Subnet::new(Ipv4Addr::UNSPECIFIED, 0)?, bridge.pod_cidr.nth(1), None).await?;

        let mut server = None;
        if role == Role::Server {
            let socket = namespace.listen((address, PORT).into()).await?;
            server = Some(AbortOnDropHandle::new(tokio::spawn(async move {
                let listener = Listener::new(None, Connections::new(ConnectionLimits::new(CONNECTIONS_MAX)));
                let never = CancellationToken::new();
                listener.serve(socket, Shutdown::immediate(&never), |_| Box::pin(async {})).await;
            })));
        }
        Ok(ProbePod { namespace: anonymous, _server: server })
    }

    pub(crate) fn namespace(&self) -> &Namespace {
        self.namespace.get()
    }

    /// Opens a TCP connection and closes it.
    pub(crate) async fn connect(&self, to: SocketAddrV4) -> io::Result<()> {
        let connected = timeout(CONNECT_TIMEOUT, self.namespace().connect(to.into())).await;
        connected.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "no response"))?.map(drop)
    }

    /// Returns whether `to` answers an echo request in an IP packet of `bytes`. As for a pod's TCP, the packet is
    /// fragmented only after a router has reported a smaller MTU.
    pub(crate) async fn ping(&self, to: Ipv4Addr, bytes: usize) -> Result<bool> {
        let socket =
            self.namespace().run(|| Socket::new(Domain::IPV4, Type::DGRAM, Some(Protocol::ICMPV4)))??;
        socket.set_nonblocking(true)?;
        // A ping socket is used like one of UDP. The kernel fills in the identifier and the checksum.
        let socket = UdpSocket::from_std(socket.into())?;
        socket.connect((to, 0)).await?;
        let mut request = vec![ICMP_ECHO_REQUEST];
        request.resize(bytes.saturating_sub(IP_HEADER_BYTES), 0);
        for _ in 0..PING_ATTEMPTS {
            let exchange = async {
                socket.send(&request).await?;
                socket.recv(&mut [0; 8]).await
            };
            if matches!(timeout(PING_TIMEOUT, exchange).await, Ok(Ok(_))) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Sets up the bridge as the CNI plugin does for the first pod, so that a node without pods can be tested too.
pub(crate) async fn ensure_bridge(links: &Links, bridge: &Bridge) -> Result<()> {
    let gateway = bridge.pod_cidr.nth(1).context("the pod CIDR is too small")?;
    let [a, b, c, d] = gateway.octets();
    // Without an address of its own, a bridge changes it as ports come and go, and pods lose their gateway.
    match links.create_bridge_with_address(&bridge.name, [0x02, b'B', a, b, c, d]).await {
        Ok(()) | Err(LinkError::Exists { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    let index = links.index(&bridge.name).await?;
    for old in links.addresses().await? {
        // The node's earlier pod CIDR may belong to another node by now.
        if old.link == index && old.subnet.prefix() < 32 && !bridge.pod_cidr.contains(old.subnet.address()) {
            links.delete_address(&bridge.name, old.subnet).await?;
        }
    }
    links.add_address(&bridge.name, Subnet::new(gateway, bridge.pod_cidr.prefix())?).await?;
    Ok(links.up(&bridge.name).await?)
}
