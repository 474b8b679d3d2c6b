//! What a pod's `status` says: a pure function of the same things that plans come from.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use client::k8s_openapi::api::core::v1::{
    Container as Spec, ContainerState, ContainerStateRunning, ContainerStateTerminated,
    ContainerStateWaiting, ContainerStatus, HostIP, Pod, PodCondition, PodIP, PodSpec, PodStatus,
};
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use jiff::Timestamp;

use super::ephemeral;
use super::identity::is_static;
use super::observe::{Container, Exit, Observed, State};
use super::plan::{Op, Plan, is_sidecar, is_terminal, restarts};
use super::remembered::{Memory, Waiting};
use super::resize;
use super::resources::qos_class;

/// Everything a status is made of.
pub(crate) struct Facts<'a> {
    pub(crate) pod: &'a Pod,
    /// What the API server was told last: times of what has not changed are taken from it.
    pub(crate) told: &'a PodStatus,
    pub(crate) observed: &'a Observed,
    pub(crate) memory: &'a Memory,
    /// Why containers wait, from [`shown_waiting`].
    pub(crate) waiting: &'a BTreeMap<String, Waiting>,
    pub(crate) node_ip: Ipv4Addr,
    /// Whether the pod is being ended: then nothing of it is started again.
    pub(crate) ending: bool,
    pub(crate) now: Timestamp,
}

/// Why containers are shown to wait: as the plan says. One that is tried again goes on to show what it waited for
/// `before`, until it has begun.
pub(crate) fn shown_waiting(before: &BTreeMap<String, Waiting>, plan: &Plan) -> BTreeMap<String, Waiting> {
    let tried = plan.ops.iter().filter_map(|op| match op {
        Op::StartContainer { name, .. } => before.get_key_value(name),
        _ => None,
    });
    let tried = tried.map(|(name, waiting)| (name.clone(), waiting.clone()));
    tried.chain(plan.waiting.clone()).collect()
}

/// The status to report. Conditions of other writers are not in it: they merge by type.
pub(crate) fn status(facts: &Facts) -> PodStatus {
    let empty = PodSpec::default();
    let spec = facts.pod.spec.as_ref().unwrap_or(&empty);
    let mut old = facts.told.clone();
    // Whoever else says that the pod has ended is believed, here as in plans.
    if let Some(shown) = facts.pod.status.as_ref().filter(|_| is_terminal(facts.pod)).cloned() {
        (old.phase, old.reason, old.message) = (shown.phase, shown.reason, shown.message);
    }
    let inits = spec.init_containers.as_deref().unwrap_or_default();
    let old_init = old.init_container_statuses.as_deref().unwrap_or_default();
    let old_main = old.container_statuses.as_deref().unwrap_or_default();
    let mut init_statuses: Vec<ContainerStatus> =
        inits.iter().map(|spec| container_status(facts, spec, true, old_init)).collect();
    let mut statuses: Vec<ContainerStatus> =
        spec.containers.iter().map(|spec| container_status(facts, spec, false, old_main)).collect();
    statuses.sort_by(|a, b| a.name.cmp(&b.name));

    let old_ephemeral = old.ephemeral_container_statuses.as_deref().unwrap_or_default();
    let ephemeral_statuses: Vec<ContainerStatus> = ephemeral::of(spec)
        .iter()
        .map(|ephemeral| {
            let spec = ephemeral::as_container(ephemeral);
            let status = container_status(facts, &spec, false, old_ephemeral);
            // It is never asked whether it is ready or has started.
            ContainerStatus { ready: false, started: None, ..status }
        })
        .collect();

    let runs = facts.observed.containers.iter().any(Container::is_running);
    let had_failed = facts.memory.failed.is_some() || old.phase.as_deref() == Some("Failed");
    // What the pod comes to.
    let phase = match old.phase.as_deref() {
        _ if facts.memory.failed.is_some() => "Failed",
        // A pod that has ended stays so.
        Some("Succeeded") => "Succeeded",
        Some("Failed") => "Failed",
        // Nothing is started again, whatever the restart policy: this is what the pod came to.
        _ if facts.ending && !runs => outcome(&statuses),
        _ => phase(spec, &init_statuses, &statuses),
    };
    let is_over = |phase: &str| matches!(phase, "Succeeded" | "Failed");
    if is_over(phase) && !runs {
        close(&mut init_statuses, &mut statuses);
    }
    // Whoever puts another in its place counts on nothing of it running any more.
    let shown = match old.phase.as_deref() {
        before if runs && is_over(phase) && !before.is_some_and(is_over) => before.unwrap_or("Pending"),
        _ => phase,
    };
    let mut status = PodStatus { phase: Some(shown.to_owned()), ..PodStatus::default() };
    if shown == "Failed" {
        let failed = facts.memory.failed.clone();
        let failed = failed.map(|failed| (Some(failed.reason), Some(failed.message)));
        (status.reason, status.message) = failed.unwrap_or((old.reason, old.message));
    }
    let generation = facts.pod.metadata.generation;
    status.conditions = Some(conditions(facts, spec, phase, &init_statuses, &statuses, generation));
    status.observed_generation = generation;
    status.start_time = old.start_time.or(Some(Time(facts.now)));
    status.qos_class = old.qos_class.or_else(|| Some(qos_class(spec).to_owned()));
    status.host_ip = Some(facts.node_ip.to_string());
    status.host_ips = Some(vec![HostIP { ip: facts.node_ip.to_string() }]);
    let ips = pod_ips(facts, spec, old.pod_ips.as_deref());
    status.pod_ip = ips.first().cloned();
    status.pod_ips =
        Some(ips.into_iter().map(|ip| PodIP { ip }).collect::<Vec<_>>()).filter(|ips| !ips.is_empty());
    // Of a pod that was refused nothing waits to be made.
    let was_made = |list: &[ContainerStatus]| list.iter().any(|status| status.container_id.is_some());
    if !had_failed || was_made(&init_statuses) || was_made(&statuses) {
        status.init_container_statuses = Some(init_statuses).filter(|statuses| !statuses.is_empty());
        status.container_statuses = Some(statuses);
    }
    status.ephemeral_container_statuses = Some(ephemeral_statuses).filter(|statuses| !statuses.is_empty());
    if let Some(own) = spec.resources.as_ref().filter(|_| !is_static(facts.pod)) {
        let actuated = facts.memory.resize.as_ref().and_then(|resize| resize.actuated.spec.as_ref());
        let actuated = actuated.and_then(|spec| spec.resources.as_ref());
        status.resources = Some(actuated.unwrap_or(own).clone());
        status.allocated_resources.clone_from(&own.requests);
    }
    status
}

