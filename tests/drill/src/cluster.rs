//! The cluster under test: a temporary one, or the user's own.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use client::ClientTls;
use futures::future::{join_all, select_ok};
use http::Method;
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use parking_lot::Mutex;
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair,
    PKCS_ECDSA_P256_SHA256,
};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::api::{Api, CONFIG_MAPS, LABEL, converged, holder};
use crate::file::FaultKind;
use crate::images;
use crate::live::{self, Action, Master};
use crate::local_cluster::LocalCluster;
use crate::nemesis::process::{self, Clocks};
use crate::nemesis::{Link, Nemesis, RESTART_WAIT, Target, separate};
use crate::options::Options;
use crate::peer_links::PeerLinks;
use crate::workload::Client;

/// An identity whose writes must carry a fence.
const CONTROLLER_MANAGER: &str = "system:kube-controller-manager";
const ACTION_WAIT: Duration = Duration::from_secs(10);
const HOLDER_WAIT: Duration = Duration::from_secs(30);

/// A cluster that exists for one drill. Torn down on drop.
pub(crate) struct Temporary {
    binary: PathBuf,
    clocks: Option<Clocks>,
    /// The proxy between the masters and its tasks, if a fault of the drill needs it.
    proxy: Option<(PeerLinks, JoinSet<()>)>,
    pub(crate) parent: tempfile::TempDir,
}

impl Temporary {
    /// Runs a command of the binary under test on this cluster.
    pub(crate) async fn xebec(&self, args: &[&str]) -> Result<()> {
        let output = tokio::process::Command::from(self.command(args)).kill_on_drop(true).output().await;
        let output = output.with_context(|| format!("failed to start {}", self.binary.display()))?;
        let text = || String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned();
        ensure!(output.status.success(), "xebec {} failed: {}", args[0], text());
        Ok(())
    }

    pub(crate) fn client(&self) -> Client {
        Client { binary: self.binary.clone(), kubeconfig: self.dir().join("admin.kubeconfig") }
    }

    /// Creates the directory that stands in for shared storage. Pods of any user can write to it, but the host's other
    /// users cannot reach it.
    pub(crate) fn shared_dir(&self) -> Result<PathBuf> {
        let private = self.parent.path().join("storage");
        let shared = private.join("shared");
        fs::create_dir_all(&shared)?;
        fs::set_permissions(&private, Permissions::from_mode(0o700))?;
        fs::set_permissions(&shared, Permissions::from_mode(0o777))?;
        Ok(shared)
    }

    fn dir(&self) -> PathBuf {
        self.parent.path().join("cluster")
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(&self.binary);
        command.args(args).arg("--dir").arg(self.dir()).stdin(Stdio::null());
        if let Some(clocks) = &self.clocks {
            clocks.preload(&mut command);
        }
        command
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        if self.dir().exists() {
            // `Drop` cannot report an error; a later `xebec down` cleans up any leftovers.
            let _ = self.command(&["down", "--purge"]).output();
        }
    }
}

/// What faults have done to a local cluster.
#[derive(Default)]
struct Damage {
    /// The locks that keep stopped nodes down.
    holds: BTreeMap<usize, File>,
    impaired: Vec<usize>,
    blocked: Vec<Link>,
    /// The time after which the kernel ends a partition.
    partition_limit: Option<Duration>,
}

/// A cluster with a client for each master.
pub(crate) struct Cluster {
    names: Vec<String>,
    pub(crate) apis: Vec<Arc<Api>>,
    /// `None` for the user's own cluster.
    local: Option<LocalCluster>,
    /// Dropped before `temporary`, whose supervisor would wait for the held nodes.
    damage: Mutex<Damage>,
    pub(crate) temporary: Option<Temporary>,
}

