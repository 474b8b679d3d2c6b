//! Tests for pod status generation.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use client::k8s_openapi::api::core::v1::{Pod, PodStatus};
use serde_json::{Value, json};

use crate::admission::Rejection;
use crate::plan::plan;
use crate::plan::sync_state::{Failure, SyncState};
use crate::plan::tests::{at, container, exited, init, observed, pod, sidecar};
use crate::resize::Resize;
use crate::runtime::observed::{Exit, Observed, State};
use crate::status::generate::{StatusInputs, status, waiting_reasons};

fn generate(pod: &Pod, observed: &Observed, terminating: bool) -> PodStatus {
    generate_with(SyncState::default(), pod, observed, terminating)
}

fn generate_with(mut sync_state: SyncState, pod: &Pod, observed: &Observed, terminating: bool) -> PodStatus {
    let running = observed.containers.iter().filter(|container| container.is_running());
    let running: Vec<String> = running.map(|container| container.id.clone()).collect();
    sync_state.started.extend(running.clone());
    sync_state.ready.extend(running);
    status(&StatusInputs {
        runtime_name: "containerd",
        pod,
        reported: &pod.status.clone().unwrap_or_default(),
        observed,
        sync_state: &sync_state,
        waiting: &BTreeMap::new(),
        node_ip: Ipv4Addr::LOCALHOST,
        terminating,
        now: at(0),
    })
}

fn check(pod: &Pod, states: &[(&str, State)], terminating: bool, phase: &str) {
    let containers = states.iter().map(|(name, state)| container(name, 0, state.clone())).collect();
    let status = generate(pod, &observed(true, containers), terminating);
    assert_eq!(status.phase.as_deref(), Some(phase), "{states:?}, terminating: {terminating}");
}

#[test]
fn phase_is_terminal_only_if_no_container_will_restart() {
    let always = pod("Always", &[]);
    check(&always, &[], false, "Pending");
    check(&always, &[("c", exited(1))], false, "Running");
    check(&always, &[("c", State::Running)], true, "Running");
    check(&always, &[("c", exited(0))], true, "Succeeded");
    check(&always, &[("c", exited(137))], true, "Failed");
    check(&always, &[], true, "Failed");
    check(&pod("OnFailure", &[]), &[("c", exited(1))], false, "Running");
    check(&pod("Never", &[]), &[("c", exited(1))], false, "Failed");
    check(&pod("Never", &[init("i")]), &[("i", exited(1))], false, "Failed");
}

#[test]
fn waiting_reason_persists_until_the_container_starts() {
    let pod = pod("Always", &[]);
    let mut sync_state = SyncState::default();
    sync_state.restart_backoff.next("c", at(0));
    let crashed = observed(true, vec![container("c", 1, exited(1))]);
    let waits = waiting_reasons(&BTreeMap::new(), &plan(&pod, None, &crashed, &sync_state, at(9)));
    assert_eq!(waits["c"].reason, "CrashLoopBackOff");
    assert_eq!(waiting_reasons(&waits, &plan(&pod, None, &crashed, &sync_state, at(10))), waits);
    let running = observed(true, vec![container("c", 2, State::Running)]);
    assert!(waiting_reasons(&waits, &plan(&pod, None, &running, &sync_state, at(11))).is_empty());
}

#[test]
fn externally_failed_pod_stays_failed() {
    let mut pod = pod("Always", &[]);
    let running = observed(true, vec![container("c", 0, State::Running)]);
    let before = generate(&pod, &running, false);
    pod.status = Some(PodStatus { phase: Some("Failed".to_owned()), ..before.clone() });
    let after = status(&StatusInputs {
        runtime_name: "containerd",
        pod: &pod,
        reported: &before,
        observed: &running,
        sync_state: &SyncState::default(),
        waiting: &BTreeMap::new(),
        node_ip: Ipv4Addr::LOCALHOST,
        terminating: false,
        now: at(0),
    });
    assert_eq!((before.phase.as_deref(), after.phase.as_deref()), (Some("Running"), Some("Failed")));
}

