//! Computes a pod's phase, conditions and container statuses as a pure function. The upstream counterpart is
//! `generateAPIPodStatus` in `pkg/kubelet/kubelet_pods.go`.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use client::k8s_openapi::api::core::v1::{
    Container as Spec, ContainerState, ContainerStateRunning, ContainerStateTerminated,
    ContainerStateWaiting, ContainerStatus, ContainerUser, HostIP, LinuxContainerUser, Pod, PodCondition,
    PodIP, PodSpec, PodStatus, ResourceRequirements, VolumeMountStatus,
};
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use client::pod_resources::{Section, qos_class, total_quantities};
use cluster_probes::Mutant;
use jiff::Timestamp;

use crate::plan::sync_state::SyncState;
use crate::plan::{Op, Plan, can_restart_all, restart_trigger, restarts};
use crate::pod::ephemeral;
use crate::pod::identity::is_static;
use crate::pod::spec::{is_sidecar, is_terminal, mount_path};
use crate::pod::start_failure::Waiting;
use crate::qos::pod_limits;
use crate::resize;
use crate::runtime::observed::{Container, Exit, Observed, State};

/// The reason of a container that a `RestartAllContainers` rule has removed.
const RESTARTING_ALL: &str = "RestartingAllContainers";

/// The inputs of a pod status.
pub(crate) struct StatusInputs<'a> {
    pub(crate) pod: &'a Pod,
    /// The last reported status, which supplies the timestamps of unchanged fields.
    pub(crate) reported: &'a PodStatus,
    pub(crate) observed: &'a Observed,
    pub(crate) sync_state: &'a SyncState,
    /// Waiting reasons, from [`waiting_reasons`].
    pub(crate) waiting: &'a BTreeMap<String, Waiting>,
    pub(crate) node_ip: Ipv4Addr,
    /// The prefix of container IDs, such as `containerd`.
    pub(crate) runtime_name: &'a str,
    /// Whether the pod is terminating, in which case no container is restarted.
    pub(crate) terminating: bool,
    pub(crate) now: Timestamp,
}

/// Returns the waiting reasons to report. A container that is being retried keeps its reason from `before`
/// until it has started.
pub(crate) fn waiting_reasons(before: &BTreeMap<String, Waiting>, plan: &Plan) -> BTreeMap<String, Waiting> {
    let tried = plan.ops.iter().filter_map(|op| match op {
        Op::StartContainer { name, .. } => before.get_key_value(name),
        _ => None,
    });
    let tried = tried.map(|(name, waiting)| (name.clone(), waiting.clone()));
    tried.chain(plan.waiting.clone()).collect()
}

