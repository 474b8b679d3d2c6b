//! The lifecycle of an `xebec up` cluster: startup, readiness checks, supervision and shutdown.

use std::fs::{self, File};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster::bootstrap::local_cluster::{Cluster, ClusterDir, Worker};
use cluster::bootstrap::local_provisioning::{prepare, urls};
use cluster::clients::admin::Admin;
use cluster::components::Component;
use cluster::files;
use cluster::pki::cluster_cas::{ADMIN_RENEWAL_INTERVAL, renew_admin};
use nix::fcntl::{Flock, FlockArg};
use registry::DNS_ADDRESS_NUMBER;
use time::OffsetDateTime;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use crate::host_network::{self, check_ports};
use crate::processes::{Failure, Process, Processes};
use crate::progress::Progress;
use crate::{cleanup, worker_command};

const WORKER_GRACE: Duration = Duration::from_secs(20);
/// The startup timeout. Even on a busy host, a healthy cluster starts much faster.
const READY_WAIT: Duration = Duration::from_secs(120);
const DNS_TIMEOUT: Duration = Duration::from_millis(300);
const READY_POLL: Duration = Duration::from_millis(50);

/// Sets up the host, starts all processes and keeps them running until SIGTERM or SIGINT, then cleans up.
/// `masters` are the master processes to run.
pub(crate) async fn run_cluster(
    cluster_dir: &ClusterDir,
    cluster: &Cluster,
    masters: Vec<Process>,
    progress: &Progress,
    on_ready: impl FnOnce(),
) -> Result<()> {
    check_ports(cluster)?;
    let now = OffsetDateTime::now_utc();
    prepare(cluster_dir, cluster, now)?;
    if cluster.bridged {
        kubelet::record_missing_dirs();
        host_network::set_up(cluster).await.context("failed to set up the cluster network")?;
        progress.report(format!(
            "network: bridge {} with {} workers",
            cluster.bridge(),
            cluster.workers.len()
        ));
    }

    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let (processes, mut failures) = Processes::new();
    let mut host_rules = Box::pin(host_network::maintain(cluster, progress));
    let outcome = tokio::select! {
        never = &mut host_rules => never,
        outcome = start(masters, cluster_dir, cluster, &processes, progress) => outcome.map(|()| true),
        error = first_failure(&mut failures) => Err(error),
        _ = terminate.recv() => Ok(false),
        _ = interrupt.recv() => Ok(false),
    };
    let outcome = match outcome {
        Ok(true) => {
            fs::write(cluster_dir.ready(), format!("{}\n", std::process::id()))?;
            on_ready();
            let mut renewal = tokio::time::interval(ADMIN_RENEWAL_INTERVAL);
            loop {
                tokio::select! {
                    Some(failure) = failures.recv() => report_failure(&failure, progress),
                    never = &mut host_rules => never,
                    _ = renewal.tick() => renew_admin_if_due(cluster_dir, cluster, progress),
                    _ = terminate.recv() => break,
                    _ = interrupt.recv() => break,
                }
            }
            Ok(())
        }
        Ok(false) => Ok(()),
        Err(error) => Err(error),
    };
    drop(host_rules);
    let _ = fs::remove_file(cluster_dir.ready());
    progress.report("stopping");
    processes.stop().await;
    cleanup::clean(cluster_dir).await?;
    progress.report("stopped");
    outcome
}

/// Waits for a process to exit or fail to start. During startup that is reported as an error rather than
/// hidden by a restart.
async fn first_failure(failures: &mut mpsc::Receiver<Failure>) -> anyhow::Error {
    let Some(Failure { process, reason, .. }) = failures.recv().await else {
        return std::future::pending().await;
    };
    let Process { name, log, .. } = process;
    let tail = log_tail(&log);
    anyhow::anyhow!("{name} {reason} during cluster startup; last lines of {}:\n{tail}", log.display())
}

fn log_tail(log: &Path) -> String {
    let text = fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(8)..].join("\n")
}

fn report_failure(failure: &Failure, progress: &Progress) {
    let Failure { process, reason, restart_in } = failure;
    progress.report(format!("{} {reason}; restarting in {:.1} s", process.name, restart_in.as_secs_f64()));
}

