//! A pod that tries to send from another address, directly or through the overlay.

use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use network::{overlay, source_filter};
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{AddressFamily, LinkAddr, MsgFlags, SockFlag, SockProtocol, SockType, sendto, socket};
use serde_json::json;
use tokio::net::UdpSocket;
use tokio::time::timeout;

use crate::support::api::FakeApi;
use crate::support::cluster::{Cluster, NODE_1, NODE_2, Outcome};
use crate::{A, B, C, CLUSTER_IP, SERVICES, SLICES, cluster, service, slice};

const PATIENCE: Duration = Duration::from_secs(60);
/// Ends each test frame, and tells it from the kernel's own.
const MARKER: &[u8] = b"marker";
const IPV4: &[u8] = &[0x08, 0x00];

/// Opens a packet socket in a pod, and returns it with the address of the pod's link.
fn packet_socket(cluster: &Cluster, pod: &str) -> Outcome<(OwnedFd, LinkAddr)> {
    cluster.ns(pod).run(|| {
        let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
        let socket = socket(AddressFamily::Packet, SockType::Raw, flags, SockProtocol::EthAll)?;
        let mut addresses = getifaddrs()?.filter(|found| found.interface_name == "eth0");
        let link = addresses.find_map(|found| found.address?.as_link_addr().copied());
        Ok((socket, link.ok_or("the pod has no link")?))
    })?
}

/// Returns the numbers of those `frames` that get from pod b to pod a. The last one must be honest.
async fn delivered(cluster: &Cluster, frames: &[Vec<u8>]) -> Outcome<Vec<usize>> {
    let (sender, link) = packet_socket(cluster, "b")?;
    let receiver = UdpSocket::from_std(packet_socket(cluster, "a")?.0.into())?;
    for frame in frames {
        sendto(sender.as_raw_fd(), frame, &link, MsgFlags::empty())?;
    }
    let (mut numbers, mut buffer) = (Vec::new(), [0; 1500]);
    while numbers.last() != Some(&(frames.len() - 1)) {
        let length = timeout(PATIENCE, receiver.recv(&mut buffer)).await??;
        if let Some([.., number]) = buffer[..length].strip_suffix(MARKER) {
            numbers.push(usize::from(*number));
        }
    }
    Ok(numbers)
}

pub(crate) async fn forged_frames_do_not_leave_a_pod() -> Outcome {
    let cluster = Cluster::new("forgery").await?;
    // Frames arrive in order only if one CPU sends them all.
    let mut cpus = nix::sched::CpuSet::new();
    cpus.set(nix::sched::sched_getcpu()?)?;
    nix::sched::sched_setaffinity(nix::unistd::Pid::from_raw(0), &cpus)?;
    // br_netfilter, if it is loaded, would drop the test's packets for their incomplete headers.
    for name in ["net.bridge.bridge-nf-call-iptables", "net.bridge.bridge-nf-call-ip6tables"] {
        let _ = network::sysctl::set(Some(cluster.ns("node1")), name, "0");
    }
    cluster.serve("a", 8080).await?;
    cluster.expect("b", (A, 8080).into(), &format!("a {B}")).await?;

    let own = packet_socket(&cluster, "b")?.1.addr().ok_or("no hardware address")?;
    let (mut other_start, mut other_end) = (own, own);
    other_start[1] ^= 1;
    other_end[5] ^= 1;
    let ip = |from: Ipv4Addr| [IPV4, &[0x45], &[0; 11], &from.octets(), &A.octets()].concat();
    let arp = |hardware: &[u8], from: Ipv4Addr| {
        [&[8, 6, 0, 1], IPV4, &[6, 4, 0, 2], hardware, &from.octets(), &[0; 10]].concat()
    };
    let tagged = |tag: &[u8], from| [tag, &ip(from)].concat();
    let cases = [
        (own, ip(C)),
        (own, ip(Ipv4Addr::UNSPECIFIED)),
        (other_start, ip(B)),
        (other_end, ip(B)),
        (own, arp(&own, C)),
        (own, arp(&other_start, B)),
        (own, arp(&other_end, B)),
        (other_end, arp(&own, B)),
        (own, tagged(&[0x81, 0, 0, 0], B)),
        (own, tagged(&[0x81, 0, 0, 0], C)),
        (own, tagged(&[0x88, 0xa8, 0, 0, 0x81, 0, 0, 0], C)),
        (own, [&[0x86, 0xdd, 0x60][..], &[0; 39]].concat()),
        (own, arp(&own, B)),
        (own, ip(B)),
    ];
    let mut frames = Vec::new();
    for (number, (source, packet)) in (0..).zip(cases) {
        frames.push([&[0xff; 6][..], &source, &packet, &[number], MARKER].concat());
    }
    assert_eq!(delivered(&cluster, &frames).await?.len(), frames.len(), "all pass without the filter");

    let hardware = own.iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
    // A restarted worker attaches the filter again.
    for _ in 0..2 {
        cluster.ns("node1").run(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(source_filter::attach("vb", hardware, B))
        })??;
        cluster.flush_nft()?;
        assert_eq!(delivered(&cluster, &frames).await?, [frames.len() - 2, frames.len() - 1]);
    }
    cluster.expect("b", (A, 8080).into(), &format!("a {B}")).await
}

