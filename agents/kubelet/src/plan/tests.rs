//! Tests for pod planning, and fixtures shared with the status tests.

use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::api::core::v1::{Pod, PodSpec, Probe};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::backoff::after;
use crate::plan::sync_state::{PullFailure, SyncState};
use crate::plan::{Op, Plan, Termination, plan, restarts};
use crate::pod::identity::container_hash;
use crate::prober::manager::ProbeKind;
use crate::resize::Resize;
use crate::runtime::observed::{Container, Exit, Observed, Sandbox, State};

pub(crate) fn at(second: u64) -> Timestamp {
    after(Timestamp::UNIX_EPOCH, Duration::from_secs(1_000_000 + second))
}

pub(crate) fn pod(policy: &str, inits: &[Value]) -> Pod {
    let spec = json!({
        "restartPolicy": policy,
        "initContainers": inits,
        "containers": [{ "name": "c", "image": "i" }],
    });
    let pod = json!({ "metadata": { "name": "p", "namespace": "ns", "uid": "u" }, "spec": spec });
    serde_json::from_value(pod).expect("valid pod")
}

pub(crate) fn init(name: &str) -> Value {
    json!({ "name": name, "image": "i" })
}

pub(crate) fn sidecar(name: &str) -> Value {
    json!({ "name": name, "image": "i", "restartPolicy": "Always" })
}

fn sandbox(ready: bool) -> Sandbox {
    Sandbox { id: "s0".to_owned(), ready, attempt: 0, ips: vec!["10.0.0.1".to_owned()] }
}

pub(crate) fn container(name: &str, attempt: u32, state: State) -> Container {
    let spec = json!({ "name": name, "image": "i" });
    Container {
        id: format!("{name}{attempt}"),
        sandbox: "s0".to_owned(),
        name: name.to_owned(),
        attempt,
        hash: container_hash(&serde_json::from_value(spec).expect("valid container")),
        image: "i".to_owned(),
        image_id: "sha256:1".to_owned(),
        state,
        started_at: Some(at(0)),
        log_path: "/log".into(),
        message_file: None,
        message_from_log: false,
        recursive_read_only: Vec::new(),
        user: None,
    }
}

pub(crate) fn exited(code: i32) -> State {
    State::Exited(Exit { code, at: at(0), reason: String::new(), message: String::new() })
}

pub(crate) fn observed(ready: bool, containers: Vec<Container>) -> Observed {
    Observed { sandboxes: vec![sandbox(ready)], containers }
}

/// Formats a plan compactly: its steps, followed by the waiting reasons.
fn summarize(plan: &Plan) -> String {
    let op = |op: &Op| match op {
        Op::CreateSandbox { attempt } => format!("sandbox {attempt}"),
        Op::StartContainer { name, attempt, .. } => format!("start {name} {attempt}"),
        Op::StopContainer { id, grace, after, .. } if after.is_empty() => {
            format!("stop {id} {}", grace.as_secs())
        }
        Op::StopContainer { id, grace, after, .. } => {
            format!("stop {id} {} after {}", grace.as_secs(), after.join(" "))
        }
        Op::Resize { containers } => {
            containers.iter().fold("resize".to_owned(), |all, (_, id)| format!("{all} {id}"))
        }
        Op::RemoveContainer { id } => format!("remove {id}"),
        Op::StopSandbox { id } => format!("stop-sandbox {id}"),
        Op::RemoveSandbox { id } => format!("remove-sandbox {id}"),
        Op::Finish => "finish".to_owned(),
        Op::UnprepareClaims => "unprepare".to_owned(),
    };
    let steps = plan.ops.iter().map(op);
    let waits = plan.waiting.iter().map(|(name, waiting)| format!("{name}: {}", waiting.reason));
    steps.chain(waits).collect::<Vec<_>>().join(", ")
}

pub(crate) fn check(pod: &Pod, observed: &Observed, sync_state: &SyncState, second: u64, expected: &str) {
    let plan = plan(pod, None, observed, sync_state, at(second));
    assert_eq!(summarize(&plan), expected, "for {observed:?}");
}

