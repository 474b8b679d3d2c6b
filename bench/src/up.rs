//! A temporary `xebec up` cluster for one benchmark.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

/// A running cluster.
pub(crate) struct Cluster<'a> {
    binary: &'a Path,
    pub(crate) dir: PathBuf,
    /// The time that `xebec up` took.
    pub(crate) ready: Duration,
}

/// Starts a cluster of the current binary, runs `measure`, and tears the cluster down even on failure.
pub(crate) fn with_cluster<T>(
    masters: u8,
    workers: u8,
    measure: impl FnOnce(&Cluster<'_>) -> Result<T>,
) -> Result<T> {
    let binary = std::env::current_exe()?;
    let parent = tempfile::Builder::new().prefix("xebec-bench-").tempdir()?;
    let dir = parent.path().join("cluster");
    let measured = start(&binary, &dir, masters, workers).and_then(|cluster| measure(&cluster));
    let down = Command::new(&binary).arg("down").arg("--purge").arg("--dir").arg(&dir).output()?;
    ensure!(down.status.success(), "xebec down: {}", String::from_utf8_lossy(&down.stderr));
    measured
}

fn start<'a>(binary: &'a Path, dir: &Path, masters: u8, workers: u8) -> Result<Cluster<'a>> {
    let started = Instant::now();
    let up = Command::new(binary)
        .args(["up", "--detach", "--masters", &masters.to_string()])
        .args(["--workers", &workers.to_string(), "--dir"])
        .arg(dir)
        .output()?;
    ensure!(up.status.success(), "xebec up: {}", String::from_utf8_lossy(&up.stdout));
    Ok(Cluster { binary, dir: dir.to_owned(), ready: started.elapsed() })
}

impl Cluster<'_> {
    /// Returns the output of `xebec status`.
    pub(crate) fn status(&self) -> Result<Value> {
        let status =
            Command::new(self.binary).args(["status", "-o", "json", "--dir"]).arg(&self.dir).output()?;
        serde_json::from_slice(&status.stdout).context("xebec status -o json")
    }

    /// Returns the PID of `worker-<worker>`.
    pub(crate) fn worker_pid(&self, worker: u8) -> Result<u64> {
        let file = self.dir.join(format!("workers/worker-{worker}/pid"));
        Ok(fs::read_to_string(file)?.trim().parse()?)
    }
}

/// Returns `VmRSS` in MiB, which includes anonymous and file-backed pages as in `top`.
pub(crate) fn resident_mib(pid: u64) -> Result<f64> {
    let text = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = text.lines().find_map(|line| line.strip_prefix("VmRSS:")).context("VmRSS")?;
    let kib: f64 = line.trim().trim_end_matches("kB").trim().parse()?;
    Ok(kib / 1024.0)
}
