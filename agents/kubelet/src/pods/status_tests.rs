//! What a pod's status says in which situation.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use client::k8s_openapi::api::core::v1::{Pod, PodStatus};
use serde_json::{Value, json};

use super::admit::Refusal;
use super::observe::{Observed, State};
use super::plan::plan;
use super::plan_tests::{at, container, exited, init, observed, pod, sidecar};
use super::remembered::{Failure, Memory};
use super::resize::Resize;
use super::status::{Facts, shown_waiting, status};

fn told(pod: &Pod, observed: &Observed, ending: bool) -> PodStatus {
    remembering(Memory::default(), pod, observed, ending)
}

fn remembering(mut memory: Memory, pod: &Pod, observed: &Observed, ending: bool) -> PodStatus {
    let running = observed.containers.iter().filter(|container| container.is_running());
    let running: Vec<String> = running.map(|container| container.id.clone()).collect();
    memory.started.extend(running.clone());
    memory.ready.extend(running);
    status(&Facts {
        pod,
        told: &pod.status.clone().unwrap_or_default(),
        observed,
        memory: &memory,
        waiting: &BTreeMap::new(),
        node_ip: Ipv4Addr::LOCALHOST,
        ending,
        now: at(0),
    })
}

fn check(pod: &Pod, states: &[(&str, State)], ending: bool, phase: &str) {
    let containers = states.iter().map(|(name, state)| container(name, 0, state.clone())).collect();
    let status = told(pod, &observed(true, containers), ending);
    assert_eq!(status.phase.as_deref(), Some(phase), "{states:?}, ending: {ending}");
}

