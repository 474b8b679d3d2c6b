//! The node proxy: Services and host ports in nftables, and cluster DNS. It replaces kube-proxy
//! (`pkg/proxy/nftables`, KEP-3866) and CoreDNS.
//!
//! # Invariants
//! - The desired [`ruleset`] is a pure function of the API objects ([`plan`]). The difference between two
//!   rulesets is applied as one atomic batch whose size is proportional to the change.
//! - All rules live in the table `ip xebec`, which is replaced atomically at startup. The rules remain after
//!   the proxy exits and keep serving until its successor has synced.
//! - DNS returns NXDOMAIN only after the informers have synced.
//!
//! # Non-goals
//! IPv6, `healthCheckNodePort`, NetworkPolicy, NodePorts on addresses other than the node's InternalIP, and
//! caching of forwarded DNS responses. The kubelet manages the routes between nodes.

mod address;
pub mod config;
mod conntrack;
mod dns;
mod host_ports;
mod netlink;
pub mod nft;
pub mod plan;
pub mod ruleset;
mod run;
mod services;
pub mod way_out;

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;

use client::Informers;
use tokio_util::sync::CancellationToken;

pub use config::ProxyConfig;

/// An error from starting or tearing down the proxy.
#[derive(Debug, thiserror::Error)]
pub enum ProxyError {
    /// An nftables operation failed.
    #[error("failed to use nftables")]
    Nft(#[from] nft::NftError),
    /// The DNS address could not be assigned to the loopback interface.
    #[error("failed to assign the node-local DNS address")]
    Link(#[from] network::LinkError),
    /// The DNS address could not be removed from the loopback interface.
    #[error("failed to remove the node-local DNS address")]
    Address(#[source] io::Error),
    /// The DNS port could not be bound.
    #[error("failed to listen on {address}:53: check whether another DNS server listens on all addresses")]
    Dns {
        /// The listen address.
        address: Ipv4Addr,
        /// The underlying error.
        source: io::Error,
    },
    /// The cluster domain is not a valid DNS name.
    #[error("cluster domain {0:?} is not a valid DNS name")]
    Domain(String),
}

/// Runs the proxy in the current network namespace until `stop` is canceled. The rules are left in place so
/// that a restart breaks no connection; [`teardown`] removes them.
pub async fn run(
    config: ProxyConfig,
    informers: Arc<Informers>,
    stop: CancellationToken,
) -> Result<(), ProxyError> {
    run::run(config, &informers, stop).await
}

/// Removes the proxy's nftables table and the `dns_listen` address from the current network namespace.
/// Idempotent.
pub async fn teardown(dns_listen: Ipv4Addr) -> Result<(), ProxyError> {
    run::teardown(dns_listen).await
}
