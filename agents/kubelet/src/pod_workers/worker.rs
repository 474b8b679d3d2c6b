//! The pod worker: one task per pod that observes the runtime, plans, reports the status and executes the
//! plan, until the pod has been removed. The upstream counterparts are `pkg/kubelet/pod_workers.go` and
//! `SyncPod`.
//!
//! The worker only sequences work and keeps the pod's [`SyncState`]. Decisions are made in [`plan`], and
//! [`RuntimeManager`] carries them out.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::api::core::v1::{
    Container as Spec, ContainerStatus, Pod, PodSpec, PodStatus, Probe,
};
use client::kube::ResourceExt;
use component_base::{Backoff, env};
use futures::future::join_all;
use jiff::Timestamp;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::admission::fit::{AdmittedPods, DEFERRED, FitAdmission, has_started};
use crate::admission::{Rejection, security};
use crate::backoff::after;
use crate::context::NodeContext;
use crate::devices::manager::DeviceManager;
use crate::eviction::policy::{Cause, Victim};
use crate::eviction::{EvictionManager, VICTIM_WAIT};
use crate::fence::Fence;
use crate::metrics;
use crate::plan::sync_state::{Failure, PullFailure, SyncState};
use crate::plan::{self, Op, Plan, Termination};
use crate::pleg::RELIST_INTERVAL;
use crate::pod::action::Action;
use crate::pod::identity::{PodIdentity, container_ref, is_static, pod_ref, uid};
use crate::pod::spec::{container_statuses, find_container, grace_period, is_sidecar, is_terminal};
use crate::pod::start_failure::{StartFailure, Waiting, waiting};
use crate::pod_workers::background_pull::{BackgroundPull, Pulled};
use crate::prober::handler::Access;
use crate::prober::manager::{ProbeKind, ProbeManager, ProbeResult, Target};
use crate::resize::{self, PENDING, Resize, ResourceState, from_status, same_resources, with_resources_of};
use crate::runtime::log_rotation;
use crate::runtime::manager::RuntimeManager;
use crate::runtime::observed::{Container, Observed, observe};
use crate::status::generate::{StatusInputs, status, waiting_reasons};
use crate::status::manager::{StatusManager, SyncResult};
use crate::status::termination_message::termination_message;

/// Interval between refreshes of volume contents.
const VOLUMES_REFRESH: Duration = Duration::from_secs(6);
/// Interval between refreshes of CSI volumes, each of which takes three API requests per volume.
const CSI_VOLUMES_REFRESH: Duration = Duration::from_secs(15);
/// Retry delay for a blocked start. It is short because the missing object may appear at any time.
const BLOCKED_RETRY: Duration = Duration::from_secs(5);
/// Time for which a start error is reported before the restart backoff replaces it.
const FAILED_RETRY: Duration = Duration::from_secs(1);
/// Retry delay for a deferred or failed resize.
const RESIZE_RETRY: Duration = Duration::from_secs(10);
/// Grace period for hard evictions, as upstream.
const EVICTION_GRACE: Duration = Duration::from_secs(1);
/// Time for which a new pod's first status update is deferred while it waits for a sandbox. In a burst most
/// pods are queued, and the API server is busy creating the others.
const SANDBOX_STATUS_DELAY: Duration = Duration::from_secs(30);
/// Time for which the status update for a new sandbox is deferred, to merge it with that of the first
/// containers. It matches upstream's relist period.
const CONTAINERS_STATUS_DELAY: Duration = Duration::from_secs(1);
/// Time after which a sandbox that waits for its NetworkPolicies reports that.
const POLICY_WAIT: Duration = Duration::from_secs(30);
/// Time after which a static pod starts without its NetworkPolicies, because it must also run without a master.
const STATIC_POD_POLICY_WAIT: Duration = Duration::from_secs(5);
/// Time after which a sync continues without the image that it is pulling.
const PULL_WAIT: Duration = Duration::from_secs(1);
/// The delays between the sandboxes of one pod, whether their creation fails or they die.
const SANDBOX_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(20));
/// The time without a new sandbox after which those delays start over.
const SANDBOX_BACKOFF_RESET: Duration = Duration::from_secs(60);
/// Maximum time between syncs.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);

/// The desired state of a pod, as sent to its worker.
#[derive(Clone, Debug)]
pub(crate) struct DesiredPod {
    pub(crate) pod: Arc<Pod>,
    /// The mirror pod, if this is a static pod.
    pub(crate) mirror: Option<Arc<Pod>>,
    /// Whether the pod no longer exists in the API or in the manifests, so that its containers are orphans.
    pub(crate) gone: bool,
}

/// The components that all pod workers share.
pub(crate) struct WorkerContext {
    pub(crate) node: Arc<NodeContext>,
    pub(crate) runtime: RuntimeManager,
    pub(crate) admission: FitAdmission,
    pub(crate) admitted: Arc<AdmittedPods>,
    pub(crate) devices: Arc<DeviceManager>,
    pub(crate) eviction: Arc<EvictionManager>,
    pub(crate) fence: Arc<Fence>,
}

impl WorkerContext {
    /// Has a pod terminated by its worker, and waits until its containers have stopped.
    async fn preempt(&self, victim: &Pod) {
        let message = "Preempted in order to admit critical pod".to_owned();
        self.eviction.add(Victim { uid: uid(victim).to_owned(), message, cause: Cause::Preemption });
        let has_stopped = |observed: Observed| !observed.containers.iter().any(Container::is_running);
        let stopped = async {
            while !observe(&*self.node.cri, uid(victim)).await.is_ok_and(has_stopped) {
                tokio::time::sleep(RELIST_INTERVAL).await;
            }
        };
        if tokio::time::timeout(grace_period(victim).saturating_add(VICTIM_WAIT), stopped).await.is_err() {
            tracing::warn!(pod = %name(victim), "preempted pod has not stopped; starting the critical pod anyway");
        }
    }
}