fn pod_ips(facts: &Facts, spec: &PodSpec, old: Option<&[PodIP]>) -> Vec<String> {
    let Some(sandbox) = facts.observed.sandboxes.first() else {
        return old.unwrap_or_default().iter().map(|ip| ip.ip.clone()).collect();
    };
    if spec.host_network == Some(true) {
        vec![facts.node_ip.to_string()]
    } else if sandbox.ips.is_empty() {
        // An ended pod keeps the address it had.
        old.unwrap_or_default().iter().map(|ip| ip.ip.clone()).collect()
    } else {
        sandbox.ips.clone()
    }
}

/// What a pod came to whose containers were ended. One that never ran has failed, too.
fn outcome(mains: &[ContainerStatus]) -> &'static str {
    let succeeded = |status: &ContainerStatus| terminated(status).is_some_and(|ended| ended.exit_code == 0);
    if !mains.is_empty() && mains.iter().all(succeeded) { "Succeeded" } else { "Failed" }
}

/// When a pod is over, all its containers have ended: what became of some is not known if the runtime
/// lost them, and that counts as a failure. Those that were never tried since an init container before
/// them did not succeed go on waiting.
fn close(inits: &mut [ContainerStatus], mains: &mut [ContainerStatus]) {
    let was_tried =
        |status: &ContainerStatus| status.container_id.is_some() || last_terminated(status).is_some();
    let succeeded = |status: &ContainerStatus| terminated(status).is_some_and(|ended| ended.exit_code == 0);
    let initialised = inits.last().is_none_or(succeeded) || mains.iter().any(was_tried);
    let tried_inits = inits.iter().rposition(was_tried).unwrap_or(0) + 1;
    let tried_mains = if initialised { mains.len() } else { 0 };
    let tried = inits.iter_mut().take(tried_inits).chain(mains.iter_mut().take(tried_mains));
    for status in tried.filter(|status| terminated(status).is_none()) {
        let unknown = ContainerStateTerminated {
            exit_code: 137,
            reason: Some("ContainerStatusUnknown".to_owned()),
            message: Some("The container could not be located when the pod was terminated".to_owned()),
            ..ContainerStateTerminated::default()
        };
        status.state = Some(ContainerState { terminated: Some(unknown), ..ContainerState::default() });
        status.ready = false;
        status.started = Some(false);
    }
}

