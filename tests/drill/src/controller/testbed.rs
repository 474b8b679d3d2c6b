//! The running parts of one run: the control plane, the proxy and the controller's replicas. It also keeps the time that
//! the controller can be blamed for.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use component_base::Backoff;
use jiff::Timestamp;
use parking_lot::MutexGuard;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::control_plane::ControlPlane;
use super::options::Options;
use super::plan::Fault;
use super::processes::{Group, are_asleep, tail};
use super::proxy::{Proxy, REQUESTS_MAX};
use super::state::State;
use crate::recorder::{Recorder, wait_until};

/// The interval at which the processes are sampled.
const TICK: Duration = Duration::from_millis(100);
/// The silence after which a controller is taken to have reacted. Too short a time only makes steps overlap.
const SETTLED_AFTER: Duration = Duration::from_millis(200);
/// The longest wait for that silence.
const SETTLE_WAIT: Duration = Duration::from_secs(3);
/// The kubelet's would start at ten seconds, which only makes a run longer.
const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));

/// Where the workload is.
#[derive(Clone, Copy)]
pub(super) enum Progress {
    /// A step has been running since this time.
    Running(Instant),
    /// The controller has reacted to all steps that have begun.
    Between,
}

/// The fields are dropped in this order.
pub(super) struct Testbed<'a> {
    pub(super) options: &'a Options,
    pub(super) recorder: &'a Recorder,
    /// The replicas that run, by number. A paused one is with the nemesis.
    pub(super) replicas: RefCell<BTreeMap<usize, Group>>,
    pub(super) proxy: Arc<Proxy>,
    _serving: AbortOnDropHandle<()>,
    pub(super) control_plane: ControlPlane,
    pub(super) dir: TempDir,
    pub(super) progress: Cell<Progress>,
    /// The revision up to which the trace has the history.
    revision: tokio::sync::Mutex<u64>,
    /// The wall time at which the recorder's clock started.
    epoch: Timestamp,
    /// The start of each tick that ended on time, with all processes asleep.
    restful_ticks: RefCell<Vec<u64>>,
}

impl<'a> Testbed<'a> {
    pub(super) async fn start(
        options: &'a Options,
        recorder: &'a Arc<Recorder>,
        faults: &[Fault],
        writes_max: usize,
    ) -> Result<Testbed<'a>> {
        let dir = tempfile::Builder::new()
            .prefix("xebec-jepsen-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir()?;
        let control_plane =
            ControlPlane::start(&options.binary, dir.path(), options.drill.spec.topology.workers).await?;
        let admin = control_plane.admin.clone();
        let revision = admin.revision().await?.into();
        let (proxy, _serving) = Proxy::start(State::new(faults), writes_max, admin, recorder.clone()).await?;
        Ok(Testbed {
            options,
            recorder,
            replicas: RefCell::default(),
            proxy,
            _serving,
            control_plane,
            dir,
            progress: Cell::new(Progress::Running(Instant::now())),
            revision,
            epoch: Timestamp::now() - Duration::from_nanos(recorder.now()),
            restful_ticks: RefCell::default(),
        })
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.proxy.state.lock()
    }

    /// Returns the file to which all replicas log.
    pub(super) fn log(&self) -> PathBuf {
        self.dir.path().join("controller.log")
    }

    /// Starts the user's command, and returns the number of the replica.
    pub(super) async fn start_replica(&self) -> Result<usize> {
        let (number, kubeconfig) = self.proxy.admit_replica();
        let path = self.dir.path().join(format!("replica-{number}.kubeconfig"));
        fs::write(&path, kubeconfig.to_string())?;
        let (program, args) = self.options.command.split_first().context("the command is empty")?;
        let mut command = Command::new(program);
        command.args(args).env("KUBECONFIG", path);
        // In a CI job that is a pod, many clients would prefer the cluster of that pod.
        command.env_remove("KUBERNETES_SERVICE_HOST").env_remove("KUBERNETES_SERVICE_PORT");
        self.recorder.note(format!("replica {number} starts"));
        let group = Group::start(command, Some(&self.log())).await?;
        self.replicas.borrow_mut().insert(number, group);
        Ok(number)
    }

    /// Samples the processes, and replaces the newest replica when it exits, as a kubelet would.
    pub(super) async fn supervise(&self) -> Result<!> {
        let mut backoff = RESTART_BACKOFF;
        loop {
            let from = self.recorder.now();
            sleep(TICK).await;
            let server = &self.control_plane.process.0;
            ensure!(server.is_running(), "the control plane has exited");
            ensure!(
                self.state().trace.requests.len() < REQUESTS_MAX,
                "the controller sent {REQUESTS_MAX} requests"
            );
            let groups: Vec<_> =
                self.replicas.borrow().values().map(|group| group.0.pid()).chain([server.pid()]).collect();
            if are_asleep(&groups, &self.control_plane.kubeconfig) && self.since(from) < 2 * TICK {
                self.restful_ticks.borrow_mut().push(from);
            }
            let exited = self.replicas.borrow_mut().extract_if(.., |_, group| !group.0.is_running()).next();
            let Some((number, mut group)) = exited else { continue };
            let status = group.0.wait().await;
            drop(group);
            ensure!(
                !self.state().injected.is_empty(),
                "the controller ended with {status} before any fault. It must keep running, and since several copies \
                 run at once, it must not listen on a fixed port. Its last output:\n{}",
                tail(&self.log(), 10)
            );
            self.recorder.note(format!("replica {number} ends with {status}"));
            backoff.wait().await;
            if number == self.state().tokens.len() {
                self.start_replica().await?;
            }
        }
    }

    pub(super) fn since(&self, from: u64) -> Duration {
        Duration::from_nanos(self.recorder.now().saturating_sub(from))
    }

    /// Returns the time since `from` in which the controller could have acted: either the host was not starved, or the
    /// controller, the control plane and the step slept, and so asked nothing of it.
    pub(super) fn fair_time(&self, from: u64) -> Duration {
        let asleep =
            self.restful_ticks.borrow().iter().rev().take_while(|tick| **tick >= from).map(|_| TICK).sum();
        self.recorder.healthy_time(from).max(asleep)
    }

    /// Gives the controller the time to react to what has just happened.
    pub(super) async fn settle(&self) {
        let from = self.recorder.now();
        let silent_since = || self.state().active_at.max(from);
        wait_until(SETTLE_WAIT, async || self.fair_time(silent_since()) >= SETTLED_AFTER).await;
    }

    /// Adds the latest changes to the trace, and returns the current revision.
    pub(super) async fn read_history(&self) -> Result<u64> {
        let mut known = self.revision.lock().await;
        // A copy, so that a cancellation between two pages loses nothing.
        let mut revision = *known;
        let changes = self.control_plane.admin.changes(&mut revision, self.epoch).await?;
        self.state().trace.changes.extend(changes);
        *known = revision;
        Ok(revision)
    }
}
