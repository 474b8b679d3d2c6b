//! `xebec master`: the flags of a master, and the startup and shutdown order of its components.
//!
//! To add a flag, add a field to [`MasterArgs`] and pass it to its component in [`serve`].

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use apiserver::AuditPolicy;
use clap::Args;
use network::Namespace;
use network::namespace::DEFAULT_DIR as NETNS_DIR;
use store::Exit;
use time::OffsetDateTime;
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::context::TokioContext;

use crate::bootstrap::master_config::{MasterConfig, listen_error_context};
use crate::bootstrap::multi_host::{self, NamedAddress, NewCluster, SetupOptions};
use crate::bootstrap::wiped_master_rejoin;
use crate::flags::identity::IdentityArgs;
use crate::flags::networking::NetworkingArgs;
use crate::flags::node_monitor::NodeMonitorArgs;
use crate::flags::timeouts::TimeoutArgs;
use crate::master::agents::{self, Agents};
use crate::master::api_server::start_api_server;
use crate::master::api_watchdog::ApiWatchdog;
use crate::master::audit_log::{AuditLog, Limits};
use crate::master::etcd_api;
use crate::master::readiness;
use crate::master::runtimes::{Runtimes, tune_process};
use crate::master::secrets_encryption::SecretsEncryption;
use crate::{files, process};

/// Run a master, either standalone or from a configuration written by `xebec up`.
#[derive(Args, Clone, Debug)]
pub(crate) struct MasterArgs {
    #[command(flatten)]
    standalone: StandaloneArgs,
    /// Configuration file written by `xebec up` (masters/NAME/config.json in the cluster directory).
    #[arg(long, conflicts_with_all = ["name", "address", "new_cluster", "masters", "dir", "service_cidr", "pod_cidr", "cluster_domain"])]
    config: Option<PathBuf>,
    /// Network namespace to run in.
    #[arg(long)]
    netns: Option<String>,
    /// Also serve the etcd API on port 2379, to clients with a certificate signed by the cluster's etcd-ca.
    /// This grants full read and write access and bypasses API server authorization.
    #[arg(long)]
    etcd: bool,
    /// Memory in MiB above which the process of the scheduler and the controllers is restarted [default: a
    /// quarter of the host's memory, at least 512].
    #[arg(long, value_name = "MIB", env = "XEBEC_CONTROLLER_MEMORY_LIMIT", value_parser = clap::value_parser!(u64).range(1..))]
    controller_memory_limit: Option<u64>,
    #[command(flatten)]
    audit: AuditLogArgs,
    #[command(flatten)]
    identity: Box<IdentityArgs>,
    #[command(flatten)]
    nodes: NodeMonitorArgs,
    #[command(flatten)]
    timeouts: TimeoutArgs,
}

/// Flags for a standalone master, which is one that `xebec up` does not manage.
#[derive(Args, Clone, Debug)]
struct StandaloneArgs {
    /// Name of this master: one of those in --masters, or a new name together with --address.
    #[arg(long)]
    name: Option<String>,
    /// IPv4 address of this master, when adding it to an existing cluster.
    #[arg(long, conflicts_with = "new_cluster")]
    address: Option<Ipv4Addr>,
    /// Create a new cluster from --masters and generate its shared configuration. Use on the first master
    /// only.
    #[arg(long, requires = "masters")]
    new_cluster: bool,
    /// Initial masters of a new cluster, as NAME=ADDRESS,NAME=ADDRESS. The other masters read this list from
    /// the copied directory.
    #[arg(long, value_delimiter = ',', requires = "new_cluster")]
    masters: Vec<NamedAddress>,
    /// Directory for the master's configuration and data.
    #[arg(long, default_value = "/var/lib/xebec")]
    dir: PathBuf,
    #[command(flatten)]
    networking: NetworkingArgs,
}

impl StandaloneArgs {
    fn options(&self) -> Result<SetupOptions> {
        let name = self.name.clone().context("--name or --config is required")?;
        let new_cluster = match self.new_cluster {
            true => Some(NewCluster {
                masters: self.masters.clone(),
                networking: self.networking.for_cluster(0)?,
            }),
            false => None,
        };
        Ok(SetupOptions { name, dir: self.dir.clone(), address: self.address, new_cluster })
    }
}