fn phase(spec: &PodSpec, inits: &[ContainerStatus], mains: &[ContainerStatus]) -> &'static str {
    let specs = spec.init_containers.as_deref().unwrap_or_default();
    let began = mains.iter().any(|status| status.container_id.is_some());
    if !began {
        for (init, status) in specs.iter().zip(inits) {
            if is_sidecar(init) {
                if status.started != Some(true) {
                    return "Pending";
                }
                continue;
            }
            match terminated(status).or_else(|| last_terminated(status)) {
                Some(ended) if ended.exit_code == 0 => {}
                Some(ended) if !restarts(spec, init, ended.exit_code) => return "Failed",
                _ => return "Pending",
            }
        }
    }
    let waits = |status: &ContainerStatus| {
        !is_running(status) && terminated(status).is_none() && last_terminated(status).is_none()
    };
    if mains.iter().any(waits) {
        return "Pending";
    }
    // A pod is not over before its sidecars are.
    let sidecars = specs.iter().zip(inits).filter(|(init, _)| is_sidecar(init)).map(|(_, status)| status);
    if mains.iter().chain(sidecars).any(is_running) {
        return "Running";
    }
    let ended: Vec<(&ContainerStatus, i32)> = mains
        .iter()
        .filter_map(|status| {
            Some((status, terminated(status).or_else(|| last_terminated(status))?.exit_code))
        })
        .collect();
    let is_restarted = |(status, exit_code): &(&ContainerStatus, i32)| {
        let own = spec.containers.iter().find(|container| container.name == status.name);
        own.is_some_and(|container| restarts(spec, container, *exit_code))
    };
    if ended.is_empty() {
        "Pending"
    } else if ended.iter().any(is_restarted) {
        "Running"
    } else if ended.iter().all(|(_, exit_code)| *exit_code == 0) {
        "Succeeded"
    } else {
        "Failed"
    }
}

fn is_running(status: &ContainerStatus) -> bool {
    status.state.as_ref().is_some_and(|state| state.running.is_some())
}

fn terminated(status: &ContainerStatus) -> Option<&ContainerStateTerminated> {
    status.state.as_ref()?.terminated.as_ref()
}

fn last_terminated(status: &ContainerStatus) -> Option<&ContainerStateTerminated> {
    status.last_state.as_ref()?.terminated.as_ref()
}

fn container_status(facts: &Facts, spec: &Spec, init: bool, old: &[ContainerStatus]) -> ContainerStatus {
    let image = spec.image.clone().unwrap_or_default();
    let old = old.iter().find(|status| status.name == spec.name);
    let Some(container) = facts.observed.newest(&spec.name) else {
        return unmade(facts, spec, old, image);
    };
    let mut status = ContainerStatus {
        name: spec.name.clone(),
        image: if container.image.is_empty() || container.image.starts_with("sha256:") {
            image
        } else {
            container.image.clone()
        },
        image_id: container.image_id.clone(),
        container_id: Some(container_id(container)),
        restart_count: i32::try_from(container.attempt).unwrap_or(i32::MAX),
        started: Some(false),
        ..ContainerStatus::default()
    };
    // A static pod cannot be resized, and the API writes amounts in another way than its file may.
    if !is_static(facts.pod) {
        let resize = facts.memory.resize.as_ref().filter(|_| container.is_running());
        let actuated = resize.and_then(|resize| resize.container(&spec.name)).unwrap_or(spec);
        status.resources = Some(actuated.resources.clone().unwrap_or_default());
        status.allocated_resources = spec.resources.as_ref().and_then(|own| own.requests.clone());
    }
    let previous = facts
        .observed
        .previous(&spec.name)
        .and_then(|previous| Some(ended(facts, previous, previous.exit()?)))
        .or_else(|| {
            // The runtime has forgotten it.
            let old = old.filter(|_| container.attempt > 0)?;
            let is_another = old.container_id != status.container_id;
            terminated(old).filter(|_| is_another).or_else(|| last_terminated(old)).cloned()
        });
    match &container.state {
        State::Running | State::Unknown => {
            let started_at = container.started_at.map(Time);
            let running = Some(ContainerStateRunning { started_at });
            status.state = Some(ContainerState { running, ..ContainerState::default() });
            let started = container.state == State::Running
                && !facts.memory.failed_hooks.contains_key(&container.id)
                && (facts.memory.started.contains(&container.id) || (init && !is_sidecar(spec)));
            status.started = Some(started);
            // Also while the pod ends: whoever has nobody else may still ask it.
            status.ready =
                started && (!init || is_sidecar(spec)) && facts.memory.ready.contains(&container.id);
            status.last_state = last(previous);
        }
        State::Created => {
            let reason = Waiting { reason: "ContainerCreating".to_owned(), message: String::new() };
            status.state = Some(waiting(facts.waiting.get(&spec.name).unwrap_or(&reason)));
            status.last_state = last(previous);
        }
        State::Exited(exit) => {
            let terminated = Some(ended(facts, container, exit));
            let pod = facts.pod.spec.as_ref();
            let will_restart = pod.is_some_and(|pod| restarts(pod, spec, exit.code));
            match facts.waiting.get(&spec.name).filter(|_| will_restart && !facts.ending) {
                Some(reason) => {
                    status.state = Some(waiting(reason));
                    status.last_state = last(terminated);
                }
                None => {
                    status.state = Some(ContainerState { terminated, ..ContainerState::default() });
                    status.last_state = last(previous);
                }
            }
            // An init container that succeeded counts as ready.
            status.ready = init && !is_sidecar(spec) && exit.code == 0;
        }
    }
    status
}

