//! Announces load balancer addresses on the link of the node's IP. The counterpart is MetalLB's layer 2 speaker.
//!
//! The addresses are not assigned to the link, so they expose none of the node's own ports, and nothing is left to
//! clean up when the process dies. The Service rules translate their traffic on whichever node it arrives.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::net::Ipv4Addr;
use std::time::Duration;

use network::arp::Responder;
use network::{Links, Subnet};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};

use super::Balanced;
use super::election::{Election, Message};
use crate::config::ProxyConfig;

const TICK: Duration = Duration::from_millis(100);
/// Interval at which the socket is reopened, since the link or its hardware address may have changed.
const REOPEN_INTERVAL: Duration = Duration::from_secs(30);
const RETRY: Duration = Duration::from_secs(5);

struct Speaker<'a> {
    config: &'a ProxyConfig,
    balanced: watch::Receiver<Balanced>,
    claimed: &'a Mutex<BTreeSet<Ipv4Addr>>,
    elections: BTreeMap<Ipv4Addr, Election>,
}

/// Runs the election for every address on this node's subnet, and adds those that it takes over to `claimed`. It is
/// idle while there is no such address.
pub(crate) async fn run(
    config: &ProxyConfig,
    balanced: watch::Receiver<Balanced>,
    claimed: &Mutex<BTreeSet<Ipv4Addr>>,
) {
    let mut speaker = Speaker { config, balanced, claimed, elections: BTreeMap::new() };
    let has_address =
        |balanced: &Balanced| balanced.services.values().any(|service| service.address.is_some());
    while speaker.balanced.wait_for(has_address).await.is_ok() {
        if let Ok(Err(error)) = tokio::time::timeout(REOPEN_INTERVAL, speaker.speak()).await {
            tracing::warn!(%error, "failed to announce load balancer addresses");
            speaker.elections.clear();
            tokio::time::sleep(RETRY).await;
        }
    }
}

impl Speaker<'_> {
    async fn speak(&mut self) -> Result<!, Box<dyn Error + Send + Sync>> {
        let (link, subnet) = Links::open(None)?.link_of(self.config.node_ip).await?;
        let arp = Responder::open(&link.name)?;
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.follow_services(subnet);
        loop {
            tokio::select! {
                changed = self.balanced.changed() => {
                    changed?;
                    self.follow_services(subnet);
                }
                request = arp.receive() => {
                    let request = request?;
                    if let Some(election) = self.elections.get_mut(&request.target)
                        && election.receive(&request, arp.hardware(), Instant::now())
                    {
                        // The host asks again if the reply is lost.
                        let _ = arp.reply(&request);
                    }
                }
                _ = ticks.tick() => self.send_due(&arp),
            }
        }
    }

    fn follow_services(&mut self, subnet: Subnet) {
        let (balanced, now) = (self.balanced.borrow_and_update(), Instant::now());
        let mut old = std::mem::take(&mut self.elections);
        let is_available = balanced.is_node_eligible && !balanced.is_stale;
        for service in balanced.services.values() {
            let Some(address) = service.address.filter(|address| subnet.contains(*address)) else { continue };
            let fresh = || Election::new(now, Duration::from_millis(rand::random_range(200..800)));
            let mut election = old.remove(&address).unwrap_or_else(fresh);
            election.set_candidate(is_available && (!service.is_local || service.local_endpoints > 0), now);
            self.elections.insert(address, election);
        }
    }

    fn send_due(&mut self, arp: &Responder) {
        for (address, election) in &mut self.elections {
            let Some(message) = election.poll(Instant::now()) else { continue };
            if message == Message::Claim {
                tracing::info!(%address, "announcing load balancer address");
                self.claimed.lock().insert(*address);
            }
            let sender = if message == Message::Probe { Ipv4Addr::UNSPECIFIED } else { *address };
            if let Err(error) = arp.request(sender, *address) {
                tracing::debug!(%error, %address, "failed to send ARP packet");
            }
        }
    }
}
