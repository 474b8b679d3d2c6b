//! Detects the node IP when `--node-ip` is not set, and notices when it changes.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use cluster::networking::API_PORT;
use http::Uri;
use network::{Links, NetworkChanges};

/// The time for which the node IP must be gone before another replaces it. A DHCP client that restarts is faster.
const ABSENCE_MIN: Duration = Duration::from_secs(5);

/// Returns the local source address of the route to the first server.
pub(crate) fn detect_node_ip(servers: &[Uri]) -> Result<Ipv4Addr> {
    let server = servers.first().context("invariant: --server is required")?;
    let unknown = || {
        format!("failed to detect the node IP from the route to {server}; specify it with --node-ip ADDRESS")
    };
    let host = server.host().with_context(unknown)?;
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    // Connecting a UDP socket only looks up the route and sends nothing, so the port does not matter.
    socket.connect((host, API_PORT)).with_context(unknown)?;
    match socket.local_addr()?.ip() {
        IpAddr::V4(address) if !address.is_loopback() => Ok(address),
        address => bail!(
            "the route to {server} uses {address}, which other hosts cannot reach; specify the node IP with \
             --node-ip ADDRESS"
        ),
    }
}

/// Waits until the host has lost the `detected` node IP and has another, and then fails, so that the worker
/// restarts. Its listeners, rules and Node depend on the address, and its pods survive a restart.
pub(crate) async fn replaced(detected: Ipv4Addr, servers: &[Uri]) -> Result<()> {
    let changes = NetworkChanges::open().context("failed to subscribe to changes of the host's addresses")?;
    let is_gone = async || {
        let Ok(links) = Links::open(None) else { return false };
        links.addresses().await.is_ok_and(|all| all.iter().all(|known| known.subnet.address() != detected))
    };
    loop {
        if !is_gone().await {
            tokio::time::sleep(Duration::from_secs(1)).await;
            changes.next().await;
            continue;
        }
        tokio::time::sleep(ABSENCE_MIN).await;
        // The name of a server may have to be resolved.
        let servers = servers.to_vec();
        if let Ok(new) = tokio::task::spawn_blocking(move || detect_node_ip(&servers)).await?
            && is_gone().await
        {
            bail!("the node IP changed from {detected} to {new}; the worker must restart to use it");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_node_ip_is_rejected() {
        let error = detect_node_ip(&[Uri::from_static("https://127.0.0.1:6443")]).expect_err("loopback");
        assert!(error.to_string().contains("--node-ip"), "{error:#}");
    }
}
