//! `xebec up`: starts a complete cluster on this host under one supervisor process.

use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;
use cluster::backup::recovery_key::{Recipient, RecoveryKey};
use cluster::bootstrap::local_cluster::{Cluster, ClusterDir};
use cluster::flags::components::ComponentArgs;
use cluster::flags::history::HistoryArgs;
use cluster::flags::networking::NetworkingArgs;
use cluster::flags::node_monitor::NodeMonitorArgs;
use component_base::host::Host;
use local::Progress;
use master::LimitArgs;
use serde_json::{Value, json};

use crate::flags::cluster::LocalDirArgs;
use crate::output::format::{OutputArgs, Structured};
use crate::settings;

/// Start a local cluster and wait until it is ready.
///
/// The masters (control plane) and workers (nodes) run as processes on this host. An existing cluster in --dir is
/// resumed; otherwise a new one is created. The flags can also be set as XEBEC_FLAG_NAME in the environment.
#[derive(Args, Clone, Debug)]
pub(crate) struct Up {
    /// Number of masters; cannot be changed once the cluster exists [default: 3].
    #[arg(long)]
    masters: Option<u8>,
    /// Number of workers; workers require root [default: 1 as root, otherwise 0].
    #[arg(long)]
    workers: Option<u8>,
    #[command(flatten)]
    dir: LocalDirArgs,
    /// Run in the background and return once the cluster is ready.
    #[arg(long)]
    detach: bool,
    /// With --detach, print the result in a machine-readable format, and the progress to standard error.
    #[arg(short, long, requires = "detach")]
    output: Option<Structured>,
    /// Marks the background process that --detach starts, and gives it the cluster directory.
    #[arg(long, hide = true)]
    supervisor: Option<PathBuf>,
    /// Write an audit log for each master to logs/audit-NAME.log.
    #[arg(long)]
    audit_log: bool,
    /// Also serve the etcd API on port 2379 of every master, to clients with a certificate signed by the
    /// cluster's etcd-ca (such as pki/etcd-client.crt in the cluster directory).
    #[arg(long)]
    etcd: bool,
    /// Run each master of a new cluster in its own network namespace, for drills.
    #[arg(long, hide = true)]
    isolate_masters: bool,
    /// The public recovery key of a new cluster. --detach sets it, to keep the private key out of the log.
    #[arg(long, hide = true)]
    recovery_public_key: Option<Recipient>,
    /// The kubectl command to show in the next steps.
    #[arg(long, hide = true, default_value = "kubectl")]
    kubectl: PathBuf,
    #[command(flatten)]
    nodes: NodeMonitorArgs,
    #[command(flatten)]
    networking: NetworkingArgs,
    #[command(flatten)]
    components: ComponentArgs,
    #[command(flatten)]
    history: HistoryArgs,
    #[command(flatten)]
    limits: Box<LimitArgs>,
}

/// Runs `xebec up`.
pub(crate) fn run(up: &Up) -> Result<()> {
    up.limits.resolve(Host::detect())?;
    // The parent has checked the directory, and may have failed to record it.
    if let Some(dir) = &up.supervisor {
        return supervise(up, ClusterDir::new(dir)?);
    }
    let cluster_dir = ClusterDir::new(&up.dir.resolve()?)?;
    cluster_dir.check_no_foreign_files()?;
    ctl::cluster_dirs::record(cluster_dir.path());
    if up.detach { detach(up, cluster_dir) } else { supervise(up, cluster_dir) }
}

