//! `xebec master`: the flags of a master, and the startup and shutdown order of its components.
//!
//! To add a flag, add a field to [`MasterArgs`] and pass it to its component in `run_components`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use apiserver::{AuditPolicy, AuditSink};
use clap::Args;
use cluster::bootstrap::master_config::{MasterConfig, listen_error_context};
use cluster::bootstrap::{multi_host, wiped_master_rejoin};
use cluster::flags::backup::BackupArgs;
use cluster::flags::history::HistoryArgs;
use cluster::flags::node_monitor::NodeMonitorArgs;
use cluster::flags::timeouts::TimeoutArgs;
use cluster::pki::dynamic_certificate::ServingCertificates;
use cluster::pki::reloading;
use cluster::{files, systemd};
use component_base::host::Host;
use component_base::{Health, Tasks};
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use store::{Exit, Store};
use tokio_util::context::TokioContext;

use crate::api_server::{Dependencies, follow_cas, start_api_server};
use crate::audit_log::{self, Limits};
use crate::backups::Backups;
use crate::etcd_api;
use crate::fencing_endpoint::FencingHandler;
use crate::flags::identity::IdentityArgs;
use crate::flags::limits::LimitArgs;
use crate::host::MasterHost;
use crate::loopback::Loopback;
use crate::memory_budget::MemoryBudget;
use crate::readiness;
use crate::secrets_encryption::SecretsEncryption;
use crate::standalone::{self, StandaloneArgs};
use crate::succession::Lineage;
use crate::upgrade_endpoint::UpgradeHandler;
use crate::{agents, api_watchdog, capacity, clock, fence_monitor, history_expiry, virtual_ip};

/// Run a master (store, API server, scheduler, controllers) in a new or an existing cluster.
///
/// Every flag can also be set as XEBEC_FLAG_NAME in the environment or as `flag-name: value` in
/// /etc/xebec/config.yaml.
#[derive(Args, Clone, Debug)]
pub struct MasterArgs {
    #[command(flatten)]
    pub(crate) standalone: StandaloneArgs,
    /// Configuration file written by `xebec up` (masters/NAME/config.json in the cluster directory).
    #[arg(long, conflicts_with_all = standalone::FLAGS)]
    pub(crate) config: Option<PathBuf>,
    /// Network namespace to run in.
    #[arg(long)]
    pub(crate) netns: Option<String>,
    /// Also serve the etcd API on port 2379, to clients with a certificate signed by the cluster's etcd-ca.
    /// This grants full read and write access and bypasses API server authorization.
    #[arg(long)]
    etcd: bool,
    /// Certificate and key from another CA, served to clients that request one of its names. Can be repeated.
    /// Renewed files are picked up without a restart.
    #[arg(long, value_name = "CERT,KEY")]
    tls_sni_cert_key: Vec<String>,
    /// Memory in MiB above which the process of the scheduler and the controllers is restarted [default: half
    /// of the usable memory, at least 256].
    #[arg(long, value_name = "MIB", env = "XEBEC_CONTROLLER_MEMORY_LIMIT", value_parser = clap::value_parser!(u64).range(1..))]
    controller_memory_limit: Option<u64>,
    #[command(flatten)]
    pub(crate) audit: AuditLogArgs,
    #[command(flatten)]
    backup: Box<BackupArgs>,
    #[command(flatten)]
    identity: Box<IdentityArgs>,
    #[command(flatten)]
    nodes: NodeMonitorArgs,
    #[command(flatten)]
    timeouts: TimeoutArgs,
    #[command(flatten)]
    history: HistoryArgs,
    #[command(flatten)]
    pub(crate) limits: Box<LimitArgs>,
    /// Check the flags and settings, print this binary's build and exit. `xebec upgrade` tries a new binary with it.
    #[arg(long, hide = true)]
    pub(crate) print_build: bool,
    /// What `/flagz` reports.
    #[arg(skip)]
    pub published_flags: BTreeMap<String, String>,
    /// Called once, when the master has finished starting.
    #[arg(skip)]
    pub on_ready: Option<fn()>,
}

impl MasterArgs {
    /// Checks the configuration files that the flags name, and the flags of the master's worker. It changes nothing.
    pub(crate) fn check_settings(&self) -> Result<()> {
        self.audit.policy()?;
        cluster::process::current_thread_runtime()?.block_on(self.identity.load())?;
        self.standalone.check_node_flags()
    }
}

