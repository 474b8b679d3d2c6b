//! Stops an `xebec up` cluster and removes its leftover processes and host resources, even after a crash.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::net::TcpListener;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use cluster::bootstrap::local_cluster::{Cluster, ClusterDir, Worker};
use cluster::bootstrap::worker_join;
use cluster::files;
use cluster::networking::API_PORT;
use cluster::process::{current_executable, current_thread_runtime};
use network::namespace::DEFAULT_DIR as NETNS_DIR;
use network::{Links, Namespace, nft};
use nix::fcntl::{Flock, FlockArg};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, Uid};
use proxy::{firewall, masquerade, redirect};

use crate::host_network::{firewall_config, leave_bridge, restore_forwarding, wait_for_claim};
use crate::worker_command;

/// The time to wait for the supervisor to exit. It exceeds the grace period of every supervised process.
const STOP_WAIT: Duration = Duration::from_secs(60);
/// The grace period between SIGTERM and SIGKILL for a leftover process.
const TERMINATION_GRACE: Duration = Duration::from_secs(20);
/// The time allowed for a killed process to release its port.
const PORT_WAIT: Duration = Duration::from_secs(1);

/// Stops the cluster and frees what it holds on the host. Its data is kept.
pub fn down(cluster_dir: &ClusterDir) -> Result<()> {
    ensure!(
        cluster_dir.cluster().exists() || cluster_dir.supervisor().exists(),
        "{} is not a cluster directory: cluster.json not found",
        cluster_dir.path().display()
    );
    stop_supervisor(cluster_dir)?;
    // Clean up in case the supervisor was killed before it could.
    current_thread_runtime()?.block_on(clean(cluster_dir))
}

/// Deletes the directory of a cluster that is [`down`].
pub fn purge(cluster_dir: &ClusterDir) -> Result<()> {
    // The cleanup may have left a volume mounted, whose data is not the cluster's to delete.
    kubelet::unmount_and_remove(cluster_dir.path())
        .with_context(|| format!("failed to remove {}", cluster_dir.path().display()))
}

/// Sends SIGTERM to the cluster's supervisor, if one is running, and waits for it to exit.
fn stop_supervisor(cluster_dir: &ClusterDir) -> Result<()> {
    let Ok(file) = File::open(cluster_dir.supervisor()) else { return Ok(()) };
    // If the lock is free, the supervisor has exited and the PID in the file is stale.
    let Err((mut file, _)) = Flock::lock(file, FlockArg::LockSharedNonblock) else { return Ok(()) };
    let text = io::read_to_string(&file)?;
    let pid = text.trim().parse().with_context(|| {
        format!(
            "{} is locked but contains no PID; another `xebec up` may be starting",
            cluster_dir.supervisor().display()
        )
    })?;
    let pid = Pid::from_raw(pid);
    kill(pid, Signal::SIGTERM).with_context(|| format!("failed to signal the supervisor (pid {pid})"))?;
    // A suspended process (Ctrl-Z) must be resumed before it can exit.
    let _ = kill(pid, Signal::SIGCONT);
    let deadline = Instant::now() + STOP_WAIT;
    // Wait on the lock rather than the PID, which lingers as a zombie in a container whose init does not
    // reap.
    while let Err((locked, _)) = Flock::lock(file, FlockArg::LockSharedNonblock) {
        file = locked;
        ensure!(
            Instant::now() < deadline,
            "timed out waiting for the supervisor (pid {pid}) to stop; see the logs in {}",
            cluster_dir.logs().display()
        );
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

/// Stops a cluster's leftover processes and removes its host resources. Idempotent.
pub(crate) async fn clean(cluster_dir: &ClusterDir) -> Result<()> {
    if !cluster_dir.cluster().exists() {
        return Ok(());
    }
    let cluster: Cluster = files::read_json(&cluster_dir.cluster())?;
    let masters = cluster.masters.iter().map(|master| cluster_dir.master(&master.name));
    let workers = cluster.workers.iter().map(|worker| cluster_dir.worker(&worker.name));
    for dir in masters.chain(workers) {
        kill_leftover(cluster_dir, &dir.join("pid"))?;
    }
    if !cluster.bridged || !Uid::effective().is_root() || is_number_reused(&cluster).await {
        return Ok(());
    }
    for worker in &cluster.workers {
        tear_down(cluster_dir, &cluster, worker).await?;
    }
    // This fails harmlessly without nft, in which case `xebec drill cut` cannot have added any rules.
    let _ = nft::delete_table(&nft::partition_table(&cluster.bridge()));
    let links = Links::open(None)?;
    for (number, worker) in cluster.workers.iter().enumerate() {
        leave_bridge(&links, &cluster.netns(worker), &format!("x{}w{number}", cluster.number)).await?;
    }
    for master in &cluster.masters {
        if let Some(netns) = &master.netns {
            leave_bridge(&links, netns, &format!("x{}m{}", cluster.number, master.id)).await?;
        }
    }
    links.delete(&cluster.bridge()).await?;
    firewall::teardown(&firewall_config(&cluster)?).await;
    if !cluster.workers.is_empty() {
        masquerade::remove(&cluster.bridge())?;
    }
    if cluster.redirected_ip().is_some() {
        redirect::remove(&cluster.virtual_ip_table())?;
    }
    let run = worker_join::run_dir(&cluster.id);
    match fs::remove_dir_all(&run) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return Err(error).with_context(|| format!("failed to remove {}", run.display()));
        }
        _ => {}
    }
    restore_forwarding().context("failed to restore IP forwarding settings")?;
    kubelet::remove_recorded_dirs();
    Ok(())
}

