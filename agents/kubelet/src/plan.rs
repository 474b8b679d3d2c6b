//! Computes the next actions for a pod as a pure function of its spec, the runtime's state, the worker's
//! [`SyncState`] and the time. The upstream counterpart is `computePodActions` in `pkg/kubelet/kuberuntime`.

pub(crate) mod sync_state;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use client::k8s_openapi::api::core::v1::{Container as Spec, ContainerRestartRule, Pod, PodSpec};
use jiff::Timestamp;

use crate::backoff::{after, format_delay, is_pending};
use crate::plan::sync_state::SyncState;
use crate::pod::ephemeral;
use crate::pod::identity::{PodIdentity, container_hash};
use crate::pod::spec::{all_containers, container_statuses, grace_period, is_sidecar, is_terminal};
use crate::pod::start_failure::Waiting;
use crate::prober::manager::ProbeKind;
use crate::resize::{ResizeAction, resize_action};
use crate::runtime::observed::{Container, Exit, Observed, State};

/// Time for which an error such as `ErrImagePull` is reported before it becomes `ImagePullBackOff`.
const ERROR_REPORT_PERIOD: Duration = Duration::from_secs(4);

/// One step of a plan. Steps run in order, except that consecutive container stops run concurrently.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Op {
    CreateSandbox {
        attempt: u32,
    },
    StartContainer {
        name: String,
        kind: Kind,
        attempt: u32,
        sandbox: String,
    },
    StopContainer {
        id: String,
        grace: Duration,
        message: String,
        /// IDs of the containers that must exit before this one is signaled, within the grace period.
        after: Vec<String>,
    },
    /// Applies the allocated resources to the pod's cgroup and to these running containers, given as name and
    /// ID.
    Resize {
        containers: Vec<(String, String)>,
    },
    RemoveContainer {
        id: String,
    },
    StopSandbox {
        id: String,
    },
    RemoveSandbox {
        id: String,
    },
    /// Removes the pod's directories and, if the pod was deleted, its API object. Always the last step.
    Finish,
    /// Has drivers undo the preparation of the pod's ResourceClaims.
    UnprepareClaims,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Init,
    /// An init container with restart policy Always.
    Sidecar,
    Main,
    /// An ephemeral container, which is never restarted.
    Ephemeral,
}

/// An externally requested termination of a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Termination {
    /// The time at which termination began.
    pub(crate) since: Timestamp,
    /// Termination grace period.
    pub(crate) grace: Duration,
}

/// The next steps for a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) ops: Vec<Op>,
    /// Waiting reasons, by container name.
    pub(crate) waiting: BTreeMap<String, Waiting>,
    /// The time of the next sync if no event arrives before.
    pub(crate) resync_at: Option<Timestamp>,
    /// Whether the pod is terminal and fully stopped, so that its volumes can be released.
    pub(crate) is_finished: bool,
}

impl Plan {
    fn resync_by(&mut self, time: Timestamp) {
        self.resync_at = Some(self.resync_at.map_or(time, |earlier| earlier.min(time)));
    }
}

/// Plans the next steps for `pod`. `termination` is set if the pod was deleted or is an orphan.
pub(crate) fn plan(
    pod: &Pod,
    termination: Option<&Termination>,
    observed: &Observed,
    sync_state: &SyncState,
    now: Timestamp,
) -> Plan {
    let empty = PodSpec::default();
    let planner = Planner { pod, spec: pod.spec.as_ref().unwrap_or(&empty), observed, sync_state, now };
    if let Some(termination) = termination {
        return planner.terminate(termination);
    }
    if sync_state.failed.is_some() || is_terminal(pod) || planner.is_done() {
        return planner.stop_terminal();
    }
    let mut plan = planner.sync();
    if let Some(deadline) = deadline(pod) {
        plan.resync_by(deadline);
    }
    plan
}

