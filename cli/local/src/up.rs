//! Creates or resumes the cluster in a directory, and runs it.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster::backup::recovery_key::{self, Recipient};
use cluster::bootstrap::local_cluster::{Cluster, ClusterDir, Master};
use cluster::files;
use cluster::flags::components::ComponentArgs;
use cluster::flags::networking::NetworkingArgs;
use cluster::process::current_thread_runtime;
use nix::unistd::Uid;

use crate::cleanup;
use crate::host_network::{free_number, wait_for_claim};
use crate::lifecycle::{lock, run_cluster};
use crate::processes::Process;
use crate::progress::Progress;

/// The smallest number of masters that tolerates one failure.
const DEFAULT_MASTERS: u8 = 3;
const MASTER_GRACE: Duration = Duration::from_secs(10);

/// The settings of `xebec up`. What is unset keeps its saved value, or takes its default in a new cluster.
pub struct Config {
    /// The number of masters, which cannot be changed later.
    pub masters: Option<u8>,
    /// The number of workers, which require root.
    pub workers: Option<u8>,
    /// Whether each master writes an audit log.
    pub audit_log: bool,
    /// Whether each master also serves the etcd API.
    pub etcd: bool,
    /// Whether each master of a new cluster gets a network namespace of its own.
    pub isolate_masters: bool,
    /// The public recovery key of a new cluster. If it is unset, a key is generated and shown.
    pub recovery_public_key: Option<Recipient>,
    /// The time without a heartbeat after which a node's status is Unknown.
    pub node_monitor_grace_period: Duration,
    /// The CIDRs and the DNS domain, which cannot be changed later.
    pub networking: NetworkingArgs,
    /// Changes to the built-in components.
    pub components: ComponentArgs,
    /// Further flags of `xebec master` for each master.
    pub master_args: Vec<String>,
}

/// Runs the cluster until SIGTERM or SIGINT, and calls `on_ready` once its nodes and DNS work. Fails if the cluster
/// is already running, if `config` contradicts it, or if a process exits during startup.
pub fn up(config: &Config, cluster_dir: &ClusterDir, progress: &Progress, on_ready: &dyn Fn()) -> Result<()> {
    current_thread_runtime()?.block_on(supervise(config, cluster_dir, progress, on_ready))
}

async fn supervise(
    config: &Config,
    cluster_dir: &ClusterDir,
    progress: &Progress,
    on_ready: &dyn Fn(),
) -> Result<()> {
    let _lock = lock(cluster_dir)?;
    let _ = fs::remove_file(cluster_dir.ready());
    cleanup::clean(cluster_dir).await.context("failed to clean up after a previous run")?;
    let cluster = load_or_create_cluster(config, cluster_dir, progress)?;
    ensure!(
        wait_for_claim(cluster.number).await,
        "another running cluster uses the addresses of this one, such as {}; stop it with `xebec down --dir DIR` first",
        cluster.masters.first().map(Master::url).unwrap_or_default()
    );
    let masters = cluster.masters.iter().map(|master| master_process(config, cluster_dir, master)).collect();
    run_cluster(cluster_dir, &cluster, masters, progress, on_ready).await
}

/// Loads the cluster configuration and checks it against the flags, or creates it for a new cluster.
fn load_or_create_cluster(config: &Config, cluster_dir: &ClusterDir, progress: &Progress) -> Result<Cluster> {
    let root = Uid::effective().is_root();
    if !root && config.workers.is_none() {
        progress.report("not running as root: starting masters only, because workers require root");
    }
    if !cluster_dir.cluster().exists() {
        let workers = config.workers.unwrap_or(u8::from(root));
        let number = free_number(cluster_dir)?;
        let id = hex::encode(rand::random::<[u8; 8]>());
        let networking = config.networking.for_cluster(number)?;
        let masters = config.masters.unwrap_or(DEFAULT_MASTERS);
        let mut cluster = Cluster::new(id, number, masters, workers, networking, root)?;
        apply_component_flags(config, &mut cluster)?;
        if config.isolate_masters {
            cluster.isolate_masters()?;
        }
        cluster
            .masters
            .iter()
            .try_for_each(|master| store::allow_bootstrap(&cluster_dir.master(&master.name)))?;
        match config.recovery_public_key {
            Some(recipient) => recipient.write_initial(&cluster_dir.pki())?,
            None => recovery_key::create(&cluster_dir.pki())?.show()?,
        }
        files::write_json(&cluster_dir.cluster(), &cluster)?;
        progress.report(format!("new cluster {} in {}", cluster.id, cluster_dir.path().display()));
        return Ok(cluster);
    }
    let mut cluster: Cluster = files::read_json(&cluster_dir.cluster())?;
    ensure!(
        config.masters.is_none_or(|masters| usize::from(masters) == cluster.masters.len()),
        "{} contains a cluster with {} masters, and that number cannot be changed; omit --masters or choose \
         another --dir",
        cluster_dir.path().display(),
        cluster.masters.len()
    );
    ensure!(
        config.networking.matches(&cluster.networking),
        "{} contains a cluster with different network settings ({}, {}, {}); pass the same flags or choose \
         another --dir",
        cluster_dir.path().display(),
        cluster.networking.service_cidr,
        cluster.networking.pod_cidr,
        cluster.networking.cluster_domain
    );
    ensure!(
        root || !cluster.bridged,
        "the cluster in {} was created by root and must be started as root",
        cluster_dir.path().display()
    );
    let saved = cluster.clone();
    apply_component_flags(config, &mut cluster)?;
    if let Some(workers) = config.workers {
        cluster.set_workers(workers)?;
    }
    if cluster != saved {
        files::write_json(&cluster_dir.cluster(), &cluster)?;
    }
    progress.report(format!("resuming cluster {} in {}", cluster.id, cluster_dir.path().display()));
    Ok(cluster)
}

fn apply_component_flags(config: &Config, cluster: &mut Cluster) -> Result<()> {
    let components =
        config.components.apply(cluster.components(), &cluster.networking, cluster.virtual_ip())?;
    if components != cluster.components() {
        cluster.saved_components = Some(components);
    }
    Ok(())
}

/// Returns the process of one master, forwarding the flags of `xebec up` that apply to it.
fn master_process(config: &Config, cluster_dir: &ClusterDir, master: &Master) -> Process {
    let dir = cluster_dir.master(&master.name);
    let file = dir.join("config.json").display().to_string();
    let mut args = vec!["master".to_owned(), "--config".to_owned(), file];
    if let Some(netns) = &master.netns {
        args.extend(["--netns".to_owned(), netns.clone()]);
    }
    if config.etcd {
        args.push("--etcd".to_owned());
    }
    let grace = format!("{}ms", config.node_monitor_grace_period.as_millis());
    args.extend(["--node-monitor-grace-period".to_owned(), grace]);
    args.extend_from_slice(&config.master_args);
    if config.audit_log {
        let path = cluster_dir.logs().join(format!("audit-{}.log", master.name));
        args.extend(["--audit-log-path".to_owned(), path.display().to_string()]);
    }
    Process {
        name: master.name.clone(),
        args,
        log: cluster_dir.logs().join(format!("{}.log", master.name)),
        pid_file: dir.join("pid"),
        grace: MASTER_GRACE,
    }
}
