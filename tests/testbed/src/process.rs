//! Starts, finds, pauses and ends processes.

use std::fs::{self, File};
use std::future::ready;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use network::Namespace;
pub use nix::sys::signal::Signal;
use nix::sys::signal::kill;
pub use nix::unistd::Pid;

use crate::wait_until;

/// Maximum wait for a signal or a tracer to take effect.
pub(crate) const EFFECT_WAIT: Duration = Duration::from_secs(30);

/// A child process that is killed on drop.
pub struct ChildGuard(pub Child);

impl ChildGuard {
    /// Starts a server whose output is appended to `log`, in `namespace` if there is one.
    pub fn spawn(command: &mut Command, log: &Path, namespace: Option<&Namespace>) -> Result<ChildGuard> {
        let log = File::options().create(true).append(true).open(log)?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        spawn_in(namespace, command).map(ChildGuard)
    }

    /// Returns the ID of the process.
    pub fn pid(&self) -> Pid {
        Pid::from_raw(self.0.id().cast_signed())
    }

    /// Sends a signal and waits until the process has exited.
    pub async fn stop(self, with: Signal) -> Result<()> {
        end(self.pid(), with).await
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts a command, in `namespace` if there is one.
pub(crate) fn spawn_in(namespace: Option<&Namespace>, command: &mut Command) -> Result<Child> {
    let child = match namespace {
        Some(namespace) => namespace.run(|| command.spawn())?,
        None => command.spawn(),
    };
    child.with_context(|| format!("failed to start {}", command.get_program().display()))
}

/// Returns the last lines of a log, or nothing if it cannot be read.
pub(crate) fn log_tail(log: &Path, lines: usize) -> String {
    let text = fs::read_to_string(log).unwrap_or_default();
    let all: Vec<&str> = text.lines().collect();
    all[all.len().saturating_sub(lines)..].join("\n")
}

/// Compiles C code into `library`, which replaces functions of libc in a process that has it in `LD_PRELOAD`.
pub fn compile_library(library: &Path, code: &str, flags: &[String]) -> Result<()> {
    let source = library.with_extension("c");
    fs::write(&source, code)?;
    // This runs on users' hosts, and GCC before 14 knows C23 only as `c2x`.
    let options = ["-std=c2x", "-shared", "-fPIC", "-o"];
    let status = Command::new("cc").args(flags).args(options).arg(library).arg(&source).status();
    let status = status.context("failed to start cc: install the gcc package")?;
    ensure!(status.success(), "failed to compile {}", source.display());
    Ok(())
}

/// Sends a signal without waiting for its effect.
pub fn signal(pid: Pid, signal: Signal) -> Result<()> {
    kill(pid, signal).with_context(|| format!("failed to send {signal} to {pid}"))
}

/// Returns one file of `/proc/<pid>/task/*` for each thread.
pub(crate) fn per_thread(pid: Pid, file: &str) -> Vec<String> {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    tasks.filter_map(|task| fs::read_to_string(task.path().join(file)).ok()).collect()
}

/// Returns whether every thread is in one of `states`, or the process is gone.
pub fn is_in_state(pid: Pid, states: &[char]) -> bool {
    // The state field follows the command name, which ends at the last parenthesis.
    let matches =
        |stat: &String| stat.rsplit(')').next().is_some_and(|rest| rest.trim_start().starts_with(states));
    per_thread(pid, "stat").iter().all(matches)
}

/// Returns the direct children of a process.
pub fn children(pid: Pid) -> Vec<Pid> {
    let parent_is_pid = |child: &Pid| {
        let stat = fs::read_to_string(format!("/proc/{child}/stat")).unwrap_or_default();
        stat.rsplit(')').next().and_then(|rest| rest.split_whitespace().nth(1)?.parse().ok())
            == Some(pid.as_raw())
    };
    all().filter(parent_is_pid).collect()
}

/// Returns every process of the host.
pub fn all() -> impl Iterator<Item = Pid> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).map(Pid::from_raw)
}

/// Sends SIGSTOP and waits until every thread has stopped. On a loaded host some keep running briefly.
pub async fn pause(pid: Pid) -> Result<()> {
    signal(pid, Signal::SIGSTOP)?;
    // A thread that strace traces for a disk fault stops in the state `t`.
    ensure!(
        wait_until(EFFECT_WAIT, move || ready(is_in_state(pid, &['T', 't']))).await,
        "process {pid} did not pause"
    );
    Ok(())
}

/// Sends a signal and waits until the process has exited.
pub async fn end(pid: Pid, with: Signal) -> Result<()> {
    signal(pid, with)?;
    await_exit(pid).await.with_context(|| format!("{with} had no effect"))
}

/// Waits until a process has exited.
pub async fn await_exit(pid: Pid) -> Result<()> {
    ensure!(
        wait_until(EFFECT_WAIT, move || ready(is_in_state(pid, &['Z', 'X']))).await,
        "process {pid} did not exit"
    );
    Ok(())
}
