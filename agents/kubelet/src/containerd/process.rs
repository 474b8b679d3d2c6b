//! Spawns, adopts, supervises and terminates the containerd process.

use std::fs::{self, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::{Child, Command};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::config::{KubeletConfig, ManagedContainerd};
use crate::containerd::{orphans, settings, shared_dirs};
use crate::cri::Cri;
use crate::error::{KubeletError, io_error};

/// Maximum time from spawning the process to the first response of its CRI plugin.
const START_TIMEOUT: Duration = Duration::from_secs(30);

const STOP_TIMEOUT: Duration = Duration::from_secs(10);

const RESTART_MIN: Duration = Duration::from_millis(500);

const RESTART_MAX: Duration = Duration::from_secs(30);

/// Time that a new containerd needs to recover or abandon the tasks of its predecessor.
const CLEANUP_DELAY: Duration = Duration::from_secs(10);

/// Number of cleanup passes shortly after a start. Some leaks only appear once containerd abandons a task.
const EARLY_CLEANUPS: u32 = 6;

/// Interval of later cleanup passes, which catch resources that are only released when a pod is removed.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(120);

/// Size above which the log is truncated the next time containerd starts.
const LOG_BYTES_MAX: u64 = 8 * 1024 * 1024;

/// Appended to `PATH` so that containerd finds runc, the shims and the mount helpers on Debian.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

pub(crate) async fn check_version(cri: &Cri) -> Result<(), KubeletError> {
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

/// A containerd process: either a child of this kubelet or adopted from a previous one.
pub(crate) struct Process {
    managed: ManagedContainerd,
    config_path: PathBuf,
    log_path: PathBuf,
    pid_path: PathBuf,
    child: Option<Child>,
    pid: Pid,
}

impl Process {
    pub(super) fn adopt_or_start(
        config: &KubeletConfig,
        managed: &ManagedContainerd,
    ) -> Result<Process, KubeletError> {
        let config_path = settings::write(config, managed).map_err(io_error(format!(
            "write the containerd configuration under {:?}",
            config.containerd_root()
        )))?;
        let log_path = config.containerd_root().join("containerd.log");
        let pid_path = managed.state_dir.join("containerd.pid");
        shared_dirs::record_missing_dirs();
        let mut process = Process {
            managed: managed.clone(),
            config_path,
            log_path,
            pid_path,
            child: None,
            pid: Pid::from_raw(0),
        };
        match process.find_running() {
            Some(pid) => {
                tracing::info!(%pid, "adopting running containerd");
                process.pid = pid;
            }
            None => process.spawn()?,
        }
        Ok(process)
    }

    /// Returns the PID of a containerd that a previous kubelet started with the same configuration file.
    fn find_running(&self) -> Option<Pid> {
        let pid: i32 = fs::read_to_string(&self.pid_path).ok()?.trim().parse().ok()?;
        is_ours(pid, &self.config_path).then_some(Pid::from_raw(pid))
    }

    fn spawn(&mut self) -> Result<(), KubeletError> {
        let too_large = fs::metadata(&self.log_path).is_ok_and(|log| log.len() > LOG_BYTES_MAX);
        let log = OpenOptions::new()
            .create(true)
            .append(!too_large)
            .write(true)
            .truncate(too_large)
            .open(&self.log_path)
            .map_err(io_error(format!("open {:?}", self.log_path)))?;
        let errors = log.try_clone().map_err(io_error(format!("open {:?}", self.log_path)))?;
        let path = match std::env::var("PATH") {
            Ok(path) => format!("{path}:{PATH}"),
            Err(_) => PATH.to_owned(),
        };
        let child = Command::new(&self.managed.binary)
            .arg("--config")
            .arg(&self.config_path)
            .env("PATH", path)
            .env_remove("NOTIFY_SOCKET") // Only the worker reports to systemd.
            .stdin(Stdio::null())
            .stdout(log)
            .stderr(errors)
            .process_group(0)
            .spawn()
            .map_err(|error| match error.kind() {
                io::ErrorKind::NotFound => KubeletError::Containerd(format!(
                    "executable {:?} not found: install containerd 1.6 or later, or specify the socket of a running instance",
                    self.managed.binary
                )),
                _ => KubeletError::Containerd(format!("failed to start {:?}: {error}", self.managed.binary)),
            })?;
        let pid = child.id().and_then(|pid| i32::try_from(pid).ok()).unwrap_or_default();
        fs::write(&self.pid_path, pid.to_string()).map_err(io_error(format!("write {:?}", self.pid_path)))?;
        self.pid = Pid::from_raw(pid);
        self.child = Some(child);
        Ok(())
    }

    /// Waits until the CRI plugin responds.
    pub(super) async fn wait_until_ready(&mut self) -> Result<Cri, KubeletError> {
        let deadline = Instant::now() + START_TIMEOUT;
        let socket = self.managed.socket();
        loop {
            if self.has_exited() {
                return Err(KubeletError::Containerd(format!(
                    "process exited during startup: {}",
                    self.log_tail()
                )));
            }
            if let Ok(cri) = Cri::connect(&socket).await {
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

    fn has_exited(&mut self) -> bool {
        match &mut self.child {
            Some(child) => !matches!(child.try_wait(), Ok(None)),
            None => !is_ours(self.pid.as_raw(), &self.config_path),
        }
    }

    fn log_tail(&self) -> String {
        let log = fs::read_to_string(&self.log_path).unwrap_or_default();
        let lines: Vec<&str> = log.lines().rev().take(3).collect();
        lines.into_iter().rev().collect::<Vec<_>>().join(" | ")
    }

    /// Restarts containerd with backoff whenever it exits, and terminates it once `stop` is cancelled.
    pub(super) async fn supervise(mut self, cri: Cri, stop: CancellationToken) {
        let mut delay = RESTART_MIN;
        let mut started = Instant::now();
        // Clean up after the first start too: the previous kubelet's containerd may have been killed.
        let (mut cleanup_at, mut cleanups) = (started + CLEANUP_DELAY, EARLY_CLEANUPS);
        loop {
            tokio::select! {
                () = stop.cancelled() => break,
                () = self.wait_for_exit() => {}
                // By now the new instance has recovered all live tasks, so the rest has leaked.
                () = tokio::time::sleep_until(cleanup_at) => {
                    self.clean_up(&cri).await;
                    cleanups = cleanups.saturating_sub(1);
                    cleanup_at = Instant::now() + if cleanups > 0 { CLEANUP_DELAY } else { CLEANUP_INTERVAL };
                    continue;
                }
            }
            if started.elapsed() > RESTART_MAX {
                delay = RESTART_MIN;
            }
            tracing::warn!(?delay, log_tail = self.log_tail(), "containerd exited; restarting");
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(delay) => {}
            }
            delay = (delay * 2).min(RESTART_MAX);
            if let Err(error) = self.spawn() {
                tracing::error!(%error, "failed to restart containerd");
            }
            started = Instant::now();
            (cleanup_at, cleanups) = (started + CLEANUP_DELAY, EARLY_CLEANUPS);
        }
        self.terminate().await;
    }

    async fn clean_up(&self, cri: &Cri) {
        let (socket, state) = (self.managed.socket(), self.managed.state_dir.join("state"));
        // Remove bundles first, so that their shims are killed in the same pass.
        orphans::remove_dead_bundles(&state, &self.pid_path);
        if let Err(error) = orphans::kill_orphaned_shims(cri, self.pid, &socket, &state).await {
            tracing::warn!(%error, "failed to kill orphaned shims");
        }
        orphans::remove_dead_sockets().await;
        if let Err(error) = orphans::remove_orphaned_containers(cri, &self.pid_path).await {
            tracing::warn!(%error, "failed to remove orphaned containers");
        }
        if let Err(error) = orphans::remove_orphaned_netns(cri, &state, &self.pid_path).await {
            tracing::warn!(%error, "failed to remove orphaned network namespaces");
        }
        if let Err(error) = orphans::delete_stale_leases(cri, &self.pid_path).await {
            tracing::warn!(%error, "failed to delete stale containerd leases");
        }
    }

    async fn wait_for_exit(&mut self) {
        match &mut self.child {
            Some(child) => {
                let _ = child.wait().await;
            }
            None => {
                while is_ours(self.pid.as_raw(), &self.config_path) {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            }
        }
    }

    pub(super) async fn terminate(mut self) {
        for signal in [Signal::SIGTERM, Signal::SIGKILL] {
            // The process may have exited already.
            let _ = kill(self.pid, signal);
            if tokio::time::timeout(STOP_TIMEOUT, self.wait_for_exit()).await.is_ok() {
                break;
            }
        }
        let _ = fs::remove_file(&self.pid_path);
    }
}

/// Returns whether `pid` was started with this configuration file, which guards against PID reuse.
fn is_ours(pid: i32, config_path: &Path) -> bool {
    let Ok(command_line) = fs::read(format!("/proc/{pid}/cmdline")) else { return false };
    let wanted = config_path.as_os_str().as_encoded_bytes();
    pid > 0 && command_line.split(|byte| *byte == 0).any(|argument| argument == wanted)
}