/// Locks the supervisor's PID file and writes this process's PID to it. Fails if the cluster is already running.
pub fn lock(cluster_dir: &ClusterDir) -> Result<Flock<File>> {
    fs::create_dir_all(cluster_dir.logs())
        .with_context(|| format!("failed to create {}", cluster_dir.path().display()))?;
    let path = cluster_dir.supervisor();
    let file = File::options().create(true).read(true).write(true).truncate(false).open(&path)?;
    let lock = Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|_| {
        anyhow::anyhow!(
            "a cluster is already running in {}; stop it with `xebec down --dir {0}`, or choose another --dir",
            cluster_dir.path().display()
        )
    })?;
    fs::write(&path, format!("{}\n", std::process::id()))?;
    Ok(lock)
}

/// Returns whether a supervisor holds the cluster's [`lock`].
pub fn is_running(cluster_dir: &ClusterDir) -> bool {
    File::open(cluster_dir.supervisor()).is_ok_and(|file| file.try_lock_shared().is_err())
}

/// Renews the admin certificate and kubeconfig if they are close to expiry.
fn renew_admin_if_due(cluster_dir: &ClusterDir, cluster: &Cluster, progress: &Progress) {
    let (pki, kubeconfig) = (cluster_dir.pki(), cluster_dir.admin_kubeconfig());
    if let Err(error) = renew_admin(&pki, &kubeconfig, &urls(cluster), OffsetDateTime::now_utc()) {
        progress.report(format!("failed to renew admin certificate; will retry: {error:#}"));
    }
}

fn worker_process(cluster_dir: &ClusterDir, cluster: &Cluster, worker: &Worker) -> Process {
    let dir = cluster_dir.worker(&worker.name);
    Process {
        name: worker.name.clone(),
        args: worker_command::process_args(cluster_dir, cluster, worker),
        log: cluster_dir.logs().join(format!("{}.log", worker.name)),
        pid_file: dir.join("pid"),
        grace: WORKER_GRACE,
    }
}

/// Starts the masters and then the workers, and waits until the nodes and cluster DNS are ready.
async fn start(
    masters: Vec<Process>,
    cluster_dir: &ClusterDir,
    cluster: &Cluster,
    processes: &Processes,
    progress: &Progress,
) -> Result<()> {
    for master in masters {
        processes.start(master);
    }
    let admin = Admin::for_cluster(cluster_dir, cluster)?;
    let deadline = Instant::now() + READY_WAIT;
    for master in &cluster.masters {
        admin.wait_ready(&master.url(), deadline).await?;
        progress.report(format!("{} is ready at {}", master.name, master.url()));
    }
    // Needed even without local workers, because workers on other hosts can join with it.
    let join_token = files::read_to_string(&cluster_dir.join_token())?;
    admin.store_join_token(join_token.trim(), None).await.context("failed to store the join token")?;
    if cluster.workers.is_empty() {
        return Ok(());
    }
    for worker in &cluster.workers {
        fs::create_dir_all(cluster_dir.worker(&worker.name))?;
        processes.start(worker_process(cluster_dir, cluster, worker));
    }
    let components = cluster.components();
    if !components.has(Component::Cni) {
        progress.report("the nodes become Ready once a network plugin is installed");
        return Ok(());
    }
    let mut waiting: Vec<&Worker> = cluster.workers.iter().collect();
    while let Some(&worker) = waiting.first() {
        ensure!(
            Instant::now() < deadline,
            "{} is not Ready after {} s; see {}",
            worker.name,
            READY_WAIT.as_secs(),
            cluster_dir.logs().join(format!("{}.log", worker.name)).display()
        );
        if admin.node_is_ready(&worker.name).await? {
            progress.report(format!("node {} is Ready at {}", worker.name, worker.address));
            waiting.remove(0);
        } else {
            tokio::time::sleep(READY_POLL).await;
        }
    }
    if components.has(Component::Dns) {
        wait_for_dns(cluster, deadline).await?;
        progress.report("cluster DNS is ready");
    }
    Ok(())
}

/// Waits until the DNS server on every node resolves the `kubernetes` Service.
async fn wait_for_dns(cluster: &Cluster, deadline: Instant) -> Result<()> {
    let server = cluster.networking.service_address(DNS_ADDRESS_NUMBER)?;
    let name = format!("kubernetes.default.svc.{}", cluster.networking.cluster_domain);
    for worker in &cluster.workers {
        let namespace = host_network::namespace(cluster, worker)?;
        while let Err(error) = problem_detector::dns::query(&namespace, server, &name, DNS_TIMEOUT).await {
            if Instant::now() >= deadline {
                return Err(
                    error.context(format!("cluster DNS at {server} is not responding on {}", worker.name))
                );
            }
            tokio::time::sleep(READY_POLL).await;
        }
    }
    Ok(())
}