/// Returns true if another running cluster uses this cluster's bridge and addresses. That happens if it was
/// created while this one was stopped, or from a copy of its directory. This cluster's own masters must have
/// exited.
async fn is_number_reused(cluster: &Cluster) -> bool {
    if !wait_for_claim(cluster.number).await {
        return true;
    }
    // Masters outlive a supervisor that was killed, and with it the claim.
    let is_taken = || {
        let mut on_host = cluster.masters.iter().filter(|master| master.netns.is_none());
        on_host.any(|master| {
            let bound = TcpListener::bind((master.loopback, API_PORT));
            bound.is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
        })
    };
    let deadline = Instant::now() + PORT_WAIT;
    while is_taken() {
        if Instant::now() >= deadline {
            return true;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    false
}

/// Runs `xebec worker --teardown` in the worker's namespace. This is a separate step because containers keep
/// running across worker restarts.
async fn tear_down(cluster_dir: &ClusterDir, cluster: &Cluster, worker: &Worker) -> Result<()> {
    let namespace = Path::new(NETNS_DIR).join(cluster.netns(worker));
    if !namespace.exists() || !cluster_dir.worker(&worker.name).exists() {
        return Ok(());
    }
    let existing = Namespace::open(&namespace)?;
    // The file has outlived its mount. The worker's containerd and mounts may remain, and the teardown needs a namespace.
    if existing.run(|| ()).is_err() {
        existing.delete()?;
        Namespace::create(Path::new(NETNS_DIR), &cluster.netns(worker))?;
    }
    let log_path = cluster_dir.logs().join(format!("{}.log", worker.name));
    let log = fs::File::options().create(true).append(true).open(&log_path)?;
    let status = tokio::process::Command::new(current_executable())
        .args(worker_command::process_args(cluster_dir, cluster, worker))
        .arg("--teardown")
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .status()
        .await?;
    if !status.success() {
        bail!("failed to tear down {} ({status}); see {}", worker.name, log_path.display());
    }
    Ok(())
}

fn kill_leftover(cluster_dir: &ClusterDir, pid_file: &Path) -> Result<()> {
    let Ok(text) = fs::read_to_string(pid_file) else { return Ok(()) };
    if let Ok(pid) = text.trim().parse::<i32>()
        && let Ok(command) = fs::read(format!("/proc/{pid}/cmdline"))
        && is_cluster_command(&command, cluster_dir)
    {
        let pid = Pid::from_raw(pid);
        let _ = kill(pid, Signal::SIGTERM);
        let _ = kill(pid, Signal::SIGCONT);
        let deadline = Instant::now() + TERMINATION_GRACE;
        while kill(pid, None).is_ok() && !is_zombie(pid) {
            if Instant::now() >= deadline {
                let _ = kill(pid, Signal::SIGKILL);
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }
    fs::remove_file(pid_file).with_context(|| format!("failed to remove {}", pid_file.display()))
}

/// Returns true if the command line is that of a master or worker of this cluster. A PID alone proves nothing, because
/// PIDs are reused. The name of the binary is ignored.
fn is_cluster_command(command: &[u8], cluster_dir: &ClusterDir) -> bool {
    let words: Vec<&[u8]> = command.split(|byte| *byte == 0).collect();
    let role = words.get(1).is_some_and(|role| [&b"master"[..], b"worker"].contains(role));
    // Match with a trailing slash, so that a sibling such as `.xebec-copy` does not count.
    let path = cluster_dir.path().join("");
    role && words.iter().any(|word| word.starts_with(path.as_os_str().as_encoded_bytes()))
}

fn is_zombie(pid: Pid) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| stat.contains(") Z "))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use cluster::networking::Networking;

    use super::*;

    #[test]
    fn suspended_unreaped_supervisor_is_stopped() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let cluster_dir = ClusterDir::new(dir.path()).expect("absolute path");
        let lock = File::create(cluster_dir.supervisor()).expect("create PID file");
        lock.lock().expect("lock PID file");
        // The child now holds the only handle to the locked file, and becomes a zombie when it exits.
        let mut child = Command::new("sleep").arg("600").stdin(lock).spawn().expect("spawn child");
        fs::write(cluster_dir.supervisor(), child.id().to_string()).expect("write PID");
        let pid = Pid::from_raw(i32::try_from(child.id()).expect("valid PID"));
        kill(pid, Signal::SIGSTOP).expect("suspend child");
        let stopped = stop_supervisor(&cluster_dir);
        let _ = child.kill();
        child.wait().expect("reap child");
        stopped.expect("stop supervisor");
    }

    #[test]
    fn processes_of_a_copied_directory_are_not_matched() {
        let check = |command: &[u8], expected| {
            let cluster_dir = ClusterDir::new(Path::new("/x/.xebec")).expect("absolute path");
            assert_eq!(
                is_cluster_command(command, &cluster_dir),
                expected,
                "{}",
                String::from_utf8_lossy(command)
            );
        };
        check(b"xebec\0master\0--config\0/x/.xebec/masters/master-1/config.json\0", true);
        check(b"xebec\0worker\0--dir\0/x/.xebec/workers/worker-1\0", true);
        check(b"xebec\0master\0--config\0/x/.xebec-copy/masters/master-1/config.json\0", false);
        check(b"xebec\0master\0--config\0/copies/x/.xebec/masters/master-1/config.json\0", false);
        check(b"less\0/x/.xebec/logs/master-1.log\0", false);
    }

    #[tokio::test]
    async fn cluster_number_is_reused_while_its_api_port_is_bound() {
        let networking = Networking::default();
        let cluster = Cluster::new("id".to_owned(), 61, 3, 0, networking, true).expect("valid cluster");
        assert!(!is_number_reused(&cluster).await);
        let other = TcpListener::bind((cluster.masters[1].loopback, API_PORT)).expect("free port");
        assert!(is_number_reused(&cluster).await);
        drop(other);
        assert!(!is_number_reused(&cluster).await);
    }
}
