//! Multi-host setup: the first master generates the shared configuration, and the others receive it when they
//! join with a token or from the operator. The upstream counterparts are `kubeadm init` and `kubeadm join --control-plane`.
//!
//! Under `--dir`, `cluster/` holds the files that are identical on all masters: the list of masters, the
//! CIDRs, the CAs and the ServiceAccount signing key. `master/` holds this master's certificates and data.
//!
//! `cluster/` contains the CA keys, so read access to it gives full control of the cluster: protect it like a
//! root password. Any master with a copy can join, whether or not it was an initial member.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use apimachinery::names;
use component_base::{Impact, Job, Task, Tasks};
use serde::{Deserialize, Serialize};
use store::{ANONYMOUS, Member, MemberId, MemberKind, StoreHandle};
use succession::{Generation, Pending, Succession};
use time::OffsetDateTime;

use crate::backup::recovery_key::{self, RecoveryKey};
use crate::bootstrap::endpoint::Endpoint;
use crate::bootstrap::master_config::{MasterConfig, VirtualIp};
use crate::files;
use crate::networking::{Networking, PEER_PORT, resolve};
use crate::pki::ca_rotation;
use crate::pki::cluster_cas::{
    ClusterCas, MasterNames, ensure_master_certificates, renew_admin, write_admin_kubeconfig,
};

/// The interval at which the saved list of masters is compared with the Raft membership, and the admin certificate
/// with the clock.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// The settings of a standalone master, which is one that `xebec up` does not manage.
#[derive(Clone, Debug)]
pub struct SetupOptions {
    /// The master's name.
    pub name: String,
    /// The directory for its configuration and data.
    pub dir: PathBuf,
    /// The master's address, if it is being added to an existing cluster.
    pub address: Option<Ipv4Addr>,
    /// The cluster to create, on the first master only.
    pub new_cluster: Option<NewCluster>,
}

/// The initial masters and the networking of a new cluster.
#[derive(Clone, Debug)]
pub struct NewCluster {
    /// The initial masters.
    pub masters: Vec<NamedAddress>,
    /// The cluster's CIDRs and DNS domain.
    pub networking: Networking,
}

/// A `NAME=ADDRESS` entry of `--masters`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedAddress {
    /// The master's name.
    pub name: String,
    /// The address at which the other masters reach it.
    pub address: Ipv4Addr,
}

/// Why a text is not a [`NamedAddress`].
#[derive(Debug, thiserror::Error)]
pub enum NamedAddressError {
    /// It has no `=`.
    #[error("expected NAME=ADDRESS, e.g. master-1=10.0.0.1")]
    Syntax,
    /// The name is not a DNS subdomain, for these reasons.
    #[error("invalid name {0:?}: {reasons}", reasons = .1.join(", "))]
    Name(String, Vec<String>),
    /// The address does not resolve.
    #[error("{0:#}")]
    Address(anyhow::Error),
}

impl FromStr for NamedAddress {
    type Err = NamedAddressError;

    fn from_str(text: &str) -> Result<NamedAddress, NamedAddressError> {
        let (name, address) = text.split_once('=').ok_or(NamedAddressError::Syntax)?;
        let reasons = names::dns1123_subdomain(name);
        if !reasons.is_empty() {
            return Err(NamedAddressError::Name(name.to_owned(), reasons));
        }
        let address = resolve(address).map_err(NamedAddressError::Address)?;
        Ok(NamedAddress { name: name.to_owned(), address })
    }
}

/// The contents of `cluster/cluster.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SharedConfig {
    /// The cluster ID.
    pub id: String,
    /// The initial masters by name. Each one's member ID is its 1-based position in this map.
    masters: BTreeMap<String, Ipv4Addr>,
    /// The current masters. Empty until the membership first changes.
    #[serde(rename = "present", default, skip_serializing_if = "BTreeMap::is_empty")]
    current: BTreeMap<String, Ipv4Addr>,
    /// The cluster's CIDRs and DNS domain.
    #[serde(flatten)]
    pub networking: Networking,
    /// The clusters that this one supersedes, if a restore or a recovery made it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub succession: Option<Succession>,
    /// Whether `xebec snapshot restore --rehearsal` made it.
    #[serde(rename = "rehearsal", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_rehearsal: bool,
}