/// The state of one pod's worker task.
pub(crate) struct Worker {
    node: Arc<NodeContext>,
    shared: Arc<WorkerContext>,
    desired: watch::Receiver<DesiredPod>,
    /// Notified when the pod's runtime state changes or the pod is evicted.
    changed: Arc<Notify>,
    sync_state: SyncState,
    probes: ProbeManager,
    probe_results: mpsc::Receiver<ProbeResult>,
    created_at: Timestamp,
    terminating_since: Option<Timestamp>,
    status_manager: StatusManager,
    /// Reported waiting reasons, by container name.
    waiting: BTreeMap<String, Waiting>,
    /// Backoff for failed steps that have no backoff of their own.
    error_backoff: Backoff,
    sandbox_backoff: Backoff,
    /// The earliest time for the next sandbox. A failed one changes the runtime's state, which wakes this worker.
    sandbox_due: Instant,
    volumes_at: Instant,
    csi_volumes_at: Instant,
    /// At most one refresh of the CSI volumes. It has its own task because an expansion can take minutes.
    csi_refresh: JoinSet<()>,
    adopted: bool,
    /// Whether the volumes of a terminal pod have been released.
    released: bool,
    /// The time at which a pod that has not run yet was first seen.
    starting_since: Option<Instant>,
    /// The sandbox whose NetworkPolicies are known to be enforced.
    enforced_sandbox: Option<String>,
    /// The sandbox for which [`Worker::filter_source`] has nothing left to do.
    filtered_sandbox: Option<String>,
    /// By container name.
    pulls: BTreeMap<String, BackgroundPull>,
}

/// The outcome of executing plan steps.
enum StepResult {
    /// Sync again immediately.
    Progress,
    /// Sync again after a backoff.
    Failed,
    /// Sync again when something changes, such as the end of a background pull.
    Waiting,
    /// The pod has been removed completely.
    Finished,
}

// Sync and step execution.
impl Worker {
    pub(crate) fn new(
        shared: Arc<WorkerContext>,
        desired: watch::Receiver<DesiredPod>,
        changed: Arc<Notify>,
    ) -> Worker {
        let node = shared.node.clone();
        let (probes, probe_results) = ProbeManager::new(Access::of(&node));
        Worker {
            node,
            shared,
            desired,
            changed,
            sync_state: SyncState::default(),
            probes,
            probe_results,
            created_at: env::now(),
            terminating_since: None,
            status_manager: StatusManager::default(),
            waiting: BTreeMap::new(),
            error_backoff: Backoff::new(Duration::from_secs(1), Duration::from_secs(20)),
            sandbox_backoff: SANDBOX_BACKOFF,
            sandbox_due: Instant::now(),
            volumes_at: Instant::now(),
            csi_volumes_at: Instant::now(),
            csi_refresh: JoinSet::new(),
            adopted: false,
            released: false,
            starting_since: None,
            enforced_sandbox: None,
            filtered_sandbox: None,
            pulls: BTreeMap::new(),
        }
    }

    pub(crate) async fn run(mut self) {
        let mut last_waiting = Plan::default().waiting;
        loop {
            let now = env::now();
            let mut desired = self.desired.borrow_and_update().clone();
            if desired.gone {
                self.shared.admitted.mark_gone(uid(&desired.pod));
            }
            let observed = match observe(&*self.node.cri, uid(&desired.pod)).await {
                Ok(observed) => observed,
                Err(error) => {
                    tracing::warn!(%error, pod = %name(&desired.pod), "failed to get pod state through CRI");
                    self.wait(Some(after(now, Duration::from_secs(1)))).await;
                    continue;
                }
            };
            self.report_address(&desired.pod, &observed);
            // This covers the running pods of an earlier release. A failure is reported, and the next sync tries again.
            let _ = self.filter_source(&desired.pod, &observed).await;
            self.adopt(&desired, &observed).await;
            self.allocate(&mut desired);
            if self.sync_state.resize_rejection.is_none() {
                self.shared.admitted.withdraw_resize(uid(&desired.pod));
            }
            self.check_deadline(&desired.pod, now);
            self.check_eviction(&desired.pod);
            self.update_container_state(&observed);
            self.sync_probes(&desired.pod, &observed, now);
            self.sync_state.holds_claims = !self.shared.runtime.claims.held_by(uid(&desired.pod)).is_empty();
            let termination = self.termination(&desired, now);
            let mut plan = plan::plan(&desired.pod, termination.as_ref(), &observed, &self.sync_state, now);
            if termination.is_some() || plan.is_finished {
                self.shared.devices.expect_release(uid(&desired.pod));
                self.pulls.clear();
                // A refresh must not publish a volume again after its teardown.
                self.csi_refresh.shutdown().await;
            }
            self.record_backoff_events(&desired.pod, &last_waiting, &plan);
            last_waiting.clone_from(&plan.waiting);
            self.waiting = waiting_reasons(&self.waiting, &plan);
            let status_delay = if termination.is_none() { status_delay(&observed, &plan.ops) } else { None };
            let mut reported = match status_delay {
                Some(_) => SyncResult::Synced,
                None => self.report(&desired, &observed, now).await,
            };
            if termination.is_none() && !plan.is_finished && self.volumes_at.elapsed() >= VOLUMES_REFRESH {
                let ips = self.shared.runtime.pod_ips(&desired.pod, &observed);
                self.shared.runtime.refresh_volumes(&desired.pod, &ips, now).await;
                self.volumes_at = Instant::now();
                if observed.ready_sandbox().is_some() {
                    self.refresh_csi_volumes(&desired);
                }
            }
            let mut resync_at = plan.resync_at;
            // Report the final status before removing the pod. Controllers such as the Job controller depend on it, and
            // the fence refuses it while the pod may be running on a clone of this host.
            let is_last = matches!(plan.ops.last(), Some(Op::Finish));
            if is_last && reported == SyncResult::Retry {
                self.wait(Some(after(now, Duration::from_secs(1)))).await;
                continue;
            }
            // Deleting a pod with a finalizer would make no room in a full store. Until its status is accepted, it only
            // releases its resources, because the containers are the only record of their exit codes.
            if is_last && reported == SyncResult::Rejected && !desired.pod.finalizers().is_empty() {
                plan.ops.retain(|op| matches!(op, Op::StopSandbox { .. }));
                plan.is_finished = true;
            }
            if !plan.ops.is_empty() {
                let (started, operation) =
                    (Instant::now(), if observed.is_empty() { "create" } else { "sync" });
                let executed = match status_delay {
                    Some(delay) => {
                        self.execute_with_deferred_status(&desired, &observed, &plan.ops, now, delay).await
                    }
                    None => self.execute(&desired, &observed, &plan.ops, termination.is_some()).await,
                };
                metrics::POD_WORKER_DURATION.with([operation]).observe(started.elapsed().as_secs_f64());
                match executed {
                    StepResult::Finished => break,
                    StepResult::Progress => continue,
                    StepResult::Waiting if status_delay.is_some() => {
                        reported = self.report(&desired, &observed, now).await
                    }
                    StepResult::Waiting => {}
                    StepResult::Failed => {
                        if status_delay.is_some() {
                            reported = self.report(&desired, &observed, now).await;
                        }
                        resync_at = Some(after(env::now(), self.error_backoff.next_delay()));
                    }
                }
                if matches!(plan.ops.last(), Some(Op::CreateSandbox { .. })) && self.sandbox_due > started {
                    let left = self.sandbox_due.saturating_duration_since(Instant::now());
                    resync_at = earlier(plan.resync_at, after(env::now(), left));
                }
            } else {
                self.error_backoff.reset();
            }
            if self.sync_state.resize_rejection.as_ref().is_some_and(|rejection| rejection.reason == DEFERRED)
            {
                resync_at = earlier(resync_at, after(now, RESIZE_RETRY));
            }
            if reported != SyncResult::Synced {
                resync_at = earlier(resync_at, after(now, Duration::from_secs(1)));
            }
            if plan.is_finished && !self.released {
                self.shared.devices.release(uid(&desired.pod)).await;
                // Otherwise an evicted pod's data would keep occupying the disk.
                self.released = self.shared.runtime.release_volumes(&desired.pod).await.is_ok();
            }
            let has_volumes = desired.pod.spec.as_ref().is_some_and(|spec| spec.volumes.is_some());
            if has_volumes && termination.is_none() && !plan.is_finished {
                resync_at = earlier(resync_at, after(now, VOLUMES_REFRESH));
            }
            self.wait(resync_at).await;
        }
        if let Some(enforcer) = &self.node.config.policy_enforcer {
            enforcer.forget(uid(&self.desired.borrow().pod));
        }
    }

