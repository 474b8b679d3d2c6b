//! A master or a worker on its host, with the service manager that restarts it.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::master::{self, AuditLog, CONTROLLERS};
use crate::worker::Machine;
use crate::world::{Host, Process};

/// `RestartSec` of the packaged systemd units.
const RESTART_DELAY: Duration = Duration::from_secs(2);
/// The time after which systemd follows SIGTERM with SIGKILL.
const STOP_TIMEOUT: Duration = Duration::from_secs(90);
/// The name of a node's main process.
const MAIN: &str = "xebec";

/// What a node runs.
#[derive(Clone)]
pub(crate) enum Role {
    Master { flags: Vec<String>, has_store_thread: bool, audit_log: AuditLog },
    Worker { machine: Machine, servers: Vec<String>, token: String },
}

/// A master or a worker.
pub(crate) struct Node {
    /// Its name in the cluster, which a clone shares with its original.
    pub(crate) name: String,
    pub(crate) host: Host,
    pub(crate) role: Role,
    is_enabled: watch::Sender<bool>,
    last_exit: Mutex<Option<String>>,
}

impl Node {
    /// Creates a stopped node. Its supervisor is a task of the operator, and lasts until the end of the run.
    pub(crate) fn new(name: &str, host: Host, role: Role) -> Arc<Node> {
        let (name, is_enabled) = (name.to_owned(), watch::Sender::new(false));
        let node = Arc::new(Node { name, host, role, is_enabled, last_exit: Mutex::default() });
        tokio::spawn(node.clone().supervise());
        node
    }

    async fn supervise(self: Arc<Self>) {
        let mut is_enabled = self.is_enabled.subscribe();
        while is_enabled.wait_for(|is_enabled| *is_enabled).await.is_ok() {
            let exit = self.spawn().exited().await;
            tracing::info!(host = self.host.name(), exit, "process ended");
            *self.last_exit.lock() = Some(exit);
            self.controllers().iter().for_each(Process::kill);
            if *is_enabled.borrow() {
                sleep(RESTART_DELAY).await;
            }
        }
    }

    fn spawn(&self) -> Process {
        match self.role.clone() {
            Role::Master { flags, has_store_thread, audit_log } => {
                self.host.spawn(MAIN, master::run(self.name.clone(), flags, has_store_thread, audit_log))
            }
            Role::Worker { machine, servers, token } => {
                self.host.spawn(MAIN, machine.run(&self.name, servers, token))
            }
        }
    }

    /// Returns the main process, if it is running.
    pub(crate) fn process(&self) -> Option<Process> {
        self.host.processes().into_iter().find(|process| process.name() == MAIN)
    }

    /// Returns a master's controller process, if it is running.
    pub(crate) fn controllers(&self) -> Option<Process> {
        self.host.processes().into_iter().find(|process| process.name() == CONTROLLERS)
    }

    /// Returns a worker's container runtime and kernel.
    pub(crate) fn machine(&self) -> Option<&Machine> {
        match &self.role {
            Role::Worker { machine, .. } => Some(machine),
            Role::Master { .. } => None,
        }
    }

    /// Returns whether the node is stopped or paused, as opposed to running or about to restart.
    pub(crate) fn is_held_down(&self) -> bool {
        !*self.is_enabled.borrow() || self.process().is_some_and(|process| process.is_paused())
    }

    /// Describes how the main process last ended, including its error.
    pub(crate) fn last_exit(&self) -> Option<String> {
        self.last_exit.lock().clone()
    }

    /// Boots the host if necessary, and keeps the main process running from now on.
    pub(crate) fn start(&self) {
        self.host.power_on();
        self.is_enabled.send_replace(true);
    }

    /// Ends the main process, and keeps it down until [`Node::start`].
    pub(crate) async fn stop(&self, how: Stop) {
        self.is_enabled.send_replace(false);
        let Some(process) = self.process() else { return };
        if how == Stop::Terminate {
            process.terminate();
            process.resume();
            let _ = timeout(STOP_TIMEOUT, process.exited()).await;
        }
        process.kill();
        process.exited().await;
    }

    /// Cuts the power until [`Node::start`].
    pub(crate) fn power_off(&self) -> Result<()> {
        self.is_enabled.send_replace(false);
        self.host.power_off()?;
        if let Some(machine) = self.machine() {
            machine.power_off();
        }
        Ok(())
    }
}

/// How a process is made to exit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    /// SIGTERM.
    Terminate,
    /// SIGKILL.
    Kill,
}
