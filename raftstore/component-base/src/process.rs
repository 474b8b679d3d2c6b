//! Supervision of child processes: masters and workers under `xebec up`, a master's controller process and worker,
//! and a worker's containerd.
//!
//! Linux sends the parent-death signal (`PR_SET_PDEATHSIG`) when the *thread* that started a process exits, and
//! tokio retires threads at will. Each [`Child`] is therefore started by a thread of its own, which then waits
//! for it. That thread also opens the log and the PID file, so a hung file system blocks no runtime.

use std::fs::{self, OpenOptions};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use async_trait::async_trait;
use nix::errno::Errno;
pub use nix::sys::signal::Signal;
use nix::sys::signal::kill;
use nix::sys::wait::{Id, WaitPidFlag, waitid};
pub use nix::unistd::Pid;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::backoff::Backoff;
use crate::health::{BLOCKED_MAX, Episode, Task};

/// The time to wait after SIGKILL, which a process in uninterruptible sleep survives.
pub const KILL_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for which a process must run after a single failure to count as healthy again.
const RECOVERED_AFTER: Duration = Duration::from_secs(1);
/// The same after repeated failures, so that a crash loop never looks healthy.
const STABLE_AFTER: Duration = Duration::from_secs(10);
/// The uptime after which earlier failures are forgotten.
const BACKOFF_RESET: Duration = Duration::from_secs(30);
/// The interval at which an adopted process is checked, since only its parent can wait for it.
const ADOPTED_POLL: Duration = Duration::from_millis(250);

/// How to start a process.
#[derive(Debug)]
pub struct Launch {
    /// The command. It runs in a process group of its own, so Ctrl-C reaches only the supervisor, and without
    /// `NOTIFY_SOCKET`, so only the supervisor reports to systemd.
    pub command: Command,
    /// The file to which stdout and stderr are appended, or `None` to leave them as `command` has them.
    pub log: Option<PathBuf>,
    /// A file that holds the PID while the process runs.
    pub pid_file: Option<PathBuf>,
}

/// A running process. Dropping the handle leaves the process running.
pub struct Child {
    pid: Pid,
    send_signal: Box<dyn Fn(Signal) + Send + Sync>,
    exit: watch::Receiver<Option<String>>,
}

impl std::fmt::Debug for Child {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Child").field(&self.pid).finish()
    }
}

impl Child {
    /// Represents a process that the caller has started by other means. `exit` describes its end once it has ended.
    pub fn new(
        pid: Pid,
        send_signal: Box<dyn Fn(Signal) + Send + Sync>,
        exit: watch::Receiver<Option<String>>,
    ) -> Child {
        Child { pid, send_signal, exit }
    }

    /// `is_running` must be cleared before the process is reaped, so that no signal reaches a later owner of its PID.
    fn of_system(pid: Pid, is_running: Arc<Mutex<bool>>, exit: watch::Receiver<Option<String>>) -> Child {
        let send_signal = move |signal| {
            let is_running = is_running.lock();
            if *is_running {
                // It fails only if the process has just exited.
                let _ = kill(pid, signal);
            }
        };
        Child::new(pid, Box::new(send_signal), exit)
    }

    /// Starts a process. If this future is dropped first, the process is killed as soon as it has started.
    ///
    /// # Errors
    /// Keeps the kind of the underlying error, and adds the name of the file that caused it.
    pub async fn spawn(launch: Launch) -> io::Result<Child> {
        let (started, child) = oneshot::channel();
        thread::Builder::new().name("child-process".to_owned()).spawn(move || run_child(launch, started))?;
        child.await.map_err(io::Error::other)?
    }

    /// Takes charge of a process that an earlier supervisor left running. `exists` must tell it from a later
    /// process with the same PID.
    pub fn adopt(pid: Pid, exists: Box<dyn Fn() -> bool + Send>) -> io::Result<Child> {
        let (exited, exit) = watch::channel(None);
        let is_running = Arc::new(Mutex::new(true));
        let child = Child::of_system(pid, is_running.clone(), exit);
        thread::Builder::new().name("child-process".to_owned()).spawn(move || {
            while exists() {
                if exited.is_closed() {
                    return;
                }
                thread::sleep(ADOPTED_POLL);
            }
            *is_running.lock() = false;
            exited.send_replace(Some("an unknown status".to_owned()));
        })?;
        Ok(child)
    }

