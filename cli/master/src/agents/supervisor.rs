//! The controller process as a supervised [`Program`]: when it is started, and when it counts as hung or too large.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use client::quarantine::{Strikes, Suspect};
use cluster::pki::reloading::Reloading;
use cluster::pki::x509::CertKeyPair;
use component_base::health::Stall;
use component_base::process::{Child, KILL_TIMEOUT, Pid, Program, Restart, supervise};
use component_base::{Backoff, Impact, Job, Task};
use lease_duties::watchdog::unexplained_silence;
use store::{Consistency, StoreHandle};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::JOB_NAME;
use super::gateway::Gateway;
use super::protocol::{Settings, View};
use crate::host::{ControllerProcess, MasterHost};

/// The master stays ready, since an object that crashes the controllers must be deleted through its API server.
pub(super) const JOB: Job = Job::new(
    JOB_NAME,
    Impact::Degraded,
    "look for `controller process stopped` in the master's log and for `SetAside` Events, which name a bad object",
)
.with_grace(KILL_TIMEOUT);
const START_POLL: Duration = Duration::from_millis(100);
/// Between two checks, only the process's `RLIMIT_DATA` bounds its memory.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The number of consecutive checks without a heartbeat after which one is overdue. From then on, the time in which the
/// process waits for a CPU does not count toward the following limits.
const SILENT_CHECKS_OVERDUE: u32 = 3;
/// The number after which the process is reported as stalled: 5 s.
const SILENT_CHECKS_STALLED: u32 = 10;
/// The number after which it is killed: 15 s. Counting checks rather than time keeps a master that was itself paused
/// from blaming its child.
const SILENT_CHECKS_KILLED: u32 = 30;
/// A very busy process is silent too, and a restart only adds to its work. The number therefore doubles after each such
/// kill for which no object is to blame, up to two minutes. A healthier master takes the lease long before.
const SILENT_CHECKS_MAX: u32 = 240;
/// The number of heartbeats that show a process to work. The first is sent before it has seen any object.
const HEARTBEATS_TO_RECOVER: u32 = 3;
/// The longest pause is short, because no controllers run meanwhile.
const RESTART: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));
const BARRIER_TIMEOUT: Duration = Duration::from_secs(1);

/// What the supervisor of one master's controller process needs.
#[derive(Clone)]
pub(super) struct Supervisor {
    pub(super) settings: Settings,
    /// The process receives the CA once, so it is restarted when this changes.
    pub(super) ca: Reloading<CertKeyPair>,
    pub(super) store: StoreHandle,
    pub(super) gateway: Arc<Gateway>,
    pub(super) host: Arc<dyn MasterHost>,
    pub(super) view: watch::Sender<View>,
}

impl Supervisor {
    /// Keeps the process running. It has no state to save, so it is killed without a grace period.
    pub(super) async fn run(self, task: Task) {
        // A joining master has no RBAC rules yet. Every informer would log a denial, and hide why the data is late.
        while self.store.status().applied.0 == 0 {
            if tokio::time::timeout(START_POLL, task.stopping()).await.is_ok() {
                return;
            }
        }
        let mut program = Controllers {
            supervisor: self,
            task: task.clone(),
            strikes: Strikes::default(),
            patience: SILENT_CHECKS_KILLED,
            stall: None,
            current: None,
        };
        supervise(&mut program, RESTART, Duration::ZERO, &task).await;
    }
}

struct Controllers {
    supervisor: Supervisor,
    task: Task,
    strikes: Strikes,
    /// The number of silent checks after which the process is killed.
    patience: u32,
    /// Outlasts a restart, until [`HEARTBEATS_TO_RECOVER`]. A replacement that hangs too would otherwise look healthy at
    /// first, which starts the time until a handover again.
    stall: Option<Stall>,
    current: Option<Instance>,
}

/// What belongs to one process.
struct Instance {
    ca: CertKeyPair,
    journal: Option<File>,
    _connection: AbortOnDropHandle<()>,
}

impl Controllers {
    fn publish_set_aside(&self) {
        let set_aside = self.strikes.set_aside(Instant::now());
        if self.supervisor.view.borrow().set_aside != set_aside {
            self.supervisor.view.send_modify(|view| view.set_aside = set_aside);
        }
    }
}

#[async_trait]
impl Program for Controllers {
    async fn start(&mut self) -> io::Result<Child> {
        let Supervisor { settings, ca, store, gateway, host, .. } = &self.supervisor;
        if self.current.take().is_some() {
            // This process must list what the last one had proposed. Without a quorum it will not act anyway.
            let _ = store.barrier(Consistency::Linearizable, BARRIER_TIMEOUT).await;
        }
        let ca = ca.current();
        let ControllerProcess { child, connection, journal } = host.start_controllers(settings, &ca).await?;
        let connection = gateway.clone().serve(connection, &host.agents_runtime());
        self.current = Some(Instance { ca, journal, _connection: connection });
        tracing::info!(pid = %child.pid(), "controller process started");
        Ok(child)
    }

    async fn monitor(&mut self, pid: Pid) -> Restart {
        let Supervisor { settings, ca, gateway, host, .. } = &self.supervisor;
        let (mut silent_checks, mut heartbeats) = (0, 0);
        let mut starved_before = Duration::ZERO;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let limit = settings.memory_limit;
            if host.memory_of(pid).is_some_and(|used| used > limit) {
                let mib = limit >> 20;
                return Restart::Failed(format!(
                    "exceeded its memory limit of {mib} MiB (--controller-memory-limit)"
                ));
            }
            if gateway.take_heartbeat() {
                silent_checks = 0;
                heartbeats = HEARTBEATS_TO_RECOVER.min(heartbeats + 1);
                if heartbeats == HEARTBEATS_TO_RECOVER {
                    self.stall = None;
                }
            } else {
                silent_checks += 1;
            }
            let silence = CHECK_INTERVAL * silent_checks;
            let mut counted = silence;
            if silent_checks == SILENT_CHECKS_OVERDUE {
                starved_before = host.starvation_of(pid);
            } else if silent_checks > SILENT_CHECKS_OVERDUE {
                counted =
                    unexplained_silence(silence, host.starvation_of(pid).saturating_sub(starved_before));
            }
            if counted >= CHECK_INTERVAL * SILENT_CHECKS_STALLED && self.stall.is_none() {
                self.stall =
                    Some(self.task.stall("the controller process sends no heartbeat".to_owned(), silence));
            }
            if counted >= CHECK_INTERVAL * self.patience {
                self.patience = (self.patience * 2).min(SILENT_CHECKS_MAX);
                return Restart::Failed(format!("sent no heartbeat for {silence:?}"));
            }
            if self.current.as_ref().is_some_and(|current| current.ca != ca.current()) {
                return Restart::Planned;
            }
            self.publish_set_aside();
        }
    }

    fn failed(&mut self, reason: &str, restart_in: Duration) {
        tracing::error!(reason, ?restart_in, "controller process stopped");
        let Some(Instance { journal: Some(journal), .. }) = &self.current else { return };
        if let Ok(Some(suspect)) = Suspect::from_journal(journal) {
            self.patience = SILENT_CHECKS_KILLED;
            let set_aside = self.strikes.record(suspect.clone(), Instant::now());
            let Suspect { controller, key, .. } = suspect;
            tracing::warn!(controller, key, set_aside, "controller process stopped during a sync");
            self.publish_set_aside();
        }
    }
}