/// Audit log flags, named as in kube-apiserver.
#[derive(Args, Clone, Debug)]
struct AuditLogArgs {
    /// Write audit events to this file. Auditing is disabled if unset.
    #[arg(long, value_name = "FILE")]
    audit_log_path: Option<PathBuf>,
    /// Audit Policy file. Without one, writes and exec, attach and port-forward are logged at level Metadata.
    #[arg(long, value_name = "FILE", requires = "audit_log_path")]
    audit_policy_file: Option<PathBuf>,
    /// Maximum number of days to keep rotated audit log files; 0 means no limit.
    #[arg(long, value_name = "DAYS", default_value_t = 30)]
    audit_log_maxage: u64,
    /// Maximum number of rotated audit log files to keep; 0 means no limit.
    #[arg(long, value_name = "COUNT", default_value_t = 10)]
    audit_log_maxbackup: usize,
    /// Size in MiB at which the audit log file is rotated.
    #[arg(long, value_name = "MIB", default_value_t = 100)]
    audit_log_maxsize: u64,
}

impl AuditLogArgs {
    /// Opens the audit log, or returns `None` if auditing is disabled.
    fn open(&self) -> Result<Option<AuditLog>> {
        let limits = Limits {
            bytes: self.audit_log_maxsize.max(1).saturating_mul(1024 * 1024),
            backups: self.audit_log_maxbackup,
            age: Duration::from_secs(self.audit_log_maxage.saturating_mul(24 * 3600)),
        };
        let policy = self.audit_policy_file.as_deref().map(|path| {
            AuditPolicy::parse(&files::read_to_string(path)?)
                .with_context(|| format!("invalid --audit-policy-file {}", path.display()))
        });
        let policy = policy.transpose()?;
        self.audit_log_path.as_deref().map(|path| AuditLog::open(path, limits, policy)).transpose()
    }
}

/// Runs `xebec master`.
pub(crate) fn run(args: &MasterArgs) -> Result<()> {
    let config = match &args.config {
        Some(path) => files::read_json(path)?,
        None => {
            let (config, messages) =
                multi_host::prepare(&args.standalone.options()?, OffsetDateTime::now_utc())?;
            messages.iter().for_each(|line| tracing::info!("{line}"));
            config
        }
    };
    if let Some(name) = &args.netns {
        // Enter the namespace before the runtime starts, so that all threads inherit it.
        Namespace::open(&Path::new(NETNS_DIR).join(name))?.enter()?;
    }
    tune_process();
    let runtimes = Runtimes::start()?;
    let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(serve(&config, args, &runtimes))
}

async fn serve(config: &MasterConfig, args: &MasterArgs, runtimes: &Runtimes) -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let audit = args.audit.open()?;
    let identity = args.identity.load().await?;
    let store = tokio::select! {
        started = TokioContext::new(wiped_master_rejoin::start_member(config, &args.timeouts), runtimes.store.handle().clone()) => started?,
        // Startup blocks while a master with no data waits for its peers.
        _ = terminate.recv() => return Ok(()),
        _ = interrupt.recv() => return Ok(()),
    };
    let encryption = SecretsEncryption::load(config.pki.clone(), store.handle())?;
    let server =
        start_api_server(config, &store, encryption.clone(), audit.as_ref().map(AuditLog::sink), &identity)
            .await?;
    let etcd = match args.etcd {
        true => Some(etcd_api::start(config, &store).await.with_context(|| listen_error_context(config))?),
        false => None,
    };
    let memory_limit = args.controller_memory_limit.map(|mib| mib.saturating_mul(1 << 20));
    let settings = agents::Settings {
        master: config.clone(),
        node_monitor_grace: args.nodes.node_monitor_grace_period,
        memory_limit: memory_limit.unwrap_or_else(agents::default_memory_limit),
    };
    let mut agents = {
        // Tasks spawned while this guard is held run on the agents' runtime.
        let _guard = runtimes.agents.enter();
        Agents::start(settings, &server, store.handle())?
    };
    let watchdog = ApiWatchdog::start(config, store.client(), runtimes.store.handle())?;
    let exit = tokio::select! {
        _ = terminate.recv() => None,
        _ = interrupt.recv() => None,
        exit = store.wait() => Some(exit),
        never = agents.supervise() => match never {},
        never = encryption.maintain() => match never {},
        never = identity.reload() => match never {},
        never = readiness::announce(store.handle(), &config.member) => match never {},
    };
    watchdog.stop().await;
    agents.stop().await;
    if let Some(etcd) = etcd {
        etcd.shutdown().await;
    }
    server.shutdown().await;
    if let Some(audit) = audit {
        audit.stop().await;
    }
    store.shutdown().await;
    match exit {
        None => Ok(()),
        Some(Exit::RestartRequested) => Err(process::reexec()),
        Some(Exit::Failed(reason)) => bail!("the store of {} stopped: {reason}", config.member.name),
    }
}