/// Returns the time at which `activeDeadlineSeconds` expires.
pub(crate) fn deadline(pod: &Pod) -> Option<Timestamp> {
    let seconds = pod.spec.as_ref()?.active_deadline_seconds?;
    let start = pod.status.as_ref()?.start_time.as_ref()?.0;
    Some(after(start, Duration::from_secs(u64::try_from(seconds).unwrap_or(0))))
}

/// Returns whether a container's image differs from its current spec.
pub(crate) fn is_outdated(container: &Container, spec: &Spec) -> bool {
    !container.hash.is_empty() && container.hash != container_hash(spec)
}

/// Returns whether a container that exited with `exit_code` is restarted. Its first matching restart rule
/// takes precedence, then its own restart policy, then the pod's.
pub(crate) fn restarts(pod: &PodSpec, container: &Spec, exit_code: i32) -> bool {
    if matching_rule(container, exit_code).is_some_and(|action| matches!(action, "Restart" | RESTART_ALL)) {
        return true;
    }
    match container.restart_policy.as_deref().or(pod.restart_policy.as_deref()) {
        Some("Never") => false,
        Some("OnFailure") => exit_code != 0,
        _ => true,
    }
}

/// The restart rule action that restarts the whole pod, including init containers.
const RESTART_ALL: &str = "RestartAllContainers";

/// Returns the action of the container's first restart rule that matches `exit_code`.
fn matching_rule(container: &Spec, exit_code: i32) -> Option<&str> {
    let fits = |rule: &&ContainerRestartRule| {
        rule.exit_codes.as_ref().is_some_and(|codes| {
            let is_listed = codes.values.iter().flatten().any(|code| *code == exit_code);
            is_listed == (codes.operator == "In")
        })
    };
    container.restart_policy_rules.iter().flatten().find(fits).map(|rule| rule.action.as_str())
}

/// Returns whether any container has a `RestartAllContainers` rule.
pub(crate) fn can_restart_all(pod: &PodSpec) -> bool {
    let mut rules = all_containers(pod).flat_map(|spec| spec.restart_policy_rules.iter().flatten());
    rules.any(|rule| rule.action == RESTART_ALL)
}

/// Returns the container whose exit matches a `RestartAllContainers` rule.
pub(crate) fn restart_trigger<'a>(
    pod: &'a PodSpec,
    observed: &'a Observed,
) -> Option<(&'a Spec, &'a Container, &'a Exit)> {
    all_containers(pod).find_map(|spec| {
        let container = observed.newest_in(&observed.ready_sandbox()?.id, &spec.name)?;
        let exit = container.exit()?;
        if matching_rule(spec, exit.code) != Some(RESTART_ALL) {
            return None;
        }
        // The sidecars of a pod that has finished are stopped, which must not start it again.
        let was_stopped = is_sidecar(spec) && finished_at(pod, observed).is_some_and(|at| at < exit.at);
        (!was_stopped).then_some((spec, container, exit))
    })
}

/// Returns when the last main container exited permanently, or an init container failed permanently.
fn finished_at(pod: &PodSpec, observed: &Observed) -> Option<Timestamp> {
    let ended =
        |spec: &Spec| observed.newest(&spec.name)?.exit().filter(|exit| !restarts(pod, spec, exit.code));
    if pod.containers.iter().all(|spec| observed.newest(&spec.name).is_none()) {
        let inits = pod.init_containers.iter().flatten().filter(|spec| !is_sidecar(spec));
        return inits.filter_map(ended).find(|exit| exit.code != 0).map(|exit| exit.at);
    }
    pod.containers.iter().try_fold(Timestamp::MIN, |last, spec| Some(last.max(ended(spec)?.at)))
}

struct Planner<'a> {
    pod: &'a Pod,
    spec: &'a PodSpec,
    observed: &'a Observed,
    sync_state: &'a SyncState,
    now: Timestamp,
}