/// Audit log flags, named as in kube-apiserver.
#[derive(Args, Clone, Debug)]
pub struct AuditLogArgs {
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
    pub async fn open(&self, tasks: &Tasks) -> Result<Option<Arc<dyn AuditSink>>> {
        let Some(path) = &self.audit_log_path else { return Ok(None) };
        let limits = Limits {
            bytes: self.audit_log_maxsize.max(1).saturating_mul(1024 * 1024),
            backups: self.audit_log_maxbackup,
            age: Duration::from_secs(self.audit_log_maxage.saturating_mul(24 * 3600)),
        };
        Ok(Some(audit_log::start(path, limits, self.policy()?, tasks).await?))
    }

    fn policy(&self) -> Result<Option<AuditPolicy>> {
        let policy = self.audit_policy_file.as_deref().map(|path| {
            AuditPolicy::parse(&files::read_to_string(path)?)
                .with_context(|| format!("invalid --audit-policy-file {}", path.display()))
        });
        policy.transpose()
    }
}

/// Why a master has stopped without an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// It was asked to.
    Stopped,
    /// Its cluster has a successor, so it must start again in a new process. Only a process that has never started the
    /// store confirms to the successor that it has stopped.
    Superseded,
    /// `xebec upgrade` has asked it to start again from the installed binary.
    Upgrading,
}

/// Runs all components of a master on `host` until it stops. On its first start it prints what to do next.
pub fn serve<'a>(
    host: Arc<dyn MasterHost>,
    config: &'a MasterConfig,
    args: &'a MasterArgs,
    is_first_start: bool,
) -> LocalBoxFuture<'a, Result<Ending>> {
    Box::pin(run_components(host, config, args, is_first_start))
}

/// Waits until this master is a voter of a cluster with a quorum, and then reports to systemd and the operator.
async fn finish_startup(config: &MasterConfig, args: &MasterArgs, store: &Store, is_first_start: bool) -> ! {
    if store.ready().await.is_ok() {
        if let Some(on_ready) = args.on_ready {
            on_ready();
        }
        systemd::notify_ready();
        if let Err(error) = args.standalone.print_next_steps(config, store, is_first_start).await {
            tracing::warn!(
                error = format!("{error:#}"),
                "failed to create a join token; use `xebec token create`"
            );
        }
    }
    std::future::pending().await
}

/// Starts the store's member, unless it would join a cluster that does not fit into its memory.
async fn start_store(
    host: &dyn MasterHost,
    config: &MasterConfig,
    args: &MasterArgs,
    budget: &MemoryBudget,
) -> Result<Store> {
    let set_limits = |builder| {
        let mut builder = budget.apply(builder);
        if let Some(bytes) = host.resident_history_bytes() {
            builder = builder.resident_history_bytes(bytes);
        }
        if let Some(level) = host.installation().and_then(|installation| installation.feature_level()) {
            builder = builder.feature_level(level);
        }
        builder
    };
    let mut starting = Box::pin(wiped_master_rejoin::start_member(config, &args.timeouts, &set_limits));
    let check = Box::pin(capacity::check_cluster_fits(config, budget));
    if config.has_data() {
        // A member must try to start, or a cluster that exceeds a new quota could not be emptied. It gives the reason
        // while it loads, in case it is killed.
        tokio::select! {
            biased;
            started = &mut starting => return started,
            Err(error) = check => tracing::error!(%error, "starting anyway, because this master is a member already"),
        }
    } else {
        check.await?;
    }
    starting.await
}

