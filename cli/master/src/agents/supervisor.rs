//! Starts the controller process, kills it when it hangs or exceeds its memory limit, and restarts it.

use std::convert::Infallible;
use std::fs::{self, File};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use client::quarantine::{Strikes, Suspect};
use cluster::pki::reloading::Reloading;
use nix::sys::memfd::{MFdFlags, memfd_create};
use store::{Consistency, StoreHandle};
use tokio::process::{Child, Command};
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::gateway::Gateway;
use super::protocol::{SETTINGS_VARIABLE, Settings, View};

const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The number of consecutive checks without a heartbeat after which the process is killed: 15 s. Counting checks
/// rather than time keeps a master that was itself paused from blaming its child.
const SILENT_CHECKS_MAX: u32 = 150;
const BACKOFF_MIN: Duration = Duration::from_millis(200);
/// The longest pause, which is short because no other master takes over the controllers meanwhile.
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// The uptime after which the backoff is reset.
const BACKOFF_RESET: Duration = Duration::from_secs(30);
const BARRIER_TIMEOUT: Duration = Duration::from_secs(1);

/// The supervisor of one master's controller process.
pub(super) struct Supervisor {
    pub(super) settings: Settings,
    /// The process reads the CA once, so it is restarted when this changes.
    pub(super) ca_bundle: Arc<Reloading<String>>,
    pub(super) store: StoreHandle,
    pub(super) gateway: Arc<Gateway>,
    /// The runtime that serves the process's requests.
    pub(super) runtime: Handle,
    pub(super) view: watch::Sender<View>,
    pub(super) strikes: Strikes,
    pub(super) child: Option<Child>,
}

impl Supervisor {
    /// Keeps the process running. Poll this on the main thread: the kernel kills the process when the thread
    /// that started it exits.
    pub(super) async fn run(&mut self) -> Infallible {
        let mut delay = BACKOFF_MIN;
        loop {
            let started = Instant::now();
            if let Some(reason) = self.run_once().await.unwrap_or_else(|error| Some(format!("{error:#}"))) {
                if started.elapsed() >= BACKOFF_RESET {
                    delay = BACKOFF_MIN;
                }
                tracing::error!(reason, restart_in = ?delay, "controller process stopped");
                tokio::time::sleep(delay).await;
                delay = (delay * 2).min(BACKOFF_MAX);
            }
            // The next process must list what this one had proposed. Without a quorum it will not act anyway.
            let _ = self.store.barrier(Consistency::Linearizable, BARRIER_TIMEOUT).await;
        }
    }

    /// Kills the process and waits for it. It has no state to save.
    pub(super) async fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill().await;
        }
    }

    /// Runs one process and returns why it failed, or `None` if it was stopped to load another CA.
    async fn run_once(&mut self) -> Result<Option<String>> {
        let ca_bundle = self.ca_bundle.current();
        let journal = File::from(memfd_create(c"journal", MFdFlags::MFD_CLOEXEC)?);
        let (ours, theirs) = UnixStream::pair()?;
        let _connection = self.gateway.clone().serve(ours, &self.runtime)?;
        // The link names this release even after an upgrade has replaced the file.
        let spawned = Command::new("/proc/self/exe")
            .arg0(std::env::args_os().next().unwrap_or_default())
            .arg("controllers")
            .arg(self.settings.master.dir.join(""))
            .env(SETTINGS_VARIABLE, serde_json::to_string(&self.settings)?)
            .stdin(OwnedFd::from(theirs))
            .stdout(journal.try_clone()?)
            .process_group(0) // Ctrl-C must not look like a crash.
            .kill_on_drop(true)
            .spawn();
        let child = self.child.insert(spawned.context("failed to start")?);
        let pid = child.id().unwrap_or_default();
        tracing::info!(pid, "controller process started");
        let mut silent_checks = 0;
        let reason = loop {
            if let Ok(status) = tokio::time::timeout(CHECK_INTERVAL, child.wait()).await {
                break status.map_or_else(|error| error.to_string(), |status| status.to_string());
            }
            let limit = self.settings.memory_limit;
            if proc_bytes(&format!("/proc/{pid}/status"), "RssAnon:").is_some_and(|used| used > limit) {
                break format!(
                    "exceeded its memory limit of {} MiB (--controller-memory-limit)",
                    limit >> 20
                );
            }
            silent_checks = if self.gateway.take_heartbeat() { 0 } else { silent_checks + 1 };
            if silent_checks > SILENT_CHECKS_MAX {
                break format!("sent no heartbeat for {:?}", CHECK_INTERVAL * SILENT_CHECKS_MAX);
            }
            if self.ca_bundle.current() != ca_bundle {
                self.kill().await;
                return Ok(None);
            }
            publish_set_aside(&self.view, &self.strikes);
        };
        self.kill().await;
        if let Some(suspect) = Suspect::from_journal(&journal)? {
            let set_aside = self.strikes.record(suspect.clone(), Instant::now());
            let Suspect { controller, key, .. } = suspect;
            tracing::warn!(controller, key, set_aside, "controller process stopped during a sync");
            publish_set_aside(&self.view, &self.strikes);
        }
        Ok(Some(reason))
    }
}

fn publish_set_aside(view: &watch::Sender<View>, strikes: &Strikes) {
    let set_aside = strikes.set_aside(Instant::now());
    if view.borrow().set_aside != set_aside {
        view.send_modify(|view| view.set_aside = set_aside);
    }
}

/// Reads a size from a file of `/proc` with lines such as `MemTotal: 1024 kB`.
pub(super) fn proc_bytes(path: &str, field: &str) -> Option<u64> {
    let text = fs::read_to_string(path).ok()?;
    let value = text.lines().find_map(|line| line.strip_prefix(field))?;
    value.split_whitespace().next()?.parse::<u64>().ok()?.checked_mul(1024)
}
