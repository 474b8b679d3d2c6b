//! Detects the node IP when `--node-ip` is not set.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};

use anyhow::{Context, Result, bail};
use cluster::networking::API_PORT;
use http::Uri;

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_node_ip_is_rejected() {
        let error = detect_node_ip(&[Uri::from_static("https://127.0.0.1:6443")]).expect_err("loopback");
        assert!(error.to_string().contains("--node-ip"), "{error:#}");
    }
}
