//! Blocking operations on the processes and the network of this host.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use testbed::block_on;
use testbed::process::{self, Pid};

use crate::host_state;
use crate::scenario::eventually;

/// Maximum wait for a process to exit.
const EXIT_WAIT: Duration = Duration::from_secs(5);

/// Runs `ip` and expects it to succeed.
pub fn ip(args: &[&str]) -> Result<()> {
    let output = Command::new("ip").args(args).output().context("failed to start ip")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "ip {}: {stderr}", args.join(" "));
    Ok(())
}

/// Sends a signal, such as `KILL` or `CONT`.
pub fn signal(pid: u32, name: &str) -> Result<()> {
    process::signal(Pid::from_raw(pid.try_into()?), format!("SIG{name}").parse()?)
}

/// Sends SIGSTOP and waits until every thread has stopped.
pub fn pause(pid: u32) -> Result<()> {
    block_on(process::pause(Pid::from_raw(pid.try_into()?)))
}

/// Simulates a power loss on a killed worker: kills its remaining processes, unmounts its mounts and deletes
/// `run_dir`. All files in `dir` are kept; a [`DiskImage`](testbed::disk_image::DiskImage) loses the unsynced ones.
pub fn simulate_power_loss(dir: &Path, run_dir: &Path) -> Result<()> {
    let dirs = [dir, run_dir];
    let names = dirs.map(|dir| dir.display().to_string());
    eventually("all processes and mounts are gone", EXIT_WAIT, || {
        let pods = std::fs::read_dir(dir.join("pods"))?.flatten();
        let cgroups: Vec<String> = pods.map(|pod| format!("/pod{}", pod.file_name().display())).collect();
        let running = host_state::processes(&[], &names, &cgroups);
        let mut mounts = host_state::mounts_below(&dirs);
        mounts.remove(&names[0]);
        if running.is_empty() && mounts.is_empty() {
            return Ok(());
        }
        // Failures show up in the next poll.
        let _ = Command::new("kill").arg("-KILL").args(running.keys()).output();
        let _ = Command::new("umount").arg("--lazy").args(mounts.iter().rev()).output();
        bail!("processes: {running:?}, mounts: {mounts:?}")
    })?;
    std::fs::remove_dir_all(run_dir).with_context(|| run_dir.display().to_string())
}