    /// Waits for a pod update, a runtime change, a probe result or the deadline.
    async fn wait(&mut self, until: Option<Timestamp>) {
        let limit = until.map_or(RESYNC_INTERVAL, |until| {
            let left = until.duration_since(env::now());
            Duration::try_from(left).unwrap_or_default().min(RESYNC_INTERVAL)
        });
        tokio::select! {
            // The sync loop owns the sender; if it is gone, this task is about to be aborted.
            _ = self.desired.changed() => {}
            () = self.changed.notified() => {}
            Some(result) = self.probe_results.recv() => self.on_probe_result(result),
            () = tokio::time::sleep(limit) => {}
        }
        while let Ok(result) = self.probe_results.try_recv() {
            self.on_probe_result(result);
        }
    }

    /// On the first sync, admits a new pod or restores the state of a running one from its status, so that a
    /// kubelet restart does not make pods unready.
    async fn adopt(&mut self, desired: &DesiredPod, observed: &Observed) {
        let pod = &desired.pod;
        if std::mem::replace(&mut self.adopted, true) {
            return;
        }
        if !desired.gone && !is_terminal(pod) {
            if !observed.is_empty() || has_started(pod) {
                self.shared.admitted.insert(pod);
            } else if pod.metadata.deletion_timestamp.is_none() {
                self.starting_since = Some(Instant::now());
                self.admit(pod).await;
            }
        }
        self.adopt_resize(pod);
        let Some(reported) = &pod.status else { return };
        for status in container_statuses(reported) {
            let Some(id) = runtime_id(status) else { continue };
            if observed.by_id(id).is_some_and(Container::is_running) {
                if status.started == Some(true) {
                    self.sync_state.started.insert(id.to_owned());
                }
                if status.ready {
                    self.sync_state.ready.insert(id.to_owned());
                }
            }
        }
    }

    /// Runs admission for a new pod, and either reserves its resources or fails it.
    async fn admit(&mut self, pod: &Arc<Pod>) {
        let evicted = |message| Rejection::new("Evicted", message);
        let mut rejected = self.shared.eviction.admission_rejection(pod).map(evicted);
        if self.shared.eviction.shutdown().is_some() && !is_static(pod) {
            rejected = Some(Rejection::new("NodeShutdown", "Pod was rejected as the node is shutting down."));
        }
        if rejected.is_none() {
            rejected = security::rejection(pod, self.node.info.has_apparmor);
        }
        // Nothing replaces a rejected static pod, so its containers wait for their devices instead.
        if rejected.is_none()
            && !is_static(pod)
            && let Err(error) = self.shared.devices.admit(pod).await
        {
            rejected =
                Some(Rejection::unexpected(format!("Allocate failed due to {error}, which is unexpected")));
        }
        if rejected.is_none() {
            match self.shared.admission.admit_pod(pod).await {
                Ok(victims) => {
                    join_all(victims.iter().map(|victim| self.shared.preempt(victim))).await;
                }
                Err(rejection) => rejected = Some(rejection),
            }
        }
        if let Some(Rejection { reason, message }) = rejected {
            self.fail(&reason, format!("Pod was rejected: {message}"), None, false);
            self.node.events.warning(pod_ref(pod), reason, message);
        }
    }

    fn check_deadline(&mut self, pod: &Pod, now: Timestamp) {
        if self.sync_state.failed.is_none()
            && !is_terminal(pod)
            && plan::deadline(pod).is_some_and(|deadline| deadline <= now)
        {
            let message = "Pod was active on the node longer than the specified deadline";
            self.node.events.normal(pod_ref(pod), "DeadlineExceeded", message);
            self.fail("DeadlineExceeded", message.to_owned(), None, false);
        }
    }

    /// Fails the pod if the eviction manager has selected it, or the node is shutting down.
    fn check_eviction(&mut self, pod: &Pod) {
        if self.sync_state.failed.is_some() || is_terminal(pod) {
            return;
        }
        let own = grace_period(pod);
        if let Some(phase) = self.shared.eviction.shutdown().filter(|phase| phase.includes(pod)) {
            let message = "Pod was terminated in response to imminent node shutdown.".to_owned();
            self.fail("Terminated", message, Some(own.min(phase.grace)), true);
        } else if let Some(Victim { message, cause, .. }) = self.shared.eviction.victim(uid(pod)) {
            let (reason, grace) = match cause {
                Cause::Hard => ("Evicted", EVICTION_GRACE),
                Cause::Soft => {
                    ("Evicted", self.node.config.eviction_pod_grace_max.min(own).max(EVICTION_GRACE))
                }
                Cause::Preemption => ("Preempting", own),
            };
            self.node.events.warning(pod_ref(pod), reason, message.clone());
            self.fail(reason, message, Some(grace), true);
        }
    }

