//! Lets the cluster's traffic through the host's firewall (ADR 24). The counterparts are flannel's forward rules and
//! kube-proxy's `KUBE-FORWARD` chain.
//!
//! A packet must pass every table, so an accept in the proxy's own table cannot override a drop in another. The
//! exception has to be in the firewall itself: `iptables` adds it for Docker, ufw and plain iptables, and `firewalld`
//! asks that daemon. `trace` then finds what is still dropped, and `commands` says how an administrator can admit it.
//!
//! # Invariants
//! - Only the traffic of the cluster's bridge and addresses is admitted. No port of the host is opened to others.
//! - An administrator's specific rules come first.
//! - No firewall's saved configuration is changed, and [`teardown`] removes everything.
//! - Traffic is reported only if no packet of its kind can pass.

mod commands;
mod firewalld;
mod iptables;
mod nftables;
mod program;
#[cfg(test)]
mod tests;
mod trace;
mod traffic;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use component_base::{Health, Impact, Job};
use network::{Links, NetworkChanges, overlay};

use crate::error::ProxyError;
use crate::nft::{self, Edit, Monitor};
use commands::Owner;
use iptables::Backend;
use program::ProgramError;
pub use traffic::{Bridge, Config, Port};
use traffic::{Need, Traffic};

/// The pause after a notification, in which a firewall that is being loaded can finish.
const SETTLE: Duration = Duration::from_millis(200);
/// Interval at which the legacy iptables are compared, since they send no notifications.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The number of those intervals after which a finding or an error is checked again even without a change.
const RECHECK_ROUNDS: u32 = 15;
/// A firewall drops everything for a moment while it is reloaded.
const TOLERANCE: Duration = Duration::from_secs(3);
const REMEDY: &str = "run the named commands on this host";

/// What the host's firewalls drop, each with the commands that admit it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// Traffic without which pods, or the masters' access to them, do not work.
    pub failures: Vec<String>,
    /// Traffic that only further hosts need.
    pub warnings: Vec<String>,
}

/// The cluster's exceptions in the firewalls of one network namespace.
pub struct Firewall {
    config: Config,
    monitor: Arc<Monitor>,
    network: NetworkChanges,
    /// Whether this process has written the chains, which may otherwise be those of another release or cluster.
    has_written: bool,
    /// What the last sync saw, apart from nftables.
    surroundings: Surroundings,
    /// Whether the last sync had a finding or an error.
    is_unsettled: bool,
}

/// What the findings depend on without notifications from nftables.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Surroundings {
    /// The name of the link on which other hosts' packets arrive.
    uplink: Option<String>,
    has_overlay: bool,
    legacy: Option<iptables::Filter>,
}

impl Firewall {
    /// Subscribes to changes, which requires root. Must be called within a tokio runtime.
    pub fn open(config: Config) -> Result<Firewall, ProxyError> {
        Ok(Firewall {
            config,
            monitor: Monitor::open()?,
            network: NetworkChanges::open().map_err(network::LinkError::Socket)?,
            has_written: false,
            surroundings: Surroundings::default(),
            is_unsettled: false,
        })
    }

    /// Adds the exceptions that are missing, and returns what is dropped nevertheless. On a host without a firewall it
    /// runs no program.
    pub async fn sync(&mut self) -> Findings {
        let mut errors = Vec::new();
        let tables = foreign_tables();
        self.surroundings = self.look_around().await;
        let traffic =
            traffic::list(&self.config, self.surroundings.uplink.as_deref(), self.surroundings.has_overlay);
        let mut dropped: Vec<(Owner, Vec<&Traffic>)> = Vec::new();

        let mut unread = tables.clone();
        for backend in backends(&tables) {
            if let Err(error) = self.sync_iptables(backend).await {
                errors.push(error);
            }
            let Ok(filter) = backend.read().await else { continue };
            if backend == Backend::Nft {
                unread.retain(|table| !table.is_of_iptables());
            }
            let owner = if filter.is_of_ufw() { Owner::Ufw } else { Owner::Iptables(backend) };
            dropped.push((owner, traffic.iter().filter(|one| filter.drops(&one.packet)).collect()));
        }
        self.has_written |= errors.is_empty();
        for table in unread {
            let mut zone = None;
            if table.is_of_firewalld() {
                match firewalld::sync(&self.config, self.surroundings.uplink.as_deref()).await {
                    Ok(found) => zone = found,
                    Err(error) => errors.push(error),
                }
            }
            // The program is not required, and the table may be gone by now.
            let Ok(listing) = nftables::Listing::read(&table).await else { continue };
            for chain in listing.base_chains() {
                let owner = if table.is_of_firewalld() {
                    Owner::Firewalld { zone: zone.clone() }
                } else {
                    Owner::Nftables { chain: format!("{table} {chain}") }
                };
                dropped
                    .push((owner, traffic.iter().filter(|one| listing.drops(chain, &one.packet)).collect()));
            }
        }

        let mut findings = Findings::default();
        for (owner, traffic) in &dropped {
            let (failures, warnings): (Vec<&Traffic>, Vec<&Traffic>) =
                traffic.iter().partition(|one| one.need == Need::Now);
            findings.failures.extend(commands::describe(owner, &failures, &self.config));
            findings.warnings.extend(commands::describe(owner, &warnings, &self.config));
        }
        self.is_unsettled = !errors.is_empty() || findings != Findings::default();
        for error in errors {
            tracing::warn!(%error, "failed to update the host's firewall");
        }
        findings
    }

