//! A containerd of our own: configured, started, supervised, and given the pause image.
//!
//! It runs in a process group of its own. When the kubelet stops it stops containerd too (pods go on:
//! their shims need neither); when the kubelet is killed containerd stays, and the next kubelet on the
//! same folders adopts it.

pub(crate) mod import;
mod leftovers;
pub(crate) mod pause;
mod settings;
pub(crate) mod teardown;

use std::fs::{self, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::{Child, Command};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::config::{Containerd, KubeletConfig, ManagedContainerd};
use crate::cri::Cri;
use crate::{KubeletError, io_error};

pub(crate) use teardown::teardown;

/// How long a start may take, from the process to an answer of its CRI plugin.
const START_WAIT: Duration = Duration::from_secs(30);
const STOP_WAIT: Duration = Duration::from_secs(10);
const RESTART_MIN: Duration = Duration::from_millis(500);
const RESTART_MAX: Duration = Duration::from_secs(30);
/// How long after its start a containerd has taken over or given up what the one before it ran.
const CLEAN_AFTER: Duration = Duration::from_secs(10);
/// How often it is looked for leftovers soon after a start: some come late, with what is given up.
const CLEANINGS: u32 = 6;
/// How long it is between two looks from then on: what a pod that has ended keeps is given up with the pod.
const CLEAN_LATER: Duration = Duration::from_secs(120);
/// A log that has grown beyond this starts anew with the next start of containerd.
const LOG_BYTES_MAX: u64 = 8 * 1024 * 1024;
/// What Debian has runc, shims and mount programs in, for a kubelet started with less.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// A usable containerd, and the task that keeps it so.
pub(crate) struct Running {
    pub(crate) cri: Cri,
    /// Empty for a containerd that is not ours.
    pub(crate) supervisor: JoinSet<()>,
}

/// Makes sure of a containerd with CRI v1 and, if it is ours, the pause image.
pub(crate) async fn start(config: &KubeletConfig, stop: &CancellationToken) -> Result<Running, KubeletError> {
    match &config.containerd {
        Containerd::Endpoint(socket) => {
            let cri = Cri::connect(socket).await.map_err(|error| {
                KubeletError::Containerd(format!(
                    "{}: start the containerd of this socket (1.6 is the oldest that works), or leave the \
                         socket out, and the worker starts one of its own",
                    error.message
                ))
            })?;
            check_version(&cri).await?;
            Ok(Running { cri, supervisor: JoinSet::new() })
        }
        Containerd::Managed(managed) => {
            let mut process = Process::adopt_or_start(config, managed)?;
            let cri = process.answers().await?;
            import::pause_image(&cri).await.map_err(|error| {
                KubeletError::Containerd(format!("the pause image cannot be imported: {error}"))
            })?;
            let mut supervisor = JoinSet::new();
            supervisor.spawn(process.supervise(cri.clone(), stop.clone()));
            Ok(Running { cri, supervisor })
        }
    }
}

async fn check_version(cri: &Cri) -> Result<(), KubeletError> {
    match cri.version().await {
        Ok(version) if version.runtime_api_version == "v1" => {
            tracing::info!(
                runtime = version.runtime_name,
                version = version.runtime_version,
                "containerd answers"
            );
            Ok(())
        }
        Ok(version) => Err(KubeletError::Containerd(format!(
            "{} {} speaks CRI {}, not v1; containerd 1.6 is the oldest that works",
            version.runtime_name, version.runtime_version, version.runtime_api_version
        ))),
        Err(error) if error.code == tonic::Code::Unimplemented => Err(KubeletError::Containerd(format!(
            "it does not serve CRI v1 ({}); containerd 1.6 is the oldest that works, and its cri plugin must not be disabled",
            error.message
        ))),
        Err(error) => Err(KubeletError::Containerd(error.to_string())),
    }
}

/// A containerd process: our child, or one that an earlier kubelet started.
struct Process {
    managed: ManagedContainerd,
    config_path: PathBuf,
    log_path: PathBuf,
    pid_path: PathBuf,
    child: Option<Child>,
    pid: Pid,
}

impl Process {
    fn adopt_or_start(config: &KubeletConfig, managed: &ManagedContainerd) -> Result<Process, KubeletError> {
        let config_path = settings::write(config, managed).map_err(io_error(format!(
            "write containerd's configuration under {:?}",
            config.containerd_root()
        )))?;
        let log_path = config.containerd_root().join("containerd.log");
        let pid_path = managed.state_dir.join("containerd.pid");
        teardown::note_missing_folders();
        let mut process = Process {
            managed: managed.clone(),
            config_path,
            log_path,
            pid_path,
            child: None,
            pid: Pid::from_raw(0),
        };
        match process.left_behind() {
            Some(pid) => {
                tracing::info!(%pid, "containerd runs already and is adopted");
                process.pid = pid;
            }
            None => process.spawn()?,
        }
        Ok(process)
    }

    /// The containerd of an earlier kubelet, if it is still this configuration's.
    fn left_behind(&self) -> Option<Pid> {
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
            .stdin(Stdio::null())
            .stdout(log)
            .stderr(errors)
            .process_group(0)
            .spawn()
            .map_err(|error| match error.kind() {
                io::ErrorKind::NotFound => KubeletError::Containerd(format!(
                    "there is no program {:?}: install the containerd package (1.6 is the oldest that works), or give the socket of one that runs",
                    self.managed.binary
                )),
                _ => KubeletError::Containerd(format!("{:?} does not start: {error}", self.managed.binary)),
            })?;
        let pid = child.id().and_then(|pid| i32::try_from(pid).ok()).unwrap_or_default();
        fs::write(&self.pid_path, pid.to_string()).map_err(io_error(format!("write {:?}", self.pid_path)))?;
        self.pid = Pid::from_raw(pid);
        self.child = Some(child);
        Ok(())
    }

    /// Waits until CRI answers.
    async fn answers(&mut self) -> Result<Cri, KubeletError> {
        let deadline = Instant::now() + START_WAIT;
        let socket = self.managed.socket();
        loop {
            if self.ended() {
                return Err(KubeletError::Containerd(format!(
                    "it ended right after its start: {}",
                    self.last_words()
                )));
            }
            if let Ok(cri) = Cri::connect(&socket).await {
                match check_version(&cri).await {
                    Ok(()) => return Ok(cri),
                    // While its plugins are loaded it serves nothing yet.
                    Err(error) if Instant::now() > deadline => return Err(error),
                    Err(_) => {}
                }
            }
            if Instant::now() > deadline {
                let waited = START_WAIT.as_secs();
                return Err(KubeletError::Containerd(format!(
                    "its socket {socket:?} does not answer after {waited} s: {}",
                    self.last_words()
                )));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    fn ended(&mut self) -> bool {
        match &mut self.child {
            Some(child) => !matches!(child.try_wait(), Ok(None)),
            None => !is_ours(self.pid.as_raw(), &self.config_path),
        }
    }

    fn last_words(&self) -> String {
        let log = fs::read_to_string(&self.log_path).unwrap_or_default();
        let lines: Vec<&str> = log.lines().rev().take(3).collect();
        lines.into_iter().rev().collect::<Vec<_>>().join(" | ")
    }

    /// Starts containerd again whenever it ends, with back-off, until `stop`; then ends it.
    async fn supervise(mut self, cri: Cri, stop: CancellationToken) {
        let mut delay = RESTART_MIN;
        let mut started = Instant::now();
        // The containerd of an earlier kubelet may have been ended at its work, too.
        let (mut clean_at, mut cleanings) = (started + CLEAN_AFTER, CLEANINGS);
        loop {
            tokio::select! {
                () = stop.cancelled() => break,
                () = self.end() => {}
                // What one that was killed left; by now the new one has taken over what still lives.
                () = tokio::time::sleep_until(clean_at) => {
                    self.clean(&cri).await;
                    cleanings = cleanings.saturating_sub(1);
                    clean_at = Instant::now() + if cleanings > 0 { CLEAN_AFTER } else { CLEAN_LATER };
                    continue;
                }
            }
            if started.elapsed() > RESTART_MAX {
                delay = RESTART_MIN;
            }
            tracing::warn!(?delay, last_words = self.last_words(), "containerd ended and is started again");
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(delay) => {}
            }
            delay = (delay * 2).min(RESTART_MAX);
            if let Err(error) = self.spawn() {
                tracing::error!(%error, "containerd cannot be started");
            }
            started = Instant::now();
            (clean_at, cleanings) = (started + CLEAN_AFTER, CLEANINGS);
        }
        self.terminate().await;
    }

    async fn clean(&self, cri: &Cri) {
        let (socket, state) = (self.managed.socket(), self.managed.state_dir.join("state"));
        // Before the shims: one whose folder goes here is ended with the others.
        leftovers::remove_dead_bundles(&state, &self.pid_path);
        if let Err(error) = leftovers::end_unknown_shims(cri, self.pid, &socket, &state).await {
            tracing::warn!(%error, "shims of an earlier containerd may stay");
        }
        leftovers::remove_dead_sockets().await;
        if let Err(error) = leftovers::remove_unknown_containers(cri, &self.pid_path).await {
            tracing::warn!(%error, "containers of an earlier containerd stay");
        }
        if let Err(error) = leftovers::remove_unknown_networks(cri, &state, &self.pid_path).await {
            tracing::warn!(%error, "network namespaces of an earlier containerd stay");
        }
        if let Err(error) = leftovers::end_old_leases(cri, &self.pid_path).await {
            tracing::warn!(%error, "leases of an earlier containerd stay");
        }
    }

    async fn end(&mut self) {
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

    async fn terminate(mut self) {
        for signal in [Signal::SIGTERM, Signal::SIGKILL] {
            // It may have ended meanwhile.
            let _ = kill(self.pid, signal);
            if tokio::time::timeout(STOP_WAIT, self.end()).await.is_ok() {
                break;
            }
        }
        let _ = fs::remove_file(&self.pid_path);
    }
}

/// Whether `pid` is a process started with this configuration file: numbers are used again.
fn is_ours(pid: i32, config_path: &Path) -> bool {
    let Ok(command_line) = fs::read(format!("/proc/{pid}/cmdline")) else { return false };
    let wanted = config_path.as_os_str().as_encoded_bytes();
    pid > 0 && command_line.split(|byte| *byte == 0).any(|argument| argument == wanted)
}
