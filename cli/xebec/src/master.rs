//! The master role: a member of the store, the API server over it, and the agents that act where the
//! leader lease is held.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use apiserver::{ApiServer, ApiServerConfig, AuditSink, Extension, TlsConfig};
use auth::{TokenSigner, UserInfo};
use clap::Args;
use client::{HeldLease, Informers};
use controllers::ControllersConfig;
use controllers::certificates::CertificateController;
use controllers::kubernetes_service::{self, KubernetesServiceController};
use jiff::SignedDuration;
use network::namespace::DEFAULT_DIR;
use network::{Namespace, Subnet};
use nix::sys::prctl::set_thp_disable;
use registry::{ServiceRanges, SystemEnvironment};
use rustix::process::setpriority_process;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde::{Deserialize, Serialize};
use store_api::{Member, StoreHandle};
use store_env::real::{RealDisk, RealEnv};
use store_raft::backup::Backups;
use store_raft::transport::grpc::{ListenError, PeerListener, PeerTls, TonicNet};
use store_raft::{Replica, ReplicaConfig};
use time::OffsetDateTime;
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::context::TokioContext;

use crate::audit_log::{AuditLog, AuditLogArgs};
use crate::authorities::admit_member;
use crate::backups::{SNAPSHOT_PATH, SnapshotHandler};
use crate::etcd_facade::Backing;
use crate::join::{JOIN_PATH, JoinHandler};
use crate::node_dialer::KubeletDialer;
use crate::pki::Authority;
use crate::plan::{API_PORT, NODE_RANGE_PREFIX, Ranges};
use crate::separate::SeparateArgs;
use crate::signer::AuthoritySigner;
use crate::{etcd_facade, files, part, pki, separate, supervise};

/// How long requests that run may go on after SIGTERM.
const DRAIN: Duration = Duration::from_secs(2);
/// The nice value of a master: beside workers and their containers on the same machine, it gets a processor first, so
/// that the API answers and the leader is heard whatever they do.
const PRIORITY: i32 = -10;
/// The nice value of scheduler and controllers.
const AGENTS_PRIORITY: i32 = 0;
/// How often a master that does not hold the leader lease looks whether it does, though no change was signalled.
const LEASE_LOOK: Duration = Duration::from_secs(1);

/// Runs one master: on a host of its own, or from the configuration that `xebec up` wrote.
#[derive(Args, Clone, Debug)]
pub(crate) struct MasterArgs {
    #[command(flatten)]
    separate: SeparateArgs,
    /// A configuration as `xebec up` writes it: masters/NAME/config.json in the cluster's folder.
    #[arg(long, conflicts_with_all = ["name", "address", "new_cluster", "masters", "dir", "service_cidr", "pod_cidr", "cluster_domain"])]
    config: Option<PathBuf>,
    /// Run in this network namespace instead of the present one.
    #[arg(long)]
    netns: Option<String>,
    /// Serve etcd's API as well, on port 2379, to who has a certificate of the cluster's etcd-ca. It reads
    /// and writes everything, past the API server: for operators.
    #[arg(long)]
    etcd: bool,
    #[command(flatten)]
    audit: AuditLogArgs,
    #[command(flatten)]
    nodes: NodeMonitorArgs,
}

/// When a node that says nothing is given up; upstream's flags.
#[derive(Args, Clone, Debug)]
pub(crate) struct NodeMonitorArgs {
    /// How long a node may post nothing before it is marked unknown, as 50s.
    #[arg(long, value_name = "DURATION", default_value = "50s", value_parser = duration)]
    pub(crate) node_monitor_grace_period: Duration,
}

pub(crate) fn duration(text: &str) -> Result<Duration> {
    let duration: SignedDuration = text.parse()?;
    Ok(Duration::try_from(duration)?)
}

/// A master's configuration file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct MasterConfig {
    /// A data folder of another cluster is refused.
    pub(crate) cluster_id: String,
    /// This master.
    pub(crate) member: Member,
    /// All masters of a new cluster, this one among them.
    pub(crate) members: Vec<Member>,
    /// Where the API server listens.
    pub(crate) api_addresses: Vec<SocketAddr>,
    /// Holds this master's certificates and its data.
    pub(crate) dir: PathBuf,
    /// Holds what all masters share: authorities and the key of ServiceAccount tokens.
    pub(crate) pki: PathBuf,
    /// The cluster's ranges.
    pub(crate) ranges: Ranges,
}