impl SharedConfig {
    fn new(id: String, masters: &[NamedAddress], networking: &Networking) -> Result<SharedConfig> {
        let by_name: BTreeMap<String, Ipv4Addr> =
            masters.iter().map(|master| (master.name.clone(), master.address)).collect();
        let addresses: BTreeSet<&Ipv4Addr> = by_name.values().collect();
        ensure!(
            by_name.len() == masters.len() && addresses.len() == masters.len(),
            "--masters contains a duplicate name or address"
        );
        ensure!(
            masters.len() <= 7,
            "--masters must list at most 7 masters, because larger clusters slow down every write; 3 or 5 is \
             recommended"
        );
        Ok(SharedConfig {
            id,
            masters: by_name,
            current: BTreeMap::new(),
            networking: networking.clone(),
            succession: None,
            is_rehearsal: false,
        })
    }

    /// Returns the cluster's place in its line of restores and recoveries.
    pub fn generation(&self) -> Generation {
        let (origin, start_revision) = match &self.succession {
            Some(succession) => (succession.origin.clone(), succession.start_revision),
            None => (self.id.clone(), 0),
        };
        Generation { id: self.id.clone(), origin, start_revision }
    }

    /// Returns what the cluster waits for, if it was restored or recovered and has not served yet.
    pub fn pending(&self) -> Option<&Pending> {
        self.succession.as_ref()?.pending.as_ref()
    }

    /// Reads `cluster.json` from the shared directory.
    pub fn read(shared: &Path) -> Result<SharedConfig> {
        files::read_json(&config_file(shared))
    }

    /// Writes `cluster.json` to the shared directory. Its presence implies that the other files exist.
    pub fn write(&self, shared: &Path) -> Result<()> {
        files::write_json(&config_file(shared), self)
    }

    /// Replaces the list of current masters with the Raft membership.
    pub(crate) fn with_members(self, members: &[(Member, MemberKind)]) -> SharedConfig {
        SharedConfig { current: addresses(members.iter().map(|(member, _)| member)), ..self }
    }

    /// Returns the addresses of the current masters by name.
    pub fn current(&self) -> &BTreeMap<String, Ipv4Addr> {
        if self.current.is_empty() { &self.masters } else { &self.current }
    }

    /// Adds a joining master to the current masters.
    pub fn add(&mut self, name: &str, address: Ipv4Addr) -> Result<()> {
        let mut masters = self.current().clone();
        let previous = masters.insert(name.to_owned(), address).filter(|previous| *previous != address);
        if let Some(previous) = previous {
            bail!(
                "master {name} already exists at {previous}; choose another --name, or remove it with `xebec member \
                 remove {name}` and join again"
            );
        }
        let conflict = masters.iter().find(|(other, at)| **at == address && *other != name);
        if let Some((other, _)) = conflict {
            bail!("--address {address} is already used by {other}");
        }
        self.current = masters;
        Ok(())
    }

    /// Changes the address of the local master `name` in its own copy of the list. The other masters must not have it as
    /// a member; see [`super::relocation`].
    pub(crate) fn relocate(&mut self, name: &str, address: Ipv4Addr) -> Result<()> {
        self.current = self.current().clone();
        let Some(previous) = self.current.remove(name) else { return self.add(name, address) };
        if !self.current.is_empty() {
            return self.add(name, address);
        }
        if let Some(initial) = self.masters.get_mut(name).filter(|initial| **initial == previous) {
            *initial = address;
        }
        self.current.insert(name.to_owned(), address);
        Ok(())
    }

    /// Returns the initial and the current masters. Masters that joined later have no ID here; it is stored
    /// in their data directories.
    fn members(&self) -> Vec<Member> {
        let member = |id: MemberId, name: &String, address: Ipv4Addr| Member {
            id,
            name: name.clone(),
            peer_address: format!("{address}:{PEER_PORT}"),
            client_url: self.networking.api_url(address),
        };
        let numbered = self.masters.iter().zip(1..);
        let mut members: Vec<Member> =
            numbered.map(|((name, address), id)| member(MemberId(id), name, *address)).collect();
        for (name, address) in &self.current {
            if self.masters.get(name) != Some(address) {
                members.push(member(ANONYMOUS, name, *address));
            }
        }
        members
    }