#[test]
fn evicted_pod_fails_once_its_containers_stop() {
    let mut pod = pod("Always", &[]);
    pod.status = Some(PodStatus { phase: Some("Running".to_owned()), ..PodStatus::default() });
    let check = |state: State, expected: Value| {
        let (reason, message) = ("Evicted".to_owned(), "full".to_owned());
        let failed = Some(Failure { reason, message, grace: None, is_disruption: true });
        let containers = observed(true, vec![container("c", 0, state)]);
        let sync_state = SyncState { failed, ..SyncState::default() };
        let status = json!(generate_with(sync_state, &pod, &containers, false));
        let conditions = status["conditions"].as_array().expect("status has conditions").iter();
        let is = |kind: &str| conditions.clone().any(|one| one["type"] == kind && one["status"] == "True");
        let actual = json!([status["phase"], status["reason"], is("Ready"), is("DisruptionTarget")]);
        assert_eq!(actual, expected);
    };
    check(State::Running, json!(["Running", null, false, false]));
    check(exited(137), json!(["Failed", "Evicted", false, true]));
}

#[test]
fn stopped_pod_with_prepared_claims_is_neither_ready_nor_terminal() {
    let mut pod = pod("Never", &[]);
    pod.status = Some(generate(&pod, &observed(true, vec![container("c", 0, State::Running)]), false));
    let stopped = observed(false, vec![container("c", 0, exited(0))]);
    for (holds_claims, phase) in [(true, "Running"), (false, "Succeeded")] {
        let status = generate_with(SyncState { holds_claims, ..SyncState::default() }, &pod, &stopped, false);
        assert_eq!(status.phase.as_deref(), Some(phase));
        assert!(status.conditions.iter().flatten().any(|it| it.type_ == "Ready" && it.status == "False"));
        pod.status = Some(status);
    }
}

#[test]
fn pod_is_not_terminal_until_sidecars_stop() {
    let pod = pod("Never", &[sidecar("s")]);
    check(&pod, &[("c", exited(0)), ("s", State::Running)], false, "Running");
    check(&pod, &[("c", exited(0)), ("s", exited(143))], false, "Succeeded");
}

#[test]
fn terminating_pod_stays_ready_until_containers_exit() {
    let pod = pod("Always", &[]);
    let ready = |state: State| {
        let status = generate(&pod, &observed(true, vec![container("c", 0, state)]), true);
        let conditions = status.conditions.unwrap_or_default();
        conditions.into_iter().find(|condition| condition.type_ == "Ready").map(|ready| ready.status)
    };
    assert_eq!(ready(State::Running).as_deref(), Some("True"));
    assert_eq!(ready(exited(0)).as_deref(), Some("False"));
}

#[test]
fn container_with_failed_hook_is_never_ready() {
    let running = observed(true, vec![container("c", 0, State::Running)]);
    let check = |failed_hooks: BTreeMap<String, String>, expected: bool| {
        let sync_state = SyncState { failed_hooks, ..SyncState::default() };
        let status = json!(generate_with(sync_state, &pod("Always", &[]), &running, false));
        let container = &status["containerStatuses"][0];
        assert_eq!(json!([container["started"], container["ready"]]), json!([expected, expected]));
    };
    check(BTreeMap::new(), true);
    check(BTreeMap::from([("c0".to_owned(), "no".to_owned())]), false);
}

#[test]
fn lost_container_counts_as_failed() {
    let exit_codes = |pod: &Pod, observed: &Observed| -> Value {
        let status = json!(generate(pod, observed, true));
        let code = |list: &str| status[list][0]["state"]["terminated"]["exitCode"].clone();
        json!([code("initContainerStatuses"), code("containerStatuses")])
    };
    let plain = pod("Always", &[]);
    assert_eq!(exit_codes(&plain, &Observed::default()), json!([null, 137]));
    let with_init = pod("Always", &[init("i")]);
    assert_eq!(exit_codes(&with_init, &Observed::default()), json!([137, null]));
    let initialized = observed(true, vec![container("i", 0, exited(0))]);
    assert_eq!(exit_codes(&with_init, &initialized), json!([0, 137]));
}

