//! Spawns, adopts, supervises and terminates the containerd process.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{fs, io};

use async_trait::async_trait;
use component_base::process::{self, Child, KILL_TIMEOUT, Launch, Program, Restart};
use component_base::{Backoff, Impact, Job, Tasks};
use futures::FutureExt;
use nix::unistd::Pid;
use tokio::time::Instant;

use crate::config::{KubeletConfig, ManagedContainerd};
use crate::containerd::layers::Layers;
use crate::containerd::{orphans, settings, shared_dirs};
use crate::cri::Cri;
use crate::error::{KubeletError, io_error};
use crate::host_layout;
use crate::remote_runtime::RemoteRuntime;

/// Maximum time from spawning the process to the first response of its CRI plugin.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// The time between SIGTERM and SIGKILL.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(10);

const RESTART: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));

const JOB: Job = Job::new("containerd", Impact::Unready, "see containerd.log in the worker's directory")
    .with_grace(STOP_TIMEOUT.saturating_add(KILL_TIMEOUT));

/// Time that a new containerd needs to recover or abandon the tasks of its predecessor.
const CLEANUP_DELAY: Duration = Duration::from_secs(10);

/// Number of cleanup passes shortly after a start. Some leaks only appear once containerd abandons a task.
const EARLY_CLEANUPS: u32 = 6;

/// Interval of later cleanup passes, which catch resources that are only released when a pod is removed.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(120);

/// Size above which the log is truncated the next time containerd starts.
const LOG_BYTES_MAX: u64 = 8 * 1024 * 1024;

pub(crate) async fn check_version(cri: &RemoteRuntime) -> Result<(), KubeletError> {
    match cri.version().await {
        Ok(version) if version.runtime_api_version == "v1" => {
            tracing::info!(
                runtime = version.runtime_name,
                version = version.runtime_version,
                "connected to containerd"
            );
            Ok(())
        }
        Ok(version) => Err(KubeletError::Containerd(format!(
            "{} {} implements CRI {}, not v1; containerd 1.6 or later is required",
            version.runtime_name, version.runtime_version, version.runtime_api_version
        ))),
        Err(error) if error.code == tonic::Code::Unimplemented => Err(KubeletError::Containerd(format!(
            "CRI v1 is not served ({}); containerd 1.6 or later with the cri plugin enabled is required",
            error.message
        ))),
        Err(error) => Err(KubeletError::Containerd(error.to_string())),
    }
}

/// The files of a managed containerd, whose process is either a child of this kubelet or adopted from a previous
/// one.
#[derive(Clone)]
pub(super) struct Process {
    managed: ManagedContainerd,
    config_path: PathBuf,
    log_path: PathBuf,
    pub(super) pid_path: PathBuf,
    /// A link to the configuration file of a process that was left running on purpose. It identifies the process even
    /// if the worker's directory has been moved since.
    left_path: PathBuf,
    cni_data_dir: PathBuf,
    layers: Layers,
}

impl Process {
    pub(super) fn new(config: &KubeletConfig, managed: &ManagedContainerd) -> Process {
        Process {
            managed: managed.clone(),
            config_path: settings::config_path(config),
            log_path: config.containerd_root().join("containerd.log"),
            pid_path: managed.state_dir.join("containerd.pid"),
            left_path: managed.state_dir.join("left-running"),
            cni_data_dir: config.cni_data_dir(),
            layers: Layers::new(config, managed),
        }
    }

