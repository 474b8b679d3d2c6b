//! A simulated cluster of standalone masters and workers, and what its operator can do to it.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use client::tls::{ClientTls, Trust};
use cluster::backup::backup_file::{BackupFile, ReadOptions};
use cluster::backup::{restore, source};
use cluster::bootstrap::endpoint::Endpoint;
use cluster::bootstrap::multi_host::{self, NamedAddress, NewCluster, SetupOptions, data_dir, shared_dir};
use cluster::clients::admin::Masters;
use cluster::clients::tokens;
use cluster::networking::Networking;
use cluster::pki::x509;
use cluster::status::verdict::Verdict;
use cluster::status::{Assessment, assess_dir};
use component_base::env;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::master::AuditLog;
use crate::node::{Node, Role, Stop};
use crate::worker::{ContainerRun, Machine};
use crate::world::{Host, Process, net};

/// The time in which masters and workers must have joined.
const JOIN_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The address of the first host. The range is reserved for documentation (RFC 5737).
const FIRST_IP: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 11);
/// The PKCS #8 encoding of an Ed25519 key, up to its 32-byte seed (RFC 8410).
const ED25519_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// The shape of a cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Config {
    pub(crate) masters: usize,
    pub(crate) workers: usize,
    /// Flags of `xebec master`.
    pub(crate) master_flags: Vec<String>,
    /// Each host's boot clock is exact, or this many parts per million fast or slow.
    pub(crate) drift_ppm: i32,
    /// Whether each store has a runtime of its own, as in production. That takes longer to simulate, and matters only if
    /// API requests take CPU time.
    pub(crate) has_store_threads: bool,
}

/// A running cluster. Only the operator's process may use it.
pub(crate) struct Cluster {
    pub(crate) config: Config,
    pub(crate) audit_log: AuditLog,
    /// The initial masters, the initial workers, and then whatever was added. A node's position is its host's index.
    nodes: Mutex<Vec<Arc<Node>>>,
}

impl Cluster {
    /// Starts a cluster, and waits until `xebec status` finds it complete and healthy.
    pub(crate) async fn start(config: Config) -> Result<Cluster> {
        let cluster = Cluster { config, audit_log: AuditLog::default(), nodes: Mutex::default() };
        for number in 1..=cluster.config.masters {
            cluster.add_master(&format!("master-{number}"))?;
        }
        let masters = cluster.masters();
        provision(&masters)?;
        cluster.copy_credentials(&masters[0])?;
        masters[0].start();
        for master in &masters[1..] {
            cluster.join(master, &masters[0]).await?;
        }
        cluster.await_healthy(0).await?;
        let token = tokens::create(&Masters::load(cluster.dir())?, tokens::Role::Workers, None).await?;
        for number in 1..=cluster.config.workers {
            let name = format!("worker-{number}");
            let host = cluster.new_host(&name, None)?;
            let machine = Machine::new(host.clone());
            cluster
                .add(&name, host, Role::Worker { machine, servers: cluster.urls(), token: token.clone() })
                .start();
        }
        cluster.await_healthy(cluster.config.workers).await?;
        Ok(cluster)
    }

    fn new_host(&self, name: &str, ip: Option<Ipv4Addr>) -> Result<Host> {
        let index = self.nodes.lock().len();
        let ip = ip.unwrap_or(Ipv4Addr::from_bits(FIRST_IP.to_bits() + index as u32));
        Ok(Host::new(name, ip, index, self.config.drift_ppm * env::rng().i32(-1..=1))?)
    }

    fn add(&self, name: &str, host: Host, role: Role) -> Arc<Node> {
        let node = Node::new(name, host, role);
        self.nodes.lock().push(node.clone());
        node
    }

    /// Adds an empty host, which can then [`Cluster::join`] as a master.
    pub(crate) fn add_master(&self, name: &str) -> Result<Arc<Node>> {
        let role = Role::Master {
            flags: self.config.master_flags.clone(),
            has_store_thread: self.config.has_store_threads,
            audit_log: self.audit_log.clone(),
        };
        Ok(self.add(name, self.new_host(name, None)?, role))
    }