    fn fail(&mut self, reason: &str, message: String, grace: Option<Duration>, is_disruption: bool) {
        self.sync_state.failed = Some(Failure { reason: reason.to_owned(), message, grace, is_disruption });
    }

    /// Drops the state of removed containers and reads the termination message of each newly exited one.
    fn update_container_state(&mut self, observed: &Observed) {
        let exists = |id: &String| observed.by_id(id).is_some();
        self.sync_state.termination_messages.retain(|id, _| exists(id));
        self.sync_state.started.retain(exists);
        self.sync_state.ready.retain(exists);
        self.sync_state.to_kill.retain(|id, _| exists(id));
        self.sync_state.failed_hooks.retain(|id, _| exists(id));
        for container in &observed.containers {
            let Some(exit) = container.exit() else { continue };
            self.sync_state.ready.remove(&container.id);
            if !self.sync_state.termination_messages.contains_key(&container.id) {
                let message =
                    termination_message(container, exit.code).unwrap_or_else(|| exit.message.clone());
                self.sync_state.termination_messages.insert(container.id.clone(), message);
                // An earlier kubelet has counted the earlier ones.
                if exit.at >= self.created_at {
                    let kind = container_type(&self.desired.borrow().pod, &container.name);
                    metrics::TERMINATED_CONTAINERS.with([kind, &exit.code.to_string(), &exit.reason]).inc();
                }
            }
        }
    }

    /// Records events for containers that have just entered backoff.
    fn record_backoff_events(&self, pod: &Pod, before: &BTreeMap<String, Waiting>, plan: &Plan) {
        let identity = PodIdentity::of(pod);
        for (name, waiting) in &plan.waiting {
            if before.get(name).is_some_and(|before| before.reason == waiting.reason) {
                continue;
            }
            let object_ref = container_ref(pod, name);
            match waiting.reason.as_str() {
                "CrashLoopBackOff" => {
                    let message =
                        format!("Back-off restarting failed container {name} in pod {}", identity.log_name());
                    self.node.events.warning(object_ref, "BackOff", message);
                }
                "ImagePullBackOff" => {
                    let image = find_container(pod, name)
                        .and_then(|spec| spec.into_owned().image)
                        .unwrap_or_default();
                    self.node.events.normal(
                        object_ref.clone(),
                        "BackOff",
                        format!("Back-off pulling image {image:?}"),
                    );
                    self.node.events.warning(object_ref, "Failed", "Error: ImagePullBackOff");
                }
                _ => {}
            }
        }
    }

    /// Executes a pod's first steps. The status from before those steps is reported only if they take longer
    /// than `delay`, which saves two API writes per started pod.
    async fn execute_with_deferred_status(
        &mut self,
        desired: &DesiredPod,
        observed: &Observed,
        ops: &[Op],
        now: Timestamp,
        delay: Duration,
    ) -> StepResult {
        // A final status is left to `report`, which asks the fence first.
        let current_status =
            self.current_status(desired, observed, now).filter(|(_, status)| !is_final(status));
        let shared = self.shared.clone();
        let overdue = async {
            tokio::time::sleep(delay).await;
            shared.runtime.limiter.pace_pending_status().await;
        };
        // The steps do not report, so the status manager can be moved out while they borrow `self`.
        let mut status_manager = std::mem::take(&mut self.status_manager);
        let executed = {
            let mut steps = Box::pin(self.execute(desired, observed, ops, false));
            tokio::select! {
                executed = &mut steps => executed,
                () = overdue => {
                    let reporting = async {
                        if let Some((published, status)) = current_status {
                            status_manager.report(&shared.node.client, published, status).await;
                        }
                    };
                    tokio::join!(steps, reporting).0
                }
            }
        };
        self.status_manager = status_manager;
        executed
    }

    async fn report(&mut self, desired: &DesiredPod, observed: &Observed, now: Timestamp) -> SyncResult {
        let Some((published, status)) = self.current_status(desired, observed, now) else {
            return SyncResult::Synced;
        };
        let has_run = matches!(status.phase.as_deref(), Some("Running" | "Succeeded"));
        if let Some(since) = self.starting_since.take_if(|_| has_run) {
            metrics::POD_START_DURATION.with([]).observe(since.elapsed().as_secs_f64());
        }
        if is_final(&status) && !self.shared.fence.allows_end(&desired.pod).await {
            return SyncResult::Retry;
        }
        self.status_manager.report(&self.node.client, published, status).await
    }

