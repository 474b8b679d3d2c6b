//! Configures and starts a member. The etcd counterparts are `embed.Config` and `embed.StartEtcd`.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use store_api::{Member, MemberId};
use store_raft::transport::grpc::{ListenError, PeerTls, TonicNet};
use store_raft::{ReplicaConfig, Retention, TimeoutOverride};

use crate::backup::RestoredState;
use crate::bootstrap::cluster::Cluster;
use crate::bootstrap::identity::{Identity, StartPlan, derive_id};
use crate::bootstrap::provisioned::ProvisionedCluster;
use crate::bootstrap::repair;
use crate::client::Client;
use crate::error::{BoxError, Error};
use crate::member::Store;
use crate::peer_security::PeerSecurity;
use crate::replica;

const DEFAULT_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The name and cluster ID of every standalone store.
const STANDALONE: &str = "standalone";

/// A builder for a [`Store`], created by [`Store::builder`].
///
/// Without [`Builder::cluster`] the store is standalone: it has one member, opens no sockets and cannot be grown
/// into a cluster except by restoring a backup.
///
/// A cluster member does not start until its peer traffic is secured:
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let dir = tempfile::tempdir()?;
/// use store::{Cluster, Error, Store};
///
/// let cluster = Cluster::new("a", [("a", "10.0.0.1:2380"), ("b", "10.0.0.2:2380")]);
/// let started = Store::builder(dir.path()).cluster(cluster).start().await;
/// assert!(matches!(started, Err(Error::PeerTlsRequired)));
/// # Ok(()) }
/// ```
#[derive(Clone)]
#[must_use = "a builder does nothing until `start` is called"]
pub struct Builder {
    data_dir: PathBuf,
    topology: Topology,
    security: Option<PeerSecurity>,
    /// Whether plaintext peer traffic may leave the host.
    allows_remote_plaintext: bool,
    listen_addresses: Vec<SocketAddr>,
    request_timeout: Duration,
    quota_bytes: Option<u64>,
    retention: Option<Retention>,
    resident_history_bytes: Option<u64>,
    history_backlog_bytes: Option<u64>,
    snapshot_count: Option<u64>,
    snapshot_catchup_entries: Option<u64>,
    feature_level: Option<u32>,
    timeout_override: Option<TimeoutOverride>,
}

#[derive(Clone)]
enum Topology {
    Standalone,
    Static(Cluster),
    Provisioned(ProvisionedCluster),
}

impl Store {
    /// Returns a builder for a member that keeps its data in `data_dir`. The directory is created if necessary.
    pub fn builder(data_dir: impl Into<PathBuf>) -> Builder {
        Builder {
            data_dir: data_dir.into(),
            topology: Topology::Standalone,
            security: None,
            allows_remote_plaintext: false,
            listen_addresses: Vec::new(),
            request_timeout: DEFAULT_REQUEST_TIMEOUT,
            quota_bytes: None,
            retention: Some(Retention::default()),
            resident_history_bytes: None,
            history_backlog_bytes: None,
            snapshot_count: None,
            snapshot_catchup_entries: None,
            feature_level: None,
            timeout_override: None,
        }
    }
}

impl Builder {
    /// Makes the store a member of a cluster.
    pub fn cluster(mut self, cluster: Cluster) -> Builder {
        self.topology = Topology::Static(cluster);
        self
    }

    /// Makes the store a member of a cluster whose IDs the caller assigns. Replaces [`Builder::cluster`].
    pub fn provisioned_cluster(mut self, cluster: ProvisionedCluster) -> Builder {
        self.topology = Topology::Provisioned(cluster);
        self
    }

    /// Secures peer traffic with mutual TLS. As in etcd, any certificate signed by the CA is trusted as a member,
    /// and a peer's certificate must name the host in its address.
    pub fn peer_tls(mut self, tls: PeerTls) -> Builder {
        self.security = Some(PeerSecurity::Tls(tls));
        self
    }

