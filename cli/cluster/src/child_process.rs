//! Process supervision: runs child processes of this binary and restarts them with exponential backoff.

use std::fs::{self, OpenOptions};
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::{Child, Command};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::process::current_executable;

const BACKOFF_MIN: Duration = Duration::from_millis(200);
const BACKOFF_MAX: Duration = Duration::from_secs(10);
/// The uptime after which a process's restart backoff is reset.
const BACKOFF_RESET: Duration = Duration::from_secs(30);

/// The specification of a supervised process.
#[derive(Clone, Debug)]
pub struct Process {
    /// The display name, such as `master-1`.
    pub name: String,
    /// The arguments to pass to this binary.
    pub args: Vec<String>,
    /// The file to which stdout and stderr are appended, or `None` to inherit them.
    pub log: Option<PathBuf>,
    /// The PID file, which exists while the process runs.
    pub pid_file: PathBuf,
    /// The grace period between SIGTERM and SIGKILL.
    pub grace: Duration,
}

/// An event reported by the supervisor.
#[derive(Clone, Debug)]
pub enum ProcessEvent {
    /// The process exited and will be restarted after a delay.
    Exited {
        /// The process's display name.
        name: String,
        /// The exit code or signal.
        status_text: String,
        /// The delay.
        restart_in: Duration,
        /// Its log file.
        log: Option<PathBuf>,
    },
    /// The process failed to start.
    StartFailed {
        /// The process's display name.
        name: String,
        /// The cause.
        error: String,
    },
}

/// A set of supervised processes.
pub struct Supervisor {
    tasks: JoinSet<()>,
    stop: CancellationToken,
    events: mpsc::Sender<ProcessEvent>,
}

impl Supervisor {
    /// Creates an empty supervisor and its event channel. The channel holds 64 events; further ones are
    /// dropped, since the process logs have the same information.
    pub fn new() -> (Supervisor, mpsc::Receiver<ProcessEvent>) {
        let (events, receiver) = mpsc::channel(64);
        (Supervisor { tasks: JoinSet::new(), stop: CancellationToken::new(), events }, receiver)
    }

    /// Starts a process and restarts it whenever it exits.
    pub fn supervise(&mut self, process: Process) {
        let (stop, events) = (self.stop.clone(), self.events.clone());
        self.tasks.spawn(supervise(process, stop, events));
    }

    /// Terminates all processes and waits for them to exit.
    pub async fn stop(mut self) {
        self.stop.cancel();
        while self.tasks.join_next().await.is_some() {}
    }
}

async fn supervise(process: Process, stop: CancellationToken, events: mpsc::Sender<ProcessEvent>) {
    let mut delay = BACKOFF_MIN;
    loop {
        let started = Instant::now();
        match spawn(&process) {
            Ok(mut child) => {
                let status = tokio::select! {
                    status = child.wait() => status,
                    () = stop.cancelled() => {
                        terminate(&mut child, process.grace).await;
                        let _ = fs::remove_file(&process.pid_file);
                        return;
                    }
                };
                let _ = fs::remove_file(&process.pid_file);
                if started.elapsed() >= BACKOFF_RESET {
                    delay = BACKOFF_MIN;
                }
                let status_text = status.map_or_else(|error| error.to_string(), describe);
                let log = process.log.clone();
                let _ = events.try_send(ProcessEvent::Exited {
                    name: process.name.clone(),
                    status_text,
                    restart_in: delay,
                    log,
                });
            }
            Err(error) => {
                let error = format!("{error:#}");
                let _ = events.try_send(ProcessEvent::StartFailed { name: process.name.clone(), error });
            }
        }
        if stop.run_until_cancelled(tokio::time::sleep(delay)).await.is_none() {
            return;
        }
        delay = (delay * 2).min(BACKOFF_MAX);
    }
}

fn spawn(process: &Process) -> Result<Child> {
    let mut command = Command::new(current_executable());
    if let Some(path) = &process.log {
        let log = OpenOptions::new().create(true).append(true).open(path);
        let log = log.with_context(|| format!("failed to open log file {}", path.display()))?;
        command.stdout(log.try_clone()?).stderr(log);
    }
    let child = command
        .env_remove(crate::systemd::NOTIFY_SOCKET)
        .args(&process.args)
        .stdin(Stdio::null())
        .process_group(0) // Keep Ctrl-C from reaching the child directly; the supervisor stops it.
        .spawn()?;
    if let Some(pid) = child.id() {
        fs::write(&process.pid_file, format!("{pid}\n"))?;
    }
    Ok(child)
}

async fn terminate(child: &mut Child, grace: Duration) {
    if let Some(pid) = child.id().and_then(|pid| i32::try_from(pid).ok()) {
        let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
        // A suspended process must be resumed before it can exit.
        let _ = kill(Pid::from_raw(pid), Signal::SIGCONT);
    }
    if tokio::time::timeout(grace, child.wait()).await.is_err() {
        let _ = child.kill().await;
    }
}

/// Formats an exit status as `exit code 1` or `signal 9`.
fn describe(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(signal)) => format!("signal {signal}"),
        (None, None) => "an unknown status".to_owned(),
    }
}