#[test]
fn new_pod_creates_a_sandbox_then_containers() {
    let pod = pod("Always", &[]);
    let sync_state = SyncState::default();
    check(&pod, &Observed::default(), &sync_state, 0, "sandbox 0");
    check(&pod, &observed(true, vec![]), &sync_state, 0, "start c 0");
    check(&pod, &observed(true, vec![container("c", 0, State::Running)]), &sync_state, 0, "");
}

#[test]
fn dead_sandbox_is_stopped_to_release_its_ip() {
    let (always, never, mut sync_state) = (pod("Always", &[]), pod("Never", &[]), SyncState::default());
    check(&always, &observed(false, vec![container("c", 0, State::Running)]), &sync_state, 0, "stop c0 30");
    let dead = observed(false, vec![container("c", 0, exited(137))]);
    check(&always, &dead, &sync_state, 0, "stop-sandbox s0, sandbox 1");
    check(&never, &dead, &sync_state, 0, "stop-sandbox s0");
    sync_state.stopped_sandboxes.insert("s0".to_owned());
    check(&always, &dead, &sync_state, 0, "sandbox 1");
    check(&never, &dead, &sync_state, 0, "");
}

#[test]
fn container_in_unknown_state_is_stopped_first() {
    let lost = observed(true, vec![container("c", 0, State::Unknown)]);
    for policy in ["Always", "Never"] {
        check(&pod(policy, &[]), &lost, &SyncState::default(), 0, "stop c0 30");
    }
}

#[test]
fn exited_container_follows_the_restart_policy() {
    let sync_state = SyncState::default();
    for (policy, code, expected) in [
        ("Always", 0, "start c 1"),
        ("Always", 1, "start c 1"),
        ("OnFailure", 1, "start c 1"),
        ("OnFailure", 0, "stop-sandbox s0"),
        ("Never", 0, "stop-sandbox s0"),
        ("Never", 1, "stop-sandbox s0"),
    ] {
        check(
            &pod(policy, &[]),
            &observed(true, vec![container("c", 0, exited(code))]),
            &sync_state,
            1,
            expected,
        );
    }
}

#[test]
fn restart_backoff_is_measured_from_the_last_exit() {
    let pod = pod("Always", &[]);
    let mut sync_state = SyncState::default();
    let ended = observed(true, vec![container("c", 1, exited(1))]);
    sync_state.restart_backoff.next("c", at(0));
    check(&pod, &ended, &sync_state, 9, "c: CrashLoopBackOff");
    check(&pod, &ended, &sync_state, 10, "start c 2");
    sync_state.restart_backoff.next("c", at(10));
    check(&pod, &ended, &sync_state, 19, "c: CrashLoopBackOff");
    check(&pod, &ended, &sync_state, 20, "start c 2");
    let of_another_image = Container { hash: "other".to_owned(), ..container("c", 1, exited(1)) };
    check(&pod, &observed(true, vec![of_another_image]), &sync_state, 19, "start c 2");
}

#[test]
fn failed_pull_is_reported_then_backs_off() {
    let pod = pod("Always", &[]);
    let mut sync_state = SyncState::default();
    sync_state.pull_backoff.next("i", at(0));
    sync_state.pull_failures.insert("i".to_owned(), PullFailure { at: at(0), message: "no".to_owned() });
    let empty = observed(true, vec![]);
    check(&pod, &empty, &sync_state, 1, "c: ErrImagePull");
    check(&pod, &empty, &sync_state, 8, "c: ImagePullBackOff");
    check(&pod, &empty, &sync_state, 10, "start c 0");
}

#[test]
fn init_containers_run_in_order_before_the_others() {
    let two = pod("Always", &[init("a"), init("b")]);
    let sync_state = SyncState::default();
    check(&two, &observed(true, vec![]), &sync_state, 0, "start a 0");
    check(&two, &observed(true, vec![container("a", 0, State::Running)]), &sync_state, 0, "");
    check(&two, &observed(true, vec![container("a", 0, exited(0))]), &sync_state, 0, "start b 0");
    check(&two, &observed(true, vec![container("a", 0, exited(1))]), &sync_state, 0, "start a 1");
    let both = vec![container("b", 0, exited(0)), container("a", 0, exited(0))];
    check(&two, &observed(true, both), &sync_state, 0, "start c 0");
    let never = pod("Never", &[init("a")]);
    check(&never, &observed(true, vec![container("a", 0, exited(1))]), &sync_state, 0, "stop-sandbox s0");
}