async fn receive(socket: &UdpSocket) -> Outcome<String> {
    let mut buffer = [0; 64];
    let length = timeout(PATIENCE, socket.recv(&mut buffer)).await??;
    Ok(String::from_utf8_lossy(&buffer[..length]).into_owned())
}

pub(crate) async fn pods_cannot_reach_an_overlay_port() -> Outcome {
    let api = FakeApi::new();
    let bridge = Ipv4Addr::new(10, 244, 1, 1);
    api.put(SERVICES, service(json!({})));
    api.put(SLICES, slice(&[(B, "node1")]));
    for (number, endpoint) in [(1, NODE_1), (2, NODE_2), (3, B)] {
        let (name, address) = (format!("udp-{number}"), format!("10.96.2.{number}"));
        let ports = json!([{"name": "http", "port": 80, "nodePort": 30000 + number, "protocol": "UDP"}]);
        let mut service = service(json!({"clusterIP": address, "clusterIPs": [address], "ports": ports}));
        service["metadata"]["name"] = json!(name);
        let mut slice = slice(&[(endpoint, "node1")]);
        slice["metadata"]["name"] = json!(name);
        slice["metadata"]["labels"]["kubernetes.io/service-name"] = json!(name);
        slice["ports"] = json!([{"name": "http", "port": overlay::PORT, "protocol": "UDP"}]);
        api.put(SERVICES, service);
        api.put(SLICES, slice);
    }
    let cluster = cluster("overlay", &api, Vec::new()).await?;
    cluster.expect("a", (CLUSTER_IP, 80).into(), &format!("b {A}")).await?;
    let listen = |at| cluster.udp_at(at, overlay::PORT);
    let (node1, node2, pod) = (listen("node1")?, listen("node2")?, listen("b")?);

    // Other hosts stand for pods whose packets have been masqueraded.
    for (from, to) in [
        ("a", (NODE_1, overlay::PORT)),
        ("a", (NODE_2, overlay::PORT)),
        ("a", (bridge, overlay::PORT)),
        ("node2", (bridge, overlay::PORT)),
        ("host", (NODE_1, 30001)),
        ("host", (NODE_1, 30002)),
    ] {
        cluster.udp(from)?.send_to(format!("{from} to {to:?}").as_bytes(), to).await?;
    }
    for (from, to, receiver) in [
        ("a", (B, overlay::PORT), &pod),
        ("host", (NODE_1, 30003), &pod),
        ("node2", (NODE_1, overlay::PORT), &node1),
        ("node1", (NODE_2, overlay::PORT), &node2),
    ] {
        let sender = cluster.udp(from)?;
        sender.send_to(b"honest", to).await?;
        assert_eq!(receive(receiver).await?, "honest");
    }
    Ok(())
}

/// A pod whose flow got the overlay's port could have its peer reply to the overlay, once the node has forgotten the flow.
pub(crate) async fn masquerading_avoids_the_overlay_port() -> Outcome {
    let api = FakeApi::new();
    api.put(SERVICES, service(json!({})));
    api.put(SLICES, slice(&[(B, "node1")]));
    let cluster = cluster("snat", &api, Vec::new()).await?;
    cluster.expect("a", (CLUSTER_IP, 80).into(), &format!("b {A}")).await?;
    let server = cluster.udp_at("node2", 9000)?;
    // One in nine of all unprivileged ports is at or below the overlay's, so this many flows would get some of them.
    for port in (1000..1200).chain([overlay::PORT]) {
        let client = cluster.udp_at("a", port)?;
        client.send_to(b"request", (NODE_2, 9000)).await?;
        let (_, source) = timeout(PATIENCE, server.recv_from(&mut [0; 64])).await??;
        assert_eq!(source.ip(), NODE_1);
        // NFS servers require a privileged port, which must therefore stay one.
        let allowed = if port < 1024 { 1..=1023 } else { overlay::PORT + 1..=u16::MAX };
        assert!(allowed.contains(&source.port()), "port {port} became {source}");
        server.send_to(b"reply", source).await?;
        assert_eq!(receive(&client).await?, "reply");
    }

    // The kernel also picks a port by itself when two flows clash. This rule makes the worst choice on demand.
    let clash = "table ip clash { chain nat { type nat hook postrouting priority 99; udp sport 7000 masquerade to :8472; }; }";
    cluster.run_nft(&[clash])?;
    cluster.udp_at("a", 7000)?.send_to(b"translated", (NODE_2, 9000)).await?;
    cluster.udp_at("node1", overlay::PORT)?.send_to(b"honest", (NODE_2, 9000)).await?;
    assert_eq!(receive(&server).await?, "honest");
    Ok(())
}
