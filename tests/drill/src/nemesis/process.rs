//! Faults applied to one process: signals, failing system calls, a skewed clock and a damaged WAL.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rand::Rng;
use rand::rngs::StdRng;

use crate::recorder::wait_until;

/// The system calls by which a process makes data durable.
const SYNC_CALLS: &str = "fsync,fdatasync,sync_file_range,msync,syncfs";
/// Maximum wait for a signal or a tracer to take effect.
const EFFECT_WAIT: Duration = Duration::from_secs(30);

pub(crate) fn signal(pid: Pid, signal: Signal) -> Result<()> {
    kill(pid, signal).with_context(|| format!("failed to send {signal} to {pid}"))
}

/// Returns one file of `/proc/<pid>/task/*` for each thread.
fn per_thread(pid: Pid, file: &str) -> Vec<String> {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    tasks.filter_map(|task| fs::read_to_string(task.path().join(file)).ok()).collect()
}

/// Returns whether every thread is in one of `states`, or the process is gone.
pub(crate) fn is_in_state(pid: Pid, states: &[char]) -> bool {
    // The state field follows the command name, which ends at the last parenthesis.
    let matches =
        |stat: &String| stat.rsplit(')').next().is_some_and(|rest| rest.trim_start().starts_with(states));
    per_thread(pid, "stat").iter().all(matches)
}

pub(crate) fn children(pid: Pid) -> Vec<Pid> {
    let parent_is_pid = |child: &Pid| {
        let stat = fs::read_to_string(format!("/proc/{child}/stat")).unwrap_or_default();
        stat.rsplit(')').next().and_then(|rest| rest.split_whitespace().nth(1)?.parse().ok())
            == Some(pid.as_raw())
    };
    all().filter(parent_is_pid).collect()
}

/// Returns every process of the host.
pub(crate) fn all() -> impl Iterator<Item = Pid> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).map(Pid::from_raw)
}

/// Sends SIGSTOP and waits until every thread has stopped. On a loaded host some keep running briefly.
pub(crate) async fn pause(pid: Pid) -> Result<()> {
    signal(pid, Signal::SIGSTOP)?;
    // A thread that strace traces for a disk fault stops in the state `t`.
    ensure!(
        wait_until(EFFECT_WAIT, async || is_in_state(pid, &['T', 't'])).await,
        "process {pid} did not pause"
    );
    Ok(())
}

/// Sends a signal and waits until the process has exited.
pub(crate) async fn end(pid: Pid, with: Signal) -> Result<()> {
    signal(pid, with)?;
    await_exit(pid).await.with_context(|| format!("{with} had no effect"))
}

pub(crate) async fn await_exit(pid: Pid) -> Result<()> {
    ensure!(
        wait_until(EFFECT_WAIT, async || is_in_state(pid, &['Z', 'X'])).await,
        "process {pid} did not exit"
    );
    Ok(())
}

/// An `strace` that delays or fails the system calls by which a process makes data durable.
pub(crate) struct DiskFault {
    tracer: tokio::process::Child,
    log: tempfile::NamedTempFile,
}

impl DiskFault {
    /// Applies `action`, in the syntax of `strace --inject`, and waits until it has had an effect.
    pub(crate) async fn start(pid: Pid, action: &str) -> Result<DiskFault> {
        let fault = DiskFault::attach(pid, "fsync,fdatasync,fallocate", action)?;
        ensure!(
            wait_until(EFFECT_WAIT, async || fault.hits() > 0).await,
            "strace injected no fault into process {pid}"
        );
        Ok(fault)
    }

    /// Keeps every further sync of a paused process from beginning, until the fault is dropped.
    pub(crate) async fn hang(pid: Pid) -> Result<DiskFault> {
        const HOUR_MICROS: u64 = 3_600_000_000;
        let fault = DiskFault::attach(pid, SYNC_CALLS, &format!("delay_enter={HOUR_MICROS}"))?;
        let is_traced =
            async || per_thread(pid, "status").iter().all(|status| !status.contains("TracerPid:\t0\n"));
        ensure!(wait_until(EFFECT_WAIT, is_traced).await, "strace did not attach to process {pid}");
        Ok(fault)
    }

