//! The worker's side of the responder: keeps the process running, and sends it every change.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use async_trait::async_trait;
use client::{EventQueue, ObjectKey};
use component_base::process::{Child, Launch, Pid, Program, Restart, supervise};
use component_base::{Backoff, Health, Impact, Job};
use parking_lot::Mutex;
use tokio::net::UnixStream;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::protocol::{Update, receive, send};
use crate::config::ProxyConfig;
use crate::dns::ServiceRecords;
use crate::load_balancer::{Balanced, BalancedService};

const JOB: Job =
    Job::new("responder", Impact::Degraded, "cluster DNS is down on this node; see the worker's log");
const RESTART: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
/// The longest time between updates. Even an empty update shows each process that the other one works.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// The time after which a responder that does not reply is replaced.
const REPLY_TIMEOUT: Duration = Duration::from_secs(20);
/// The time that a failing responder gets to log its error.
const EXIT_WAIT: Duration = Duration::from_secs(1);

/// What the responder is to answer. The worker keeps all of it, because a restarted responder needs it again.
#[derive(Default)]
pub(crate) struct Feed {
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    records: BTreeMap<ObjectKey, ServiceRecords>,
    unsent_records: BTreeSet<ObjectKey>,
    is_complete: bool,
    balanced: Balanced,
    is_balanced_sent: bool,
}

impl Feed {
    /// Replaces the DNS records of a Service, or removes them. The next [`Feed::publish`] sends them.
    pub(crate) fn set_records(&self, key: &ObjectKey, records: Option<ServiceRecords>) {
        let mut state = self.state.lock();
        state.unsent_records.insert(key.clone());
        match records {
            Some(records) => state.records.insert(key.clone(), records),
            None => state.records.remove(key),
        };
    }

    /// Sends the outcome of a successful sync of the `changed` Services. The records of all Services must have been set.
    pub(crate) fn publish(
        &self,
        changed: BTreeMap<ObjectKey, Option<BalancedService>>,
        is_node_eligible: bool,
        synced_at: i64,
    ) {
        let State { balanced, is_balanced_sent, is_complete, .. } = &mut *self.state.lock();
        for (key, service) in changed {
            *is_balanced_sent &= balanced.services.remove(&key) == service;
            balanced.services.extend(service.map(|service| (key, service)));
        }
        *is_balanced_sent &= balanced.is_synced && balanced.is_node_eligible == is_node_eligible;
        balanced.is_synced = true;
        balanced.is_node_eligible = is_node_eligible;
        balanced.synced_at = synced_at;
        *is_complete = true;
        self.changed.notify_one();
    }

    /// Like [`Feed::publish`], after a sync whose rules did not reach the kernel.
    pub(crate) fn publish_failure(&self) {
        let mut state = self.state.lock();
        state.balanced.is_synced = false;
        (state.is_complete, state.is_balanced_sent) = (true, false);
        self.changed.notify_one();
    }

    /// Keeps a responder running and up to date. Dropping the future leaves the process running.
    pub(crate) async fn run(&self, config: &ProxyConfig, events: EventQueue, health: &Health) {
        let mut program = Supervised { feed: self, config, events, socket: None };
        supervise(&mut program, RESTART, Duration::ZERO, &health.register(JOB)).await;
    }

    fn mark_all_unsent(&self) {
        let mut state = self.state.lock();
        state.unsent_records = state.records.keys().cloned().collect();
        state.is_balanced_sent = false;
    }

    fn take_update(&self) -> Update {
        let mut state = self.state.lock();
        let unsent = std::mem::take(&mut state.unsent_records);
        let was_balanced_sent = std::mem::replace(&mut state.is_balanced_sent, true);
        Update {
            records: unsent.iter().map(|key| (key.clone(), state.records.get(key).cloned())).collect(),
            is_complete: state.is_complete,
            synced_at: state.balanced.synced_at,
            balanced: if was_balanced_sent { None } else { Some(state.balanced.clone()) },
        }
    }
}

struct Supervised<'a> {
    feed: &'a Feed,
    config: &'a ProxyConfig,
    events: EventQueue,
    /// The socket to the process that has just been started.
    socket: Option<UnixStream>,
}

impl Supervised<'_> {
    async fn send_updates(&mut self) -> io::Result<!> {
        let mut socket = self.socket.take().ok_or(io::ErrorKind::NotConnected)?;
        send(&mut socket, self.config).await?;
        loop {
            timeout(REPLY_TIMEOUT, send(&mut socket, &self.feed.take_update())).await??;
            let claimed: BTreeSet<Ipv4Addr> = timeout(REPLY_TIMEOUT, receive(&mut socket)).await??;
            for address in claimed {
                if let Some(service) = self.feed.state.lock().balanced.service_at(address) {
                    let text = format!("Announcing {address} from node {}", self.config.node_name);
                    self.events.normal(service, "NodeAssigned", text);
                }
            }
            let _ = timeout(HEARTBEAT_INTERVAL, self.feed.changed.notified()).await;
        }
    }
}

#[async_trait]
impl Program for Supervised<'_> {
    async fn start(&mut self) -> io::Result<Child> {
        self.feed.mark_all_unsent();
        let (ours, theirs) = UnixStream::pair()?;
        self.socket = Some(ours);
        // This path works even while an upgrade replaces the file.
        let mut command = Command::new("/proc/self/exe");
        command
            .arg0("xebec-responder")
            .arg("responder")
            .stdin(OwnedFd::from(theirs.into_std()?))
            .stdout(Stdio::null());
        Child::spawn(Launch { command, log: None, pid_file: None }).await
    }

    async fn monitor(&mut self, _pid: Pid) -> Restart {
        let Err(error) = self.send_updates().await;
        tokio::time::sleep(EXIT_WAIT).await;
        Restart::Failed(format!("does not respond: {error}"))
    }

    fn failed(&mut self, reason: &str, restart_in: Duration) {
        tracing::warn!(reason, ?restart_in, "responder failed; restarting");
    }
}