#[test]
fn sidecars_start_first_and_stop_last() {
    let pod = pod("Never", &[sidecar("s")]);
    let mut sync_state = SyncState::default();
    let up = container("s", 0, State::Running);
    check(&pod, &observed(true, vec![]), &sync_state, 0, "start s 0");
    check(&pod, &observed(true, vec![up.clone()]), &sync_state, 0, "");
    sync_state.started.insert("s0".to_owned());
    check(&pod, &observed(true, vec![up.clone()]), &sync_state, 0, "start c 0");
    let running = vec![container("c", 0, State::Running), up.clone()];
    let again = vec![container("c", 0, State::Running), container("s", 0, exited(1))];
    check(&pod, &observed(true, again), &sync_state, 0, "start s 1");
    let done = vec![container("c", 0, exited(0)), up];
    check(&pod, &observed(true, done), &sync_state, 0, "stop s0 30");
    let termination = Termination { since: at(0), grace: Duration::from_secs(9) };
    let all = plan(&pod, Some(&termination), &observed(true, running), &sync_state, at(4));
    assert_eq!(summarize(&all), "stop c0 5, stop s0 5 after c0");
}

#[test]
fn sidecars_stop_in_reverse_order() {
    let pod = pod("Always", &[sidecar("a"), init("i"), sidecar("b"), sidecar("gone")]);
    let running = ["b", "a", "c"].map(|name| container(name, 0, State::Running)).to_vec();
    let termination = Termination { since: at(0), grace: Duration::from_secs(9) };
    let all = plan(&pod, Some(&termination), &observed(true, running), &SyncState::default(), at(0));
    assert_eq!(summarize(&all), "stop b0 9 after c0, stop a0 9 after c0 b0, stop c0 9");
}

#[test]
fn container_restart_policy_overrides_the_pods() {
    let check = |pod_policy: &str, own: Value, code: i32, expected: bool| {
        let mut container = json!({ "name": "c", "image": "i" });
        container
            .as_object_mut()
            .expect("value is a JSON object")
            .extend(own.as_object().cloned().unwrap_or_default());
        let spec = json!({ "restartPolicy": pod_policy, "containers": [container] });
        let spec: PodSpec = serde_json::from_value(spec).expect("valid pod spec");
        assert_eq!(restarts(&spec, &spec.containers[0], code), expected, "{pod_policy} {own} {code}");
    };
    let rule = |operator: &str, action: &str| {
        let codes = json!({ "operator": operator, "values": [42] });
        json!({ "restartPolicy": "Never", "restartPolicyRules": [{ "action": action, "exitCodes": codes }] })
    };
    check("Never", json!({}), 1, false);
    check("Never", json!({ "restartPolicy": "OnFailure" }), 1, true);
    check("Never", json!({ "restartPolicy": "OnFailure" }), 0, false);
    check("Always", json!({ "restartPolicy": "Never" }), 1, false);
    check("Always", rule("In", "Restart"), 42, true);
    check("Always", rule("In", "Restart"), 1, false);
    check("Always", rule("NotIn", "Restart"), 1, true);
    check("Always", rule("NotIn", "Restart"), 42, false);
}