/// Computes the status to report. It omits conditions owned by other writers, since conditions merge by type.
pub(crate) fn status(inputs: &StatusInputs) -> PodStatus {
    let empty = PodSpec::default();
    let spec = inputs.pod.spec.as_ref().unwrap_or(&empty);
    let mut old = inputs.reported.clone();
    // A terminal phase set by another writer is final, as it is in planning.
    if let Some(published) = inputs.pod.status.as_ref().filter(|_| is_terminal(inputs.pod)).cloned() {
        (old.phase, old.reason, old.message) = (published.phase, published.reason, published.message);
    }
    let inits = spec.init_containers.as_deref().unwrap_or_default();
    let old_init = old.init_container_statuses.as_deref().unwrap_or_default();
    let old_main = old.container_statuses.as_deref().unwrap_or_default();
    let mut init_statuses: Vec<ContainerStatus> =
        inits.iter().map(|spec| container_status(inputs, spec, true, old_init)).collect();
    let mut statuses: Vec<ContainerStatus> =
        spec.containers.iter().map(|spec| container_status(inputs, spec, false, old_main)).collect();
    statuses.sort_by(|a, b| a.name.cmp(&b.name));

    let old_ephemeral = old.ephemeral_container_statuses.as_deref().unwrap_or_default();
    let ephemeral_statuses: Vec<ContainerStatus> = ephemeral::of(spec)
        .iter()
        .map(|ephemeral| {
            let spec = ephemeral::as_container(ephemeral);
            let mut status = container_status(inputs, &spec, false, old_ephemeral);
            let ran = old_ephemeral.iter().find(|old| old.name == spec.name && old.container_id.is_some());
            if let (None, Some(old)) = (inputs.observed.newest(&spec.name), ran) {
                // It must not run again, and only its ID shows that it has run.
                status = old.clone();
                mark_lost(&mut status);
            }
            // Ephemeral containers have no probes.
            ContainerStatus { ready: false, started: None, ..status }
        })
        .collect();

    let runs = inputs.observed.containers.iter().any(Container::is_running);
    let had_failed = inputs.sync_state.failed.is_some() || old.phase.as_deref() == Some("Failed");
    let phase = match old.phase.as_deref() {
        _ if inputs.sync_state.failed.is_some() => "Failed",
        // Terminal phases are final.
        Some("Succeeded") => "Succeeded",
        Some("Failed") => "Failed",
        // A terminating pod restarts nothing, so its exit codes determine the final phase.
        _ if inputs.terminating && !runs && !Mutant::DeletedPodNeverEnds.is_active() => outcome(&statuses),
        before if restart_trigger(spec, inputs.observed).is_some() => before.unwrap_or("Pending"),
        _ => phase(spec, &init_statuses, &statuses),
    };
    let is_final = |phase: &str| matches!(phase, "Succeeded" | "Failed");
    let is_released = !runs && !inputs.sync_state.holds_claims;
    if is_final(phase) && is_released {
        mark_terminated(&mut init_statuses, &mut statuses);
    }
    // Delay a terminal phase until all containers have stopped and all claims are unprepared: controllers rely on
    // that to replace the pod and to free its devices.
    let reported_phase = match old.phase.as_deref() {
        before if !is_released && is_final(phase) && !before.is_some_and(is_final) => {
            before.unwrap_or("Pending")
        }
        _ => phase,
    };
    let mut status = PodStatus { phase: Some(reported_phase.to_owned()), ..PodStatus::default() };
    if reported_phase == "Failed" {
        let failed = inputs.sync_state.failed.clone();
        let failed = failed.map(|failed| (Some(failed.reason), Some(failed.message)));
        (status.reason, status.message) = failed.unwrap_or((old.reason, old.message));
    }
    let generation = inputs.pod.metadata.generation;
    status.conditions = Some(conditions(inputs, spec, phase, &init_statuses, &statuses, generation));
    status.observed_generation = generation;
    status.start_time = old.start_time.or(Some(Time(inputs.now)));
    status.qos_class = old.qos_class.or_else(|| Some(qos_class(spec).to_owned()));
    status.host_ip = Some(inputs.node_ip.to_string());
    status.host_ips = Some(vec![HostIP { ip: inputs.node_ip.to_string() }]);
    let ips = pod_ips(inputs, spec, old.pod_ips.as_deref());
    status.pod_ip = ips.first().cloned();
    status.pod_ips =
        Some(ips.into_iter().map(|ip| PodIP { ip }).collect::<Vec<_>>()).filter(|ips| !ips.is_empty());
    // A rejected pod has no container statuses.
    let was_created = |list: &[ContainerStatus]| list.iter().any(|status| status.container_id.is_some());
    if !had_failed || was_created(&init_statuses) || was_created(&statuses) {
        status.init_container_statuses = Some(init_statuses).filter(|statuses| !statuses.is_empty());
        status.container_statuses = Some(statuses);
    }
    status.ephemeral_container_statuses = Some(ephemeral_statuses).filter(|statuses| !statuses.is_empty());
    if !is_static(inputs.pod) {
        let actuated = inputs.sync_state.resize.as_ref().and_then(|resize| resize.actuated.spec.as_ref());
        status.resources = Some(pod_resources(actuated.unwrap_or(spec)));
        status.allocated_resources = pod_resources(spec).requests;
    }
    status
}