#[test]
fn a_phase_is_final_when_nothing_is_started_again() {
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
fn what_is_tried_again_shows_why_it_waited_until_it_has_begun() {
    let pod = pod("Always", &[]);
    let mut memory = Memory::default();
    memory.crashes.next("c", at(0));
    let crashed = observed(true, vec![container("c", 1, exited(1))]);
    let waits = shown_waiting(&BTreeMap::new(), &plan(&pod, None, &crashed, &memory, at(9)));
    assert_eq!(waits["c"].reason, "CrashLoopBackOff");
    assert_eq!(shown_waiting(&waits, &plan(&pod, None, &crashed, &memory, at(10))), waits);
    let running = observed(true, vec![container("c", 2, State::Running)]);
    assert!(shown_waiting(&waits, &plan(&pod, None, &running, &memory, at(11))).is_empty());
}

#[test]
fn a_pod_that_others_call_failed_stays_so() {
    let mut pod = pod("Always", &[]);
    let running = observed(true, vec![container("c", 0, State::Running)]);
    let before = told(&pod, &running, false);
    pod.status = Some(PodStatus { phase: Some("Failed".to_owned()), ..before.clone() });
    let after = status(&Facts {
        pod: &pod,
        told: &before,
        observed: &running,
        memory: &Memory::default(),
        waiting: &BTreeMap::new(),
        node_ip: Ipv4Addr::LOCALHOST,
        ending: false,
        now: at(0),
    });
    assert_eq!((before.phase.as_deref(), after.phase.as_deref()), (Some("Running"), Some("Failed")));
}

#[test]
fn an_evicted_pod_has_failed_once_nothing_of_it_runs() {
    let mut pod = pod("Always", &[]);
    pod.status = Some(PodStatus { phase: Some("Running".to_owned()), ..PodStatus::default() });
    let check = |state: State, expected: Value| {
        let (reason, message) = ("Evicted".to_owned(), "full".to_owned());
        let failed = Some(Failure { reason, message, grace: None, is_disruption: true });
        let containers = observed(true, vec![container("c", 0, state)]);
        let memory = Memory { failed, ..Memory::default() };
        let status = json!(remembering(memory, &pod, &containers, false));
        let conditions = status["conditions"].as_array().expect("conditions").iter();
        let is = |kind: &str| conditions.clone().any(|one| one["type"] == kind && one["status"] == "True");
        let shown = json!([status["phase"], status["reason"], is("Ready"), is("DisruptionTarget")]);
        assert_eq!(shown, expected);
    };
    check(State::Running, json!(["Running", null, false, false]));
    check(exited(137), json!(["Failed", "Evicted", false, true]));
}

#[test]
fn a_pod_is_not_over_before_its_sidecars_are() {
    let pod = pod("Never", &[sidecar("s")]);
    check(&pod, &[("c", exited(0)), ("s", State::Running)], false, "Running");
    check(&pod, &[("c", exited(0)), ("s", exited(143))], false, "Succeeded");
}

#[test]
fn a_pod_stays_ready_until_its_containers_have_ended() {
    let pod = pod("Always", &[]);
    let ready = |state: State| {
        let status = told(&pod, &observed(true, vec![container("c", 0, state)]), true);
        let conditions = status.conditions.unwrap_or_default();
        conditions.into_iter().find(|condition| condition.type_ == "Ready").map(|ready| ready.status)
    };
    assert_eq!(ready(State::Running).as_deref(), Some("True"));
    assert_eq!(ready(exited(0)).as_deref(), Some("False"));
}

#[test]
fn a_container_whose_hook_failed_is_never_ready() {
    let running = observed(true, vec![container("c", 0, State::Running)]);
    let check = |failed_hooks: BTreeMap<String, String>, expected: bool| {
        let memory = Memory { failed_hooks, ..Memory::default() };
        let status = json!(remembering(memory, &pod("Always", &[]), &running, false));
        let container = &status["containerStatuses"][0];
        assert_eq!(json!([container["started"], container["ready"]]), json!([expected, expected]));
    };
    check(BTreeMap::new(), true);
    check(BTreeMap::from([("c0".to_owned(), "no".to_owned())]), false);
}

#[test]
fn what_became_of_a_lost_container_counts_as_a_failure() {
    let exit_codes = |pod: &Pod, observed: &Observed| -> Value {
        let status = json!(told(pod, observed, true));
        let code = |list: &str| status[list][0]["state"]["terminated"]["exitCode"].clone();
        json!([code("initContainerStatuses"), code("containerStatuses")])
    };
    let plain = pod("Always", &[]);
    assert_eq!(exit_codes(&plain, &Observed::default()), json!([null, 137]));
    let with_init = pod("Always", &[init("i")]);
    assert_eq!(exit_codes(&with_init, &Observed::default()), json!([137, null]));
    let initialised = observed(true, vec![container("i", 0, exited(0))]);
    assert_eq!(exit_codes(&with_init, &initialised), json!([0, 137]));
}

#[test]
fn a_resize_shows_until_the_cgroups_know_it() {
    let sized = |cpu: &str| {
        let mut pod = pod("Always", &[]);
        if let Some(spec) = &mut pod.spec {
            let resources = json!({ "requests": { "cpu": cpu } });
            spec.containers[0].resources = serde_json::from_value(resources).expect("resources");
        }
        pod
    };
    let running = observed(true, vec![container("c", 0, State::Running)]);
    let check = |memory: Memory, cpu: [&str; 2], conditions: Value| {
        let status = json!(remembering(memory, &sized("2"), &running, false));
        let container = &status["containerStatuses"][0];
        let (allocated, actuated) = (&container["allocatedResources"], &container["resources"]["requests"]);
        assert_eq!(json!([allocated["cpu"], actuated["cpu"]]), json!(cpu));
        let all = status["conditions"].as_array().expect("conditions").iter();
        let resizes =
            all.filter(|one| one["type"].as_str().is_some_and(|kind| kind.starts_with("PodResize")));
        let shown: Value = resizes.map(|one| json!([one["type"], one["reason"], one["message"]])).collect();
        assert_eq!(shown, conditions);
    };
    check(Memory::default(), ["2", "2"], json!([]));
    let unallocated = Some(Refusal { reason: "Deferred".to_owned(), message: "full".to_owned() });
    check(
        Memory { unallocated, ..Memory::default() },
        ["2", "2"],
        json!([["PodResizePending", "Deferred", "full"]]),
    );
    let failed = Some(("in use".to_owned(), at(9)));
    let resize = Some(Resize { generation: Some(2), actuated: Arc::new(sized("1")), failed });
    check(
        Memory { resize, ..Memory::default() },
        ["2", "1"],
        json!([["PodResizeInProgress", "Error", "in use"]]),
    );
}

#[test]
fn what_is_not_known_to_run_is_not_ready() {
    let all = vec![container("c", 0, State::Unknown), container("s", 0, exited(0))];
    let status = json!(told(&pod("Never", &[sidecar("s")]), &observed(true, all), false));
    assert_eq!(status["phase"], "Running");
    assert_eq!(status["containerStatuses"][0]["ready"], false);
    assert_eq!(status["initContainerStatuses"][0]["ready"], false);
}