#[test]
fn restart_all_containers_rule_restarts_the_pod() {
    let mut pod = pod("Never", &[init("i")]);
    let codes = json!({ "operator": "In", "values": [42] });
    let rules = json!([{ "action": "RestartAllContainers", "exitCodes": codes }]);
    if let Some(spec) = &mut pod.spec {
        let other = json!({ "name": "d", "image": "i" });
        spec.containers.push(serde_json::from_value(other).expect("valid container"));
        spec.containers[0].restart_policy = Some("Never".to_owned());
        spec.containers[0].restart_policy_rules = serde_json::from_value(rules).expect("valid restart rules");
    }
    let mut sync_state = SyncState::default();
    let all = |c: State, d: State| {
        observed(true, vec![container("c", 0, c), container("d", 0, d), container("i", 0, exited(0))])
    };
    check(&pod, &all(exited(1), State::Running), &sync_state, 0, "");
    check(&pod, &all(exited(42), State::Running), &sync_state, 0, "stop d0 0");
    check(&pod, &all(exited(42), exited(143)), &sync_state, 0, "remove d0, remove i0, remove c0");
    check(&pod, &observed(true, vec![]), &sync_state, 0, "start i 0");
    sync_state.restart_backoff.next("c", at(0));
    check(&pod, &all(exited(42), State::Running), &sync_state, 9, "c: CrashLoopBackOff");
}

#[test]
fn unhealthy_or_changed_container_is_stopped() {
    let pod = pod("Always", &[]);
    let mut sync_state = SyncState::default();
    sync_state.to_kill.insert("c0".to_owned(), ("it failed".to_owned(), None));
    check(&pod, &observed(true, vec![container("c", 0, State::Running)]), &sync_state, 0, "stop c0 30");
    let changed = Container { hash: "other".to_owned(), ..container("c", 1, State::Running) };
    check(&pod, &observed(true, vec![changed]), &sync_state, 0, "stop c1 30, start c 2");
}

#[test]
fn image_change_restarts_regardless_of_restart_policy() {
    let mut pod = pod("Never", &[init("i")]);
    if let Some(spec) = &mut pod.spec {
        let other = json!({ "name": "d", "image": "i" });
        spec.containers.push(serde_json::from_value(other).expect("valid container"));
    }
    let sync_state = SyncState::default();
    let changed = |name: &str| Container { hash: "other".to_owned(), ..container(name, 0, State::Running) };
    let both = vec![changed("d"), changed("c"), container("i", 0, exited(0))];
    // Both containers stop concurrently and are removed, so that they do not count as completed.
    let expected = "stop d0 30, stop c0 30, remove c0, start c 1, remove d0, start d 1";
    check(&pod, &observed(true, both), &sync_state, 0, expected);
    check(&pod, &observed(true, vec![changed("i")]), &sync_state, 0, "");
}

#[test]
fn failed_hook_is_reported_before_the_backoff() {
    let pod = pod("Always", &[]);
    let mut sync_state = SyncState::default();
    sync_state.restart_backoff.next("c", at(0));
    sync_state.failed_hooks.insert("c1".to_owned(), "no".to_owned());
    let ended = observed(true, vec![container("c", 1, exited(137))]);
    check(&pod, &ended, &sync_state, 3, "c: PostStartHookError");
    check(&pod, &ended, &sync_state, 4, "c: CrashLoopBackOff");
    check(&pod, &ended, &sync_state, 10, "start c 2");
}

#[test]
fn failed_probe_overrides_the_grace_period() {
    let mut pod = pod("Always", &[]);
    if let Some(spec) = &mut pod.spec {
        let probe = Probe { termination_grace_period_seconds: Some(5), ..Probe::default() };
        spec.containers[0].startup_probe = Some(probe);
        spec.containers[0].liveness_probe = Some(Probe::default());
    }
    let running = observed(true, vec![container("c", 0, State::Running)]);
    for (by, expected) in [
        (Some(ProbeKind::Startup), "stop c0 5"),
        (Some(ProbeKind::Liveness), "stop c0 30"),
        (None, "stop c0 30"),
    ] {
        let to_kill = [("c0".to_owned(), ("it failed".to_owned(), by))].into();
        check(&pod, &running, &SyncState { to_kill, ..SyncState::default() }, 0, expected);
    }
}

