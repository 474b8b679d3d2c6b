//! Simulated hosts (network namespaces on a bridge) and process control.

use std::path::Path;
use std::process::{Child, Command};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use network::Namespace;
use network::namespace::DEFAULT_FOLDER;

use crate::scenario::eventually;
use crate::{holdings, machine};

/// Maximum wait for a process to stop or exit.
const PAUSE_WAIT: Duration = Duration::from_secs(5);

/// Whether these tests created `/run/netns`, in which case it is removed with the last host.
static MADE_FOLDER: AtomicBool = AtomicBool::new(false);

/// A network namespace with one address on a bridge, deleted on drop.
pub struct Host {
    netns: String,
    namespace: Namespace,
    link: String,
    address: String,
}

impl Host {
    /// Creates a host on `bridge` with the address `{network}.{number}/24`, where `network` is a prefix such
    /// as `10.89.0`.
    pub fn on(bridge: &str, network: &str, number: u8) -> Result<Host> {
        let netns = format!("{bridge}-host-{number}");
        if !Path::new(DEFAULT_FOLDER).exists() {
            MADE_FOLDER.store(true, Ordering::Relaxed);
        }
        let host = Host {
            namespace: Namespace::create(Path::new(DEFAULT_FOLDER), &netns)?,
            netns,
            // Interface names are limited to 15 characters.
            link: format!("{bridge}h{number}"),
            address: format!("{network}.{number}"),
        };
        let Host { netns, link, address, .. } = &host;
        ip(&["link", "add", link, "type", "veth", "peer", "name", "eth0", "netns", netns])?;
        ip(&["link", "set", link, "master", bridge, "up"])?;
        ip(&["-n", netns, "address", "add", &format!("{address}/24"), "dev", "eth0"])?;
        ip(&["-n", netns, "link", "set", "eth0", "up"])?;
        ip(&["-n", netns, "link", "set", "lo", "up"])?;
        Ok(host)
    }

    /// Returns the network namespace name, for `--netns`.
    pub fn netns(&self) -> &str {
        &self.netns
    }

    /// Returns the host's IP address.
    pub fn address(&self) -> &str {
        &self.address
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // The final host state comparison reports whatever is left behind.
        let _ = ip(&["link", "del", &self.link]);
        let _ = self.namespace.delete();
        if MADE_FOLDER.load(Ordering::Relaxed) {
            // Fails harmlessly while other namespaces exist.
            let _ = std::fs::remove_dir(DEFAULT_FOLDER);
        }
    }
}

/// A child process that is killed on drop.
pub struct Running(pub Child);

impl Drop for Running {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs `ip` and expects it to succeed.
pub fn ip(args: &[&str]) -> Result<()> {
    let output = Command::new("ip").args(args).output().context("failed to start ip")?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "ip {}: {said}", args.join(" "));
    Ok(())
}

/// Sends SIGSTOP and waits until every thread has stopped. Threads stop one at a time, so on a loaded host
/// some keep running briefly.
pub fn pause(pid: u32) -> Result<()> {
    let status = Command::new("kill").args(["-STOP", &pid.to_string()]).status()?;
    ensure!(status.success(), "kill -STOP {pid}");
    eventually(&format!("process {pid} is paused"), PAUSE_WAIT, || {
        for task in std::fs::read_dir(format!("/proc/{pid}/task"))? {
            let stat = std::fs::read_to_string(task?.path().join("stat"))?;
            // The state field follows the command name, which ends at the last parenthesis.
            let state = stat.rsplit(')').next().unwrap_or_default().trim_start();
            ensure!(state.starts_with('T'), "a thread is still running: {stat}");
        }
        Ok(())
    })
}

/// Simulates a power loss on a killed worker: kills its remaining processes, unmounts its mounts and deletes
/// `run_dir`. Data on disk is kept.
pub fn cut_power(folder: &Path, run_folder: &Path, cgroup: &str) -> Result<()> {
    let folders = [folder, run_folder];
    let names = folders.map(|folder| folder.display().to_string());
    eventually("all processes and mounts are gone", PAUSE_WAIT, || {
        let running = machine::processes(&[], &names, cgroup);
        let mounts = holdings::mounts(&folders);
        if running.is_empty() && mounts.is_empty() {
            return Ok(());
        }
        // Failures show up in the next poll.
        let _ = Command::new("kill").arg("-KILL").args(running.keys()).output();
        let _ = Command::new("umount").arg("--lazy").args(mounts.iter().rev()).output();
        bail!("processes: {running:?}, mounts: {mounts:?}")
    })?;
    std::fs::remove_dir_all(run_folder).with_context(|| run_folder.display().to_string())
}