#[test]
fn resize_conditions_are_reported_until_actuation() {
    let sized = |cpu: &str| {
        let mut pod = pod("Always", &[]);
        if let Some(spec) = &mut pod.spec {
            let resources = json!({ "requests": { "cpu": cpu } });
            spec.containers[0].resources = serde_json::from_value(resources).expect("valid resources");
        }
        pod
    };
    let running = observed(true, vec![container("c", 0, State::Running)]);
    let check = |sync_state: SyncState, cpu: [&str; 2], conditions: Value| {
        let status = json!(generate_with(sync_state, &sized("2"), &running, false));
        let container = &status["containerStatuses"][0];
        let (allocated, actuated) = (&container["allocatedResources"], &container["resources"]["requests"]);
        assert_eq!(json!([allocated["cpu"], actuated["cpu"]]), json!(cpu));
        let all = status["conditions"].as_array().expect("status has conditions").iter();
        let resizes =
            all.filter(|one| one["type"].as_str().is_some_and(|kind| kind.starts_with("PodResize")));
        let actual: Value = resizes.map(|one| json!([one["type"], one["reason"], one["message"]])).collect();
        assert_eq!(actual, conditions);
    };
    check(SyncState::default(), ["2", "2"], json!([]));
    let resize_rejection = Some(Rejection { reason: "Deferred".to_owned(), message: "full".to_owned() });
    check(
        SyncState { resize_rejection, ..SyncState::default() },
        ["2", "2"],
        json!([["PodResizePending", "Deferred", "full"]]),
    );
    let failed = Some(("in use".to_owned(), at(9)));
    let resize = Some(Resize { generation: Some(2), actuated: Arc::new(sized("1")), failed });
    check(
        SyncState { resize, ..SyncState::default() },
        ["2", "1"],
        json!([["PodResizeInProgress", "Error", "in use"]]),
    );
}

#[test]
fn unknown_or_exited_container_is_not_ready() {
    let all = vec![container("c", 0, State::Unknown), container("s", 0, exited(0))];
    let status = json!(generate(&pod("Never", &[sidecar("s")]), &observed(true, all), false));
    assert_eq!(status["phase"], "Running");
    assert_eq!(status["containerStatuses"][0]["ready"], false);
    assert_eq!(status["initContainerStatuses"][0]["ready"], false);
}

#[test]
fn sidecar_restarts_all_containers_unless_the_pod_had_finished() {
    let mut trigger = sidecar("s");
    trigger["restartPolicyRules"] =
        json!([{ "action": "RestartAllContainers", "exitCodes": { "operator": "NotIn", "values": [0] } }]);
    let mut pod = pod("Never", &[trigger]);
    let later = State::Exited(Exit { code: 137, at: at(1), reason: String::new(), message: String::new() });
    check(&pod, &[("c", exited(0)), ("s", later.clone())], false, "Succeeded");

    let killed = observed(true, vec![container("c", 0, later), container("s", 0, exited(1))]);
    for state in [killed, observed(true, vec![]), observed(true, vec![container("s", 1, State::Running)])] {
        pod.status = Some(generate(&pod, &state, false));
        assert_eq!(json!(pod.status)["phase"], "Pending", "{state:?}");
    }
    assert_eq!(json!(pod.status)["containerStatuses"][0]["restartCount"], 1);
}

#[test]
fn restart_of_a_lost_container_is_counted_once_while_it_waits_for_an_init_container() {
    let mut pod = pod("Always", &[init("i")]);
    let running = observed(true, vec![container("i", 0, exited(0)), container("c", 4, State::Running)]);
    pod.status = Some(generate(&pod, &running, false));
    let count = |status: PodStatus| json!(status)["containerStatuses"][0]["restartCount"].clone();
    assert_eq!(count(generate(&pod, &Observed::default(), true)), 4, "a terminating pod restarts nothing");

    let initializing = observed(true, vec![container("i", 1, State::Running)]);
    for _ in 0..2 {
        let status = generate(&pod, &initializing, false);
        pod.status = Some(status.clone());
        assert_eq!(count(status), 5);
    }
    let initialized = observed(true, vec![container("i", 1, exited(0))]);
    crate::plan::tests::check(&pod, &initialized, &SyncState::default(), 0, "start c 5");
}

#[test]
fn lost_ephemeral_container_is_terminated_and_does_not_run_again() {
    let mut pod = pod("Always", &[]);
    if let Some(spec) = &mut pod.spec {
        let debugger = json!([{ "name": "d", "image": "i" }]);
        spec.ephemeral_containers = serde_json::from_value(debugger).expect("valid ephemeral containers");
    }
    let running = |name| container(name, 0, State::Running);
    pod.status = Some(generate(&pod, &observed(true, vec![running("c"), running("d")]), false));
    let after_loss = observed(true, vec![running("c")]);
    for _ in 0..2 {
        pod.status = Some(generate(&pod, &after_loss, false));
        let reported = &json!(pod.status)["ephemeralContainerStatuses"][0];
        assert_eq!(reported["state"]["terminated"]["reason"], "ContainerStatusUnknown");
        assert_eq!(reported["restartCount"], 0);
        crate::plan::tests::check(&pod, &after_loss, &SyncState::default(), 0, "");
    }
}