/// Runs `xebec master`.
pub(crate) fn run(args: &MasterArgs) -> Result<()> {
    let config = match &args.config {
        Some(path) => files::read_json(path)?,
        None => {
            let (config, said) = separate::prepare(&args.separate, OffsetDateTime::now_utc())?;
            said.iter().for_each(|line| tracing::info!("{line}"));
            config
        }
    };
    if let Some(name) = &args.netns {
        // Before the runtime starts threads: they all inherit the namespace.
        Namespace::open(&Path::new(DEFAULT_DIR).join(name))?.enter()?;
    }
    // Where the system gives huge pages unasked, memory would grow in steps of 2 MiB. Other programs would
    // inherit this; a master starts none.
    if let Err(error) = set_thp_disable(true) {
        tracing::debug!(%error, "huge pages stay on");
    }
    // Threads inherit this, too. Only who is root may ask for it.
    if let Err(error) = setpriority_process(None, PRIORITY) {
        tracing::debug!(%error, "this master waits for processors like everybody else");
    }
    let threads = Threads::start()?;
    let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(serve(&config, args, &threads))
}

/// What does not share the API server's threads.
struct Threads {
    /// A write passes through a dozen small tasks of the store, which several threads would take from each other; and no
    /// heartbeat waits behind a long list that is encoded.
    store: Runtime,
    /// Scheduler and controllers, which give way: whoever asks the API does not wait while they decide.
    agents: Runtime,
}

impl Threads {
    fn start() -> Result<Threads> {
        let one = |name: &str, priority: i32| {
            let set_priority = move || {
                if let Err(error) = setpriority_process(None, priority) {
                    tracing::debug!(%error, "a thread has the priority of those that began it");
                }
            };
            let mut thread = Builder::new_multi_thread();
            thread.worker_threads(1).thread_name(name).on_thread_start(set_priority).enable_all().build()
        };
        Ok(Threads { store: one("store", PRIORITY)?, agents: one("agents", AGENTS_PRIORITY)? })
    }
}

async fn serve(config: &MasterConfig, args: &MasterArgs, threads: &Threads) -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let audit = AuditLog::open(&args.audit)?;
    let store = tokio::select! {
        started = TokioContext::new(Store::start(config), threads.store.handle().clone()) => started?,
        // It may wait for other masters.
        _ = terminate.recv() => return Ok(()),
        _ = interrupt.recv() => return Ok(()),
    };
    let server = start_api_server(
        config,
        store.replica.handle(),
        store.replica.backups(),
        audit.as_ref().map(AuditLog::sink),
    )
    .await?;
    let etcd = match args.etcd {
        true => {
            Some(etcd_facade::start(config, store.backing()).await.with_context(|| cannot_listen(config))?)
        }
        false => None,
    };
    let grace = args.nodes.node_monitor_grace_period;
    let agents = {
        // All that they spawn runs there.
        let _there = threads.agents.enter();
        Agents::start(config, &server, store.replica.handle(), grace)?
    };
    tracing::info!(member = config.member.name, url = config.member.client_url, "the master serves");
    // Whether it begins anew.
    let outcome = tokio::select! {
        _ = terminate.recv() => Ok(false),
        _ = interrupt.recv() => Ok(false),
        () = store.replica.restart_requested() => Ok(true),
        why = store.replica.stopped() => Err(why),
    };
    agents.stop().await;
    if let Some(etcd) = etcd {
        etcd.shutdown().await;
    }
    server.shutdown().await;
    if let Some(audit) = audit {
        audit.stop().await;
    }
    store.stop().await;
    match outcome {
        Ok(false) => Ok(()),
        Ok(true) => Err(supervise::begin_anew()),
        Err(why) => bail!("the store of {} stopped: {why}", config.member.name),
    }
}

/// A member of the store with the door that its peers call at.
struct Store {
    member: Member,
    replica: Replica<RealEnv<TonicNet>>,
    door: PeerListener,
    /// Has the others know this member.
    settling: JoinHandle<()>,
}