    /// Returns the process ID.
    pub fn pid(&self) -> Pid {
        self.pid
    }

    /// Returns whether the process has not exited yet.
    pub fn is_running(&self) -> bool {
        self.exit.borrow().is_none()
    }

    /// Waits for the exit and describes it, such as `exit code 1` or `signal 9`. Cancel-safe.
    pub async fn wait(&mut self) -> String {
        let exit = self.exit.wait_for(Option::is_some).await;
        exit.ok().and_then(|exit| exit.clone()).unwrap_or_else(|| "an unknown status".to_owned())
    }

    /// Sends SIGTERM, and SIGKILL after `grace`. Returns within `grace` plus [`KILL_TIMEOUT`].
    pub async fn terminate(&mut self, grace: Duration) {
        if !grace.is_zero() {
            self.signal(Signal::SIGTERM);
            // A suspended process must be resumed before it can exit.
            self.signal(Signal::SIGCONT);
            if timeout(grace, self.wait()).await.is_ok() {
                return;
            }
        }
        self.signal(Signal::SIGKILL);
        if timeout(KILL_TIMEOUT, self.wait()).await.is_err() {
            tracing::warn!(pid = %self.pid, "process has not exited after SIGKILL");
        }
    }

    fn signal(&self, signal: Signal) {
        (self.send_signal)(signal);
    }
}

/// The body of a child's thread, which returns only when the child has exited.
fn run_child(launch: Launch, started: oneshot::Sender<io::Result<Child>>) {
    let pid_file = launch.pid_file.clone();
    let mut process = match start(launch) {
        Ok(process) => process,
        Err(error) => return drop(started.send(Err(error))),
    };
    let pid = Pid::from_raw(process.id().cast_signed());
    let (exited, exit) = watch::channel(None);
    let is_running = Arc::new(Mutex::new(true));
    if started.send(Ok(Child::of_system(pid, is_running.clone(), exit))).is_err() {
        let _ = process.kill();
    }
    while waitid(Id::Pid(pid), WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT) == Err(Errno::EINTR) {}
    *is_running.lock() = false;
    let status = process.wait().map_or_else(|error| error.to_string(), describe);
    if let Some(pid_file) = pid_file {
        let _ = fs::remove_file(pid_file);
    }
    exited.send_replace(Some(status));
}

fn start(launch: Launch) -> io::Result<std::process::Child> {
    let Launch { mut command, log, pid_file } = launch;
    let explain = |verb: &str, path: &Path, error: io::Error| {
        io::Error::new(error.kind(), format!("failed to {verb} {}: {error}", path.display()))
    };
    if let Some(path) = log {
        let opened = OpenOptions::new().create(true).append(true).open(&path);
        let log = opened.map_err(|error| explain("open", &path, error))?;
        command.stdout(log.try_clone()?).stderr(log);
    }
    let spawned = command.env_remove("NOTIFY_SOCKET").process_group(0).spawn();
    let mut process = spawned.map_err(|error| explain("run", command.get_program().as_ref(), error))?;
    if let Some(path) = pid_file
        && let Err(error) = fs::write(&path, format!("{}\n", process.id()))
    {
        // Nobody could find the process to stop it.
        let _ = process.kill();
        let _ = process.wait();
        return Err(explain("write", &path, error));
    }
    Ok(process)
}

fn describe(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(signal)) => format!("signal {signal}"),
        (None, None) => "an unknown status".to_owned(),
    }
}

/// What [`supervise`] keeps running.
#[async_trait]
pub trait Program: Send {
    /// Starts the process.
    async fn start(&mut self) -> io::Result<Child>;

    /// Runs beside the process, and is dropped when that exits. If it returns, the process is terminated.
    async fn monitor(&mut self, _pid: Pid) -> Restart {
        std::future::pending().await
    }

    /// Tells the operator that the process has failed or could not be started.
    fn failed(&mut self, reason: &str, restart_in: Duration);
}