    /// Returns the name and API server URL of each current master.
    pub fn urls(&self) -> Vec<(String, String)> {
        self.current()
            .iter()
            .map(|(name, address)| (name.clone(), self.networking.api_url(*address)))
            .collect()
    }

    /// Returns the peer address of each current master.
    pub fn peer_addresses(&self) -> Vec<String> {
        self.current().values().map(|address| format!("{address}:{PEER_PORT}")).collect()
    }

    fn config(&self, name: &str, dir: &Path) -> Result<MasterConfig> {
        let known = || self.current().keys().map(String::as_str).collect::<Vec<_>>().join(", ");
        // An initial master may always rejoin.
        let address = *self.current().get(name).or(self.masters.get(name)).with_context(|| {
            format!("{name} is not a master of this cluster (masters: {}); pass --address to add it", known())
        })?;
        let (members, endpoint) = (self.members(), Endpoint::read(&shared_dir(dir))?);
        let me = members
            .iter()
            .find(|member| member.name == name && member.client_url == self.networking.api_url(address));
        let mut api_addresses = [address, Ipv4Addr::LOCALHOST]
            .map(|ip| SocketAddr::new(IpAddr::V4(ip), self.networking.api_port))
            .to_vec();
        // The master's own address may be the loopback address.
        api_addresses.dedup();
        Ok(MasterConfig {
            cluster_id: self.id.clone(),
            member: me.cloned().context("invariant: every configured master is a member")?,
            members,
            api_addresses,
            dir: master_dir(dir),
            pki: shared_dir(dir),
            networking: self.networking.clone(),
            tls_sans: endpoint.names(),
            virtual_ip: endpoint.vip.map(VirtualIp::OnLink),
            components: endpoint.components.clone(),
            is_rehearsal: self.is_rehearsal,
        })
    }

    /// Returns the name and URL of each context of the admin kubeconfig in `dir`. The default comes first: the
    /// cluster's shared address, or else the local master, which does not depend on any one other host.
    pub(crate) fn contexts(&self, dir: &Path) -> Result<Vec<(String, String)>> {
        let (mut masters, local) = (self.urls(), owner(dir));
        masters.sort_by_key(|(name, _)| Some(name) != local.as_ref());
        Ok(Endpoint::read(&shared_dir(dir))?
            .context(self.networking.api_port)
            .into_iter()
            .chain(masters)
            .collect())
    }
}

/// Maps member names to their peer IP addresses.
pub fn addresses<'a>(members: impl IntoIterator<Item = &'a Member>) -> BTreeMap<String, Ipv4Addr> {
    let named = members.into_iter().filter_map(|member| {
        let (host, _) = member.peer_address.rsplit_once(':')?;
        Some((member.name.clone(), host.parse().ok()?))
    });
    named.collect()
}

/// Starts the job that saves the current list of masters, and keeps this host's admin kubeconfig complete and its
/// certificate valid. Under `xebec up` the masters are fixed and the supervisor renews, so there is no job.
pub fn maintain_admin_kubeconfig(shared: &Path, store: StoreHandle, tasks: &Tasks) -> Result<()> {
    const JOB: Job = Job::new(
        "admin-kubeconfig",
        Impact::Warning,
        "check that the master's directory responds and is writable",
    );
    let Some(dir) = shared.parent().filter(|_| config_file(shared).exists()) else { return Ok(()) };
    let (shared, dir) = (shared.to_owned(), dir.to_owned());
    Ok(tasks.spawn_isolated(JOB, move |task| maintain(shared.clone(), dir.clone(), store.clone(), task))?)
}

async fn maintain(shared: PathBuf, dir: PathBuf, store: StoreHandle, task: Task) {
    loop {
        let saved = save_master_list(&shared, &dir, &store).context("failed to update the list of masters");
        let renewed = renew_admin_certificate(&shared, &dir);
        task.report(renewed.context("failed to renew the admin certificate").and(saved));
        tokio::time::sleep(SYNC_INTERVAL).await;
    }
}