    /// Adopts or starts the process. Its configuration must have been written.
    pub(super) async fn adopt_or_start(&self) -> Result<Child, KubeletError> {
        shared_dirs::record_missing_dirs();
        if let Ok(config_path) = fs::read_link(&self.left_path) {
            Process { config_path, ..self.clone() }.stop_adopted("the worker was stopped").await;
            fs::remove_file(&self.left_path).map_err(io_error(format!("remove {:?}", self.left_path)))?;
        }
        self.start().await.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => KubeletError::Containerd(format!(
                "executable {:?} not found: install containerd 1.6 or later, or specify the socket of a running instance",
                self.managed.binary
            )),
            _ => KubeletError::Containerd(error.to_string()),
        })
    }

    pub(super) fn leave_running(&self) -> io::Result<()> {
        std::os::unix::fs::symlink(&self.config_path, &self.left_path)
    }

    pub(super) fn is_running(&self) -> bool {
        self.find_running().is_some()
    }

    /// Stops the process that an earlier kubelet has left, if there is one.
    pub(super) async fn stop_adopted(&self, reason: &str) {
        if self.is_running()
            && let Ok(mut child) = self.start().await
        {
            tracing::info!(reason, "restarting containerd");
            child.terminate(STOP_TIMEOUT).await;
        }
    }

    /// Prepares a containerd that has just become ready for pods. Pods run even if this fails, as on a full disk.
    pub(super) async fn recover(&self, cri: &RemoteRuntime) {
        self.publish_socket();
        if let Err(error) = self.layers.discard_unsynced(cri).await {
            tracing::warn!(%error, "failed to check the image layers");
        }
    }

    fn publish_socket(&self) {
        if self.managed.has_host_layout {
            host_layout::publish_socket(&self.managed.socket());
        }
    }

    /// Returns the PID of a containerd that a previous kubelet started with the same configuration file.
    fn find_running(&self) -> Option<Pid> {
        let pid: i32 = fs::read_to_string(&self.pid_path).ok()?.trim().parse().ok()?;
        is_ours(pid, &self.config_path).then_some(Pid::from_raw(pid))
    }

    async fn start(&self) -> io::Result<Child> {
        if let Some(pid) = self.find_running() {
            tracing::info!(%pid, "adopting running containerd");
            let config_path = self.config_path.clone();
            let exists = move || is_ours(pid.as_raw(), &config_path);
            return Child::adopt(pid, Box::new(exists));
        }
        if fs::metadata(&self.log_path).is_ok_and(|log| log.len() > LOG_BYTES_MAX) {
            fs::write(&self.log_path, "")?;
        }
        let mut command = Command::new(&self.managed.binary);
        command
            .arg("--config")
            .arg(&self.config_path)
            .env("PATH", settings::search_path())
            .stdin(Stdio::null());
        let mut child =
            Child::spawn(Launch { command, log: Some(self.log_path.clone()), pid_file: None }).await?;
        // The file outlives the process, because its modification time tells what an earlier instance leaked.
        if let Err(error) = fs::write(&self.pid_path, child.pid().to_string()) {
            child.terminate(Duration::ZERO).await;
            return Err(io::Error::other(format!("failed to write {}: {error}", self.pid_path.display())));
        }
        Ok(child)
    }

    /// Waits until the CRI plugin responds.
    pub(super) async fn wait_until_ready(&self, child: &Child) -> Result<RemoteRuntime, KubeletError> {
        let deadline = Instant::now() + START_TIMEOUT;
        let socket = self.managed.socket();
        loop {
            if !child.is_running() {
                return Err(KubeletError::Containerd(format!(
                    "process exited during startup: {}",
                    self.log_tail()
                )));
            }
            if let Ok(cri) = RemoteRuntime::connect(&socket).await {
                match check_version(&cri).await {
                    Ok(()) => return Ok(cri),
                    // containerd rejects requests while it is loading plugins.
                    Err(error) if Instant::now() > deadline => return Err(error),
                    Err(_) => {}
                }
            }
            if Instant::now() > deadline {
                let waited = START_TIMEOUT.as_secs();
                return Err(KubeletError::Containerd(format!(
                    "no response on socket {socket:?} after {waited} s: {}",
                    self.log_tail()
                )));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    fn log_tail(&self) -> String {
        let log = fs::read_to_string(&self.log_path).unwrap_or_default();
        let lines: Vec<&str> = log.lines().rev().take(3).collect();
        lines.into_iter().rev().collect::<Vec<_>>().join(" | ")
    }

    /// Restarts containerd whenever it exits, and terminates it when `tasks` stop, unless it is to be left running.
    pub(super) fn supervise(self, child: Child, cri: RemoteRuntime, tasks: &Tasks) {
        let mut first = Some(child);
        tasks.spawn(JOB, move |task| {
            let mut program = Supervised { process: self.clone(), cri: cri.clone(), first: first.take() };
            let left_path = self.left_path.clone();
            async move {
                let is_left = task.stopping().map(|()| left_path.is_symlink());
                tokio::select! {
                    biased;
                    true = is_left => {}
                    () = process::supervise(&mut program, RESTART, STOP_TIMEOUT, &task) => {}
                }
            }
        });
    }

    async fn clean_up(&self, cri: &RemoteRuntime, pid: Pid) {
        let (socket, state) = (self.managed.socket(), self.managed.state_dir.join("state"));
        // Remove bundles first, so that their shims are killed in the same pass.
        orphans::remove_dead_bundles(&state, &self.pid_path);
        if let Err(error) = orphans::kill_orphaned_shims(cri, pid, &socket, &state).await {
            tracing::warn!(%error, "failed to kill orphaned shims");
        }
        orphans::remove_dead_sockets().await;
        if let Err(error) = orphans::remove_orphaned_containers(cri, &self.pid_path).await {
            tracing::warn!(%error, "failed to remove orphaned containers");
        }
        let mut netns_dirs = vec![state.join("io.containerd.grpc.v1.cri/netns")];
        if self.managed.has_host_layout {
            netns_dirs.push(network::namespace::DEFAULT_DIR.into());
        }
        if let Err(error) = orphans::remove_orphaned_netns(cri, &netns_dirs, &self.pid_path).await {
            tracing::warn!(%error, "failed to remove orphaned network namespaces");
        }
        if let Err(error) = orphans::release_orphaned_addresses(cri, &self.cni_data_dir, &self.pid_path).await
        {
            tracing::warn!(%error, "failed to release orphaned pod addresses");
        }
        if let Err(error) = orphans::delete_stale_leases(cri, &self.pid_path).await {
            tracing::warn!(%error, "failed to delete stale containerd leases");
        }
    }
}

struct Supervised {
    process: Process,
    cri: RemoteRuntime,
    /// The process that the kubelet waited for at startup.
    first: Option<Child>,
}

#[async_trait]
impl Program for Supervised {
    async fn start(&mut self) -> io::Result<Child> {
        match self.first.take() {
            Some(child) => Ok(child),
            None => self.process.start().await,
        }
    }

    /// Cleans up after the first start too: the previous kubelet's containerd may have been killed.
    async fn monitor(&mut self, pid: Pid) -> Restart {
        if self.process.managed.has_host_layout {
            // A restarted containerd has a new socket. If it never responds, the node reports that.
            let deadline = Instant::now() + START_TIMEOUT;
            while self.cri.version().await.is_err() && Instant::now() < deadline {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            self.process.publish_socket();
        }
        let mut early_cleanups = EARLY_CLEANUPS;
        loop {
            tokio::time::sleep(if early_cleanups > 0 { CLEANUP_DELAY } else { CLEANUP_INTERVAL }).await;
            // By now this instance has recovered all live tasks, so the rest has leaked.
            self.process.clean_up(&self.cri, pid).await;
            if early_cleanups == 0
                && let Err(error) = self.process.layers.sync(&self.cri).await
            {
                tracing::warn!(%error, "failed to sync the image layers");
            }
            early_cleanups = early_cleanups.saturating_sub(1);
        }
    }

    fn failed(&mut self, reason: &str, restart_in: Duration) {
        tracing::warn!(
            reason,
            ?restart_in,
            log_tail = self.process.log_tail(),
            "containerd exited; restarting"
        );
    }
}

/// Returns whether `pid` was started with this configuration file, which guards against PID reuse.
fn is_ours(pid: i32, config_path: &Path) -> bool {
    let Ok(command_line) = fs::read(format!("/proc/{pid}/cmdline")) else { return false };
    let wanted = config_path.as_os_str().as_encoded_bytes();
    pid > 0 && command_line.split(|byte| *byte == 0).any(|argument| argument == wanted)
}