fn last(terminated: Option<ContainerStateTerminated>) -> Option<ContainerState> {
    terminated.map(|terminated| ContainerState { terminated: Some(terminated), ..ContainerState::default() })
}

/// A container that the runtime does not have: not made yet, or lost with its runtime.
fn unmade(facts: &Facts, spec: &Spec, old: Option<&ContainerStatus>, image: String) -> ContainerStatus {
    if let Some(old) = old
        && (facts.ending || terminated(old).is_some())
        && old.container_id.is_some()
    {
        return ContainerStatus { ready: terminated(old).is_some() && old.ready, ..old.clone() };
    }
    let has_inits = facts.pod.spec.as_ref().and_then(|spec| spec.init_containers.as_ref()).is_some();
    let usual = Waiting {
        reason: if has_inits { "PodInitializing" } else { "ContainerCreating" }.to_owned(),
        message: String::new(),
    };
    let reason = facts.waiting.get(&spec.name).unwrap_or(&usual);
    ContainerStatus {
        name: spec.name.clone(),
        image,
        state: Some(waiting(reason)),
        last_state: old.and_then(|old| last(last_terminated(old).cloned())),
        restart_count: old.map(|old| old.restart_count).unwrap_or_default(),
        started: Some(false),
        ..ContainerStatus::default()
    }
}

fn waiting(reason: &Waiting) -> ContainerState {
    let waiting = ContainerStateWaiting {
        reason: Some(reason.reason.clone()),
        message: Some(reason.message.clone()).filter(|message| !message.is_empty()),
    };
    ContainerState { waiting: Some(waiting), ..ContainerState::default() }
}

fn container_id(container: &Container) -> String {
    format!("containerd://{}", container.id)
}

fn ended(facts: &Facts, container: &Container, exit: &Exit) -> ContainerStateTerminated {
    let message = facts.memory.last_words.get(&container.id).cloned().unwrap_or_else(|| exit.message.clone());
    ContainerStateTerminated {
        container_id: Some(container_id(container)),
        exit_code: exit.code,
        finished_at: Some(Time(exit.at)),
        started_at: container.started_at.map(Time),
        reason: Some(match exit.reason.as_str() {
            "" if exit.code == 0 => "Completed".to_owned(),
            "" => "Error".to_owned(),
            reason => reason.to_owned(),
        }),
        message: Some(message).filter(|message| !message.is_empty()),
        signal: None,
    }
}