fn save_master_list(shared: &Path, dir: &Path, store: &StoreHandle) -> Result<()> {
    let saved = SharedConfig::read(shared)?;
    let status = store.status();
    let Some(current) = changed(&saved, status.id, &status.members) else { return Ok(()) };
    let updated = SharedConfig { current, ..saved };
    write_admin_kubeconfig(shared, &admin_kubeconfig(dir), &updated.contexts(dir)?)?;
    updated.write(shared)
}

fn renew_admin_certificate(shared: &Path, dir: &Path) -> Result<()> {
    let contexts = SharedConfig::read(shared)?.contexts(dir)?;
    renew_admin(shared, &admin_kubeconfig(dir), &contexts, crate::pki::now())?;
    Ok(())
}

/// Returns the current masters if they differ from the saved list. Returns `None` if `me` is not a member,
/// since its view of the membership is then unreliable.
fn changed(
    shared_config: &SharedConfig,
    me: MemberId,
    members: &[(Member, MemberKind)],
) -> Option<BTreeMap<String, Ipv4Addr>> {
    let current = addresses(members.iter().map(|(member, _)| member));
    let is_member = members.iter().any(|(member, _)| member.id == me);
    (is_member && current != *shared_config.current()).then_some(current)
}

/// Returns the current masters and the one that owns `dir`. The owner defaults to `name` if no master has run
/// there yet.
pub(crate) fn masters_of(dir: &Path, name: &str) -> Result<(BTreeMap<String, Ipv4Addr>, Member)> {
    let shared_config = SharedConfig::read(&shared_dir(dir))?;
    let masters = shared_config.current().clone();
    let name = owner(dir).unwrap_or_else(|| name.to_owned());
    let address = *masters.get(&name).with_context(|| {
        let known: Vec<&str> = masters.keys().map(String::as_str).collect();
        format!("{name} is not a master of this cluster; set --name to one of {}", known.join(", "))
    })?;
    let (peer_address, client_url) =
        (format!("{address}:{PEER_PORT}"), shared_config.networking.api_url(address));
    Ok((masters, Member { id: ANONYMOUS, name, peer_address, client_url }))
}

/// Rewrites the shared configuration for a recovered cluster with a new ID and `survivor` as its only master.
pub(crate) fn reset_to_survivor(
    dir: &Path,
    id: &str,
    survivor: &Member,
    succession: Succession,
) -> Result<()> {
    let shared = shared_dir(dir);
    let shared_config = SharedConfig {
        id: id.to_owned(),
        current: addresses([survivor]),
        succession: Some(succession),
        ..SharedConfig::read(&shared)?
    };
    files::write_json(&config_file(&shared), &shared_config)
}

/// Returns the directory of this master's certificates and data.
pub(crate) fn master_dir(dir: &Path) -> PathBuf {
    dir.join("master")
}

/// Returns the store's data directory under a master's `--dir`.
pub fn data_dir(dir: &Path) -> PathBuf {
    master_dir(dir).join("data")
}

/// Returns the `--dir` that contains the absolute data directory `data`, if it belongs to a standalone
/// master.
pub fn dir_of(data: &Path) -> Option<&Path> {
    let dir = data.parent()?.parent()?;
    (data_dir(dir) == data && config_file(&shared_dir(dir)).exists()).then_some(dir)
}

/// Returns the directory whose contents are identical on all masters.
pub fn shared_dir(dir: &Path) -> PathBuf {
    dir.join("cluster")
}

/// Returns whether `dir` has the shared configuration of a cluster.
pub fn has_cluster(dir: &Path) -> bool {
    config_file(&shared_dir(dir)).exists()
}

/// Returns the name of the master that has run in `dir`.
pub fn owner(dir: &Path) -> Option<String> {
    files::read_to_string(&master_dir(dir).join("name")).ok()
}

pub(crate) fn admin_kubeconfig(dir: &Path) -> PathBuf {
    dir.join("admin.kubeconfig")
}

fn config_file(shared: &Path) -> PathBuf {
    shared.join("cluster.json")
}