    async fn sync_iptables(&self, backend: Backend) -> Result<(), ProgramError> {
        let Some(bridge) = &self.config.bridge else { return Ok(()) };
        let filter = backend.read().await?;
        let script = match self.config.adds_rules {
            true => filter.admit(bridge, self.config.cidr, self.has_written),
            false => filter.remove(bridge),
        };
        if !script.is_empty() {
            backend.restore(&script).await?;
            tracing::info!(program = backend.program(), "updated the cluster's rules in the host's firewall");
        }
        Ok(())
    }

    /// Waits until [`Firewall::sync`] is due again.
    pub async fn changed(&self) {
        // Programs such as fail2ban change sets all the time.
        let is_relevant = |edit: &Edit<'_>| !edit.is_of_elements && may_filter(edit.table);
        let polled = async {
            let mut is_network_changed = false;
            for round in 1_u32.. {
                let mut pause = pin!(tokio::time::sleep(POLL_INTERVAL));
                tokio::select! {
                    () = &mut pause => {}
                    () = self.network.next() => {
                        is_network_changed = true;
                        pause.await;
                    }
                }
                if self.is_unsettled && round >= RECHECK_ROUNDS {
                    return;
                }
                let may_differ = std::mem::take(&mut is_network_changed) || iptables::has_legacy_table();
                if may_differ && self.look_around().await != self.surroundings {
                    return;
                }
            }
        };
        tokio::select! {
            _ = self.monitor.next(is_relevant) => tokio::time::sleep(SETTLE).await,
            () = polled => {}
        }
    }

    async fn look_around(&self) -> Surroundings {
        let mut found = Surroundings::default();
        if let Ok(links) = Links::open(None) {
            let link = links.link_of(self.config.address).await.ok().map(|(link, _)| link);
            // Packets for an address on one of these arrive elsewhere.
            found.uplink =
                link.filter(|link| link.name != "lo" && link.kind != "dummy").map(|link| link.name);
            found.has_overlay = matches!(links.find(overlay::DEVICE).await, Ok(Some(_)));
        }
        if iptables::has_legacy_table() {
            found.legacy = Backend::Legacy.read().await.ok();
        }
        found
    }

    /// Keeps the exceptions in place, and reports what is dropped as the tasks `host-firewall` and `host-ports`. Never
    /// returns.
    pub async fn run(mut self, health: Health) {
        let failures =
            health.register(Job::new("host-firewall", Impact::Degraded, REMEDY).tolerating(TOLERANCE));
        let warnings = health.register(Job::new("host-ports", Impact::Warning, REMEDY).tolerating(TOLERANCE));
        loop {
            let findings = self.sync().await;
            let mut changed = pin!(self.changed());
            loop {
                // A failure is logged only if it is reported again after the tolerance.
                for (task, found) in [(&failures, &findings.failures), (&warnings, &findings.warnings)] {
                    task.report(if found.is_empty() { Ok(()) } else { Err(found.join("; ")) });
                }
                if tokio::time::timeout(TOLERANCE, &mut changed).await.is_ok() {
                    break;
                }
            }
        }
    }
}

/// Removes the exceptions from the firewalls of the calling thread's network namespace. Idempotent. A failure is only
/// logged, since it must not keep the rest of a cluster from being removed.
pub async fn teardown(config: &Config) {
    let Some(bridge) = &config.bridge else { return };
    let tables = foreign_tables();
    let mut results = Vec::new();
    for backend in backends(&tables) {
        let script = backend.read().await.map(|filter| filter.remove(bridge)).unwrap_or_default();
        if !script.is_empty() {
            results.push(backend.restore(&script).await);
        }
    }
    if config.adds_rules && tables.iter().any(nft::TableName::is_of_firewalld) {
        results.push(firewalld::remove(bridge, config.cidr).await);
    }
    for error in results.into_iter().filter_map(Result::err) {
        tracing::warn!(%error, "failed to remove the cluster's rules from the host's firewall; they end with a reboot");
    }
}

/// Returns whether a table can belong to a firewall. The others are large or change often.
fn may_filter(table: &str) -> bool {
    !table.starts_with("xebec") && !matches!(table, "nat" | "mangle" | "raw" | "kube-proxy")
}

/// Lists the tables that can filter IPv4. A daemon's table also shows that it serves this network namespace, which
/// its socket does not.
fn foreign_tables() -> Vec<nft::TableName> {
    let mut tables = nft::ipv4_tables().unwrap_or_else(|error| {
        tracing::warn!(error = &error as &dyn std::error::Error, "failed to list the tables of nftables");
        Vec::new()
    });
    tables.retain(|table| may_filter(&table.name));
    tables
}

/// Returns the variants of iptables that have a filter table. Listing one that has none could create it.
fn backends(tables: &[nft::TableName]) -> Vec<Backend> {
    let mut found = Vec::new();
    if tables.iter().any(nft::TableName::is_of_iptables) {
        found.push(Backend::Nft);
    }
    if iptables::has_legacy_table() {
        found.push(Backend::Legacy);
    }
    found
}