async fn run_components(
    host: Arc<dyn MasterHost>,
    config: &MasterConfig,
    args: &MasterArgs,
    is_first_start: bool,
) -> Result<Ending> {
    let limits = args.limits.resolve(host.size())?;
    // The masters of `xebec up` share one host.
    let masters_on_host = if args.config.is_some() { config.members.len().max(1) as u64 } else { 1 };
    let own_part = Host { memory_bytes: host.size().memory_bytes / masters_on_host, ..host.size() };
    let budget = MemoryBudget::new(
        own_part.memory_bytes,
        &args.limits.resolve(own_part).unwrap_or(limits),
        &args.history,
    );
    let store_runtime = host.store_runtime();
    let health = Health::default();
    // The groups of jobs, in the order in which they stop: the node needs the controllers to shut down its pods, and
    // the API server and the store need the last group.
    let node_jobs = Tasks::new(&health);
    let jobs = Tasks::new(&health);
    let last_jobs = Tasks::new(&health);
    reloading::start(&last_jobs)?;
    let audit = host.open_audit_log(&last_jobs).await?;
    let identity = args.identity.load().await?;
    // Until here a signal ends the process, even if one of those files hangs.
    let mut stop_request = host.stop_request()?;
    // This precedes the store, which waits for its peers. The masters of `xebec up` have no ports for other hosts.
    let is_standalone = args.config.is_none() && !config.is_rehearsal;
    let _firewall = if is_standalone { host.watch_firewall(config, &health)? } else { None };
    let lineage = Lineage::load(config, args.history.describe())?;
    tokio::select! {
        allowed = Box::pin(lineage.wait_until_may_serve()) => allowed?,
        () = &mut stop_request => return Ok(Ending::Stopped),
    }
    let starting = start_store(&*host, config, args, &budget);
    let store = tokio::select! {
        started = TokioContext::new(starting, store_runtime.clone()) => started?,
        // Startup blocks while a master with no data waits for its peers.
        () = &mut stop_request => return Ok(Ending::Stopped),
    };
    let encryption = SecretsEncryption::load(config.pki.clone(), store.handle())?;
    let backups = Backups::new(config, &args.backup, &store)?;
    let fences = Arc::new(FencingHandler::new(store.handle(), config.cluster_id.clone()));
    let dependencies = Dependencies {
        fences: fences.clone(),
        upgrades: Arc::new(UpgradeHandler::new(config, host.installation())),
        encryption: encryption.clone(),
        backups: &backups,
        audit,
        identity: &identity,
        health: &health,
        lineage: lineage.clone(),
    };
    let server = Arc::new(start_api_server(config, &store, dependencies, limits).await?);
    capacity::start(&config.member.name, budget.clone(), store.client(), server.clone(), &jobs);
    let _cas = follow_cas(server.clone(), &config.pki)?;
    server.publish_flags(args.published_flags.clone());
    server.set_certificate_resolver(ServingCertificates::load(&config.dir, &args.tls_sni_cert_key)?);
    for socket in host.further_sockets(config)? {
        server.listen(socket);
    }
    if let Some(address) = &config.virtual_ip {
        virtual_ip::start(host.virtual_ip(config, address)?, store.handle(), &last_jobs);
    }
    args.standalone.start_node(config, &store.handle(), Loopback::new(&server), &node_jobs)?;
    let etcd = match args.etcd {
        true => {
            let started = etcd_api::start(config, &store, limits.exempt().tenant_memory).await;
            Some(started.with_context(|| listen_error_context(config))?)
        }
        false => None,
    };
    let memory_limit = args.controller_memory_limit.map(|mib| mib.saturating_mul(1 << 20));
    let settings = agents::Settings {
        master: config.clone(),
        node_monitor_grace: args.nodes.node_monitor_grace_period,
        memory_limit: memory_limit.unwrap_or(budget.controller_bytes),
    };
    backups.start(host.clone(), config.clone(), &jobs)?;
    encryption.start(&jobs)?;
    identity.start(&jobs)?;
    lineage.start(&jobs)?;
    clock::start(config, store.client(), &jobs)?;
    fence_monitor::start(config.pki.clone(), store.handle(), Loopback::new(&server), fences, &jobs);
    if let Some(retention) = args.history.history_retention {
        history_expiry::start(retention, store.client(), &jobs);
    }
    multi_host::maintain_admin_kubeconfig(&config.pki, store.handle(), &jobs)?;
    agents::start(host.clone(), settings, &server, &store.handle(), &jobs)?;
    {
        // The watchdog must keep running when the API server's threads do not.
        let _runtime = store_runtime.enter();
        api_watchdog::start(config, store.client(), server.progress(), &jobs)?;
    }
    let upgrade_request = async {
        match host.installation() {
            Some(installation) => installation.restart_requested().await,
            None => std::future::pending().await,
        }
    };
    let ending = tokio::select! {
        () = &mut stop_request => Ok(Ending::Stopped),
        () = lineage.superseded() => Ok(Ending::Superseded),
        () = upgrade_request => Ok(Ending::Upgrading),
        exit = store.wait() => Err(exit),
        never = finish_startup(config, args, &store, is_first_start) => never,
        never = readiness::announce(store.handle(), &config.member) => never,
    };
    if matches!(ending, Ok(Ending::Superseded)) {
        // The API and the virtual IP must not outlast the node, which can take 20 s to stop.
        server.shutdown().await;
        last_jobs.stop().await;
    }
    store.retire().await;
    node_jobs.stop().await;
    jobs.stop().await;
    if let Some(etcd) = etcd {
        etcd.shutdown().await;
    }
    server.shutdown().await;
    store.shutdown().await;
    last_jobs.stop().await;
    match ending {
        // A request to stop may have arrived meanwhile, and would not reach the next process.
        Ok(ending) if ending != Ending::Stopped && stop_request.now_or_never().is_none() => Ok(ending),
        Ok(_) => Ok(Ending::Stopped),
        Err(Exit::Failed(reason)) => bail!("the store of {} stopped: {reason}", config.member.name),
    }
}