impl Store {
    async fn start(config: &MasterConfig) -> Result<Store> {
        let data = config.dir.join("data");
        pki::ensure_signed(&config.dir.join("peer.crt"), &config.pki.join("peer-ca.crt"))?;
        pki::ensure_signed(&config.dir.join("apiserver.crt"), &config.pki.join("ca.crt"))?;
        let cannot_start =
            || format!("{} cannot start on the data folder {}", config.member.name, data.display());
        // Whoever serves at this address is this master: before anything is looked at or changed.
        let listen = part::peer_address(config)?;
        let taken = |source| ListenError { address: listen, source };
        drop(std::net::TcpListener::bind(listen).map_err(taken).with_context(|| cannot_listen(config))?);
        let disk = RealDisk::open(&data).with_context(|| format!("the data folder {}", data.display()))?;
        let id = part::find_id(config, &disk).await.with_context(cannot_start)?;
        let member = Member { id, ..config.member.clone() };
        let peer = match id == config.member.id {
            true => pki::read_pair(&config.dir.join("peer.crt"), &config.dir.join("peer.key"))?,
            false => admit_member(&config.pki, id, listen.ip(), OffsetDateTime::now_utc())?,
        };
        let ca = files::read_to_string(&config.pki.join("peer-ca.crt"))?;
        let tls = PeerTls::from_pem(ca.as_bytes(), peer.cert.as_bytes(), peer.key.as_bytes())?;
        let net = TonicNet::in_cluster(config.cluster_id.clone(), id, tls);
        let door = net.listen(listen).await.with_context(|| cannot_listen(config))?;
        let others = config.members.iter().filter(|other| other.id != config.member.id).cloned();
        let members = others.chain([member.clone()]).collect();
        let mut replica_config = ReplicaConfig::new(config.cluster_id.clone(), member.clone(), members);
        replica_config.bootstrap = id == config.member.id;
        let replica = crate::replica::start(disk, net, replica_config).await.with_context(cannot_start)?;
        part::has_begun(&config.dir)?;
        let settling = tokio::spawn(part::settle(replica.handle(), replica.operations(), member.clone()));
        Ok(Store { member, replica, door, settling })
    }

    /// What etcd's API is served from.
    fn backing(&self) -> Backing {
        let replica = &self.replica;
        Backing {
            member: self.member.id,
            store: replica.handle(),
            operations: replica.operations(),
            backups: replica.backups(),
        }
    }

    async fn stop(&self) {
        self.settling.abort();
        self.replica.shutdown().await;
        self.door.shutdown().await;
    }
}

async fn start_api_server(
    config: &MasterConfig,
    store: StoreHandle,
    backups: Arc<dyn Backups>,
    audit: Option<Arc<dyn AuditSink>>,
) -> Result<ApiServer> {
    let ca = files::read_to_string(&config.pki.join("ca.crt"))?;
    let serving = pki::read_pair(&config.dir.join("apiserver.crt"), &config.dir.join("apiserver.key"))?;
    let token_key = files::read_to_string(&config.pki.join("service-account.key"))?;
    let kubelet_client =
        pki::read_pair(&config.dir.join("kubelet-client.crt"), &config.dir.join("kubelet-client.key"))?;
    let audiences = vec![auth::ISSUER.to_owned()];
    let services: Subnet = config.ranges.service_cidr.parse()?;
    let started = ApiServer::start(ApiServerConfig {
        listeners: config.api_addresses.clone(),
        tls: TlsConfig {
            certificates: certificates(&serving.cert)?,
            key: PrivateKeyDer::from_pem_slice(serving.key.as_bytes())
                .context("apiserver.key is not a PEM key")?,
            client_authorities: certificates(&ca)?,
        },
        store: store.clone(),
        kinds: kinds::SharedCatalog::default(),
        environment: Arc::new(SystemEnvironment),
        tokens: Arc::new(TokenSigner::from_pem(token_key.as_bytes(), auth::ISSUER, audiences)?),
        admission: admission::Admission::new(),
        service_ranges: ServiceRanges { cidr: services.into(), node_ports: 30000..=32767 },
        extensions: vec![
            Extension { path: JOIN_PATH, handler: Arc::new(JoinHandler::new(config, store)?) },
            Extension { path: SNAPSHOT_PATH, handler: Arc::new(SnapshotHandler { backups }) },
        ],
        nodes: Some(Arc::new(KubeletDialer::new(&kubelet_client, &ca)?)),
        audit,
        drain: DRAIN,
    })
    .await
    .with_context(|| cannot_listen(config))?;
    Ok(started)
}

pub(crate) fn cannot_listen(config: &MasterConfig) -> String {
    format!(
        "{} cannot serve: if an address is in use, end the program that uses it (`ss -ltnp` names it)",
        config.member.name
    )
}

/// The certificates in a PEM text.
pub(crate) fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>> {
    CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>().context("not PEM certificates")
}

/// Scheduler and controllers: their caches are warm on every master, they act where the lease is.
struct Agents {
    tasks: JoinSet<()>,
    informers: Arc<Informers>,
}