/// Why [`Program::monitor`] ends a process.
#[derive(Debug)]
pub enum Restart {
    /// The process is sound but out of date, and is replaced at once.
    Planned,
    /// The process has failed for this reason, and is replaced with backoff.
    Failed(String),
}

/// Keeps `program` running and reports its health, until `task` is stopped. A process gets `grace` between SIGTERM
/// and SIGKILL, so the task's own grace period must be [`KILL_TIMEOUT`] longer.
pub async fn supervise(program: &mut dyn Program, mut backoff: Backoff, grace: Duration, task: &Task) {
    loop {
        let started = Instant::now();
        let healthy_after = if backoff.failures() > 1 { STABLE_AFTER } else { RECOVERED_AFTER };
        let reason = match task.expect_within(BLOCKED_MAX, "the process to start", program.start()).await {
            Err(error) => error.to_string(),
            Ok(mut child) => {
                let restart = watch_child(program, &mut child, healthy_after, task).await;
                if let Restart::Failed(reason) = &restart {
                    // The process must not look healthy while it is being killed.
                    Episode::extend(&mut task.record().failure, reason.clone());
                }
                child.terminate(grace).await;
                match restart {
                    Restart::Planned if task.is_stopping() => return,
                    Restart::Planned => continue,
                    Restart::Failed(reason) => reason,
                }
            }
        };
        if started.elapsed() >= BACKOFF_RESET {
            backoff.reset();
        }
        let restart_in = backoff.next_delay();
        program.failed(&reason, restart_in);
        Episode::extend(&mut task.record().failure, reason);
        if timeout(restart_in, task.stopping()).await.is_ok() {
            return;
        }
    }
}

async fn watch_child(
    program: &mut dyn Program,
    child: &mut Child,
    healthy_after: Duration,
    task: &Task,
) -> Restart {
    let pid = child.pid();
    let recover = async {
        sleep(healthy_after).await;
        task.succeed();
        task.stopping().await;
    };
    tokio::select! {
        biased;
        () = task.stopping() => Restart::Planned,
        status = child.wait() => Restart::Failed(format!("exited with {status}")),
        restart = program.monitor(pid) => restart,
        () = recover => Restart::Planned,
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;
    use crate::{Health, Impact, Job, Tasks};

    fn shell(script: &str) -> Launch {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        Launch { command, log: None, pid_file: None }
    }

    #[tokio::test]
    async fn child_outlives_the_thread_that_asked_for_it() -> io::Result<()> {
        let caller = thread::spawn(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(async {
                let child = Child::spawn(shell("exec setpriv --pdeathsig KILL sleep 600")).await?;
                while child.is_running() && fs::read(format!("/proc/{}/comm", child.pid()))? != b"sleep\n" {
                    sleep(Duration::from_millis(5)).await;
                }
                io::Result::Ok((child, nix::unistd::gettid()))
            })
        });
        let (mut child, thread) = caller.join().expect("the thread does not panic")?;
        while Path::new(&format!("/proc/self/task/{thread}")).exists() {
            sleep(Duration::from_millis(5)).await;
        }
        child.terminate(Duration::from_secs(60)).await;
        assert_eq!(child.wait().await, "signal 15");
        Ok(())
    }

    struct Crashing(mpsc::UnboundedSender<String>);

    #[async_trait]
    impl Program for Crashing {
        async fn start(&mut self) -> io::Result<Child> {
            Child::spawn(shell("exit 3")).await
        }

        fn failed(&mut self, reason: &str, _: Duration) {
            self.0.send(reason.to_owned()).expect("the test listens");
        }
    }

    #[tokio::test]
    async fn crash_loop_is_restarted_and_reported() {
        let health = Health::default();
        let tasks = Tasks::new(&health);
        let (sender, mut failures) = mpsc::unbounded_channel();
        tasks.spawn(Job::new("job", Impact::Degraded, "fix it").with_grace(KILL_TIMEOUT), move |task| {
            let mut program = Crashing(sender.clone());
            let backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(10));
            async move { supervise(&mut program, backoff, Duration::ZERO, &task).await }
        });
        for _ in 0..3 {
            assert_eq!(failures.recv().await.as_deref(), Some("exited with exit code 3"));
        }
        assert!(health.reports()[0].problem.is_some());
        tasks.stop().await;
    }
}
