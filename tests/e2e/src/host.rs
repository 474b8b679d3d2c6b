//! Simulated hosts (network namespaces on a bridge) and process control.

use std::collections::BTreeSet;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use network::Namespace;
use network::namespace::DEFAULT_DIR;
use parking_lot::Mutex;

use crate::host_state;
use crate::scenario::eventually;

/// Maximum wait for a process to stop or exit.
const PAUSE_WAIT: Duration = Duration::from_secs(5);

/// Whether these tests created `/run/netns`, in which case it is removed with the last host.
static CREATED_NETNS_DIR: AtomicBool = AtomicBool::new(false);

/// A bridge that connects simulated hosts. The test host has address `.254` on it.
pub struct Bridge(&'static str);

impl Bridge {
    /// Creates `bridge` for the /24 with the prefix `network`, such as `10.98.0`.
    pub fn new(bridge: &'static str, network: &str) -> Result<Bridge> {
        ip(&["link", "add", bridge, "type", "bridge"])?;
        let guard = Bridge(bridge);
        ip(&["address", "add", &format!("{network}.254/24"), "dev", bridge])?;
        ip(&["link", "set", bridge, "up"])?;
        Ok(guard)
    }
}

impl Drop for Bridge {
    fn drop(&mut self) {
        // The final host state comparison reports whatever is left behind.
        let _ = ip(&["link", "del", self.0]);
    }
}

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
        if !Path::new(DEFAULT_DIR).exists() {
            CREATED_NETNS_DIR.store(true, Ordering::Relaxed);
        }
        let host = Host {
            namespace: Namespace::create(Path::new(DEFAULT_DIR), &netns)?,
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
        if CREATED_NETNS_DIR.load(Ordering::Relaxed) {
            // Fails harmlessly while other namespaces exist.
            let _ = std::fs::remove_dir(DEFAULT_DIR);
        }
    }
}

/// A child process that is killed on drop.
pub struct ChildGuard(pub Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns a loopback URL whose port was free a moment ago.
pub fn free_url(scheme: &str) -> Result<String> {
    // The kernel may return the same port again until something listens on it.
    static GIVEN: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
    loop {
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        if GIVEN.lock().insert(address.port()) {
            return Ok(format!("{scheme}://{address}"));
        }
    }
}

/// Runs `ip` and expects it to succeed.
pub fn ip(args: &[&str]) -> Result<()> {
    let output = Command::new("ip").args(args).output().context("failed to start ip")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "ip {}: {stderr}", args.join(" "));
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
/// `run_dir`. All files in `dir` are kept; a [`DiskImage`](crate::disk_image::DiskImage) loses the unsynced ones.
pub fn simulate_power_loss(dir: &Path, run_dir: &Path) -> Result<()> {
    let dirs = [dir, run_dir];
    let names = dirs.map(|dir| dir.display().to_string());
    eventually("all processes and mounts are gone", PAUSE_WAIT, || {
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