#[test]
fn resize_restarts_only_containers_whose_policy_requires_it() {
    let sized = |cpu: &str, memory: &str| -> Pod {
        let resources = json!({ "requests": { "cpu": cpu, "memory": memory } });
        let mut sidecar = sidecar("s");
        sidecar["resources"] = resources.clone();
        let mut pod = pod("OnFailure", &[sidecar]);
        let policies = json!([{ "resourceName": "memory", "restartPolicy": "RestartContainer" }]);
        if let Some(spec) = &mut pod.spec {
            spec.containers[0].resources = serde_json::from_value(resources).expect("valid resources");
            spec.containers[0].resize_policy =
                serde_json::from_value(policies).expect("valid resize policies");
        }
        pod
    };
    let running = ["c", "s"].map(|name| container(name, 0, State::Running)).to_vec();
    let running = observed(true, running);
    let mut resize = Resize { generation: None, actuated: Arc::new(sized("1", "1")), failed: None };
    let mut sync_state = SyncState { resize: Some(resize.clone()), ..SyncState::default() };
    check(&sized("2", "1"), &running, &sync_state, 0, "resize s0 c0");
    // The container is removed first, or a clean exit would count as completion.
    check(&sized("1", "2"), &running, &sync_state, 0, "stop c0 30, remove c0, resize s0, start c 1");
    check(&sized("1", "1"), &running, &sync_state, 0, "resize");
    resize.failed = Some(("no".to_owned(), at(10)));
    sync_state.resize = Some(resize);
    check(&sized("1", "2"), &running, &sync_state, 9, "");
    check(&sized("2", "1"), &running, &sync_state, 10, "resize s0 c0");
}

#[test]
fn terminating_pod_is_stopped_removed_and_finished() {
    let pod = pod("Always", &[]);
    let sync_state = SyncState::default();
    let termination = Termination { since: at(0), grace: Duration::from_secs(30) };
    let steps =
        |observed: &Observed| summarize(&plan(&pod, Some(&termination), observed, &sync_state, at(10)));
    assert_eq!(steps(&observed(true, vec![container("c", 0, State::Running)])), "stop c0 20");
    assert_eq!(
        steps(&observed(true, vec![container("c", 0, exited(0))])),
        "stop-sandbox s0, remove c0, remove-sandbox s0, finish"
    );
    assert_eq!(steps(&Observed::default()), "finish");
}

#[test]
fn only_the_two_newest_container_instances_are_kept() {
    let pod = pod("Always", &[]);
    let all = vec![
        container("c", 3, State::Running),
        container("c", 2, exited(1)),
        container("c", 1, exited(1)),
        container("c", 0, exited(1)),
    ];
    check(&pod, &observed(true, all), &SyncState::default(), 0, "remove c1, remove c0");
}

#[test]
fn restart_count_survives_loss_of_runtime_state() {
    let mut pod = pod("Always", &[]);
    let status = json!({ "containerStatuses": [{
        "name": "c", "image": "i", "imageID": "", "ready": false, "restartCount": 4, "containerID": "containerd://x",
    }] });
    pod.status = Some(serde_json::from_value(status).expect("valid status"));
    check(&pod, &observed(true, vec![]), &SyncState::default(), 0, "start c 5");
}

#[test]
fn ephemeral_container_starts_only_once() {
    let mut pod = pod("Always", &[]);
    let debugger = json!([{ "name": "d", "image": "i", "targetContainerName": "c" }]);
    if let Some(spec) = &mut pod.spec {
        spec.ephemeral_containers = serde_json::from_value(debugger).expect("valid ephemeral containers");
    }
    let running = || container("c", 0, State::Running);
    let sync_state = SyncState::default();
    check(&pod, &observed(true, vec![running()]), &sync_state, 0, "start d 0");
    check(&pod, &observed(true, vec![running(), container("d", 0, State::Running)]), &sync_state, 0, "");
    check(&pod, &observed(true, vec![running(), container("d", 0, exited(1))]), &sync_state, 0, "");
    // The runtime has lost the container, but the pod status still records it.
    let status = json!({ "ephemeralContainerStatuses": [{
        "name": "d", "image": "i", "imageID": "", "ready": false, "restartCount": 0, "containerID": "containerd://d0",
    }] });
    pod.status = Some(serde_json::from_value(status).expect("valid status"));
    check(&pod, &observed(true, vec![running()]), &sync_state, 0, "");
}
