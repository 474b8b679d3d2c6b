//! Checks of a host before a master starts on it. What would prevent it from working is an error, and what would
//! degrade it is a warning. The upstream counterpart is kubeadm's `preflight` phase.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use jiff::SignedDuration;
use network::Subnet;
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::SockaddrStorage;

use crate::networking::{API_PORT, Networking, PEER_PORT};

const SAMPLES: usize = 5;
/// A tenth of the default election timeout, which is the most that fsync or a round trip should take.
const LATENCY_MAX: Duration = Duration::from_millis(33);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The time in which a host on the same link responds.
const VIP_PROBE_TIMEOUT: Duration = Duration::from_millis(300);
const CLOCK_SKEW_WARNING: SignedDuration = SignedDuration::from_secs(5);
/// The skew beyond which the node certificates that a master signs are not yet valid for the others.
const CLOCK_SKEW_MAX: SignedDuration = SignedDuration::from_mins(5);

/// Returns this host's IPv4 addresses, each with the label of its link.
pub(crate) fn host_addresses() -> Result<Vec<(String, Subnet)>> {
    let ip = |address: Option<SockaddrStorage>| Some(address?.as_sockaddr_in()?.ip());
    let found = getifaddrs().context("failed to list this host's addresses")?.filter_map(|interface| {
        let prefix = u8::try_from(ip(interface.netmask)?.to_bits().count_ones()).ok()?;
        Some((interface.interface_name, Subnet::new(ip(interface.address)?, prefix).ok()?))
    });
    Ok(found.collect())
}

/// Returns the address from which this host reaches `peer`. Without a peer, returns that of the default route or
/// else the host's only address.
pub fn default_address(peer: Option<Ipv4Addr>) -> Result<Ipv4Addr> {
    // Connecting a UDP socket only looks up the route. The fallback is reserved for documentation (RFC 5737).
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    let routed = socket.connect((peer.unwrap_or(Ipv4Addr::new(203, 0, 113, 1)), API_PORT));
    if let (Ok(()), IpAddr::V4(address)) = (routed, socket.local_addr()?.ip()) {
        return Ok(address);
    }
    match external_addresses()?[..] {
        [address] => Ok(address),
        ref all => bail!("failed to choose among this host's addresses {all:?}; pass one with --address"),
    }
}

fn external_addresses() -> Result<Vec<Ipv4Addr>> {
    let all = host_addresses()?.into_iter().map(|(_, subnet)| subnet.address());
    Ok(all.filter(|address| !address.is_loopback()).collect())
}

/// Fails unless this host has `address`.
pub fn check_address(address: Ipv4Addr) -> Result<()> {
    let own = external_addresses()?;
    ensure!(
        address.is_loopback() || own.contains(&address),
        "{address} is not an address of this host, which has {own:?}; pass the right one with --address"
    );
    Ok(())
}

/// Fails if a port of a master is in use.
pub fn check_ports(address: Ipv4Addr, api_port: u16) -> Result<()> {
    for (address, port) in [(address, api_port), (address, PEER_PORT), (Ipv4Addr::LOCALHOST, api_port)] {
        TcpListener::bind((address, port)).with_context(|| {
            format!(
                "cannot listen on {address}:{port}; find the process that uses it with `ss -ltnp` and stop it"
            )
        })?;
    }
    Ok(())
}

/// Fails if the pod or Service CIDR contains the master's address, and warns if it overlaps another link.
pub fn check_cidrs(networking: &Networking, address: Ipv4Addr) -> Result<()> {
    for (flag, cidr) in [("--service-cidr", &networking.service_cidr), ("--pod-cidr", &networking.pod_cidr)] {
        let cidr: Subnet = cidr.parse()?;
        ensure!(
            !cidr.contains(address),
            "{flag} {cidr} overlaps this host's address {address}; create the cluster with another {flag}"
        );
        for (link, subnet) in host_addresses()? {
            if cidr.contains(subnet.network()) || subnet.contains(cidr.network()) {
                tracing::warn!(link, %subnet, %cidr, "a network of this host overlaps {flag}; pods may not reach it");
            }
        }
    }
    Ok(())
}

