//! A cluster's ports, CIDRs and DNS domain.

use std::net::{IpAddr, Ipv4Addr, ToSocketAddrs};

use anyhow::{Context, Result, ensure};
use network::Subnet;
use serde::{Deserialize, Serialize};

/// The default port of the API servers, the same as kube-apiserver's.
pub const API_PORT: u16 = 6443;
/// The Raft peer port, the same as etcd's default.
pub const PEER_PORT: u16 = 2380;
/// SSH, the etcd API, Raft, the overlay, the kubelet and the proxy's health check.
pub const OTHER_HOST_PORTS: [u16; 6] = [22, 2379, PEER_PORT, 8472, 10250, 10256];
/// The prefix length of each node's pod CIDR.
pub const NODE_CIDR_PREFIX: u8 = 24;

/// Parses an IPv4 address or resolves a DNS name to one.
pub fn resolve(host: &str) -> Result<Ipv4Addr> {
    if let Ok(address) = host.parse() {
        return Ok(address);
    }
    // The resolver would read a mistyped address such as 10.0.1 as 10.0.0.1.
    ensure!(
        host.contains(|c: char| c.is_ascii_alphabetic()),
        "{host:?} is not an IPv4 address or a DNS name"
    );
    let found = (host, 0).to_socket_addrs().with_context(|| format!("failed to resolve {host:?}"))?;
    let found = found.filter_map(|address| match address.ip() {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(_) => None,
    });
    found.min_by_key(Ipv4Addr::is_loopback).with_context(|| format!("{host} has no IPv4 address"))
}

/// A cluster's Service CIDR, pod CIDR, DNS domain and API port.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Networking {
    /// The CIDR of cluster IPs.
    pub service_cidr: String,
    /// The CIDR that contains every node's pod CIDR.
    pub pod_cidr: String,
    /// The DNS domain, such as `cluster.local`.
    pub cluster_domain: String,
    /// The port of all API servers.
    #[serde(default = "default_api_port")]
    pub api_port: u16,
}

fn default_api_port() -> u16 {
    API_PORT
}

impl Default for Networking {
    /// Returns the settings of the first cluster on a host.
    fn default() -> Networking {
        Networking {
            service_cidr: "10.96.0.0/16".to_owned(),
            pod_cidr: "10.244.0.0/16".to_owned(),
            cluster_domain: "cluster.local".to_owned(),
            api_port: API_PORT,
        }
    }
}

impl Networking {
    /// Returns the URL of the API server at `address`.
    pub fn api_url(&self, address: Ipv4Addr) -> String {
        format!("https://{address}:{}", self.api_port)
    }

    /// Returns the ports on which the hosts themselves listen, and which no Service may take on their addresses.
    pub fn host_ports(&self) -> Vec<u16> {
        [&OTHER_HOST_PORTS[..], &[self.api_port]].concat()
    }

    /// Returns the address at offset `number` in the Service CIDR.
    ///
    /// For example, offset 10 in 10.96.0.0/16 is 10.96.0.10.
    pub fn service_address(&self, number: u32) -> Result<Ipv4Addr> {
        let range: Subnet = self.service_cidr.parse()?;
        range
            .nth(number)
            .with_context(|| format!("the Service CIDR {range} has no address at offset {number}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_address_is_an_offset_in_the_service_cidr() {
        let mut networking = Networking::default();
        assert_eq!(networking.service_address(10).ok(), Some(Ipv4Addr::new(10, 96, 0, 10)));
        networking.service_cidr = "10.96.0.0/30".to_owned();
        assert!(networking.service_address(10).is_err());
        networking.service_cidr = "10.96.0.0".to_owned();
        assert!(networking.service_address(10).is_err());
    }
}
