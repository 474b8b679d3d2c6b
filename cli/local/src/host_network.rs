//! The host network of an `xebec up` cluster: the bridge, network namespaces, routes and masquerading (SNAT).

use std::fs;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self, UnixListener};
use std::path::Path;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use cluster::bootstrap::local_cluster::{CLUSTERS_MAX, Cluster, ClusterDir, Worker};
use cluster::components::Component;
use cluster::files;
use cluster::networking::{API_PORT, PEER_PORT};
use network::namespace::DEFAULT_DIR as NETNS_DIR;
use network::{Links, Namespace, Subnet, sysctl};
use proxy::firewall::{self, Bridge, Findings, Firewall};
use proxy::{masquerade, redirect};

use crate::progress::Progress;

/// The port of the local image registry, on the bridge's first address.
const REGISTRY_PORT: u16 = 5000;
const BRIDGE_PREFIX: u8 = 24;
const CLAIM_WAIT: Duration = Duration::from_secs(1);
/// The sysctl that enables IP forwarding.
const FORWARDING: &str = "net.ipv4.ip_forward";
/// A sysctl that the kernel changes as a side effect of changing [`FORWARDING`].
const REDIRECTS: &str = "net.ipv4.conf.all.accept_redirects";
/// Exists while IP forwarding is enabled only for xebec clusters. Contains the original value of
/// [`REDIRECTS`].
const FORWARDING_MARKER: &str = "/run/xebec/forwarding";

/// Returns the address at which workers reach this host's plain-HTTP image registry.
pub fn registry_address(cluster: &Cluster) -> String {
    let address = cluster.masters.first().and_then(|master| master.address).unwrap_or(Ipv4Addr::LOCALHOST);
    format!("{address}:{REGISTRY_PORT}")
}

/// Creates the bridge with the masters' addresses, and attaches a network namespace for each worker and each
/// isolated master.
pub(crate) async fn set_up(cluster: &Cluster) -> Result<()> {
    let links = Links::open(None)?;
    let bridge = cluster.bridge();
    links.create_bridge(&bridge).await?;
    let mut gateway = None;
    let isolated = cluster.masters.iter().any(|master| master.netns.is_some());
    let on_host = cluster.masters.iter().filter(|master| master.netns.is_none());
    let on_host = on_host.filter_map(|master| master.address).chain(isolated.then(|| cluster.host_address()));
    for address in on_host {
        links.add_address(&bridge, Subnet::new(address, BRIDGE_PREFIX)?).await?;
        gateway = gateway.or(Some(address));
    }
    if let (Some(vip), Some(first)) = (cluster.redirected_ip(), gateway) {
        links.add_address(&bridge, Subnet::new(vip, BRIDGE_PREFIX)?).await?;
        let to = SocketAddrV4::new(first, API_PORT);
        redirect::install(&cluster.virtual_ip_table(), Subnet::new(vip, 32)?, to)
            .context("failed to set up the virtual IP")?;
    }
    links.up(&bridge).await?;
    for (number, worker) in cluster.workers.iter().enumerate() {
        // Interface names are limited to 15 characters; the longest here is x63w99.
        let link = format!("x{}w{number}", cluster.number);
        let namespace =
            join_bridge(&links, &bridge, &cluster.netns(worker), &link, worker.address, gateway).await?;
        sysctl::set(Some(&namespace), "net.ipv4.ip_forward", "1")?;
    }
    for master in &cluster.masters {
        if let (Some(netns), Some(address)) = (&master.netns, master.address) {
            let link = format!("x{}m{}", cluster.number, master.id);
            join_bridge(&links, &bridge, netns, &link, address, gateway).await?;
        }
    }
    if let Some(first) = cluster.workers.first() {
        route_cidrs(&links, cluster, first).await?;
        install_masquerade(cluster).context("failed to set up masquerading for the workers")?;
    }
    Ok(())
}

/// Masquerades outbound traffic from workers and pods, because bridge addresses are not routable outside this
/// host.
fn install_masquerade(cluster: &Cluster) -> Result<()> {
    masquerade::install(&cluster.bridge(), bridge_subnet(cluster)?, &cluster_cidrs(cluster)?)?;
    if sysctl::get(None, FORWARDING)? == "0" {
        files::write(Path::new(FORWARDING_MARKER), sysctl::get(None, REDIRECTS)?.as_bytes())?;
        sysctl::set(None, FORWARDING, "1")?;
    }
    Ok(())
}