/// Returns the pod-level resources or, without them, the total requests and the limits of the pod's cgroup.
fn pod_resources(spec: &PodSpec) -> ResourceRequirements {
    if let Some(own) = &spec.resources {
        return own.clone();
    }
    let enforced = pod_limits(spec);
    let mut limits = total_quantities(spec, Section::Limits);
    limits.retain(|name, _| match name.as_str() {
        "cpu" => enforced.cpu_quota_micros.is_some(),
        "memory" => enforced.memory_bytes.is_some(),
        _ => false,
    });
    ResourceRequirements {
        requests: Some(total_quantities(spec, Section::Requests)).filter(|all| !all.is_empty()),
        limits: Some(limits).filter(|all| !all.is_empty()),
        claims: None,
    }
}

fn pod_ips(inputs: &StatusInputs, spec: &PodSpec, old: Option<&[PodIP]>) -> Vec<String> {
    match inputs.observed.sandboxes.first() {
        Some(_) if spec.host_network == Some(true) => vec![inputs.node_ip.to_string()],
        Some(sandbox) if !sandbox.ips.is_empty() => sandbox.ips.clone(),
        // A stopped pod keeps its last IPs.
        _ => old.unwrap_or_default().iter().map(|ip| ip.ip.clone()).collect(),
    }
}

/// Returns the final phase of a terminated pod. A container that never ran counts as failed.
fn outcome(mains: &[ContainerStatus]) -> &'static str {
    let succeeded = |status: &ContainerStatus| terminated(status).is_some_and(|ended| ended.exit_code == 0);
    if !mains.is_empty() && mains.iter().all(succeeded) { "Succeeded" } else { "Failed" }
}

/// Marks the containers of a terminal pod as terminated. Those that the runtime has lost count as failed.
/// Those that were never attempted, because an earlier init container did not succeed, remain waiting.
fn mark_terminated(inits: &mut [ContainerStatus], mains: &mut [ContainerStatus]) {
    let was_tried =
        |status: &ContainerStatus| status.container_id.is_some() || last_terminated(status).is_some();
    let succeeded = |status: &ContainerStatus| terminated(status).is_some_and(|ended| ended.exit_code == 0);
    let initialized = inits.last().is_none_or(succeeded) || mains.iter().any(was_tried);
    let tried_inits = inits.iter().rposition(was_tried).unwrap_or(0) + 1;
    let tried_mains = if initialized { mains.len() } else { 0 };
    let tried = inits.iter_mut().take(tried_inits).chain(mains.iter_mut().take(tried_mains));
    tried.for_each(mark_lost);
}