fn conditions(
    facts: &Facts,
    spec: &PodSpec,
    phase: &str,
    inits: &[ContainerStatus],
    mains: &[ContainerStatus],
    generation: Option<i64>,
) -> Vec<PodCondition> {
    let old = facts.told.conditions.as_deref().unwrap_or_default();
    let by_others =
        facts.pod.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    let condition = |kind: &str, verdict: Result<(), (String, String)>, excused: Option<&str>| {
        let status = if verdict.is_ok() { "True" } else { "False" };
        let before = old.iter().find(|condition| condition.type_ == kind);
        let unchanged = before.filter(|before| before.status == status);
        let (reason, message) = match verdict {
            Ok(()) => (excused.map(str::to_owned), None),
            Err((reason, message)) => (Some(reason), Some(message).filter(|m| !m.is_empty())),
        };
        PodCondition {
            type_: kind.to_owned(),
            status: status.to_owned(),
            last_transition_time: unchanged
                .and_then(|before| before.last_transition_time.clone())
                .or(Some(Time(facts.now))),
            reason,
            message,
            observed_generation: generation,
            ..PodCondition::default()
        }
    };
    let completed = Some("PodCompleted").filter(|_| phase == "Succeeded");
    let unfit = |names: Vec<&str>, what: &str, reason: &str| match (phase, names.is_empty()) {
        ("Succeeded", _) => Err(("PodCompleted".to_owned(), String::new())),
        ("Failed", _) => Err(("PodFailed".to_owned(), String::new())),
        (_, true) => Ok(()),
        (_, false) => {
            Err((reason.to_owned(), format!("containers with {what} status: [{}]", names.join(" "))))
        }
    };
    let sidecar_names: Vec<&str> = spec
        .init_containers
        .iter()
        .flatten()
        .filter(|spec| is_sidecar(spec))
        .map(|spec| spec.name.as_str())
        .collect();
    let is_started_sidecar = |status: &ContainerStatus| {
        sidecar_names.contains(&status.name.as_str()) && status.started == Some(true)
    };
    let incomplete: Vec<&str> = inits
        .iter()
        .filter(|status| !status.ready && !is_started_sidecar(status))
        .map(|status| status.name.as_str())
        .collect();
    let began = mains.iter().any(|status| status.container_id.is_some());
    let initialised = if phase == "Succeeded" || began || incomplete.is_empty() {
        Ok(())
    } else {
        let message = format!("containers with incomplete status: [{}]", incomplete.join(" "));
        Err(("ContainersNotInitialized".to_owned(), message))
    };
    let sidecars = inits.iter().filter(|status| sidecar_names.contains(&status.name.as_str()));
    let unready: Vec<&str> =
        sidecars.chain(mains).filter(|status| !status.ready).map(|status| status.name.as_str()).collect();
    let containers = unfit(unready, "unready", "ContainersNotReady");
    let gates: Vec<&str> =
        spec.readiness_gates.iter().flatten().map(|gate| gate.condition_type.as_str()).collect();
    let closed: Vec<String> = gates
        .into_iter()
        .filter(|gate| {
            !by_others.iter().any(|condition| condition.type_ == *gate && condition.status == "True")
        })
        .map(|gate| format!("corresponding condition of pod readiness gate {gate:?} is not \"True\"."))
        .collect();
    let ready = match &containers {
        Ok(()) if !closed.is_empty() => Err(("ReadinessGatesNotReady".to_owned(), closed.join(", "))),
        other => other.clone(),
    };
    let sandbox = match facts.observed.ready_sandbox() {
        Some(_) => Ok(()),
        None => Err((String::new(), String::new())),
    };
    let mut all = vec![
        condition("PodReadyToStartContainers", sandbox, None),
        condition("Initialized", initialised, completed),
        condition("Ready", ready, None),
        condition("ContainersReady", containers, None),
        condition("PodScheduled", Ok(()), None),
    ];
    let runs = facts.observed.containers.iter().any(Container::is_running);
    if let Some(failed) = facts.memory.failed.as_ref().filter(|failed| failed.is_disruption && !runs) {
        let mut target = condition("DisruptionTarget", Ok(()), Some("TerminationByKubelet"));
        target.message = Some(failed.message.clone());
        all.push(target);
    }
    if let Some(refusal) = &facts.memory.unallocated {
        let mut pending = condition(resize::PENDING, Ok(()), Some(&refusal.reason));
        pending.message = Some(refusal.message.clone());
        all.push(pending);
    }
    let goes_on = !facts.ending && !matches!(phase, "Succeeded" | "Failed");
    if let Some(resize) = facts.memory.resize.as_ref().filter(|_| goes_on) {
        let mut in_progress = condition(resize::IN_PROGRESS, Ok(()), resize.failed.as_ref().map(|_| "Error"));
        in_progress.message = resize.failed.as_ref().map(|(error, _)| error.clone());
        in_progress.observed_generation = resize.generation;
        all.push(in_progress);
    }
    for condition in &mut all {
        condition.reason = condition.reason.take().filter(|reason| !reason.is_empty());
    }
    all
}