/// Reruns this command in a new process group and relays its output until the cluster is ready.
fn detach(up: &Up, cluster_dir: ClusterDir) -> Result<()> {
    // Reject a running cluster here, so that its log does not show a failed start. This also creates the directory.
    drop(local::lock(&cluster_dir)?);
    let log_path = cluster_dir.logs().join("supervisor.log");
    let log = File::options().create(true).append(true).open(&log_path)?;
    let mut log_reader = File::open(&log_path)?;
    log_reader.seek(SeekFrom::End(0))?;
    let mut key = (!cluster_dir.cluster().exists()).then(RecoveryKey::generate);
    let mut child = cluster::process::running_command()
        .args(std::env::args_os().skip(1))
        .arg("--supervisor")
        .arg(cluster_dir.path())
        .args(key.iter().map(|key| format!("--recovery-public-key={}", key.recipient())))
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .process_group(0)
        .spawn()?;
    let mut out: Box<dyn Write> =
        if up.output.is_some() { Box::new(std::io::stderr()) } else { Box::new(std::io::stdout()) };
    loop {
        let exited = child.try_wait()?;
        let mut text = String::new();
        log_reader.read_to_string(&mut text)?;
        out.write_all(text.as_bytes())?;
        // With --output, the key is part of the result, unless there will be none.
        let is_due = up.output.is_none() || exited.is_some();
        if let Some(key) = key.take_if(|_| is_due && cluster_dir.cluster().exists()) {
            writeln!(out, "{}", key.announcement())?;
        }
        out.flush()?;
        if let Some(status) = exited {
            bail!("the cluster failed to start ({status}); see {}", log_path.display());
        }
        // Compare the PID, since a killed supervisor may have left a stale marker.
        if fs::read_to_string(cluster_dir.ready()).is_ok_and(|pid| pid.trim() == child.id().to_string()) {
            return OutputArgs { output: up.output }.print(&summary(&cluster_dir, key.as_ref())?, "");
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Describes a running cluster for `--output`. Only a new cluster has a `key`.
fn summary(cluster_dir: &ClusterDir, key: Option<&RecoveryKey>) -> Result<Value> {
    let cluster = Cluster::read(cluster_dir)?;
    let masters = cluster.masters.iter().map(|master| json!({"name": master.name, "url": master.url()}));
    Ok(json!({
        "cluster": cluster.id,
        "dir": cluster_dir.path().display().to_string(),
        "kubeconfig": cluster_dir.admin_kubeconfig().display().to_string(),
        "virtualIP": cluster.virtual_ip(),
        "masters": masters.collect::<Vec<_>>(),
        "workers": cluster.workers,
        "networking": cluster.networking,
        "recoveryKey": key.map(RecoveryKey::to_value),
    }))
}

fn warn_about_ignored_settings(progress: &Progress) {
    for name in settings::ignored_by_up(&super::command()) {
        if std::env::var_os(&name).is_none_or(|value| value.is_empty()) {
            continue;
        }
        let advice = match name.as_str() {
            "XEBEC_AUDIT_LOG_PATH" => "pass --audit-log, which writes logs/audit-NAME.log",
            _ => "to apply it, run `xebec master` and `xebec worker` yourself",
        };
        progress.report(format!("warning: `xebec up` ignores {name}; {advice}"));
    }
}

fn supervise(up: &Up, cluster_dir: ClusterDir) -> Result<()> {
    let progress = Progress::start();
    warn_about_ignored_settings(&progress);
    let config = local::Config {
        masters: up.masters,
        workers: up.workers,
        audit_log: up.audit_log,
        etcd: up.etcd,
        isolate_masters: up.isolate_masters,
        recovery_public_key: up.recovery_public_key,
        node_monitor_grace_period: up.nodes.node_monitor_grace_period,
        networking: up.networking.clone(),
        components: up.components.clone(),
        master_args: [up.limits.to_args(), up.history.to_args()].concat(),
    };
    local::up(&config, &cluster_dir, &progress, &|| print_next_steps(&cluster_dir, &up.kubectl, &progress))
}

fn print_next_steps(cluster_dir: &ClusterDir, kubectl: &Path, progress: &Progress) {
    let program = std::env::current_exe().unwrap_or_else(|_| PathBuf::from("xebec"));
    let (kubectl, xebec) = (relative_to_cwd(kubectl), relative_to_cwd(&program));
    let (dir, kubeconfig) =
        (relative_to_cwd(cluster_dir.path()), relative_to_cwd(&cluster_dir.admin_kubeconfig()));
    progress.report(format!(
        "ready. Next:\n  {kubectl} --kubeconfig {kubeconfig} get nodes\n  {xebec} status --dir {dir}\n  \
         {xebec} down --dir {dir}"
    ));
}

/// Formats a path relative to the working directory if it is inside it. The `./` prefix keeps a program path
/// runnable.
fn relative_to_cwd(path: &Path) -> String {
    let cwd = std::env::current_dir().ok();
    let relative =
        cwd.and_then(|cwd| path.strip_prefix(cwd).ok().map(|relative| Path::new(".").join(relative)));
    relative.as_deref().unwrap_or(path).display().to_string()
}