/// Marks a container that the runtime no longer has as failed, unless its end is known.
fn mark_lost(status: &mut ContainerStatus) {
    if terminated(status).is_none() {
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
    let created = mains.iter().any(|status| status.container_id.is_some());
    if !created {
        for (init, status) in specs.iter().zip(inits) {
            if is_sidecar(init) {
                if status.started != Some(true) {
                    return "Pending";
                }
                continue;
            }
            match own_exit(status) {
                Some(ended) if ended.exit_code == 0 => {}
                Some(ended) if !restarts(spec, init, ended.exit_code) => return "Failed",
                _ => return "Pending",
            }
        }
    }
    let waits = |status: &ContainerStatus| !is_running(status) && own_exit(status).is_none();
    if mains.iter().any(waits) {
        return "Pending";
    }
    // A pod is not terminal until its sidecars have stopped.
    let sidecars = specs.iter().zip(inits).filter(|(init, _)| is_sidecar(init)).map(|(_, status)| status);
    if mains.iter().chain(sidecars).any(is_running) {
        return "Running";
    }
    let ended: Vec<(&ContainerStatus, i32)> =
        mains.iter().filter_map(|status| Some((status, own_exit(status)?.exit_code))).collect();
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

/// Returns the latest exit to which the container's restart policy applies.
fn own_exit(status: &ContainerStatus) -> Option<&ContainerStateTerminated> {
    let exit = terminated(status).or_else(|| last_terminated(status));
    exit.filter(|exit| exit.reason.as_deref() != Some(RESTARTING_ALL))
}

/// Reports a container's mounts, of which those at the paths in `recursive` are recursively read-only.
fn mount_statuses(spec: &Spec, recursive: &[String]) -> Option<Vec<VolumeMountStatus>> {
    let mounts = spec.volume_mounts.as_ref()?;
    let statuses = mounts.iter().map(|mount| {
        let mut status = VolumeMountStatus {
            name: mount.name.clone(),
            mount_path: mount.mount_path.clone(),
            ..VolumeMountStatus::default()
        };
        if mount.read_only == Some(true) {
            let is_recursive = recursive.contains(&mount_path(mount));
            status.read_only = Some(true);
            status.recursive_read_only = Some(if is_recursive { "Enabled" } else { "Disabled" }.to_owned());
        }
        status
    });
    Some(statuses.collect())
}

fn container_status(
    inputs: &StatusInputs,
    spec: &Spec,
    init: bool,
    old: &[ContainerStatus],
) -> ContainerStatus {
    let image = spec.image.clone().unwrap_or_default();
    let old = old.iter().find(|status| status.name == spec.name);
    let Some(container) = inputs.observed.newest(&spec.name) else {
        return absent_status(inputs, spec, old, image);
    };
    let mut status = ContainerStatus {
        name: spec.name.clone(),
        image: if container.image.is_empty() || container.image.starts_with("sha256:") {
            image
        } else {
            container.image.clone()
        },
        image_id: container.image_id.clone(),
        container_id: Some(container_id(inputs, container)),
        restart_count: i32::try_from(container.attempt).unwrap_or(i32::MAX),
        started: Some(false),
        volume_mounts: mount_statuses(spec, &container.recursive_read_only),
        user: container.user.as_ref().map(|user| ContainerUser {
            linux: Some(LinuxContainerUser {
                uid: user.uid,
                gid: user.gid,
                supplemental_groups: Some(user.supplemental_groups.clone()),
            }),
        }),
        ..ContainerStatus::default()
    };
    // Static pods cannot be resized, and the API server may canonicalize quantities differently from the
    // manifest.
    if !is_static(inputs.pod) {
        let resize = inputs.sync_state.resize.as_ref().filter(|_| container.is_running());
        let actuated = resize.and_then(|resize| resize.container(&spec.name)).unwrap_or(spec);
        status.resources = Some(actuated.resources.clone().unwrap_or_default());
        status.allocated_resources = spec.resources.as_ref().and_then(|own| own.requests.clone());
    }
    let previous = inputs
        .observed
        .previous(&spec.name)
        .and_then(|previous| Some(ended(inputs, previous, previous.exit()?)))
        .or_else(|| {
            // The runtime no longer has the previous instance, so use the last reported status.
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
                && !inputs.sync_state.failed_hooks.contains_key(&container.id)
                && (inputs.sync_state.started.contains(&container.id) || (init && !is_sidecar(spec)));
            status.started = Some(started);
            // A terminating container can still be ready, so that it serves traffic if no other endpoint is
            // left.
            status.ready =
                started && (!init || is_sidecar(spec)) && inputs.sync_state.ready.contains(&container.id);
            status.last_state = last(previous);
        }
        State::Created => {
            let reason = Waiting { reason: "ContainerCreating".to_owned(), message: String::new() };
            status.state = Some(waiting(inputs.waiting.get(&spec.name).unwrap_or(&reason)));
            status.last_state = last(previous);
        }
        State::Exited(exit) => {
            let terminated = Some(ended(inputs, container, exit));
            let pod = inputs.pod.spec.as_ref();
            let will_restart = pod.is_some_and(|pod| restarts(pod, spec, exit.code));
            match inputs.waiting.get(&spec.name).filter(|_| will_restart && !inputs.terminating) {
                Some(reason) => {
                    status.state = Some(waiting(reason));
                    status.last_state = last(terminated);
                }
                None => {
                    status.state = Some(ContainerState { terminated, ..ContainerState::default() });
                    status.last_state = last(previous);
                }
            }
            // A successful init container counts as ready.
            status.ready = init && !is_sidecar(spec) && exit.code == 0;
        }
    }
    status
}

fn last(terminated: Option<ContainerStateTerminated>) -> Option<ContainerState> {
    terminated.map(|terminated| ContainerState { terminated: Some(terminated), ..ContainerState::default() })
}

/// Returns the status of a container that is not in the runtime, because it was never created or has been
/// lost.
fn absent_status(
    inputs: &StatusInputs,
    spec: &Spec,
    old: Option<&ContainerStatus>,
    image: String,
) -> ContainerStatus {
    let is_active = !inputs.terminating && inputs.sync_state.failed.is_none() && !is_terminal(inputs.pod);
    if let Some(old) = old
        && old.container_id.is_some()
        && is_active
        && inputs.pod.spec.as_ref().is_some_and(can_restart_all)
    {
        return restarting_status(old);
    }
    if let Some(old) = old
        && (inputs.terminating || terminated(old).is_some())
        && old.container_id.is_some()
    {
        return ContainerStatus { ready: terminated(old).is_some() && old.ready, ..old.clone() };
    }
    let has_inits = inputs.pod.spec.as_ref().and_then(|spec| spec.init_containers.as_ref()).is_some();
    let default = Waiting {
        reason: if has_inits { "PodInitializing" } else { "ContainerCreating" }.to_owned(),
        message: String::new(),
    };
    let reason = inputs.waiting.get(&spec.name).unwrap_or(&default);
    // The restart of a lost container is counted now, because the new status no longer shows that it ever ran.
    let count = |old: &ContainerStatus| {
        old.restart_count.saturating_add(i32::from(is_active && old.container_id.is_some()))
    };
    ContainerStatus {
        name: spec.name.clone(),
        image,
        state: Some(waiting(reason)),
        last_state: old.and_then(|old| last(last_terminated(old).cloned())),
        restart_count: old.map_or(0, count),
        volume_mounts: mount_statuses(spec, &[]),
        started: Some(false),
        ..ContainerStatus::default()
    }
}

/// Returns the status of a container that was removed so that the whole pod starts again.
fn restarting_status(old: &ContainerStatus) -> ContainerStatus {
    let message = "The container is removed because RestartAllContainers in place";
    ContainerStatus {
        state: Some(waiting(&Waiting { reason: RESTARTING_ALL.to_owned(), message: message.to_owned() })),
        last_state: last(Some(ContainerStateTerminated {
            exit_code: 137,
            reason: Some(RESTARTING_ALL.to_owned()),
            message: Some(message.to_owned()),
            ..ContainerStateTerminated::default()
        })),
        restart_count: old.restart_count.saturating_add(1),
        container_id: None,
        ready: false,
        started: Some(false),
        ..old.clone()
    }
}

fn waiting(reason: &Waiting) -> ContainerState {
    let waiting = ContainerStateWaiting {
        reason: Some(reason.reason.clone()),
        message: Some(reason.message.clone()).filter(|message| !message.is_empty()),
    };
    ContainerState { waiting: Some(waiting), ..ContainerState::default() }
}

fn container_id(inputs: &StatusInputs, container: &Container) -> String {
    format!("{}://{}", inputs.runtime_name, container.id)
}

fn ended(inputs: &StatusInputs, container: &Container, exit: &Exit) -> ContainerStateTerminated {
    let message = inputs
        .sync_state
        .termination_messages
        .get(&container.id)
        .cloned()
        .unwrap_or_else(|| exit.message.clone());
    ContainerStateTerminated {
        container_id: Some(container_id(inputs, container)),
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
    inputs: &StatusInputs,
    spec: &PodSpec,
    phase: &str,
    inits: &[ContainerStatus],
    mains: &[ContainerStatus],
    generation: Option<i64>,
) -> Vec<PodCondition> {
    let old = inputs.reported.conditions.as_deref().unwrap_or_default();
    let by_others =
        inputs.pod.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    let condition = |kind: &str, verdict: Result<(), (&str, String)>, true_reason: Option<&str>| {
        let status = if verdict.is_ok() { "True" } else { "False" };
        let before = old.iter().find(|condition| condition.type_ == kind);
        let unchanged = before.filter(|before| before.status == status);
        let (reason, message) = match verdict {
            Ok(()) => (true_reason, None),
            Err((reason, message)) => (Some(reason), Some(message).filter(|m| !m.is_empty())),
        };
        PodCondition {
            type_: kind.to_owned(),
            status: status.to_owned(),
            last_transition_time: unchanged
                .and_then(|before| before.last_transition_time.clone())
                .or(Some(Time(inputs.now))),
            reason: reason.filter(|reason| !reason.is_empty()).map(str::to_owned),
            message,
            observed_generation: generation,
            ..PodCondition::default()
        }
    };
    let completed = (phase == "Succeeded").then_some("PodCompleted");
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
    let created = mains.iter().any(|status| status.container_id.is_some());
    let initialized = if phase == "Succeeded" || created || incomplete.is_empty() {
        Ok(())
    } else {
        let message = format!("containers with incomplete status: [{}]", incomplete.join(" "));
        Err(("ContainersNotInitialized", message))
    };
    let sidecars = inits.iter().filter(|status| sidecar_names.contains(&status.name.as_str()));
    let unready: Vec<&str> =
        sidecars.chain(mains).filter(|status| !status.ready).map(|status| status.name.as_str()).collect();
    let containers = match phase {
        "Succeeded" => Err(("PodCompleted", String::new())),
        "Failed" => Err(("PodFailed", String::new())),
        _ if unready.is_empty() => Ok(()),
        _ => Err(("ContainersNotReady", format!("containers with unready status: [{}]", unready.join(" ")))),
    };
    let gates = spec.readiness_gates.iter().flatten().map(|gate| gate.condition_type.as_str());
    let closed: Vec<String> = gates
        .filter_map(|gate| match by_others.iter().find(|condition| condition.type_ == gate) {
            None => Some(format!("corresponding condition of pod readiness gate {gate:?} does not exist.")),
            Some(found) if found.status == "True" => None,
            Some(PodCondition { status, .. }) => {
                Some(format!("the status of pod readiness gate {gate:?} is not \"True\", but {status}"))
            }
        })
        .collect();
    let ready = match &containers {
        Ok(()) if !closed.is_empty() => Err(("ReadinessGatesNotReady", closed.join(", "))),
        other => other.clone(),
    };
    let sandbox = match inputs.observed.ready_sandbox() {
        Some(_) => Ok(()),
        None => Err(("PodSandboxNotReady", "pod sandbox is not ready".to_owned())),
    };
    let mut all = vec![
        condition("PodReadyToStartContainers", sandbox, None),
        condition("Initialized", initialized, completed),
        condition("Ready", ready, None),
        condition("ContainersReady", containers, None),
        condition("PodScheduled", Ok(()), None),
    ];
    let runs = inputs.observed.containers.iter().any(Container::is_running);
    if let Some(failed) = inputs.sync_state.failed.as_ref().filter(|failed| failed.is_disruption && !runs) {
        let mut target = condition("DisruptionTarget", Ok(()), Some("TerminationByKubelet"));
        target.message = Some(failed.message.clone());
        all.push(target);
    }
    if let Some(rejection) = &inputs.sync_state.resize_rejection {
        let mut pending = condition(resize::PENDING, Ok(()), Some(&rejection.reason));
        pending.message = Some(rejection.message.clone());
        all.push(pending);
    }
    let is_active = !inputs.terminating && !matches!(phase, "Succeeded" | "Failed");
    if let Some(resize) = inputs.sync_state.resize.as_ref().filter(|_| is_active) {
        let mut in_progress = condition(resize::IN_PROGRESS, Ok(()), resize.failed.as_ref().map(|_| "Error"));
        in_progress.message = resize.failed.as_ref().map(|(error, _)| error.clone());
        in_progress.observed_generation = resize.generation;
        all.push(in_progress);
    }
    if is_active && restart_trigger(spec, inputs.observed).is_some() {
        let mut restarting =
            condition("AllContainersRestarting", Ok(()), Some("RestartAllContainersStarted"));
        restarting.message = Some("container exited with restart policy rule".to_owned());
        all.push(restarting);
    } else if can_restart_all(spec) {
        all.push(condition("AllContainersRestarting", Err(("", String::new())), None));
    }
    all
}