    /// Adds a stopped host with a copy of the disk of `original`. A worker's clone gets a new address. A master's keeps
    /// the one in its configuration, at which the others reach the original while that has power.
    pub(crate) fn add_clone(&self, original: &Node) -> Result<Arc<Node>> {
        let name = format!("{}-clone-{}", original.name, self.nodes().len());
        let host = self.new_host(&name, original.machine().is_none().then(|| original.host.ip()))?;
        copy_dir(original.host.dir(), host.dir())?;
        let mut role = original.role.clone();
        if let Role::Worker { machine, .. } = &mut role {
            *machine = Machine::new(host.clone());
        }
        let clone = self.add(&original.name, host, role);
        clone.power_off()?;
        Ok(clone)
    }

    pub(crate) fn nodes(&self) -> Vec<Arc<Node>> {
        self.nodes.lock().clone()
    }

    pub(crate) fn node(&self, index: usize) -> Arc<Node> {
        self.nodes.lock()[index].clone()
    }

    /// Returns the initial masters.
    pub(crate) fn masters(&self) -> Vec<Arc<Node>> {
        self.nodes.lock()[..self.config.masters].to_vec()
    }

    /// Returns the initial workers.
    pub(crate) fn workers(&self) -> Vec<Arc<Node>> {
        self.nodes.lock()[self.config.masters..][..self.config.workers].to_vec()
    }

    /// Returns the URLs of the initial masters.
    pub(crate) fn urls(&self) -> Vec<String> {
        self.masters().iter().map(|master| Networking::default().api_url(master.host.ip())).collect()
    }

    /// Returns the containers that have run on any host, whatever the API says.
    pub(crate) fn container_runs(&self) -> Vec<ContainerRun> {
        self.nodes().iter().filter_map(|node| node.machine()).flat_map(Machine::runs).collect()
    }

    /// Returns the operator's copy of a master's directory, which has no data.
    pub(crate) fn dir(&self) -> &'static Path {
        Process::current().host().dir()
    }

    /// Returns the administrator's kubeconfig. Its default context is the virtual IP.
    pub(crate) fn kubeconfig(&self) -> PathBuf {
        self.dir().join("admin.kubeconfig")
    }

    /// Reads a file of the cluster's PKI, such as `ca.crt`.
    pub(crate) fn pem(&self, name: &str) -> Result<String> {
        cluster::files::read_to_string(&shared_dir(self.dir()).join(name))
    }

    /// Returns the administrator's credentials.
    pub(crate) fn tls(&self) -> Result<ClientTls> {
        let identity = Some((self.pem("admin.crt")?, self.pem("admin.key")?));
        Ok(ClientTls { trust: Trust::Ca(self.pem("ca.crt")?), identity })
    }

    fn copy_credentials(&self, master: &Node) -> Result<()> {
        fs::copy(master.host.dir().join("admin.kubeconfig"), self.kubeconfig())?;
        copy_dir(&shared_dir(master.host.dir()), &shared_dir(self.dir()))
    }

    /// Runs `xebec status` against the initial masters.
    pub(crate) async fn status(&self) -> Result<Assessment> {
        assess_dir(self.dir()).await
    }

    /// Waits until the cluster is healthy, and has at least this many workers.
    pub(crate) async fn await_healthy(&self, workers: usize) -> Result<()> {
        let deadline = Instant::now() + JOIN_TIMEOUT;
        loop {
            sleep(POLL_INTERVAL).await;
            let Assessment { verdict, mut reasons, report, .. } = self.status().await?;
            if verdict == Verdict::Healthy && report.nodes.unwrap_or_default().len() >= workers {
                return Ok(());
            }
            if Instant::now() > deadline {
                reasons.extend(self.exits());
                bail!(
                    "the cluster is not complete and healthy after {JOIN_TIMEOUT:?}: {}",
                    reasons.join("; ")
                );
            }
        }
    }

    /// Says why the nodes that have power but no process have ended.
    pub(crate) fn exits(&self) -> Vec<String> {
        let down = self.nodes().into_iter().filter(|node| node.host.is_on() && node.process().is_none());
        down.filter_map(|node| Some(format!("{} ended with {}", node.host.name(), node.last_exit()?)))
            .collect()
    }

    /// Erases the disk of `master`, gives it the shared directory of `member`, and starts it, so that it joins.
    pub(crate) async fn join(&self, master: &Node, member: &Node) -> Result<()> {
        master.stop(Stop::Kill).await;
        fs::remove_dir_all(master.host.dir())?;
        copy_dir(&shared_dir(member.host.dir()), &shared_dir(master.host.dir()))?;
        master.start();
        Ok(())
    }

    /// Stops a master and deletes the data of its store. It rejoins when it is started.
    pub(crate) async fn wipe(&self, master: &Node) -> Result<()> {
        master.stop(Stop::Kill).await;
        Ok(fs::remove_dir_all(data_dir(master.host.dir()))?)
    }

    /// Runs `xebec snapshot save` on the host of `master`, and returns the file.
    pub(crate) async fn save_backup(&self, master: &Node) -> Result<Vec<u8>> {
        Ok(run_on(&master.host, source::from_cluster_dir(master.host.dir())).await?.bytes.to_vec())
    }

    /// Runs `xebec snapshot restore --lost LOST` on the host of a stopped master.
    pub(crate) async fn restore_backup(&self, master: &Node, file: Vec<u8>, lost: Vec<String>) -> Result<()> {
        let dir = master.host.dir();
        run_on(&master.host, async move {
            let read = ReadOptions { recovery_key: None, pki: Some(shared_dir(dir)), skip_hash_check: false };
            let contents = BackupFile::parse(file, &read)?.into_contents()?;
            let options = restore::Options { lost: &lost, ..restore::Options::default() };
            restore::restore_cluster(contents.backup, dir, contents.keys, None, options).await.map(drop)
        })
        .await
    }

    /// Waits until a restored master serves, and then joins the other initial masters to it, one after the other.
    pub(crate) async fn rebuild_around(&self, restored: &Node) -> Result<()> {
        let admin = Masters::load(self.dir())?.admin()?;
        let await_ready = async |master: &Node| {
            let url = Networking::default().api_url(master.host.ip());
            let ready = admin.wait_ready(&url, std::time::Instant::now() + JOIN_TIMEOUT).await;
            ready.with_context(|| format!("{} does not serve; {}", master.name, self.exits().join("; ")))
        };
        await_ready(restored).await?;
        for master in self.masters().iter().filter(|master| master.name != restored.name) {
            self.join(master, restored).await?;
            await_ready(master).await?;
        }
        // The master saves its list of members once a second.
        sleep(2 * POLL_INTERVAL).await;
        self.copy_credentials(restored)
    }
}

