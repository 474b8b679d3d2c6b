//! What to do about a pod next: a pure function of what is wanted, what the runtime has, what the
//! worker remembers and the time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use client::k8s_openapi::api::core::v1::{Container as Spec, ContainerRestartRule, Pod, PodSpec};
use jiff::Timestamp;

use super::backoff::{after, shown};
use super::ephemeral;
use super::identity::{PodIdentity, container_hash};
use super::observe::{Container, Exit, Observed, State};
use super::probes::ProbeKind;
use super::remembered::{Memory, Waiting};
use super::resize::{Way, way};

/// How long a pod shows what failed, as `ErrImagePull`, before it shows a back-off, as `ImagePullBackOff`.
const FAILURE_SHOWN: Duration = Duration::from_secs(4);

/// One step. Steps of a plan are taken in order; successive stops are taken at the same time.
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
        why: String,
        /// The containers, by id, that end before this one is asked to, as long as there is time.
        after: Vec<String>,
    },
    /// Tells the cgroups what was allocated: the pod's, and those of these running containers, by name and id.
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
    /// Nothing of the pod is left in the runtime: drop its folders and, if it was deleted, its object.
    Finish,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Init,
    /// An init container with restart policy Always.
    Sidecar,
    Main,
    /// Started once, whatever becomes of it.
    Ephemeral,
}

/// How a pod ends that does not end by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Ending {
    /// When its containers were first asked to stop.
    pub(crate) since: Timestamp,
    /// How long they may take.
    pub(crate) grace: Duration,
}

/// What comes next.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) ops: Vec<Op>,
    /// Why containers wait, by name.
    pub(crate) waiting: BTreeMap<String, Waiting>,
    /// When to plan again though nothing happened.
    pub(crate) look_again: Option<Timestamp>,
    /// The pod is over and nothing of it runs: it needs no volumes any more.
    pub(crate) is_over: bool,
}

impl Plan {
    fn look_at(&mut self, time: Timestamp) {
        self.look_again = Some(self.look_again.map_or(time, |earlier| earlier.min(time)));
    }
}

/// Plans the next steps for `pod`. `ending` is set once it was deleted, or is an orphan.
pub(crate) fn plan(
    pod: &Pod,
    ending: Option<&Ending>,
    observed: &Observed,
    memory: &Memory,
    now: Timestamp,
) -> Plan {
    let empty = PodSpec::default();
    let view = View { pod, spec: pod.spec.as_ref().unwrap_or(&empty), observed, memory, now };
    if let Some(ending) = ending {
        return view.end(ending);
    }
    if memory.failed.is_some() || is_terminal(pod) || view.is_done() {
        return view.wind_down();
    }
    let mut plan = view.advance();
    if let Some(deadline) = deadline(pod) {
        plan.look_at(deadline);
    }
    plan
}

/// When `activeDeadlineSeconds` is over.
pub(crate) fn deadline(pod: &Pod) -> Option<Timestamp> {
    let seconds = pod.spec.as_ref()?.active_deadline_seconds?;
    let start = pod.status.as_ref()?.start_time.as_ref()?.0;
    Some(after(start, Duration::from_secs(u64::try_from(seconds).unwrap_or(0))))
}

pub(crate) fn is_terminal(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    matches!(phase, Some("Succeeded" | "Failed"))
}

pub(crate) fn is_sidecar(spec: &Spec) -> bool {
    spec.restart_policy.as_deref() == Some("Always")
}

/// Whether the container was made of another image than its spec names by now.
pub(crate) fn is_outdated(container: &Container, spec: &Spec) -> bool {
    !container.hash.is_empty() && container.hash != container_hash(spec)
}

/// Whether a container that ended like this is started again: the first of its own rules that fits the
/// exit code may say so, then its own policy counts, then the pod's.
pub(crate) fn restarts(pod: &PodSpec, container: &Spec, exit_code: i32) -> bool {
    if own_rule(container, exit_code).is_some_and(|action| matches!(action, "Restart" | RESTART_ALL)) {
        return true;
    }
    match container.restart_policy.as_deref().or(pod.restart_policy.as_deref()) {
        Some("Never") => false,
        Some("OnFailure") => exit_code != 0,
        _ => true,
    }
}