    /// Returns the current status and the API object to write it to, or `None` if there is nothing to report.
    fn current_status<'w>(
        &self,
        desired: &'w DesiredPod,
        observed: &Observed,
        now: Timestamp,
    ) -> Option<(&'w Pod, PodStatus)> {
        if desired.gone {
            return None;
        }
        // A static pod runs even if it has no mirror pod yet.
        let published =
            if is_static(&desired.pod) { desired.mirror.as_deref()? } else { desired.pod.as_ref() };
        let reported = self.status_manager.last_reported(published);
        let terminating = self.terminating_since.is_some();
        // The final status has already been reported, and the runtime has nothing to add.
        if terminating && is_final(&reported) && observed.is_empty() {
            return None;
        }
        let status = status(&StatusInputs {
            pod: &desired.pod,
            reported: &reported,
            observed,
            sync_state: &self.sync_state,
            waiting: &self.waiting,
            node_ip: self.node.config.node_ip,
            runtime_name: &self.node.runtime_name,
            terminating,
            now,
        });
        // Release the resources first, since the scheduler may reuse them as soon as it sees this status.
        if is_final(&status) {
            self.shared.admitted.remove(uid(&desired.pod));
            self.shared.devices.expect_release(uid(&desired.pod));
        }
        Some((published, status))
    }

    async fn execute(
        &mut self,
        desired: &DesiredPod,
        observed: &Observed,
        ops: &[Op],
        terminating: bool,
    ) -> StepResult {
        let mut rest = ops;
        while let Some(first) = rest.first() {
            if matches!(first, Op::StopContainer { .. }) {
                let count = rest.iter().take_while(|op| matches!(op, Op::StopContainer { .. })).count();
                let (stops, others) = rest.split_at(count);
                if !self.stop(desired, observed, stops).await {
                    return StepResult::Failed;
                }
                rest = others;
                continue;
            }
            rest = &rest[1..];
            // Cancel a slow step if the pod is deleted. The next sync observes its partial effects.
            let mut watch = self.desired.clone();
            let is_start = matches!(first, Op::CreateSandbox { .. } | Op::StartContainer { .. });
            if is_start && !self.shared.fence.allows_start(&desired.pod) {
                tokio::select! {
                    () = deletion_requested(&mut watch), if !terminating => {}
                    () = self.shared.fence.wait_for_permit(&desired.pod) => {}
                }
                return StepResult::Progress;
            }
            let shared = self.shared.clone();
            let cancelled = async {
                deletion_requested(&mut watch).await;
                shared.runtime.wait_for_start(&desired.pod).await;
            };
            let result = tokio::select! {
                // Check for deletion before starting another step.
                biased;
                () = cancelled, if !terminating => return StepResult::Progress,
                result = self.step(desired, observed, first) => result,
            };
            match result {
                StepResult::Progress => {}
                other => return other,
            }
        }
        StepResult::Progress
    }

    async fn step(&mut self, desired: &DesiredPod, observed: &Observed, op: &Op) -> StepResult {
        let now = env::now();
        let pod = &desired.pod;
        match op {
            Op::CreateSandbox { .. } if Instant::now() < self.sandbox_due => StepResult::Waiting,
            Op::CreateSandbox { attempt } => {
                if self.sandbox_due.elapsed() >= SANDBOX_BACKOFF_RESET {
                    self.sandbox_backoff.reset();
                }
                let created = match self.shared.runtime.mount_external_volumes(pod).await {
                    Ok(()) => self.shared.runtime.create_sandbox(pod, *attempt, now).await,
                    Err(error) if error.is_attach_limit() => {
                        self.fail(
                            "VolumeAttachmentLimitExceeded",
                            format!("Pod was rejected: {error}"),
                            None,
                            false,
                        );
                        return StepResult::Progress;
                    }
                    Err(_) => Err(()),
                };
                self.sandbox_due = Instant::now() + self.sandbox_backoff.next_delay();
                match created {
                    Ok(()) => StepResult::Progress,
                    Err(()) => StepResult::Failed,
                }
            }
            Op::StartContainer { name, attempt, sandbox, .. } => {
                self.start(desired, observed, name, *attempt, sandbox).await
            }
            Op::StopContainer { .. } => StepResult::Progress,
            Op::Resize { containers } => {
                self.resize(pod, containers).await;
                StepResult::Progress
            }
            Op::RemoveContainer { id } => {
                if let Some(container) = observed.by_id(id) {
                    log_rotation::remove_files(
                        container,
                        &self.node.config.pod_dir(&PodIdentity::of(pod).uid),
                    );
                }
                self.step_result(pod, "RemoveContainer", self.node.cri.remove_container(id).await)
            }
            Op::StopSandbox { id } => {
                let stopped = self.shared.runtime.limiter.occupy_during(self.node.cri.stop_sandbox(id)).await;
                self.sync_state.stopped_sandboxes.extend(stopped.is_ok().then(|| id.clone()));
                self.step_result(pod, "KillPodSandbox", stopped)
            }
            Op::RemoveSandbox { id } => {
                self.sync_state.stopped_sandboxes.remove(id);
                self.step_result(pod, "RemovePodSandbox", self.node.cri.remove_sandbox(id).await)
            }
            Op::UnprepareClaims => {
                let unprepared = Box::pin(self.shared.runtime.claims.unprepare(uid(pod))).await;
                self.step_result(pod, "NodeUnprepareResources", unprepared)
            }
            Op::Finish => self.finish(desired).await,
        }
    }

    fn step_result(&self, pod: &Pod, action: &str, result: Result<(), impl std::error::Error>) -> StepResult {
        match result {
            Ok(()) => StepResult::Progress,
            Err(error) => {
                tracing::warn!(%error, pod = %name(pod), action, "pod sync step failed");
                let message = format!("error killing pod: failed to {action:?} for {:?}: {error}", uid(pod));
                self.node.events.warning(pod_ref(pod), "FailedKillPod", message);
                StepResult::Failed
            }
        }
    }

    /// Returns a container's image, or else how the sync continues while it is being pulled.
    async fn image(
        &mut self,
        pod: &Arc<Pod>,
        observed: &Observed,
        name: &str,
        image: &str,
        sandbox: &str,
    ) -> Result<Pulled, StepResult> {
        let is_alone = pod.spec.as_ref().is_some_and(|spec| spec.containers.len() == 1)
            && !observed.containers.iter().any(Container::is_running);
        let (mut pull, limit, otherwise) = match self.pulls.remove(name).filter(|pull| pull.image == image) {
            Some(pull) => (pull, Duration::ZERO, StepResult::Waiting),
            None if is_alone => {
                return Ok(self.shared.runtime.ensure_image(pod, observed, name, sandbox).await);
            }
            None => {
                let (shared, pod, observed) = (self.shared.clone(), pod.clone(), observed.clone());
                let (name, sandbox) = (name.to_owned(), sandbox.to_owned());
                let pull = async move { shared.runtime.ensure_image(&pod, &observed, &name, &sandbox).await };
                // The next sync observes the containers that this one has started.
                (
                    BackgroundPull::start(image.to_owned(), pull, self.changed.clone()),
                    PULL_WAIT,
                    StepResult::Progress,
                )
            }
        };
        let pulled = pull.result(limit).await;
        if pulled.is_none() {
            self.pulls.insert(name.to_owned(), pull);
        }
        pulled.ok_or(otherwise)
    }

    async fn start(
        &mut self,
        desired: &DesiredPod,
        observed: &Observed,
        name: &str,
        attempt: u32,
        sandbox: &str,
    ) -> StepResult {
        let pod = &desired.pod;
        let image = find_container(pod, name).and_then(|spec| spec.into_owned().image).unwrap_or_default();
        let pulled = match self.wait_for_policies(pod, observed, sandbox).await {
            Ok(()) => match self.image(pod, observed, name, &image, sandbox).await {
                Ok(pulled) => pulled,
                Err(pending) => return pending,
            },
            Err(failure) => Err(failure),
        };
        // The permit may have expired during the pull.
        if !self.shared.fence.allows_start(pod) {
            return StepResult::Progress;
        }
        let before = observed.newest(name).zip(find_container(pod, name));
        if before.is_some_and(|(before, spec)| plan::is_outdated(before, &spec)) {
            self.sync_state.restart_backoff.reset(name);
        }
        let result = match pulled {
            Ok(pulled) => {
                self.shared.runtime.start_container(pod, observed, name, attempt, sandbox, &pulled).await
            }
            Err(failure) => Err(failure),
        };
        let now = env::now();
        if let (Some(resize), Some(spec)) = (&mut self.sync_state.resize, find_container(pod, name)) {
            resize.actuate(&spec);
        }
        self.sync_state.blocked.remove(name);
        if !matches!(result, Err(StartFailure::Pull(_))) {
            self.sync_state.pull_failures.remove(&image);
            self.sync_state.pull_backoff.reset(&image);
        }
        match result {
            Ok(()) => {}
            Err(StartFailure::Pull(message)) => {
                self.sync_state.pull_backoff.next(&image, now);
                self.sync_state.pull_failures.insert(image, PullFailure { at: now, message });
                return StepResult::Progress;
            }
            Err(StartFailure::Blocked(waiting)) => {
                self.sync_state.blocked.insert(name.to_owned(), (waiting, after(now, BLOCKED_RETRY)));
                return StepResult::Progress;
            }
            Err(StartFailure::HookFailed { id, error }) => {
                self.sync_state.to_kill.insert(id.clone(), ("FailedPostStartHook".to_owned(), None));
                self.sync_state.failed_hooks.insert(id, error);
            }
            Err(StartFailure::RunFailed(waiting)) => {
                self.sync_state.blocked.insert(name.to_owned(), (waiting, after(now, FAILED_RETRY)));
            }
        }
        if attempt > 0 {
            self.sync_state.restart_backoff.next(name, now);
        }
        StepResult::Progress
    }

    /// Starts a refresh of the CSI volumes if one is due and the previous one has finished.
    fn refresh_csi_volumes(&mut self, desired: &DesiredPod) {
        self.csi_refresh.try_join_next();
        if self.csi_refresh.is_empty() && self.csi_volumes_at.elapsed() >= CSI_VOLUMES_REFRESH {
            let (shared, pod) = (self.shared.clone(), desired.pod.clone());
            self.csi_refresh.spawn(async move { shared.runtime.volumes.refresh_external(&pod).await });
            self.csi_volumes_at = Instant::now();
        }
    }
}