fn bridge_subnet(cluster: &Cluster) -> Result<Subnet> {
    Ok(Subnet::new(cluster.host_address(), BRIDGE_PREFIX)?)
}

fn cluster_cidrs(cluster: &Cluster) -> Result<[Subnet; 2]> {
    Ok([cluster.networking.pod_cidr.parse()?, cluster.networking.service_cidr.parse()?])
}

/// Returns what the cluster needs from the host's firewall.
pub(crate) fn firewall_config(cluster: &Cluster) -> Result<firewall::Config> {
    Ok(firewall::Config {
        bridge: Some(Bridge::Hosts(cluster.bridge())),
        cidr: bridge_subnet(cluster)?,
        address: cluster.host_address(),
        ports: Vec::new(),
        adds_rules: cluster.components().has(Component::FirewallRules),
    })
}

/// Keeps the bridge's traffic admitted and masqueraded while other programs change the host's rules. What remains
/// blocked is printed with its commands.
pub(crate) async fn maintain(cluster: &Cluster, progress: &Progress) -> ! {
    let has_namespaces =
        !cluster.workers.is_empty() || cluster.masters.iter().any(|master| master.netns.is_some());
    if cluster.bridged && has_namespaces {
        let Err(error) = tokio::select! {
            failed = maintain_firewall(cluster, progress) => failed,
            failed = maintain_masquerade(cluster), if !cluster.workers.is_empty() => failed,
        };
        progress.report(format!("no longer restoring the cluster's firewall rules: {error:#}"));
    }
    std::future::pending().await
}

async fn maintain_firewall(cluster: &Cluster, progress: &Progress) -> Result<!> {
    let mut firewall = Firewall::open(firewall_config(cluster)?)?;
    let mut reported = Findings::default();
    loop {
        let findings = firewall.sync().await;
        for failure in findings.failures.iter().filter(|failure| !reported.failures.contains(failure)) {
            progress.report(failure);
        }
        reported = findings;
        firewall.changed().await;
    }
}

async fn maintain_masquerade(cluster: &Cluster) -> Result<!> {
    masquerade::maintain(&cluster.bridge(), bridge_subnet(cluster)?, &cluster_cidrs(cluster)?).await?
}

/// Restores the IP forwarding sysctls when the last cluster on the host stops. Forwarding stays on if another
/// bridge exists, since containers or VMs behind it may now depend on it.
pub(crate) fn restore_forwarding() -> Result<()> {
    let links = fs::read_dir("/sys/class/net").into_iter().flatten().flatten();
    let bridges = links.filter(|link| link.path().join("bridge").exists());
    let names: Vec<String> = bridges.map(|link| link.file_name().to_string_lossy().into_owned()).collect();
    let is_xebec_bridge =
        |name: &String| name.strip_prefix("xebec").is_some_and(|number| number.parse::<u8>().is_ok());
    if names.iter().any(is_xebec_bridge) {
        return Ok(());
    }
    let redirects = match fs::read_to_string(FORWARDING_MARKER) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        redirects => redirects?,
    };
    if names.is_empty() {
        sysctl::set(None, FORWARDING, "0")?;
        sysctl::set(None, REDIRECTS, &redirects)?;
    }
    Ok(fs::remove_file(FORWARDING_MARKER)?)
}

/// Creates a network namespace and connects it to the bridge with a veth pair.
async fn join_bridge(
    links: &Links,
    bridge: &str,
    netns: &str,
    link: &str,
    address: Ipv4Addr,
    gateway: Option<Ipv4Addr>,
) -> Result<Namespace> {
    let namespace = Namespace::create(Path::new(NETNS_DIR), netns)?;
    let peer_link = format!("{link}p");
    links.create_veth(link, &peer_link).await?;
    links.attach(link, bridge).await?;
    links.up(link).await?;
    links.move_to(&peer_link, &namespace).await?;
    let namespace_links = Links::open(Some(&namespace))?;
    namespace_links.up("lo").await?;
    namespace_links.rename(&peer_link, "eth0").await?;
    namespace_links.add_address("eth0", Subnet::new(address, BRIDGE_PREFIX)?).await?;
    namespace_links.up("eth0").await?;
    namespace_links.replace_route(Subnet::new(Ipv4Addr::UNSPECIFIED, 0)?, gateway, None).await?;
    Ok(namespace)
}