impl Cluster {
    /// Starts masters and workers, each in its own network namespace.
    pub(crate) async fn up(options: &Options) -> Result<Cluster> {
        let parent = tempfile::Builder::new().prefix("xebec-drill-").tempdir()?;
        let spec = &options.drill.spec;
        let shifts_clocks =
            spec.faults().any(|fault| spec.kinds(fault).contains(&FaultKind::Store(Nemesis::Clock)));
        let clocks = shifts_clocks.then(|| Clocks::build(parent.path())).transpose()?;
        let mut temporary = Temporary { binary: options.binary.clone(), clocks, proxy: None, parent };
        images::provide(&options.drill, &temporary.dir())?;
        let masters = format!("--masters={}", spec.topology.masters);
        let workers = format!("--workers={}", spec.topology.workers);
        let grace = spec.topology.node_monitor_grace_period;
        let grace = grace.map(|time| format!("--node-monitor-grace-period={}ms", time.0.as_millis()));
        let mut args = vec!["up", &masters, &workers, "--isolate-masters", "--detach"];
        args.extend(grace.as_deref());
        temporary.xebec(&args).await?;
        let cluster = Cluster::open(LocalCluster::open(&temporary.dir())?).await?;
        let mut kinds = spec.faults().flat_map(|fault| spec.kinds(fault));
        if kinds.any(|kind| matches!(kind, FaultKind::Store(nemesis) if nemesis.stalls_links())) {
            let links = PeerLinks::default();
            let tasks = cluster.local()?.redirect_peers(&links).await?;
            temporary.proxy = Some((links, tasks));
            ensure!(
                cluster.recover(RESTART_WAIT).await?,
                "the masters do not serve through the drill's proxy"
            );
        }
        Ok(Cluster { temporary: Some(temporary), ..cluster })
    }

    /// Connects to a running `xebec up` cluster.
    pub(crate) async fn open(local: LocalCluster) -> Result<Cluster> {
        let (mut names, mut apis) = (Vec::new(), Vec::new());
        for master in 0..local.masters {
            names.push(local.nodes[master].name.clone());
            apis.push(Arc::new(Api::connect(&local.url(master)?, &local.tls()?).await?));
        }
        Ok(Cluster { names, apis, local: Some(local), damage: Mutex::default(), temporary: None })
    }

    /// Connects to the user's own cluster.
    pub(crate) fn live(masters: &[Master]) -> Result<Cluster> {
        let apis = masters.iter().map(|master| Api::with_config(master.config.clone()).map(Arc::new));
        let names = masters.iter().map(|master| master.name.clone()).collect();
        Ok(Cluster {
            names,
            apis: apis.collect::<Result<_>>()?,
            local: None,
            damage: Mutex::default(),
            temporary: None,
        })
    }

    /// Returns the processes and namespaces of a temporary cluster.
    pub(crate) fn local(&self) -> Result<&LocalCluster> {
        self.local.as_ref().context("this fault is not possible on a live cluster")
    }

    /// Reads from whichever master has a quorum.
    pub(crate) async fn get(&self, path: &str) -> Result<Value> {
        Ok(select_ok(self.apis.iter().map(|api| Box::pin(api.get(path)))).await?.0)
    }

    /// Deletes the ConfigMaps that drills have created.
    pub(crate) async fn remove_objects(&self) {
        let path = format!("{CONFIG_MAPS}?labelSelector={LABEL}");
        self.apis[0].request(Method::DELETE, &path, None, ACTION_WAIT).await;
    }

    /// Makes the kernel end each further partition after `limit`.
    pub(crate) fn limit_partitions(&self, limit: Duration) {
        self.damage.lock().partition_limit = Some(limit);
    }

    /// Notes the nodes that have a fault, or have yet to recover from one.
    pub(crate) fn set_impaired(&self, nodes: Vec<usize>) {
        self.damage.lock().impaired = nodes;
    }

    /// Returns the worker that the faults affect least.
    pub(crate) fn healthiest_worker(&self) -> Option<usize> {
        let damage = self.damage.lock();
        (self.apis.len()..self.node_names().len()).min_by_key(|worker| {
            let blocked = damage.blocked.iter().filter(|(from, to)| from == worker || to == worker);
            (damage.impaired.contains(worker), blocked.count())
        })
    }

    async fn ask(&self, master: usize, action: &Action) -> Result<()> {
        match self.apis[master].request(Method::POST, live::PATH, Some(&json!(action)), ACTION_WAIT).await {
            Some((200 | 201, _)) => Ok(()),
            Some((status, body)) => bail!("{} rejected {action:?}: {status} {body}", self.names[master]),
            None => bail!("{} did not respond to {action:?}", self.names[master]),
        }
    }