/// Claims the directory for `name`, or fails if another master owns it. Two masters with the same data would
/// act as one member.
fn check_owner(dir: &Path, name: &str) -> Result<()> {
    let path = dir.join("name");
    if !path.exists() {
        return files::write(&path, name.as_bytes());
    }
    let owner = files::read_to_string(&path)?;
    ensure!(
        owner == name,
        "{} belongs to {owner}, and a master cannot be renamed; omit --name, or run `xebec member remove {owner}`, \
         delete that directory and start {name} with --address",
        dir.display()
    );
    Ok(())
}

/// What the operator must be shown after [`prepare`].
#[derive(Debug)]
pub struct Notes {
    /// Lines for the log.
    pub messages: Vec<String>,
    /// The recovery key, if the cluster is new.
    pub recovery_key: Option<RecoveryKey>,
}

/// Builds a standalone master's configuration and issues the certificates that it lacks.
pub fn prepare(options: &SetupOptions, now: OffsetDateTime) -> Result<(MasterConfig, Notes)> {
    let dir = std::path::absolute(&options.dir)?;
    let name = options.name.as_str();
    let shared = shared_dir(&dir);
    let path = config_file(&shared);
    let mut messages = Vec::new();
    let shared_config = match (path.exists(), &options.new_cluster) {
        (false, None) => bail!(
            "{} has no cluster; create one with --new-cluster, or join one with --server and --token (a master \
             listed in --masters needs a copy of {} from the first one)",
            dir.display(),
            shared.display()
        ),
        (false, Some(new)) => {
            let id = hex::encode(rand::random::<[u8; 8]>());
            let shared_config = SharedConfig::new(id, &new.masters, &new.networking)?;
            ensure!(
                shared_config.masters.contains_key(name),
                "--masters does not include this master, {name}"
            );
            let others: Vec<&str> =
                shared_config.masters.keys().map(String::as_str).filter(|other| *other != name).collect();
            if !others.is_empty() {
                messages.push(format!(
                    "copy {} to {} and start `xebec master --name NAME` there",
                    shared.display(),
                    others.join(" and ")
                ));
            }
            store::allow_bootstrap(&master_dir(&dir))?;
            shared_config
        }
        (true, new) => {
            let mut shared_config = SharedConfig::read(&shared)?;
            // cluster.json is written last, so a missing file means an incomplete copy. It must not be
            // regenerated.
            for file in ["ca.crt", "ca.key", "peer-ca.crt", "peer-ca.key", "service-account.key"] {
                ensure!(
                    shared.join(file).exists(),
                    "{} is missing; copy all of {} from another master",
                    shared.join(file).display(),
                    shared.display()
                );
            }
            if let Some(new) = new {
                let requested = SharedConfig::new(shared_config.id.clone(), &new.masters, &new.networking)?;
                ensure!(
                    (&requested.masters, &requested.networking)
                        == (&shared_config.masters, &shared_config.networking),
                    "{} contains a cluster with different masters or CIDRs; omit --new-cluster to use it, or \
                     choose another --dir",
                    shared.display()
                );
            }
            if let Some(address) = options.address {
                shared_config.add(name, address)?;
            }
            shared_config
        }
    };
    let config = shared_config.config(name, &dir)?;
    check_owner(&config.dir, name)?;
    ca_rotation::resume(&shared)?;
    let cas = ClusterCas::load_or_create(&shared, now)?;
    let kubeconfig = admin_kubeconfig(&dir);
    cas.ensure_admin_credentials(&shared, &kubeconfig, &shared_config.contexts(&dir)?, now)?;
    let names = MasterNames {
        member: config.member.id,
        name,
        addresses: config.api_addresses.iter().map(SocketAddr::ip).collect(),
        tls_sans: config.tls_sans.clone(),
        peer_address: config.peer_address()?.ip(),
    };
    ensure_master_certificates(&shared, &config.dir, &names, &config.networking, now)?;
    let recovery_key = (!path.exists()).then(|| recovery_key::create(&shared)).transpose()?;
    // Written last, so that its presence implies that the other files exist.
    if SharedConfig::read(&shared).ok().as_ref() != Some(&shared_config) {
        files::write_json(&path, &shared_config)?;
    }
    messages.push(format!("admin kubeconfig written to {}", kubeconfig.display()));
    Ok((config, Notes { messages, recovery_key }))
}

#[cfg(test)]
mod tests;