/// Returns the link on which a master at `address` can hold `vip`.
pub fn virtual_ip_link(vip: Ipv4Addr, address: Ipv4Addr) -> Result<String> {
    let all = host_addresses()?;
    // A /32 is the virtual IP itself, left by an earlier run.
    let networks = || all.iter().filter(|(_, subnet)| subnet.prefix() < 32);
    ensure!(
        vip != address && networks().all(|(_, subnet)| subnet.address() != vip),
        "--vip {vip} is one of this host's own addresses; choose an unused address on the masters' network"
    );
    let (label, _) = networks().find(|(_, subnet)| subnet.contains(vip)).with_context(|| {
        format!(
            "--vip {vip} is not on a network of this host; choose an unused address next to {address}, or use a \
             load balancer with --control-plane-endpoint"
        )
    })?;
    Ok(label.split(':').next().unwrap_or_default().to_owned())
}

/// Fails if another host responds at the virtual IP of a new cluster.
pub fn check_unused(vip: Ipv4Addr) -> Result<()> {
    match TcpStream::connect_timeout(&(vip, API_PORT).into(), VIP_PROBE_TIMEOUT) {
        Err(error) if error.kind() != ErrorKind::ConnectionRefused => Ok(()),
        _ => bail!(
            "--vip {vip} is in use; choose an unused address, or join the cluster that has it with --server and \
             --token instead of --new-cluster"
        ),
    }
}

/// Checks the difference between this host's clock and that of a master.
pub fn check_clock(skew: SignedDuration) -> Result<()> {
    let seconds = skew.abs().as_secs();
    ensure!(
        skew.abs() < CLOCK_SKEW_MAX,
        "this host's clock differs from the cluster's by {seconds} s; synchronize the clocks (timedatectl set-ntp true)"
    );
    if skew.abs() > CLOCK_SKEW_WARNING {
        tracing::warn!(
            seconds,
            "clock differs from the cluster's; synchronize it (timedatectl set-ntp true)"
        );
    }
    Ok(())
}

/// Warns if fsync in `dir` is slow.
pub fn check_disk(dir: &Path) -> Result<()> {
    let path = dir.join("fsync-probe");
    let measure = || {
        fs::create_dir_all(dir)?;
        let mut file = File::create(&path)?;
        fs::remove_file(&path)?;
        median(|| file.write_all(&[0; 4096]).and_then(|()| file.sync_data()))
    };
    let latency =
        measure().with_context(|| format!("cannot write to {}; run as root or pass --dir", dir.display()))?;
    if latency > LATENCY_MAX {
        tracing::warn!(
            ?latency,
            "fsync is slow; every write takes at least this long, so consider an SSD for --dir"
        );
    }
    Ok(())
}

/// Fails if the peer port of none of `masters` is reachable, and warns about each that is unreachable or distant.
pub fn check_peers<'a>(masters: impl Iterator<Item = (&'a String, &'a Ipv4Addr)>) -> Result<()> {
    let mut is_reachable = false;
    for (master, address) in masters {
        match median(|| TcpStream::connect_timeout(&(*address, PEER_PORT).into(), CONNECT_TIMEOUT).map(drop))
        {
            Ok(rtt) => {
                is_reachable = true;
                if rtt > LATENCY_MAX {
                    tracing::warn!(
                        master,
                        ?rtt,
                        "master is distant; a write that needs it takes at least this long"
                    );
                }
            }
            Err(error) => tracing::warn!(master, %address, %error, "peer port is unreachable"),
        }
    }
    ensure!(
        is_reachable,
        "no master is reachable on port {PEER_PORT}; open it between the masters in the firewall"
    );
    Ok(())
}

fn median(mut operation: impl FnMut() -> std::io::Result<()>) -> std::io::Result<Duration> {
    let mut samples = [Duration::ZERO; SAMPLES];
    for sample in &mut samples {
        let started = Instant::now();
        operation()?;
        *sample = started.elapsed();
    }
    samples.sort_unstable();
    Ok(samples[SAMPLES / 2])
}