impl Agents {
    fn start(
        config: &MasterConfig,
        server: &ApiServer,
        store: StoreHandle,
        node_monitor_grace: Duration,
    ) -> Result<Agents> {
        let mut tasks = JoinSet::new();
        let (sender, lease) = watch::channel(None);
        let leader = store.clone();
        tasks.spawn(follow_lease(move || held_lease(&leader), store.leader_lease_changes(), sender));
        tasks.spawn(separate::keep_list(config.pki.clone(), store.clone()));
        tasks.spawn(separate::keep_admin(config.pki.clone()));

        // Reading needs no fence, and one set of caches serves all agents of the process.
        let reader = server.in_process(component(auth::CONTROLLER_MANAGER));
        let informers = Arc::new(Informers::new(client::in_process::client(reader, None)));
        tasks.spawn(attend(informers.clone(), lease.clone()));
        let fenced = |name: &'static str| {
            let service = server.in_process(component(name));
            Arc::new(move |held: HeldLease| client::in_process::client(service.clone(), Some(held.term)))
        };
        tasks.spawn(scheduler::run(scheduler::SchedulerConfig {
            informers: informers.clone(),
            client: fenced(auth::SCHEDULER),
            lease: lease.clone(),
        }));
        let controllers_config = ControllersConfig {
            root_ca_pem: files::read_to_string(&config.pki.join("ca.crt"))?,
            pod_cidr: config.ranges.pod_cidr.clone(),
            node_mask: NODE_RANGE_PREFIX,
            service_cidr: config.ranges.service_cidr.clone(),
            node_monitor_grace,
            member: config.member.name.clone(),
        };
        let mut all = controllers::all(&informers, controllers_config);
        let ca = pki::read_pair(&config.pki.join("ca.crt"), &config.pki.join("ca.key"))?;
        let signer = Arc::new(AuthoritySigner(Authority::from_pair(&ca)?));
        all.push(Arc::new(CertificateController::new(&informers, signer)));
        let (found, live) = watch::channel(BTreeSet::new());
        let masters = move || endpoints(store.status().members.iter().map(|(member, _)| member));
        tasks.spawn(kubernetes_service::probe_masters(masters, found));
        all.push(Arc::new(KubernetesServiceController::new(&informers, live, API_PORT)));
        tasks.spawn(controllers::run(all, fenced(auth::CONTROLLER_MANAGER), lease));
        Ok(Agents { tasks, informers })
    }

    async fn stop(mut self) {
        self.tasks.shutdown().await;
        self.informers.stop().await;
    }
}

/// Where pods reach the masters: at no loopback address.
fn endpoints<'a>(members: impl Iterator<Item = &'a Member>) -> Vec<SocketAddrV4> {
    let urls = members.filter_map(|member| member.client_url.parse::<http::Uri>().ok());
    let addresses = urls.filter_map(|url| url.host()?.parse::<Ipv4Addr>().ok());
    addresses.filter(|ip| !ip.is_loopback()).map(|ip| SocketAddrV4::new(ip, API_PORT)).collect()
}

fn component(name: &str) -> UserInfo {
    UserInfo { name: name.to_owned(), groups: vec![auth::AUTHENTICATED.to_owned()], ..UserInfo::default() }
}

/// The leader lease, if it is held here.
fn held_lease(store: &StoreHandle) -> Option<HeldLease> {
    let lease = store.leader_lease().filter(|lease| lease.is_self && !lease.remaining.is_zero())?;
    Some(HeldLease { term: lease.term.0, since_resource_version: lease.since_revision.0 })
}

/// Turns what the store says of the leader lease into what agents need to know: is it held here. Runs until nobody
/// signals changes any more.
async fn follow_lease(
    look: impl Fn() -> Option<HeldLease>,
    mut changes: watch::Receiver<u64>,
    sender: watch::Sender<Option<HeldLease>>,
) {
    loop {
        let held = look();
        sender.send_if_modified(|now| std::mem::replace(now, held) != held);
        let is_over = match held {
            Some(_) => changes.changed().await.is_err(),
            // It may have lapsed for just this moment, too short for its loss and its return to be signalled: without
            // another look nobody would act in this term.
            None => matches!(tokio::time::timeout(LEASE_LOOK, changes.changed()).await, Ok(Err(_))),
        };
        if is_over {
            return;
        }
    }
}

/// Has the caches read where the leader lease is held; elsewhere nobody looks into them. Runs until the sender is gone.
async fn attend(informers: Arc<Informers>, mut lease: watch::Receiver<Option<HeldLease>>) {
    loop {
        let is_held = lease.borrow_and_update().is_some();
        informers.set_active(is_held).await;
        if lease.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_leader_lease_that_lapsed_for_a_moment_is_taken_up_again() {
        let (signal, changes) = watch::channel(0);
        let (sender, mut lease) = watch::channel(None);
        let has_looked = AtomicBool::new(false);
        let held = HeldLease { term: 3, since_resource_version: 7 };
        let look = move || has_looked.swap(true, Ordering::Relaxed).then_some(held);
        let task = tokio::spawn(follow_lease(look, changes, sender));
        let taken = tokio::time::timeout(Duration::from_secs(60), lease.wait_for(Option::is_some)).await;
        assert!(matches!(taken, Ok(Ok(_))), "nobody acts");
        drop(taken);
        drop(signal);
        task.await.expect("it ends with the store");
    }
}