    /// Secures peer traffic with mutual TLS and binds each certificate to one member ID, so that a member cannot
    /// impersonate another.
    ///
    /// `load` is called during startup and must return a certificate that names both
    /// [`peer_name(id)`](crate::peer_name) and the member's host. A member with no data first calls it with
    /// [`ANONYMOUS`](crate::ANONYMOUS) to query its peers.
    pub fn per_member_tls(
        mut self,
        load: impl Fn(MemberId) -> Result<PeerTls, BoxError> + Send + Sync + 'static,
    ) -> Builder {
        self.security = Some(PeerSecurity::PerMemberTls(Arc::new(load)));
        self
    }

    /// Sends peer traffic without encryption or authentication, for tests on one host. Any local process can then
    /// read and write the store. Startup fails if a listen address is not a loopback address.
    pub fn insecure_loopback_peers(mut self) -> Builder {
        self.security = Some(PeerSecurity::Plaintext);
        self
    }

    /// Like [`Builder::insecure_loopback_peers`], but on any address. Whoever reaches it can read and write the store.
    pub fn insecure_peers(mut self) -> Builder {
        self.allows_remote_plaintext = true;
        self.insecure_loopback_peers()
    }

    /// Adds an address on which to listen for peers. Defaults to the member's own peer addresses.
    pub fn listen_peers(mut self, address: SocketAddr) -> Builder {
        self.listen_addresses.push(address);
        self
    }

    /// Sets the timeout of [`Client`] operations. Defaults to 10 seconds.
    pub fn request_timeout(mut self, timeout: Duration) -> Builder {
        self.request_timeout = timeout;
        self
    }

    /// Sets the size of keys and values, including history, above which puts are rejected. Defaults to 2 GiB.
    pub fn quota_bytes(mut self, bytes: u64) -> Builder {
        self.quota_bytes = Some(bytes);
        self
    }

    /// Sets how much history automatic compaction retains, or disables it with `None`. By default, revisions are
    /// retained for at least 10 minutes and at most an hour.
    pub fn auto_compaction(mut self, retention: Option<Retention>) -> Builder {
        self.retention = retention;
        self
    }

    /// Limits the size of the old values that wait in memory for the disk. Beyond it, writes wait too. There is no limit
    /// by default.
    pub fn history_backlog_bytes(mut self, bytes: u64) -> Builder {
        self.history_backlog_bytes = Some(bytes);
        self
    }

    /// Sets the size of the old values that stay in memory. Older ones move to the disk. Defaults to 8 MiB.
    pub fn resident_history_bytes(mut self, bytes: u64) -> Builder {
        self.resident_history_bytes = Some(bytes);
        self
    }

    /// Sets the number of writes that triggers a Raft snapshot. Large stores take snapshots less often.
    pub fn snapshot_count(mut self, writes: u64) -> Builder {
        self.snapshot_count = Some(writes);
        self
    }

    /// Sets the number of log entries that are kept after a snapshot, so that slow followers can catch up.
    pub fn snapshot_catchup_entries(mut self, entries: u64) -> Builder {
        self.snapshot_catchup_entries = Some(entries);
        self
    }

    /// Caps the feature level that this member reports. Using the previous release's level during an upgrade keeps
    /// a rollback possible. Defaults to the highest level of this release.
    pub fn feature_level(mut self, level: u32) -> Builder {
        self.feature_level = Some(level);
        self
    }

    /// Fixes this member's election timeout and heartbeat interval, which otherwise follow the latency of the network
    /// and the disks. This is safe even if members disagree.
    pub fn timeouts(mut self, timeouts: TimeoutOverride) -> Builder {
        self.timeout_override = Some(timeouts);
        self
    }

    /// Returns true if the data directory already belongs to a member, so that starting needs no bootstrap.
    pub async fn has_data(&self) -> Result<bool, Error> {
        if !self.data_dir.exists() {
            return Ok(false);
        }
        Ok(store_raft::owner(&replica::wait_for_data_dir(&self.data_dir).await?).await?.is_some())
    }