/// Runs a command as a process of `host`, so that the host's faults apply to it.
pub(crate) async fn run_on<T: 'static>(
    host: &Host,
    command: impl Future<Output = Result<T>> + 'static,
) -> Result<T> {
    let (sender, result) = tokio::sync::oneshot::channel();
    let process = host.spawn("command", async move {
        let _ = sender.send(command.await);
        Ok(())
    });
    let exit = process.exited().await;
    result.await.with_context(|| format!("the command ended with {exit}"))?
}

/// Does what `xebec master --new-cluster --masters ... --vip ...` does on the first of `masters`.
fn provision(masters: &[Arc<Node>]) -> Result<()> {
    let dir = masters[0].host.dir();
    // The CA is stored in the cluster, so it must be the same in every run. Ed25519 signs without randomness.
    let key = rcgen::KeyPair::try_from([ED25519_PREFIX, &rand::random::<[u8; 32]>()].concat())?;
    x509::write_pair(&shared_dir(dir), "ca", &x509::ca_with_key(&key, "xebec-ca", cluster::pki::now())?)?;
    Endpoint { vip: Some(net::VIRTUAL_IP), ..Endpoint::default() }.write(&shared_dir(dir))?;
    let named =
        masters.iter().map(|master| NamedAddress { name: master.name.clone(), address: master.host.ip() });
    let new_cluster = Some(NewCluster { masters: named.collect(), networking: Networking::default() });
    let setup =
        SetupOptions { name: masters[0].name.clone(), dir: dir.to_owned(), address: None, new_cluster };
    multi_host::prepare(&setup, cluster::pki::now()).map(drop)
}

/// Copies a directory with its files and symbolic links.
pub(crate) fn copy_dir(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (kind, target) = (entry.file_type()?, to.join(entry.file_name()));
        if kind.is_dir() {
            copy_dir(&entry.path(), &target)?;
        } else if kind.is_symlink() {
            std::os::unix::fs::symlink(fs::read_link(entry.path())?, target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
