//! The virtual IP, which follows the leader lease. The closest counterpart is kube-vip in ARP mode.
//!
//! Safety never depends on it: any master may serve any request, so a client that still reaches the previous
//! holder is served or fails. The address has a lifetime, so the kernel takes it from a killed or paused process.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use apiserver::ApiServer;
use cluster::bootstrap::master_config::{MasterConfig, VirtualIp};
use cluster::bootstrap::preflight;
use component_base::{Impact, Job, Task, Tasks};
use network::arp::Announcer;
use network::{Links, Subnet};
use nix::sys::socket::{setsockopt, sockopt};
use store::StoreHandle;
use tokio::net::TcpSocket;
use tokio::sync::Mutex;
use tokio::time::Instant;

const LIFETIME_SECONDS: u32 = 2;
/// The interval at which the holder renews and announces the address.
const RENEW_INTERVAL: Duration = Duration::from_millis(400);
/// The interval at which the lease is checked, because its renewal after a brief lapse is not signaled.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The same while another master is the holder, whose end is signaled.
const STANDBY_INTERVAL: Duration = Duration::from_secs(5);
/// The number of times per term that a redirection is written. The later ones override a delayed write by the
/// previous holder.
const REDIRECTIONS_PER_TERM: u32 = 3;
const STALL_TIME: Duration = Duration::from_secs(10);
const BACKLOG: u32 = 1024;

const JOB: Job = Job::new(
    "virtual-ip",
    Impact::Degraded,
    "check the link of --vip; the masters' own addresses still work",
)
.with_grace(Duration::from_secs(LIFETIME_SECONDS as u64));

/// Holds the virtual IP, if the cluster has one, while this master holds the leader lease. It is released when
/// `tasks` stop.
pub(crate) fn start(
    config: &MasterConfig,
    server: &ApiServer,
    store: StoreHandle,
    tasks: &Tasks,
) -> Result<()> {
    let port = config.networking.api_port;
    let mechanism = match config.virtual_ip.clone() {
        None => return Ok(()),
        Some(VirtualIp::OnLink(address)) => {
            if !config.api_addresses.iter().any(|own| own.ip().is_unspecified() || own.ip() == address) {
                server.listen(
                    listen(address, port).with_context(|| format!("failed to listen on --vip {address}"))?,
                );
            }
            let link = preflight::virtual_ip_link(address, config.advertised_ip()?)?;
            let arp = Announcer::open().context("--vip requires root")?;
            Mechanism::OnLink { address, link, links: Links::open(None)?, arp }
        }
        Some(VirtualIp::Redirected { address, table }) => {
            let to = SocketAddrV4::new(config.advertised_ip()?, port);
            Mechanism::Redirected { from: Subnet::new(address, 32)?, to, table, term: 0, writes: 0 }
        }
    };
    let mechanism = Arc::new(Mutex::new(mechanism));
    tasks.spawn(JOB, move |task| follow_lease(mechanism.clone(), store.clone(), task));
    Ok(())
}

/// Listens on an address that this host does not have yet.
fn listen(address: Ipv4Addr, port: u16) -> Result<tokio::net::TcpListener> {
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

impl Mechanism {
    async fn hold(&mut self, held_term: u64) -> Result<()> {
        match self {
            Mechanism::OnLink { address, link, links, arp } => {
                links.lease_address(link, *address, LIFETIME_SECONDS).await?;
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

    async fn release(&self) -> Result<()> {
        match self {
            Mechanism::OnLink { address, link, links, .. } => {
                Ok(links.release_address(link, *address).await?)
            }
            // The next holder replaces the rule.
            Mechanism::Redirected { .. } => Ok(()),
        }
    }
}

async fn follow_lease(mechanism: Arc<Mutex<Mechanism>>, store: StoreHandle, task: Task) {
    let mut mechanism = mechanism.lock().await;
    let mut changes = store.leader_lease_changes();
    let mut renewed: Option<Instant> = None;
    loop {
        let lease = store.leader_lease();
        match lease.as_ref().filter(|lease| lease.is_self && !lease.remaining.is_zero()) {
            Some(lease) if renewed.is_none_or(|at| at.elapsed() >= RENEW_INTERVAL) => {
                renewed = Some(Instant::now());
                task.report(task.expect_within(STALL_TIME, "the kernel", mechanism.hold(lease.term.0)).await);
            }
            None if renewed.is_some() => {
                renewed = None;
                // The address expires by itself, so a failure does not last.
                task.report(mechanism.release().await);
                task.succeed();
            }
            _ => {}
        }
        let pause = match renewed {
            Some(at) => RENEW_INTERVAL.saturating_sub(at.elapsed()),
            None if lease.is_some_and(|lease| !lease.is_self) => STANDBY_INTERVAL,
            None => POLL_INTERVAL,
        };
        tokio::select! {
            () = task.stopping() => break,
            Ok(()) = changes.changed() => {}
            () = tokio::time::sleep(pause) => {}
        }
    }
    if renewed.is_some() {
        task.report(mechanism.release().await);
    }
}
