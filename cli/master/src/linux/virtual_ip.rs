//! Takes the virtual IP on Linux: as an address of a link, or under `xebec up` as a redirection.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use anyhow::{Context, Result};
use async_trait::async_trait;
use cluster::bootstrap::master_config::{MasterConfig, VirtualIp};
use cluster::bootstrap::preflight;
use network::arp::Announcer;
use network::{Links, Subnet};
use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::TcpSocket;

use crate::host::VirtualIpMechanism;

/// The number of times per term that a redirection is written. The later ones override a delayed write by the
/// previous holder.
const REDIRECTIONS_PER_TERM: u32 = 3;
const BACKLOG: u32 = 1024;

pub(super) fn open(config: &MasterConfig, address: &VirtualIp) -> Result<Box<dyn VirtualIpMechanism>> {
    Ok(Box::new(match address.clone() {
        VirtualIp::OnLink(address) => {
            let link = preflight::virtual_ip_link(address, config.advertised_ip()?)?;
            let arp = Announcer::open().context("--vip requires root")?;
            Mechanism::OnLink { address, link, links: Links::open(None)?, arp }
        }
        VirtualIp::Redirected { address, table } => {
            let to = SocketAddrV4::new(config.advertised_ip()?, config.networking.api_port);
            Mechanism::Redirected { from: Subnet::new(address, 32)?, to, table, term: 0, writes: 0 }
        }
    }))
}

/// Listens on an address that this host does not have yet.
pub(super) fn listen(address: Ipv4Addr, port: u16) -> Result<tokio::net::TcpListener> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    setsockopt(&socket, sockopt::IpFreebind, &true)?;
    socket.bind((address, port).into())?;
    Ok(socket.listen(BACKLOG)?)
}

enum Mechanism {
    OnLink { address: Ipv4Addr, link: String, links: Links, arp: Announcer },
    Redirected { from: Subnet, to: SocketAddrV4, table: String, term: u64, writes: u32 },
}

#[async_trait]
impl VirtualIpMechanism for Mechanism {
    async fn hold(&mut self, held_term: u64, lifetime: Duration) -> Result<()> {
        match self {
            Mechanism::OnLink { address, link, links, arp } => {
                links.lease_address(link, *address, lifetime.as_secs().try_into()?).await?;
                arp.announce(link, *address).context("failed to send a gratuitous ARP")?;
            }
            Mechanism::Redirected { from, to, table, term, writes } => {
                if std::mem::replace(term, held_term) != held_term {
                    *writes = 0;
                }
                if *writes < REDIRECTIONS_PER_TERM || !proxy::redirect::is_installed(table)? {
                    let (from, to, table) = (*from, *to, table.clone());
                    tokio::task::spawn_blocking(move || proxy::redirect::install(&table, from, to)).await??;
                    *writes += 1;
                }
            }
        }
        Ok(())
    }

    async fn release(&mut self) -> Result<()> {
        match self {
            Mechanism::OnLink { address, link, links, .. } => {
                Ok(links.release_address(link, *address).await?)
            }
            // The next holder replaces the rule.
            Mechanism::Redirected { .. } => Ok(()),
        }
    }
}