    /// Issues a controller manager certificate from the cluster CA. Only such identities may send a fence.
    pub(crate) fn controller_tls(&self) -> Result<ClientTls> {
        let issuer = Issuer::from_ca_cert_pem(
            &self.local()?.pem("ca.crt")?,
            KeyPair::from_pem(&self.local()?.pem("ca.key")?)?,
        )?;
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, CONTROLLER_MANAGER);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let cert = params.signed_by(&key, &issuer)?;
        Ok(ClientTls { identity: Some((cert.pem(), key.serialize_pem())), ..self.local()?.tls()? })
    }
}

impl Target for Cluster {
    const STALLS_BOTH_WAYS: bool = true;
    /// The size limit of a ConfigMap, less room for the key.
    const VALUE_BYTES_MAX: usize = (1 << 20) - 16;

    fn names(&self) -> Vec<String> {
        self.names.clone()
    }

    fn node_names(&self) -> Vec<String> {
        self.local.as_ref().map_or_else(|| self.names(), LocalCluster::names)
    }

    async fn stop(&self, node: usize, signal: Signal) -> Result<()> {
        let pid = self.pid(node)?;
        let hold = self.local()?.hold(node)?;
        self.damage.lock().holds.insert(node, hold);
        process::end(pid, signal).await
    }

    fn release(&self, node: usize) {
        self.damage.lock().holds.remove(&node);
    }

    fn pid(&self, member: usize) -> Result<Pid> {
        self.local()?.pid(member)
    }

    fn wal_dir(&self, member: usize) -> Result<PathBuf> {
        Ok(self.local()?.node_dir(member).join("data/log"))
    }

    fn clocks(&self) -> Option<&Clocks> {
        self.temporary.as_ref()?.clocks.as_ref()
    }

    async fn partition(&self, links: &[Link]) -> Result<()> {
        if let Some(local) = &self.local {
            let mut damage = self.damage.lock();
            damage.blocked = links.to_vec();
            return local.partition(links, damage.partition_limit);
        }
        let masters = 0..self.apis.len();
        if links.is_empty() {
            return join_all(masters.map(|master| self.ask(master, &Action::Heal)))
                .await
                .into_iter()
                .collect();
        }
        let victim = masters.clone().find(|master| links == separate(masters.len(), &[*master]));
        self.ask(victim.context("on a live cluster, only one master can be cut off")?, &Action::Isolate).await
    }

    fn links(&self) -> Result<&PeerLinks> {
        let proxy = self.temporary.as_ref().and_then(|temporary| temporary.proxy.as_ref());
        let (links, _) = proxy.context("this cluster has no proxy between its masters")?;
        Ok(links)
    }

    async fn write_large(&self, member: usize, value: Vec<u8>) -> bool {
        // The drill's clients list and watch the namespace `default`, where this object would slow them down.
        const COLLECTION: &str = "/api/v1/namespaces/kube-system/configmaps";
        const NAME: &str = "xebec-drill-large";
        let data = json!({"value": BASE64_STANDARD.encode(value)});
        let body =
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": NAME}, "binaryData": data});
        let api = &self.apis[member];
        let mut response =
            api.request(Method::PUT, &format!("{COLLECTION}/{NAME}"), Some(&body), RESTART_WAIT).await;
        if matches!(response, Some((404, _))) {
            response = api.request(Method::POST, COLLECTION, Some(&body), RESTART_WAIT).await;
        }
        matches!(response, Some((200 | 201, _)))
    }

    async fn transfer(&self, from: usize, to: usize) -> Result<()> {
        self.ask(from, &Action::Transfer { to: self.names[to].clone() }).await?;
        holder(&self.apis, HOLDER_WAIT, Some(from)).await.map(drop)
    }

    async fn leader(&self) -> Result<usize> {
        Ok(holder(&self.apis, HOLDER_WAIT, None).await?.0)
    }

    async fn wipe(&self, member: usize) -> Result<()> {
        let pid = self.pid(member)?;
        process::pause(pid).await?;
        fs::remove_dir_all(self.local()?.node_dir(member).join("data"))?;
        self.stop(member, Signal::SIGKILL).await
    }

    /// The supervisor of `xebec up` restarts the masters.
    async fn recover(&self, limit: Duration) -> Result<bool> {
        Ok(converged(&self.apis, limit).await.is_some())
    }
}