    /// Writes a restored state to this member's data directory, which must be empty. Restore every initial member
    /// from the same backup, then start them as usual.
    ///
    /// A [`Cluster`] gets a new cluster ID, so that members that were not restored cannot join it. For a
    /// [`ProvisionedCluster`], the caller must assign a new one.
    pub async fn restore(&self, state: &RestoredState) -> Result<(), Error> {
        let identity = match &self.topology {
            Topology::Standalone => standalone_identity(),
            Topology::Static(cluster) => cluster.restored_identity(state.revision().0, state.hash())?,
            Topology::Provisioned(cluster) => cluster.identity(),
        };
        state.write(&self.data_dir, &identity).await
    }

    /// Starts the member on the current tokio runtime.
    ///
    /// This does not wait for a leader, so the members of a new cluster can be started one after another; use
    /// [`Store::ready`] for that. It does wait for a peer if the member has to rejoin, and for a quorum of the
    /// other members if it has to repair a damaged data directory.
    pub fn start(self) -> BoxFuture<'static, Result<Store, Error>> {
        Box::pin(async move {
            match self.start_member().await {
                Err(Error::Replica(error)) if error.is_damage() => self.repair(error.into()).await?,
                started => return started,
            }
            self.start_member().await
        })
    }

    /// Sets a damaged data directory aside if this member may replace itself, and otherwise returns `damage`.
    async fn repair(&self, damage: Error) -> Result<(), Error> {
        let (identity, security) = match (&self.topology, &self.security) {
            (Topology::Static(cluster), Some(security)) if cluster.may_replace_member() => {
                (cluster.initial_identity()?, security)
            }
            (Topology::Provisioned(cluster), Some(security)) => {
                cluster.remove_marker()?;
                (cluster.identity(), security)
            }
            _ => return Err(damage),
        };
        repair::set_aside(&self.data_dir, &identity, security, damage).await
    }

    async fn start_member(&self) -> Result<Store, Error> {
        self.check_limits()?;
        let standalone = matches!(self.topology, Topology::Standalone);
        let security = match &self.security {
            // A standalone store has no peers and no listener, so its transport is never used.
            _ if standalone => PeerSecurity::Plaintext,
            Some(security) => security.clone(),
            None => return Err(Error::PeerTlsRequired),
        };
        let peer_tls = !matches!(security, PeerSecurity::Plaintext);
        let addresses = self.resolve_listen_addresses().await?;
        let is_loopback_only = !peer_tls && !self.allows_remote_plaintext;
        if let Some(address) =
            addresses.iter().find(|address| is_loopback_only && !address.ip().is_loopback())
        {
            return Err(Error::PlaintextNotLoopback(*address));
        }
        self.check_not_running(&addresses).await?;

        let disk = replica::wait_for_data_dir(&self.data_dir).await?;
        let stored = store_raft::owner(&disk).await?;
        // A unit file written for etcd names etcd's directory. Starting empty there would hide all its data.
        if stored.is_none() && self.data_dir.join("member").exists() {
            return Err(Error::EtcdDataDir(self.data_dir.clone()));
        }
        let plan = match &self.topology {
            Topology::Standalone => standalone_plan(),
            Topology::Static(cluster) => cluster.plan(stored, &security).await?,
            Topology::Provisioned(cluster) => cluster.plan(stored, &security).await?,
        };
        let config = self.replica_config(&plan)?;
        let id = plan.identity.member.id;
        let net = TonicNet::in_cluster(plan.identity.cluster_id.clone(), id, security.member_auth(id)?);
        let mut listeners = Vec::new();
        for address in addresses {
            listeners.push(net.listen(address).await?);
        }
        let replica = match replica::start(disk, net, config).await {
            Ok(replica) => replica,
            Err(error) => {
                // Free the addresses for the next attempt.
                for listener in &listeners {
                    listener.shutdown().await;
                }
                return Err(error);
            }
        };
        let client = Client {
            handle: replica.handle(),
            operations: replica.operations(),
            timeout: self.request_timeout,
            standalone,
        };
        let store = Store::new(replica, client, listeners, plan, self.data_dir.clone(), peer_tls);
        if let Topology::Provisioned(cluster) = &self.topology {
            cluster.remove_marker()?;
        }
        Ok(store)
    }

    /// Rejects limits of zero, which are easily mistaken for "unlimited".
    fn check_limits(&self) -> Result<(), Error> {
        let limits = [
            ("request timeout", self.request_timeout.is_zero()),
            ("quota", self.quota_bytes == Some(0)),
            ("snapshot count", self.snapshot_count == Some(0)),
        ];
        match limits.into_iter().find(|(_, is_zero)| *is_zero) {
            Some((name, _)) => Err(Error::Config(format!("the {name} must be greater than zero"))),
            None => Ok(()),
        }
    }

    async fn resolve_listen_addresses(&self) -> Result<Vec<SocketAddr>, Error> {
        let peer_address = match &self.topology {
            Topology::Standalone => return Ok(Vec::new()),
            _ if !self.listen_addresses.is_empty() => return Ok(self.listen_addresses.clone()),
            Topology::Static(cluster) => cluster.initial_identity()?.member.peer_address,
            Topology::Provisioned(cluster) => cluster.member.peer_address.clone(),
        };
        let mut resolved = Vec::new();
        for address in peer_address.split(',') {
            let found = tokio::net::lookup_host(address).await;
            let first = found.and_then(|mut all| all.next().ok_or_else(|| io::ErrorKind::NotFound.into()));
            resolved.push(first.map_err(|source| Error::Resolve { address: address.to_owned(), source })?);
        }
        Ok(resolved)
    }

    /// Fails if a member that could rejoin finds its address in use. The process that listens there may be this
    /// same member running on another directory, which a rejoin would remove from the cluster.
    async fn check_not_running(&self, addresses: &[SocketAddr]) -> Result<(), ListenError> {
        if matches!(&self.topology, Topology::Static(cluster) if !cluster.may_replace_member()) {
            return Ok(());
        }
        for &address in addresses {
            transport::sockets::listen(address).await.map_err(|source| ListenError { address, source })?;
        }
        Ok(())
    }

    fn replica_config(&self, plan: &StartPlan) -> Result<ReplicaConfig, Error> {
        let Identity { cluster_id, member, members } = plan.identity.clone();
        let mut config = ReplicaConfig::new(cluster_id, member, members);
        config.bootstrap = plan.initialize;
        config.updatable_addresses = plan.updatable_addresses;
        config.timeout_override = self.timeout_override;
        config.retention.clone_from(&self.retention);
        if let Some(bytes) = self.quota_bytes {
            config.quota_bytes = bytes;
        }
        if let Some(bytes) = self.resident_history_bytes {
            config.archive.resident_bytes = bytes;
        }
        if let Some(bytes) = self.history_backlog_bytes {
            config.archive.backlog_bytes = bytes;
        }
        if let Some(count) = self.snapshot_count {
            config.snapshots.log_writes = count;
            config.snapshots.log_entries = count;
            config.snapshots.entries_kept = config.snapshots.entries_kept.min(count);
        }
        if let Some(count) = self.snapshot_catchup_entries {
            config.snapshots.entries_kept = count;
        }
        if let Some(level) = self.feature_level {
            let highest = config.feature_level;
            if !(1..=highest).contains(&level) {
                return Err(Error::Config(format!(
                    "feature level {level} is not supported; this release supports levels 1 to {highest}"
                )));
            }
            config.feature_level = level;
        }
        Ok(config)
    }
}

fn standalone_identity() -> Identity {
    let member = Member {
        id: MemberId(1),
        name: STANDALONE.to_owned(),
        peer_address: String::new(),
        client_url: format!("embedded://{STANDALONE}"),
    };
    Identity { cluster_id: STANDALONE.to_owned(), members: vec![member.clone()], member }
}

/// Returns the start plan of a standalone store. Its cluster ID is fixed, so the replica rejects a data directory
/// that belongs to a cluster.
fn standalone_plan() -> StartPlan {
    StartPlan {
        identity: standalone_identity(),
        etcd_cluster_id: derive_id(&[b"cluster", STANDALONE.as_bytes()]),
        initialize: true,
        self_promote: false,
        updatable_addresses: false,
    }
}