    fn attach(pid: Pid, calls: &str, action: &str) -> Result<DiskFault> {
        let log = tempfile::NamedTempFile::new()?;
        let tracer = tokio::process::Command::new("strace")
            .args(["-f", "-qq", "-p", &pid.to_string(), "-e", &format!("trace={calls}")])
            .args(["-e", &format!("inject={calls}:{action}"), "-o"])
            .arg(log.path())
            .stdin(Stdio::null())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .context("failed to start strace: install the strace package")?;
        Ok(DiskFault { tracer, log })
    }

    fn hits(&self) -> usize {
        let log = fs::read_to_string(self.log.path()).unwrap_or_default();
        log.matches("(INJECTED)").count() + log.matches("(DELAYED)").count()
    }

    /// Detaches from the process.
    pub(crate) async fn stop(mut self) {
        if let Some(pid) = self.tracer.id().and_then(|pid| i32::try_from(pid).ok()) {
            // The tracer may have exited together with its process.
            let _ = signal(Pid::from_raw(pid), Signal::SIGTERM);
            let _ = tokio::time::timeout(EFFECT_WAIT, self.tracer.wait()).await;
        }
    }
}

/// Returns a command that runs `program` with `delay` added to each of its syncs, under the process ID of the command.
/// The delay applies from the start, and other system calls run at full speed.
pub fn on_slow_disk(program: &Path, delay: Duration) -> Command {
    let mut command = Command::new("strace");
    // With -D the child process is `program` itself, and the tracer exits when it does.
    command.args(["-D", "-f", "-qq", "--seccomp-bpf", "-o", "/dev/null", "--signal=none"]);
    // strace stops a new thread at every system call until its first traced one, so also trace the calls with which
    // the threads of glibc and Go start.
    command.arg("--trace=fsync,fdatasync,set_robust_list,sigaltstack");
    command.arg(format!("--inject=fsync,fdatasync:delay_exit={}", delay.as_micros())).arg(program);
    command
}

/// A preloaded library that adds an adjustable offset to each process's wall clock.
pub(crate) struct Clocks {
    dir: PathBuf,
}

impl Clocks {
    /// Compiles the library in `dir`.
    pub(crate) fn build(dir: &Path) -> Result<Clocks> {
        let dir = dir.join("clocks");
        fs::create_dir_all(&dir)?;
        fs::write(dir.join("clock.c"), include_str!("clock.c"))?;
        let compiled = Command::new("cc")
            .current_dir(&dir)
            .args(["-shared", "-fPIC", "-o", "clock.so", "clock.c"])
            .status();
        ensure!(
            compiled.context("failed to start cc: install the gcc package")?.success(),
            "failed to compile clock.c"
        );
        Ok(Clocks { dir })
    }

    /// Loads the library into `command` and its descendants.
    pub(crate) fn preload(&self, command: &mut Command) {
        command.env("LD_PRELOAD", self.dir.join("clock.so")).env("XEBEC_DRILL_CLOCKS", &self.dir);
    }

    /// Shifts the clock of a process and its children.
    pub(crate) fn shift(&self, pid: Pid, seconds: i64) -> Result<()> {
        for pid in [vec![pid], children(pid)].concat() {
            let offset = File::options()
                .write(true)
                .create(true)
                .truncate(false)
                .open(self.dir.join(pid.to_string()))?;
            offset.write_all_at(&seconds.to_ne_bytes(), 0)?;
        }
        Ok(())
    }
}

/// Flips one bit in the written part of the newest WAL segment in `dir` that has any, and describes it.
pub(crate) fn flip_bit(dir: &Path, random: &mut StdRng) -> Result<String> {
    let files = fs::read_dir(dir).with_context(|| format!("failed to read {}", dir.display()))?.flatten();
    let mut files: Vec<PathBuf> = files.map(|file| file.path()).collect();
    files.retain(|file| file.extension().is_some_and(|extension| extension == "seg" || extension == "wal"));
    files.sort();
    for path in files.iter().rev() {
        let file = File::options().read(true).write(true).open(path)?;
        // Segments are preallocated with zeros.
        let mut start = vec![0; 1 << 20];
        let read = file.read_at(&mut start, 0)?;
        if let Some(last) = start[..read].iter().rposition(|byte| *byte != 0) {
            let offset = random.random_range(0..=last);
            file.write_all_at(&[start[offset] ^ (1 << random.random_range(0..8_u8))], offset as u64)?;
            return Ok(format!(
                "flipped a bit at offset {offset} of {}",
                path.file_name().unwrap_or_default().display()
            ));
        }
    }
    anyhow::bail!("no WAL segment in {}", dir.display())
}