// NetworkPolicies.
impl Worker {
    fn report_address(&self, pod: &Arc<Pod>, observed: &Observed) {
        let Some(enforcer) = &self.node.config.policy_enforcer else { return };
        let sandbox = observed.ready_sandbox();
        // Containers can outlive their sandbox process, and still use its address.
        if sandbox.is_some() || !observed.containers.iter().any(Container::is_running) {
            let address = sandbox.and_then(|sandbox| sandbox.ips.first()?.parse().ok());
            enforcer.report(pod, address);
        }
    }

    /// Keeps the pod from forging its source address. A host that cannot do that runs the pod with a warning.
    async fn filter_source(&mut self, pod: &Pod, observed: &Observed) -> Result<(), StartFailure> {
        let Some(sandbox) = observed.ready_sandbox() else { return Ok(()) };
        let Some(address) = sandbox.ips.first().and_then(|ip| ip.parse().ok()) else { return Ok(()) };
        if self.filtered_sandbox.as_ref() == Some(&sandbox.id) {
            return Ok(());
        }
        if let Err(error) = self.node.host.filter_source(&self.node.config, &sandbox.id, address).await {
            let message = format!(
                "Failed to keep the pod from forging its source address: {error}. The worker needs the kernel modules \
                 sch_ingress and cls_bpf, and the runtime's /var/lib/cni."
            );
            self.node.events.warning(pod_ref(pod), "FailedSourceFilter", &message);
            if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Unsupported) {
                return Err(StartFailure::Blocked(waiting("ContainerCreating", message)));
            }
        }
        self.filtered_sandbox = Some(sandbox.id.clone());
        Ok(())
    }

    /// Holds back the first container of a sandbox until its source filter and NetworkPolicies are enforced.
    async fn wait_for_policies(
        &mut self,
        pod: &Pod,
        observed: &Observed,
        sandbox: &str,
    ) -> Result<(), StartFailure> {
        self.filter_source(pod, observed).await?;
        let Some(enforcer) = &self.node.config.policy_enforcer else { return Ok(()) };
        let has_address = observed.ready_sandbox().is_some_and(|sandbox| !sandbox.ips.is_empty());
        let has_passed = self.enforced_sandbox.as_deref() == Some(sandbox)
            || observed.containers.iter().any(|container| container.sandbox == sandbox);
        if !has_address || has_passed {
            return Ok(());
        }
        let limit = if is_static(pod) { STATIC_POD_POLICY_WAIT } else { POLICY_WAIT };
        let enforced = enforcer.enforced(pod, observed.containers.is_empty() && !is_static(pod));
        let result = tokio::time::timeout(limit, enforced).await.unwrap_or_else(|_| Err("timed out".into()));
        if let Err(error) = result {
            let message = format!("NetworkPolicies are not enforced yet: {error}");
            self.node.events.warning(pod_ref(pod), "NetworkNotReady", &message);
            if !is_static(pod) {
                return Err(StartFailure::Blocked(waiting("ContainerCreating", message)));
            }
        }
        self.enforced_sandbox = Some(sandbox.to_owned());
        Ok(())
    }
}

