//! Disks that are slow, fail or hang for one process, and damaged WAL segments.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::process::{EFFECT_WAIT, per_thread, signal};
use crate::wait_until;

/// The system calls by which a process makes data durable.
const SYNC_CALLS: &str = "fsync,fdatasync,sync_file_range,msync,syncfs";

/// An `strace` that delays or fails the system calls by which a process makes data durable.
pub struct DiskFault {
    tracer: tokio::process::Child,
    log: tempfile::NamedTempFile,
}

impl DiskFault {
    /// Applies `action`, in the syntax of `strace --inject`, and waits until it has had an effect.
    pub async fn start(pid: Pid, action: &str) -> Result<DiskFault> {
        let fault = DiskFault::attach(pid, "fsync,fdatasync,fallocate", action)?;
        ensure!(
            wait_until(EFFECT_WAIT, async || fault.hits() > 0).await,
            "strace injected no fault into process {pid}"
        );
        Ok(fault)
    }

    /// Keeps every further sync of a paused process from beginning, until the fault is dropped.
    pub async fn hang(pid: Pid) -> Result<DiskFault> {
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
    pub async fn stop(mut self) {
        if let Some(pid) = self.tracer.id().and_then(|pid| i32::try_from(pid).ok()) {
            // The tracer may have exited together with its process.
            let _ = signal(Pid::from_raw(pid), Signal::SIGTERM);
            let _ = tokio::time::timeout(EFFECT_WAIT, self.tracer.wait()).await;
        }
    }
}

/// Returns a command that runs `program` with `delay` added to each of its syncs, under the process ID of the command.
/// The delay applies from the start, and other system calls run at full speed.
pub(crate) fn on_slow_disk(program: &Path, delay: Duration) -> Command {
    let mut command = Command::new("strace");
    // With -D the child process is `program` itself, and the tracer exits when it does.
    command.args(["-D", "-f", "-qq", "--seccomp-bpf", "-o", "/dev/null", "--signal=none"]);
    // strace stops a new thread at every system call until its first traced one, so also trace the calls with which
    // the threads of glibc and Go start.
    command.arg("--trace=fsync,fdatasync,set_robust_list,sigaltstack");
    command.arg(format!("--inject=fsync,fdatasync:delay_exit={}", delay.as_micros())).arg(program);
    command
}

/// Flips one bit in the written part of the newest WAL segment in `dir` that has any, and describes it.
pub fn flip_bit(dir: &Path, random: &mut StdRng) -> Result<String> {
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