/// By this rule the end of one container begins the whole pod anew, init containers included.
const RESTART_ALL: &str = "RestartAllContainers";

/// What the first of a container's rules that fits the exit code asks for.
fn own_rule(container: &Spec, exit_code: i32) -> Option<&str> {
    let fits = |rule: &&ContainerRestartRule| {
        rule.exit_codes.as_ref().is_some_and(|codes| {
            let is_listed = codes.values.iter().flatten().any(|code| *code == exit_code);
            is_listed == (codes.operator == "In")
        })
    };
    container.restart_policy_rules.iter().flatten().find(fits).map(|rule| rule.action.as_str())
}

struct View<'a> {
    pod: &'a Pod,
    spec: &'a PodSpec,
    observed: &'a Observed,
    memory: &'a Memory,
    now: Timestamp,
}

impl View<'_> {
    fn inits(&self) -> &[Spec] {
        self.spec.init_containers.as_deref().unwrap_or_default()
    }

    /// Stops containers, then sandboxes, then forgets everything.
    fn end(&self, ending: &Ending) -> Plan {
        let mut plan = Plan::default();
        let elapsed = Duration::try_from(self.now.duration_since(ending.since)).unwrap_or_default();
        plan.ops = self.stops(ending.grace.saturating_sub(elapsed));
        if !plan.ops.is_empty() {
            return plan;
        }
        plan.ops.extend(self.sandbox_stops().chain(self.removals()));
        plan.ops.push(Op::Finish);
        plan
    }

    /// Ends what is left of a pod that is over. Its containers are kept, since their logs are still asked for; those
    /// of an evicted one only until the API knows how they ended, since the node needs what they have written back.
    fn wind_down(&self) -> Plan {
        let given = self.memory.failed.as_ref().and_then(|failure| failure.grace);
        let mut plan = Plan { ops: self.stops(given.unwrap_or(self.grace())), ..Plan::default() };
        if plan.ops.is_empty() {
            plan.is_over = self.observed.sandboxes.iter().all(|sandbox| !sandbox.ready);
            plan.ops.extend(self.sandbox_stops());
            if self.pod.status.as_ref().is_some_and(|status| status.reason.as_deref() == Some("Evicted")) {
                plan.ops.extend(self.removals());
            }
        }
        plan
    }

    /// How long the pod says that its containers may take to end.
    fn grace(&self) -> Duration {
        let own = self.spec.termination_grace_period_seconds.and_then(|s| u64::try_from(s).ok());
        Duration::from_secs(own.unwrap_or(30))
    }

    /// Stops the sandboxes that may still have an address.
    fn sandbox_stops(&self) -> impl Iterator<Item = Op> {
        let all = self.observed.sandboxes.iter();
        all.filter(|sandbox| sandbox.ready || !self.memory.stopped_sandboxes.contains(&sandbox.id))
            .map(|sandbox| Op::StopSandbox { id: sandbox.id.clone() })
    }

    /// Has the runtime forget all of the pod.
    fn removals(&self) -> impl Iterator<Item = Op> {
        let containers = self.observed.containers.iter().map(|c| Op::RemoveContainer { id: c.id.clone() });
        containers.chain(self.observed.sandboxes.iter().map(|s| Op::RemoveSandbox { id: s.id.clone() }))
    }

    /// Asks everything that runs to end. Sidecars do so after the main containers, and one after another:
    /// the last to have started is the first to go.
    fn stops(&self, grace: Duration) -> Vec<Op> {
        let running = || self.observed.containers.iter().filter(|container| container.is_running());
        let ids = |name: &str| -> Vec<String> {
            running().filter(|container| container.name == name).map(|c| c.id.clone()).collect()
        };
        let mut earlier: Vec<String> = self.spec.containers.iter().flat_map(|spec| ids(&spec.name)).collect();
        let mut turns: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for spec in self.inits().iter().rev().filter(|spec| is_sidecar(spec)) {
            turns.insert(&spec.name, earlier.clone());
            earlier.extend(ids(&spec.name));
        }
        let stop = |container: &Container| Op::StopContainer {
            id: container.id.clone(),
            grace,
            why: format!("Stopping container {}", container.name),
            after: turns.get(container.name.as_str()).cloned().unwrap_or_default(),
        };
        running().map(stop).collect()
    }

    /// Whether every container has ended for good, or an init container failed for good.
    fn is_done(&self) -> bool {
        let ended = |spec: &Spec| {
            let exit = self.observed.newest(&spec.name).and_then(Container::exit);
            exit.filter(|exit| !restarts(self.spec, spec, exit.code)).map(|exit| exit.code)
        };
        if !self.main_began()
            && self.inits().iter().any(|spec| !is_sidecar(spec) && ended(spec).is_some_and(|code| code != 0))
        {
            return true;
        }
        !self.spec.containers.is_empty() && self.spec.containers.iter().all(|spec| ended(spec).is_some())
    }

    /// Whether any main container was ever made: then initialisation is over.
    fn main_began(&self) -> bool {
        self.spec.containers.iter().any(|spec| self.observed.newest(&spec.name).is_some())
    }

    fn advance(&self) -> Plan {
        let mut plan = Plan::default();
        let Some(sandbox) = self.observed.ready_sandbox() else {
            let stale: Vec<Op> = self.stops(self.grace());
            if !stale.is_empty() {
                plan.ops = stale;
                return plan;
            }
            plan.ops.extend(self.sandbox_stops());
            let last = self.observed.sandboxes.iter().map(|sandbox| sandbox.attempt).max();
            plan.ops.push(Op::CreateSandbox { attempt: last.map_or(0, |attempt| attempt + 1) });
            return plan;
        };
        if self.begin_anew(&sandbox.id, &mut plan) || self.resize(&sandbox.id, &mut plan) {
            return plan;
        }
        self.collect_garbage(&sandbox.id, &mut plan);
        self.start_ephemeral(&sandbox.id, &mut plan);
        if self.initialised(&sandbox.id, &mut plan) {
            for spec in &self.spec.containers {
                self.keep_up(spec, Kind::Main, &sandbox.id, &mut plan);
            }
        }
        plan
    }

    /// If a container's rule says so, stops all containers and forgets them, so that the pod begins anew in
    /// the same sandbox. The one that asked for it is the last to be forgotten.
    fn begin_anew(&self, sandbox: &str, plan: &mut Plan) -> bool {
        let mut specs = self.inits().iter().chain(&self.spec.containers);
        let asks = specs.find_map(|spec| {
            let container = self.observed.newest_in(sandbox, &spec.name)?;
            let exit = container.exit()?;
            (own_rule(spec, exit.code) == Some(RESTART_ALL)).then_some((spec, container, exit))
        });
        let Some((spec, asking, exit)) = asks else { return false };
        if self.backs_off(spec, asking, exit, plan) {
            return true;
        }
        plan.ops = self.stops(self.grace());
        if plan.ops.is_empty() {
            let others = self.observed.containers.iter().filter(|container| container.id != asking.id);
            let all = others.chain([asking]);
            plan.ops = all.map(|container| Op::RemoveContainer { id: container.id.clone() }).collect();
        }
        true
    }

    /// Brings what was allocated to the cgroups. Containers that have to be restarted for it end before that and
    /// begin after it, whatever their restart policy. False: there is nothing to do, or not yet.
    fn resize(&self, sandbox: &str, plan: &mut Plan) -> bool {
        let Some(resize) = &self.memory.resize else { return false };
        if let Some((_, until)) = &resize.failed
            && *until > self.now
        {
            plan.look_at(*until);
            return false;
        }
        let sidecars = self.inits().iter().filter(|spec| is_sidecar(spec)).map(|spec| (spec, Kind::Sidecar));
        let mains = self.spec.containers.iter().map(|spec| (spec, Kind::Main));
        let (mut containers, mut anew) = (Vec::new(), Vec::new());
        for (spec, kind) in sidecars.chain(mains) {
            let container = self.observed.newest_in(sandbox, &spec.name);
            let Some(container) = container.filter(|container| container.is_running()) else { continue };
            match resize.actuated.spec.as_ref().map(|actuated| way(actuated, self.spec, spec)) {
                Some(Way::InPlace) => containers.push((spec.name.clone(), container.id.clone())),
                Some(Way::Restart) => {
                    let why = format!("Container {} resize requires restart", spec.name);
                    self.stop_to_start(spec, container, why, plan);
                    anew.push((spec, kind));
                }
                Some(Way::Unchanged) | None => {}
            }
        }
        plan.ops.push(Op::Resize { containers });
        for (spec, kind) in anew {
            self.start(spec, kind, sandbox, plan);
        }
        true
    }

    /// Starts ephemeral containers that were never started, as far as runtime and API know.
    fn start_ephemeral(&self, sandbox: &str, plan: &mut Plan) {
        let status = self.pod.status.as_ref().and_then(|status| status.ephemeral_container_statuses.as_ref());
        for ephemeral in ephemeral::of(self.spec) {
            let told = status.into_iter().flatten().find(|told| told.name == ephemeral.name);
            let ran = told.is_some_and(|told| told.container_id.is_some());
            if !ran && self.observed.newest(&ephemeral.name).is_none() {
                self.start(&ephemeral::as_container(ephemeral), Kind::Ephemeral, sandbox, plan);
            }
        }
    }

    /// Goes through the init containers in order. True: the main containers may run.
    fn initialised(&self, sandbox: &str, plan: &mut Plan) -> bool {
        let began =
            self.spec.containers.iter().any(|spec| self.observed.newest_in(sandbox, &spec.name).is_some());
        for spec in self.inits() {
            if is_sidecar(spec) {
                let up = self.keep_up(spec, Kind::Sidecar, sandbox, plan);
                if !up && !began {
                    return false;
                }
                continue;
            }
            if began {
                continue;
            }
            let succeeded = self
                .observed
                .newest_in(sandbox, &spec.name)
                .and_then(Container::exit)
                .is_some_and(|exit| exit.code == 0);
            if !succeeded {
                self.keep_up(spec, Kind::Init, sandbox, plan);
                return false;
            }
        }
        true
    }

    /// Starts, restarts or replaces one container. True: it runs and has started.
    fn keep_up(&self, spec: &Spec, kind: Kind, sandbox: &str, plan: &mut Plan) -> bool {
        let start = |plan: &mut Plan| self.start(spec, kind, sandbox, plan);
        let Some(container) = self.observed.newest_in(sandbox, &spec.name) else {
            // What succeeded in an earlier sandbox need not run again in this one.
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
            State::Running => self.judge(spec, kind, container, plan),
            State::Unknown => {
                let why = format!("Container {} is in an unknown state, and is stopped", spec.name);
                plan.ops.push(self.stop(spec, container, why, None));
                false
            }
            State::Exited(exit) => {
                // An init container that succeeded is not asked about here. Another image may be better.
                let may_wait = !is_outdated(container, spec);
                if restarts(self.spec, spec, exit.code)
                    && !(may_wait && self.backs_off(spec, container, exit, plan))
                {
                    start(plan);
                }
                false
            }
        }
    }

    /// Whether a container that ended is not to be started again yet.
    fn backs_off(&self, spec: &Spec, container: &Container, exit: &Exit, plan: &mut Plan) -> bool {
        let Some((delay, until)) = self.memory.crashes.waiting(&spec.name, exit.at, self.now) else {
            return false;
        };
        plan.look_at(until);
        let shown_until = after(exit.at, FAILURE_SHOWN);
        let hook = self.memory.failed_hooks.get(&container.id).filter(|_| self.now < shown_until);
        if let Some(error) = hook {
            let waiting = Waiting { reason: "PostStartHookError".to_owned(), message: error.clone() };
            plan.waiting.insert(spec.name.clone(), waiting);
            plan.look_at(shown_until);
            return true;
        }
        let message = format!(
            "back-off {} restarting failed container={} pod={}",
            shown(delay),
            spec.name,
            PodIdentity::of(self.pod).in_messages()
        );
        let waiting = Waiting { reason: "CrashLoopBackOff".to_owned(), message };
        plan.waiting.insert(spec.name.clone(), waiting);
        true
    }

    /// Decides whether a running container may stay. One that is to be another by now is replaced at once, as
    /// upstream does whatever the restart policy. What only initialises the pod goes on to its end.
    fn judge(&self, spec: &Spec, kind: Kind, container: &Container, plan: &mut Plan) -> bool {
        if kind != Kind::Init && is_outdated(container, spec) {
            let why = format!("Container {} definition changed, will be restarted", spec.name);
            self.stop_to_start(spec, container, why, plan);
            self.start(spec, kind, &container.sandbox, plan);
            return false;
        }
        if let Some((why, by)) = self.memory.condemned.get(&container.id).cloned() {
            plan.ops.push(self.stop(spec, container, why, by));
            return false;
        }
        // A probe of an init container without restart policy Always is not allowed: it is up at once.
        kind == Kind::Init || self.memory.started.contains(&container.id)
    }

    /// Ends a container that the same plan starts again. It comes first, so that all such containers end at the
    /// same time.
    fn stop_to_start(&self, spec: &Spec, container: &Container, why: String, plan: &mut Plan) {
        plan.ops.insert(0, self.stop(spec, container, why, None));
        if !restarts(self.spec, spec, 0) {
            // If it ends well, and does not begin again at once, nobody must take it for done.
            plan.ops.push(Op::RemoveContainer { id: container.id.clone() });
        }
    }

    /// Ends a container whose pod goes on. The probe by which it has to may say how long that may take.
    fn stop(&self, spec: &Spec, container: &Container, why: String, by: Option<ProbeKind>) -> Op {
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
        Op::StopContainer { id: container.id.clone(), grace, why, after: Vec::new() }
    }

    fn start(&self, spec: &Spec, kind: Kind, sandbox: &str, plan: &mut Plan) {
        if let Some((waiting, until)) = self.memory.blocked.get(&spec.name)
            && *until > self.now
        {
            plan.waiting.insert(spec.name.clone(), waiting.clone());
            plan.look_at(*until);
            return;
        }
        let image = spec.image.as_deref().unwrap_or_default();
        if let Some(failure) = self.memory.pull_failures.get(image)
            && let Some((_, until)) = self.memory.pulls.waiting(image, failure.at, self.now)
        {
            // The failure itself is shown for a while before the waiting is.
            let shown_until = after(failure.at, FAILURE_SHOWN);
            let (reason, message) = if self.now < shown_until {
                plan.look_at(shown_until);
                ("ErrImagePull", failure.message.clone())
            } else {
                (
                    "ImagePullBackOff",
                    format!("Back-off pulling image {image:?}: ErrImagePull: {}", failure.message),
                )
            };
            plan.waiting.insert(spec.name.clone(), Waiting { reason: reason.to_owned(), message });
            plan.look_at(until);
            return;
        }
        plan.ops.push(Op::StartContainer {
            name: spec.name.clone(),
            kind,
            attempt: self.next_attempt(&spec.name),
            sandbox: sandbox.to_owned(),
        });
    }

    /// Counts on from what the runtime has, or, if it lost everything, from what the API was told.
    fn next_attempt(&self, name: &str) -> u32 {
        if let Some(newest) = self.observed.newest(name) {
            return newest.attempt + 1;
        }
        let status = self.pod.status.as_ref();
        let all = status.into_iter().flat_map(|status| {
            [&status.init_container_statuses, &status.container_statuses].into_iter().flatten().flatten()
        });
        let told = all.filter(|told| told.name == name && told.container_id.is_some());
        told.map(|told| u32::try_from(told.restart_count).unwrap_or(0) + 1).max().unwrap_or(0)
    }

    /// Keeps, of what ended, each container's newest two (the second is what `logs --previous` shows)
    /// and nothing of older sandboxes that no kept container needs.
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