// Probes.
impl Worker {
    /// Starts the probes that running containers need and stops all others.
    fn sync_probes(&mut self, pod: &Pod, observed: &Observed, now: Timestamp) {
        let running = |id: &str| observed.by_id(id).is_some_and(Container::is_running);
        let terminating = self.terminating_since.is_some();
        // During termination, readiness probes continue but startup and liveness probes stop.
        self.probes.retain(|id, kind| running(id) && (!terminating || kind == ProbeKind::Readiness));
        let empty = PodSpec::default();
        let spec = pod.spec.as_ref().unwrap_or(&empty);
        let ips = self.shared.runtime.pod_ips(pod, observed);
        let ip = ips.first().map(String::as_str).unwrap_or_default();
        let inits = spec.init_containers.iter().flatten().filter(|spec| is_sidecar(spec));
        for spec in inits.chain(&spec.containers) {
            if let Some(container) = observed.newest(&spec.name).filter(|container| container.is_running()) {
                self.probe(spec, container, ip, now);
            }
        }
    }

    fn probe(&mut self, spec: &Spec, container: &Container, ip: &str, now: Timestamp) {
        let id = &container.id;
        let terminating = self.terminating_since.is_some();
        let mut ensure = |kind, probe: &Probe, verdict| {
            if terminating && kind != ProbeKind::Readiness {
                return;
            }
            let target = Target {
                container_id: id.clone(),
                kind,
                probe: probe.clone(),
                action: Action::from_probe(probe, spec, ip),
                started_at: container.started_at,
                verdict,
            };
            self.probes.ensure(target, now);
        };
        if !self.sync_state.started.contains(id) {
            match &spec.startup_probe {
                Some(probe) => return ensure(ProbeKind::Startup, probe, None),
                None => {
                    self.sync_state.started.insert(id.clone());
                }
            }
        }
        match &spec.readiness_probe {
            Some(probe) => ensure(ProbeKind::Readiness, probe, Some(self.sync_state.ready.contains(id))),
            None => {
                self.sync_state.ready.insert(id.clone());
            }
        }
        if let Some(probe) = &spec.liveness_probe {
            ensure(ProbeKind::Liveness, probe, Some(true));
        }
    }

    fn on_probe_result(&mut self, result: ProbeResult) {
        let ProbeResult { container_id: id, kind, verdict, event } = result;
        let pod = self.desired.borrow().pod.clone();
        let container = self.probed_name(&pod, &id);
        if let Some((reason, message)) = event {
            let object_ref = container_ref(&pod, &container);
            self.node.events.warning(object_ref, reason, format!("{} probe {message}", kind.name()));
        }
        match (kind, verdict) {
            (ProbeKind::Startup, Some(true)) => {
                self.sync_state.started.insert(id);
            }
            (ProbeKind::Readiness, Some(true)) => {
                self.sync_state.ready.insert(id);
            }
            (ProbeKind::Readiness, Some(false)) => {
                self.sync_state.ready.remove(&id);
            }
            (ProbeKind::Startup | ProbeKind::Liveness, Some(false)) => {
                let what = kind.name().to_lowercase();
                let message = format!("Container {container} failed {what} probe, will be restarted");
                self.sync_state.to_kill.insert(id, (message, Some(kind)));
            }
            (ProbeKind::Liveness, Some(true)) | (_, None) => {}
        }
    }

    /// Looks up a container's name by ID in the last reported status.
    fn probed_name(&self, pod: &Pod, id: &str) -> String {
        let reported = self.status_manager.last_reported(pod);
        let status = container_statuses(&reported).find(|status| runtime_id(status) == Some(id));
        status.map(|status| status.name.clone()).unwrap_or_default()
    }
}

// In-place resize.
impl Worker {
    /// Resumes a resize that a previous kubelet allocated but did not actuate.
    fn adopt_resize(&mut self, pod: &Arc<Pod>) {
        let actuated = from_status(pod, ResourceState::Actuated);
        let allocated = self.shared.admitted.get(uid(pod));
        if allocated.is_some_and(|allocated| !same_resources(&allocated, &actuated)) {
            self.sync_state.resize =
                Some(Resize { generation: pod.metadata.generation, actuated, failed: None });
        }
    }

    /// Allocates the pod's desired resources if they fit. Otherwise rewrites `desired` to the allocated
    /// resources.
    fn allocate(&mut self, desired: &mut DesiredPod) {
        self.sync_state.resize_rejection = None;
        let pod = desired.pod.clone();
        let Some(allocated) = self.shared.admitted.get(uid(&pod)) else { return };
        if same_resources(&pod, &allocated) {
            return;
        }
        let generation = pod.metadata.generation;
        if !desired.gone && pod.metadata.deletion_timestamp.is_none() {
            let object_ref = PodIdentity::of(&pod).reference(None);
            let Some(rejection) = self.shared.admission.resize(&pod) else {
                self.node.events.normal(
                    object_ref,
                    "ResizeStarted",
                    resize::message("started", &pod, generation, None),
                );
                let actuated = self.sync_state.resize.take().map_or(allocated, |resize| resize.actuated);
                self.sync_state.resize = Some(Resize { generation, actuated, failed: None });
                return;
            };
            if !self.is_reported(&pod, &rejection) {
                let message = resize::message(&rejection.reason, &pod, generation, Some(&rejection.message));
                self.node.events.warning(object_ref, format!("Resize{}", rejection.reason), message);
            }
            self.sync_state.resize_rejection = Some(rejection);
        }
        desired.pod = Arc::new(with_resources_of(&pod, &allocated));
    }

    /// Returns whether the status already reports this rejection for the pod's current generation.
    fn is_reported(&self, pod: &Pod, rejection: &Rejection) -> bool {
        self.status_manager.last_reported(pod).conditions.iter().flatten().any(|condition| {
            condition.type_ == PENDING
                && condition.reason.as_ref() == Some(&rejection.reason)
                && condition.observed_generation == pod.metadata.generation
        })
    }

    /// Actuates the allocated resources. A failure is reported in the pod's status and retried.
    async fn resize(&mut self, pod: &Pod, containers: &[(String, String)]) {
        let Some(resize) = &mut self.sync_state.resize else { return };
        let object_ref = pod_ref(pod);
        let generation = resize.generation;
        match self.shared.runtime.resize_pod(pod, resize, containers).await.map_err(|error| error.to_string())
        {
            Ok(()) => {
                let message = resize::message("completed", pod, generation, None);
                self.node.events.normal(object_ref, "ResizeCompleted", message);
                self.sync_state.resize = None;
            }
            Err(error) => {
                // Keep the first error: the message may contain current usage, which differs on every
                // attempt.
                let first = resize.failed.take().map(|(first, _)| first);
                if first.is_none() {
                    let message = resize::message("error", pod, generation, Some(&error));
                    self.node.events.warning(object_ref, "ResizeError", message);
                }
                resize.failed = Some((first.unwrap_or(error), after(env::now(), RESIZE_RETRY)));
            }
        }
    }
}