impl Planner<'_> {
    fn inits(&self) -> &[Spec] {
        self.spec.init_containers.as_deref().unwrap_or_default()
    }

    /// Plans the termination of a deleted pod: stop containers, stop sandboxes, then remove everything.
    fn terminate(&self, termination: &Termination) -> Plan {
        let mut plan = Plan::default();
        let elapsed = Duration::try_from(self.now.duration_since(termination.since)).unwrap_or_default();
        plan.ops = self.stops(termination.grace.saturating_sub(elapsed));
        if !plan.ops.is_empty() {
            return plan;
        }
        plan.ops.extend(self.sandbox_stops());
        // The final status waits for this, and needs the containers.
        if self.sync_state.holds_claims {
            plan.ops.push(Op::UnprepareClaims);
            return plan;
        }
        plan.ops.extend(self.removals());
        plan.ops.push(Op::Finish);
        plan
    }

    /// Stops whatever still runs in a terminal pod. Containers are kept for their logs, except that those of
    /// an evicted pod are removed to reclaim disk space once the eviction has been reported.
    fn stop_terminal(&self) -> Plan {
        let given = self.sync_state.failed.as_ref().and_then(|failure| failure.grace);
        let mut plan = Plan { ops: self.stops(given.unwrap_or(grace_period(self.pod))), ..Plan::default() };
        if plan.ops.is_empty() {
            plan.is_finished = self.observed.sandboxes.iter().all(|sandbox| !sandbox.ready);
            plan.ops.extend(self.sandbox_stops());
            if self.sync_state.holds_claims {
                plan.ops.push(Op::UnprepareClaims);
            } else if self
                .pod
                .status
                .as_ref()
                .is_some_and(|status| status.reason.as_deref() == Some("Evicted"))
            {
                plan.ops.extend(self.removals());
            }
        }
        plan
    }

    /// Returns steps that stop every sandbox that may still hold an IP address.
    fn sandbox_stops(&self) -> impl Iterator<Item = Op> {
        let all = self.observed.sandboxes.iter();
        all.filter(|sandbox| sandbox.ready || !self.sync_state.stopped_sandboxes.contains(&sandbox.id))
            .map(|sandbox| Op::StopSandbox { id: sandbox.id.clone() })
    }

    /// Returns steps that remove all of the pod's containers and sandboxes.
    fn removals(&self) -> impl Iterator<Item = Op> {
        let containers = self.observed.containers.iter().map(|c| Op::RemoveContainer { id: c.id.clone() });
        containers.chain(self.observed.sandboxes.iter().map(|s| Op::RemoveSandbox { id: s.id.clone() }))
    }

    /// Returns steps that stop all running containers. Sidecars stop after the main containers, one at a
    /// time, in reverse start order.
    fn stops(&self, grace: Duration) -> Vec<Op> {
        let running = || self.observed.containers.iter().filter(|container| container.is_running());
        let ids = |name: &str| -> Vec<String> {
            running().filter(|container| container.name == name).map(|c| c.id.clone()).collect()
        };
        let mut earlier: Vec<String> = self.spec.containers.iter().flat_map(|spec| ids(&spec.name)).collect();
        let mut predecessors: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for spec in self.inits().iter().rev().filter(|spec| is_sidecar(spec)) {
            predecessors.insert(&spec.name, earlier.clone());
            earlier.extend(ids(&spec.name));
        }
        let stop = |container: &Container| Op::StopContainer {
            id: container.id.clone(),
            grace,
            message: format!("Stopping container {}", container.name),
            after: predecessors.get(container.name.as_str()).cloned().unwrap_or_default(),
        };
        running().map(stop).collect()
    }

    fn is_done(&self) -> bool {
        finished_at(self.spec, self.observed).is_some() && restart_trigger(self.spec, self.observed).is_none()
    }

    fn sync(&self) -> Plan {
        let mut plan = Plan::default();
        let Some(sandbox) = self.observed.ready_sandbox() else {
            let stale: Vec<Op> = self.stops(grace_period(self.pod));
            if !stale.is_empty() {
                plan.ops = stale;
                return plan;
            }
            plan.ops.extend(self.sandbox_stops());
            let last = self.observed.sandboxes.iter().map(|sandbox| sandbox.attempt).max();
            plan.ops.push(Op::CreateSandbox { attempt: last.map_or(0, |attempt| attempt + 1) });
            return plan;
        };
        if self.restart_all(&mut plan) || self.resize(&sandbox.id, &mut plan) {
            return plan;
        }
        self.collect_garbage(&sandbox.id, &mut plan);
        self.start_ephemeral(&sandbox.id, &mut plan);
        if self.initialized(&sandbox.id, &mut plan) {
            for spec in &self.spec.containers {
                self.sync_container(spec, Kind::Main, &sandbox.id, &mut plan);
            }
        }
        plan
    }

    /// Applies a `RestartAllContainers` rule by stopping and removing all containers, so that the pod
    /// restarts in the same sandbox. The triggering container is removed last. Returns whether such a rule
    /// matched.
    fn restart_all(&self, plan: &mut Plan) -> bool {
        let Some((spec, triggering, exit)) = restart_trigger(self.spec, self.observed) else { return false };
        if self.in_backoff(spec, triggering, exit, plan) {
            return true;
        }
        // As upstream, there is no grace period: the rule is for a quick restart.
        plan.ops = self.stops(Duration::ZERO);
        if plan.ops.is_empty() {
            let others = self.observed.containers.iter().filter(|container| container.id != triggering.id);
            let all = others.chain([triggering]);
            plan.ops = all.map(|container| Op::RemoveContainer { id: container.id.clone() }).collect();
        }
        true
    }

    /// Plans a pending resize. Containers whose resize policy requires a restart are stopped before it and
    /// started after it, regardless of restart policy. Returns false if no resize is due.
    fn resize(&self, sandbox: &str, plan: &mut Plan) -> bool {
        let Some(resize) = &self.sync_state.resize else { return false };
        if let Some((_, until)) = &resize.failed
            && is_pending(*until, self.now)
        {
            plan.resync_by(*until);
            return false;
        }
        let inits =
            self.inits().iter().map(|spec| (spec, if is_sidecar(spec) { Kind::Sidecar } else { Kind::Init }));
        let mains = self.spec.containers.iter().map(|spec| (spec, Kind::Main));
        let (mut containers, mut to_restart) = (Vec::new(), Vec::new());
        for (spec, kind) in inits.chain(mains) {
            let container = self.observed.newest_in(sandbox, &spec.name);
            let Some(container) = container.filter(|container| container.is_running()) else { continue };
            match resize.actuated.spec.as_ref().map(|actuated| resize_action(actuated, self.spec, spec)) {
                Some(ResizeAction::InPlace) => containers.push((spec.name.clone(), container.id.clone())),
                Some(ResizeAction::Restart) => {
                    let message = format!("Container {} resize requires restart", spec.name);
                    self.stop_to_start(spec, container, message, plan);
                    to_restart.push((spec, kind));
                }
                Some(ResizeAction::Unchanged) | None => {}
            }
        }
        plan.ops.push(Op::Resize { containers });
        for (spec, kind) in to_restart {
            self.start(spec, kind, sandbox, plan);
        }
        true
    }

    /// Starts the ephemeral containers that have never run according to both the runtime and the pod status.
    fn start_ephemeral(&self, sandbox: &str, plan: &mut Plan) {
        let status = self.pod.status.as_ref().and_then(|status| status.ephemeral_container_statuses.as_ref());
        for ephemeral in ephemeral::of(self.spec) {
            let reported = status.into_iter().flatten().find(|reported| reported.name == ephemeral.name);
            let ran = reported.is_some_and(|reported| reported.container_id.is_some());
            if !ran && self.observed.newest(&ephemeral.name).is_none() {
                self.start(&ephemeral::as_container(ephemeral), Kind::Ephemeral, sandbox, plan);
            }
        }
    }

    /// Plans the init containers in order, and returns whether the main containers may run.
    fn initialized(&self, sandbox: &str, plan: &mut Plan) -> bool {
        let created =
            self.spec.containers.iter().any(|spec| self.observed.newest_in(sandbox, &spec.name).is_some());
        for spec in self.inits() {
            if is_sidecar(spec) {
                let up = self.sync_container(spec, Kind::Sidecar, sandbox, plan);
                if !up && !created {
                    return false;
                }
                continue;
            }
            if created {
                continue;
            }
            let succeeded = self
                .observed
                .newest_in(sandbox, &spec.name)
                .and_then(Container::exit)
                .is_some_and(|exit| exit.code == 0);
            if !succeeded {
                self.sync_container(spec, Kind::Init, sandbox, plan);
                return false;
            }
        }
        true
    }

    /// Starts, restarts or replaces one container as needed. Returns whether it is running and has started.
    fn sync_container(&self, spec: &Spec, kind: Kind, sandbox: &str, plan: &mut Plan) -> bool {
        let start = |plan: &mut Plan| self.start(spec, kind, sandbox, plan);
        let Some(container) = self.observed.newest_in(sandbox, &spec.name) else {
            // A main container that completed in an earlier sandbox does not run again.
            let ended = self.observed.newest(&spec.name).and_then(Container::exit);
            if !(kind == Kind::Main && ended.is_some_and(|exit| !restarts(self.spec, spec, exit.code))) {
                start(plan);
            }
            return false;
        };
        match &container.state {
            State::Created => {
                plan.ops.push(Op::RemoveContainer { id: container.id.clone() });
                start(plan);
                false
            }
            State::Running => self.check_running(spec, kind, container, plan),
            State::Unknown => {
                let message = format!("Container {} is in an unknown state, will be stopped", spec.name);
                plan.ops.push(self.stop(spec, container, message, None));
                false
            }
            State::Exited(exit) => {
                // Successful init containers never get here. A changed image skips the backoff, since it may
                // fix the crash.
                let may_wait = !is_outdated(container, spec);
                if restarts(self.spec, spec, exit.code)
                    && !(may_wait && self.in_backoff(spec, container, exit, plan))
                {
                    start(plan);
                }
                false
            }
        }
    }

    /// Returns whether an exited container is in restart backoff, and records its waiting reason if so.
    fn in_backoff(&self, spec: &Spec, container: &Container, exit: &Exit, plan: &mut Plan) -> bool {
        let Some((delay, until)) = self.sync_state.restart_backoff.waiting(&spec.name, exit.at, self.now)
        else {
            return false;
        };
        plan.resync_by(until);
        let report_until = after(exit.at, ERROR_REPORT_PERIOD);
        let hook = self.sync_state.failed_hooks.get(&container.id).filter(|_| self.now < report_until);
        if let Some(error) = hook {
            let waiting = Waiting { reason: "PostStartHookError".to_owned(), message: error.clone() };
            plan.waiting.insert(spec.name.clone(), waiting);
            plan.resync_by(report_until);
            return true;
        }
        let message = format!(
            "back-off {} restarting failed container={} pod={}",
            format_delay(delay),
            spec.name,
            PodIdentity::of(self.pod).log_name()
        );
        let waiting = Waiting { reason: "CrashLoopBackOff".to_owned(), message };
        plan.waiting.insert(spec.name.clone(), waiting);
        true
    }

    /// Kills or replaces a running container if necessary, and returns whether it stays and has started. As
    /// upstream, a changed container is replaced regardless of restart policy. Init containers run to
    /// completion.
    fn check_running(&self, spec: &Spec, kind: Kind, container: &Container, plan: &mut Plan) -> bool {
        if kind != Kind::Init && is_outdated(container, spec) {
            let message = format!("Container {} definition changed, will be restarted", spec.name);
            self.stop_to_start(spec, container, message, plan);
            self.start(spec, kind, &container.sandbox, plan);
            return false;
        }
        if let Some((message, by)) = self.sync_state.to_kill.get(&container.id).cloned() {
            plan.ops.push(self.stop(spec, container, message, by));
            return false;
        }
        // Regular init containers cannot have probes, so they count as started immediately.
        kind == Kind::Init || self.sync_state.started.contains(&container.id)
    }

    /// Stops a container that the same plan starts again. The step is prepended so that all such stops run
    /// concurrently.
    fn stop_to_start(&self, spec: &Spec, container: &Container, message: String, plan: &mut Plan) {
        plan.ops.insert(0, self.stop(spec, container, message, None));
        if !restarts(self.spec, spec, 0) {
            // Remove it, or a clean exit would be mistaken for completion if the restart is delayed.
            plan.ops.push(Op::RemoveContainer { id: container.id.clone() });
        }
    }

    /// Returns a step that stops one container of a running pod. The failed probe, if any, may override the
    /// grace period.
    fn stop(&self, spec: &Spec, container: &Container, message: String, by: Option<ProbeKind>) -> Op {
        let probe = match by {
            Some(ProbeKind::Startup) => spec.startup_probe.as_ref(),
            Some(ProbeKind::Liveness) => spec.liveness_probe.as_ref(),
            Some(ProbeKind::Readiness) | None => None,
        };
        let seconds = probe
            .and_then(|probe| probe.termination_grace_period_seconds)
            .or(self.spec.termination_grace_period_seconds)
            .unwrap_or(30);
        let grace = Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
        Op::StopContainer { id: container.id.clone(), grace, message, after: Vec::new() }
    }

    fn start(&self, spec: &Spec, kind: Kind, sandbox: &str, plan: &mut Plan) {
        if let Some((waiting, until)) = self.sync_state.blocked.get(&spec.name)
            && is_pending(*until, self.now)
        {
            plan.waiting.insert(spec.name.clone(), waiting.clone());
            plan.resync_by(*until);
            return;
        }
        let image = spec.image.as_deref().unwrap_or_default();
        if let Some(failure) = self.sync_state.pull_failures.get(image)
            && let Some((_, until)) = self.sync_state.pull_backoff.waiting(image, failure.at, self.now)
        {
            // Report the pull error for a while before reporting the backoff.
            let report_until = after(failure.at, ERROR_REPORT_PERIOD);
            let (reason, message) = if self.now < report_until {
                plan.resync_by(report_until);
                ("ErrImagePull", failure.message.clone())
            } else {
                (
                    "ImagePullBackOff",
                    format!("Back-off pulling image {image:?}: ErrImagePull: {}", failure.message),
                )
            };
            plan.waiting.insert(spec.name.clone(), Waiting { reason: reason.to_owned(), message });
            plan.resync_by(until);
            return;
        }
        plan.ops.push(Op::StartContainer {
            name: spec.name.clone(),
            kind,
            attempt: self.next_attempt(&spec.name),
            sandbox: sandbox.to_owned(),
        });
    }

    /// Returns the next restart count, falling back to the pod status if the runtime has lost the container.
    fn next_attempt(&self, name: &str) -> u32 {
        if let Some(newest) = self.observed.newest(name) {
            return newest.attempt + 1;
        }
        let all = self.pod.status.iter().flat_map(container_statuses);
        let attempts = all.filter(|reported| reported.name == name).map(|reported| {
            u32::try_from(reported.restart_count).unwrap_or(0) + u32::from(reported.container_id.is_some())
        });
        attempts.max().unwrap_or(0)
    }

    /// Container garbage collection: keeps the two newest instances of each container (the second serves
    /// `logs --previous`) and removes old sandboxes that no kept container belongs to.
    fn collect_garbage(&self, sandbox: &str, plan: &mut Plan) {
        let mut seen: BTreeMap<&str, usize> = BTreeMap::new();
        let mut needed: BTreeSet<&str> = BTreeSet::from([sandbox]);
        for container in &self.observed.containers {
            let count = seen.entry(&container.name).or_default();
            *count += 1;
            if *count > 2 && !container.is_running() {
                plan.ops.push(Op::RemoveContainer { id: container.id.clone() });
            } else {
                needed.insert(&container.sandbox);
            }
        }
        let old = self.observed.sandboxes.iter().filter(|sandbox| !needed.contains(sandbox.id.as_str()));
        plan.ops.extend(old.map(|sandbox| Op::RemoveSandbox { id: sandbox.id.clone() }));
    }
}