/// Opens a worker's network namespace.
pub(crate) fn namespace(cluster: &Cluster, worker: &Worker) -> Result<Namespace> {
    Ok(Namespace::open(&Path::new(NETNS_DIR).join(cluster.netns(worker)))?)
}

/// Routes the pod and Service CIDRs from the host through one worker, which forwards to the others. Skips a
/// CIDR that another cluster has already routed.
async fn route_cidrs(links: &Links, cluster: &Cluster, gateway: &Worker) -> Result<()> {
    let routed: Vec<Subnet> = links.routes().await?.into_iter().map(|route| route.destination).collect();
    for range in [&cluster.networking.service_cidr, &cluster.networking.pod_cidr] {
        let range: Subnet = range.parse()?;
        if routed.iter().any(|other| other.network() == range.network() && other.prefix() == range.prefix()) {
            tracing::warn!(%range, "CIDR is already routed to another cluster; skipping host route");
            continue;
        }
        links.replace_route(range, Some(gateway.address), None).await?;
    }
    Ok(())
}

/// Deletes a network namespace and the veth pair that connects it to the bridge.
pub(crate) async fn leave_bridge(links: &Links, netns: &str, link: &str) -> Result<()> {
    links.delete(link).await?;
    if let Ok(namespace) = Namespace::open(&Path::new(NETNS_DIR).join(netns)) {
        namespace.delete()?;
    }
    Ok(())
}

/// Returns the first cluster number whose bridge, namespaces and ports are unused.
pub(crate) fn free_number(cluster_dir: &ClusterDir) -> Result<u8> {
    (0..CLUSTERS_MAX)
        .find(|number| {
            !Path::new(&format!("/sys/class/net/xebec{number}")).exists()
                && !has_namespace(&format!("xebec{number}-"))
                && TcpListener::bind((format!("127.0.{number}.1"), API_PORT)).is_ok()
                && TcpListener::bind((format!("127.0.{number}.1"), PEER_PORT)).is_ok()
                && claim(*number)
        })
        .with_context(|| {
            format!(
                "no free address for the cluster in {}: port {API_PORT} or {PEER_PORT} is in use on 127.0.0.1 to 127.0.{}.1",
                cluster_dir.path().display(),
                CLUSTERS_MAX - 1
            )
        })
}

/// Reserves a cluster number until this process exits, and returns false if another process has it. Only the holder
/// may create or delete the bridge and the namespaces of that number.
fn claim(number: u8) -> bool {
    static CLAIMS: [OnceLock<UnixListener>; 256] = [const { OnceLock::new() }; 256];
    let held = &CLAIMS[usize::from(number)];
    let name = net::SocketAddr::from_abstract_name(format!("xebec-cluster-{number}"));
    held.get().is_some()
        || name.and_then(|name| UnixListener::bind_addr(&name)).is_ok_and(|socket| held.set(socket).is_ok())
}

/// Like [`claim`], but gives a holder that is exiting the time to do so.
pub(crate) async fn wait_for_claim(number: u8) -> bool {
    let deadline = Instant::now() + CLAIM_WAIT;
    while !claim(number) {
        if Instant::now() >= deadline {
            return false;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    true
}

fn has_namespace(prefix: &str) -> bool {
    let names = fs::read_dir(NETNS_DIR).into_iter().flatten().flatten().map(|entry| entry.file_name());
    names.into_iter().any(|name| name.to_string_lossy().starts_with(prefix))
}

/// Fails if a master's API or peer port is in use.
pub(crate) fn check_ports(cluster: &Cluster) -> Result<()> {
    for master in &cluster.masters {
        for port in [API_PORT, PEER_PORT] {
            let address = (master.loopback, port);
            TcpListener::bind(address).with_context(|| {
                format!(
                    "{} cannot listen on {}:{port}; find the process that uses the port with `ss -ltnp` and stop it",
                    master.name, master.loopback
                )
            })?;
        }
    }
    Ok(())
}