// Termination.
impl Worker {
    fn termination(&mut self, desired: &DesiredPod, now: Timestamp) -> Option<Termination> {
        let meta = &desired.pod.metadata;
        if !desired.gone && meta.deletion_timestamp.is_none() {
            return None;
        }
        let since = *self.terminating_since.get_or_insert(now);
        let seconds = meta
            .deletion_grace_period_seconds
            .or(desired.pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds))
            .unwrap_or(30);
        Some(Termination { since, grace: Duration::from_secs(u64::try_from(seconds).unwrap_or(0)) })
    }

    /// Stops containers concurrently, respecting sidecar order. Returns early if the pod's grace period
    /// changes, so that the stops are planned again. Returns false if any stop failed.
    async fn stop(&mut self, desired: &DesiredPod, observed: &Observed, stops: &[Op]) -> bool {
        let shared = self.shared.clone();
        let ips = shared.runtime.pod_ips(&desired.pod, observed);
        let ended = watch::Sender::new(BTreeSet::new());
        let (shared, ips, ended) = (&shared, &ips, &ended);
        let all = stops.iter().filter_map(|op| match op {
            Op::StopContainer { id, grace, message, after } => {
                let container = observed.by_id(id)?;
                Some(async move {
                    let predecessors = async {
                        let all = |ended: &BTreeSet<&String>| after.iter().all(|id| ended.contains(id));
                        // The sender outlives all waiters.
                        let _ = ended.subscribe().wait_for(all).await;
                    };
                    let stopped = shared
                        .runtime
                        .stop_container(&desired.pod, container, *grace, ips, message, predecessors)
                        .await;
                    if stopped {
                        ended.send_modify(|ended| {
                            ended.insert(id);
                        });
                    }
                    stopped
                })
            }
            _ => None,
        });
        let mut watch = self.desired.clone();
        let old = desired.pod.metadata.deletion_grace_period_seconds;
        let changed = async {
            // If the sender is gone, no more updates will arrive.
            let shorter =
                |new: &DesiredPod| new.gone || new.pod.metadata.deletion_grace_period_seconds != old;
            if watch.wait_for(shorter).await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        // A container that is being replaced must not be reported as terminated, whatever its restart policy.
        let is_killed =
            |op: &Op| matches!(op, Op::StopContainer { id, .. } if self.sync_state.to_kill.contains_key(id));
        let may_report = self.terminating_since.is_some() || stops.iter().all(is_killed);
        tokio::select! {
            stopped = join_all(all) => stopped.into_iter().all(|stopped| stopped),
            () = changed, if !desired.gone => true,
            () = self.report_during_stop(desired), if may_report => true,
        }
    }

    /// Reports probe results until cancelled. A terminating container may keep serving for a while, or hang.
    async fn report_during_stop(&mut self, desired: &DesiredPod) {
        while let Some(result) = self.probe_results.recv().await {
            self.on_probe_result(result);
            if let Ok(observed) = observe(&*self.node.cri, uid(&desired.pod)).await {
                self.update_container_state(&observed);
                self.report(desired, &observed, env::now()).await;
            }
        }
        // No more probe results will arrive.
        std::future::pending().await
    }

    /// Removes the pod's remaining resources from the node and, if it is being deleted, its API object.
    async fn finish(&mut self, desired: &DesiredPod) -> StepResult {
        self.probes.retain(|_, _| false);
        let identity = PodIdentity::of(&desired.pod);
        self.shared.devices.release(&identity.uid).await;
        if let Err(error) = self.shared.runtime.clean_up(&desired.pod).await {
            tracing::warn!(%error, pod = %identity.log_name(), "failed to remove pod directories");
            self.node.events.warning(identity.reference(None), "FailedUnMount", error.to_string());
            return StepResult::Failed;
        }
        self.shared.admitted.remove(&identity.uid);
        if desired.gone {
            return StepResult::Finished;
        }
        match self.node.delete_pod(&identity).await {
            Ok(()) => StepResult::Finished,
            Err(error) => {
                tracing::warn!(%error, pod = %identity.log_name(), "failed to delete terminated pod");
                StepResult::Failed
            }
        }
    }
}

fn is_final(status: &PodStatus) -> bool {
    matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"))
}

/// Returns how long the status update may be deferred, or `None` if these are not a new pod's first steps.
fn status_delay(observed: &Observed, ops: &[Op]) -> Option<Duration> {
    let is_start = |op: &Op| matches!(op, Op::StartContainer { attempt: 0, .. });
    match ops {
        [Op::CreateSandbox { attempt: 0 }] => Some(SANDBOX_STATUS_DELAY),
        [_, ..] if observed.containers.is_empty() && ops.iter().all(is_start) => {
            Some(CONTAINERS_STATUS_DELAY)
        }
        _ => None,
    }
}

async fn deletion_requested(desired: &mut watch::Receiver<DesiredPod>) {
    let ends = |desired: &DesiredPod| desired.gone || desired.pod.metadata.deletion_timestamp.is_some();
    if desired.wait_for(ends).await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// Returns the `container_type` label of a container.
fn container_type(pod: &Pod, name: &str) -> &'static str {
    match &pod.spec {
        Some(spec) if spec.containers.iter().any(|one| one.name == name) => "container",
        Some(spec) if spec.init_containers.iter().flatten().any(|one| one.name == name) => "init_container",
        _ => "ephemeral_container",
    }
}

/// Returns a container's ID without the runtime's name.
fn runtime_id(status: &ContainerStatus) -> Option<&str> {
    Some(status.container_id.as_deref()?.split_once("://")?.1)
}

fn earlier(a: Option<Timestamp>, b: Timestamp) -> Option<Timestamp> {
    Some(a.map_or(b, |a| a.min(b)))
}

fn name(pod: &Pod) -> String {
    PodIdentity::of(pod).log_name()
}
