//! What is planned in which situation.

use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::api::core::v1::{Pod, PodSpec, Probe};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::backoff::after;
use super::identity::container_hash;
use super::observe::{Container, Exit, Observed, Sandbox, State};
use super::plan::{Ending, Op, Plan, plan, restarts};
use super::probes::ProbeKind;
use super::remembered::{Memory, PullFailure};
use super::resize::Resize;

pub(super) fn at(second: u64) -> Timestamp {
    after(Timestamp::UNIX_EPOCH, Duration::from_secs(1_000_000 + second))
}

pub(super) fn pod(policy: &str, inits: &[Value]) -> Pod {
    let spec = json!({
        "restartPolicy": policy,
        "initContainers": inits,
        "containers": [{ "name": "c", "image": "i" }],
    });
    let pod = json!({ "metadata": { "name": "p", "namespace": "ns", "uid": "u" }, "spec": spec });
    serde_json::from_value(pod).expect("a pod")
}

pub(super) fn init(name: &str) -> Value {
    json!({ "name": name, "image": "i" })
}

pub(super) fn sidecar(name: &str) -> Value {
    json!({ "name": name, "image": "i", "restartPolicy": "Always" })
}

fn sandbox(ready: bool) -> Sandbox {
    Sandbox { id: "s0".to_owned(), ready, attempt: 0, ips: vec!["10.0.0.1".to_owned()] }
}

pub(super) fn container(name: &str, attempt: u32, state: State) -> Container {
    let spec = json!({ "name": name, "image": "i" });
    Container {
        id: format!("{name}{attempt}"),
        sandbox: "s0".to_owned(),
        name: name.to_owned(),
        attempt,
        hash: container_hash(&serde_json::from_value(spec).expect("a container")),
        image: "i".to_owned(),
        image_id: "sha256:1".to_owned(),
        state,
        started_at: Some(at(0)),
        log_path: "/log".into(),
        message_file: None,
        message_from_log: false,
    }
}

pub(super) fn exited(code: i32) -> State {
    State::Exited(Exit { code, at: at(0), reason: String::new(), message: String::new() })
}

pub(super) fn observed(ready: bool, containers: Vec<Container>) -> Observed {
    Observed { sandboxes: vec![sandbox(ready)], containers }
}

/// Steps in a short form, with what waits behind them.
fn shown(plan: &Plan) -> String {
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
    };
    let steps = plan.ops.iter().map(op);
    let waits = plan.waiting.iter().map(|(name, waiting)| format!("{name}: {}", waiting.reason));
    steps.chain(waits).collect::<Vec<_>>().join(", ")
}

fn check(pod: &Pod, observed: &Observed, memory: &Memory, second: u64, expected: &str) {
    let plan = plan(pod, None, observed, memory, at(second));
    assert_eq!(shown(&plan), expected, "for {observed:?}");
}

#[test]
fn a_new_pod_gets_a_sandbox_then_its_containers() {
    let pod = pod("Always", &[]);
    let memory = Memory::default();
    check(&pod, &Observed::default(), &memory, 0, "sandbox 0");
    check(&pod, &observed(true, vec![]), &memory, 0, "start c 0");
    check(&pod, &observed(true, vec![container("c", 0, State::Running)]), &memory, 0, "");
}

#[test]
fn a_sandbox_that_died_gives_its_address_back() {
    let (always, never, mut memory) = (pod("Always", &[]), pod("Never", &[]), Memory::default());
    check(&always, &observed(false, vec![container("c", 0, State::Running)]), &memory, 0, "stop c0 30");
    let dead = observed(false, vec![container("c", 0, exited(137))]);
    check(&always, &dead, &memory, 0, "stop-sandbox s0, sandbox 1");
    check(&never, &dead, &memory, 0, "stop-sandbox s0");
    memory.stopped_sandboxes.insert("s0".to_owned());
    check(&always, &dead, &memory, 0, "sandbox 1");
    check(&never, &dead, &memory, 0, "");
}

#[test]
fn a_container_in_an_unknown_state_is_stopped_before_anything_is_concluded() {
    let lost = observed(true, vec![container("c", 0, State::Unknown)]);
    for policy in ["Always", "Never"] {
        check(&pod(policy, &[]), &lost, &Memory::default(), 0, "stop c0 30");
    }
}

#[test]
fn a_container_that_ended_is_restarted_as_its_policy_says() {
    let memory = Memory::default();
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
            &memory,
            1,
            expected,
        );
    }
}

#[test]
fn restarts_back_off_from_the_last_end() {
    let pod = pod("Always", &[]);
    let mut memory = Memory::default();
    let ended = observed(true, vec![container("c", 1, exited(1))]);
    memory.crashes.next("c", at(0));
    check(&pod, &ended, &memory, 9, "c: CrashLoopBackOff");
    check(&pod, &ended, &memory, 10, "start c 2");
    memory.crashes.next("c", at(10));
    check(&pod, &ended, &memory, 19, "c: CrashLoopBackOff");
    check(&pod, &ended, &memory, 20, "start c 2");
    let of_another_image = Container { hash: "other".to_owned(), ..container("c", 1, exited(1)) };
    check(&pod, &observed(true, vec![of_another_image]), &memory, 19, "start c 2");
}

#[test]
fn a_failed_pull_is_shown_then_waited_for() {
    let pod = pod("Always", &[]);
    let mut memory = Memory::default();
    memory.pulls.next("i", at(0));
    memory.pull_failures.insert("i".to_owned(), PullFailure { at: at(0), message: "no".to_owned() });
    let empty = observed(true, vec![]);
    check(&pod, &empty, &memory, 1, "c: ErrImagePull");
    check(&pod, &empty, &memory, 8, "c: ImagePullBackOff");
    check(&pod, &empty, &memory, 10, "start c 0");
}

#[test]
fn init_containers_run_in_order_before_the_others() {
    let two = pod("Always", &[init("a"), init("b")]);
    let memory = Memory::default();
    check(&two, &observed(true, vec![]), &memory, 0, "start a 0");
    check(&two, &observed(true, vec![container("a", 0, State::Running)]), &memory, 0, "");
    check(&two, &observed(true, vec![container("a", 0, exited(0))]), &memory, 0, "start b 0");
    check(&two, &observed(true, vec![container("a", 0, exited(1))]), &memory, 0, "start a 1");
    let both = vec![container("b", 0, exited(0)), container("a", 0, exited(0))];
    check(&two, &observed(true, both), &memory, 0, "start c 0");
    let never = pod("Never", &[init("a")]);
    check(&never, &observed(true, vec![container("a", 0, exited(1))]), &memory, 0, "stop-sandbox s0");
}

#[test]
fn sidecars_start_first_and_end_last() {
    let pod = pod("Never", &[sidecar("s")]);
    let mut memory = Memory::default();
    let up = container("s", 0, State::Running);
    check(&pod, &observed(true, vec![]), &memory, 0, "start s 0");
    check(&pod, &observed(true, vec![up.clone()]), &memory, 0, "");
    memory.started.insert("s0".to_owned());
    check(&pod, &observed(true, vec![up.clone()]), &memory, 0, "start c 0");
    let running = vec![container("c", 0, State::Running), up.clone()];
    let again = vec![container("c", 0, State::Running), container("s", 0, exited(1))];
    check(&pod, &observed(true, again), &memory, 0, "start s 1");
    let done = vec![container("c", 0, exited(0)), up];
    check(&pod, &observed(true, done), &memory, 0, "stop s0 30");
    let ending = Ending { since: at(0), grace: Duration::from_secs(9) };
    let all = plan(&pod, Some(&ending), &observed(true, running), &memory, at(4));
    assert_eq!(shown(&all), "stop c0 5, stop s0 5 after c0");
}

#[test]
fn sidecars_end_one_after_another_the_last_first() {
    let pod = pod("Always", &[sidecar("a"), init("i"), sidecar("b"), sidecar("gone")]);
    let running = ["b", "a", "c"].map(|name| container(name, 0, State::Running)).to_vec();
    let ending = Ending { since: at(0), grace: Duration::from_secs(9) };
    let all = plan(&pod, Some(&ending), &observed(true, running), &Memory::default(), at(0));
    assert_eq!(shown(&all), "stop b0 9 after c0, stop a0 9 after c0 b0, stop c0 9");
}

#[test]
fn a_containers_own_policy_counts_before_its_pods() {
    let check = |pod_policy: &str, own: Value, code: i32, expected: bool| {
        let mut container = json!({ "name": "c", "image": "i" });
        container.as_object_mut().expect("a map").extend(own.as_object().cloned().unwrap_or_default());
        let spec = json!({ "restartPolicy": pod_policy, "containers": [container] });
        let spec: PodSpec = serde_json::from_value(spec).expect("a spec");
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
fn a_rule_may_begin_the_whole_pod_anew() {
    let mut pod = pod("Never", &[init("i")]);
    let codes = json!({ "operator": "In", "values": [42] });
    let rules = json!([{ "action": "RestartAllContainers", "exitCodes": codes }]);
    if let Some(spec) = &mut pod.spec {
        let other = json!({ "name": "d", "image": "i" });
        spec.containers.push(serde_json::from_value(other).expect("a container"));
        spec.containers[0].restart_policy = Some("Never".to_owned());
        spec.containers[0].restart_policy_rules = serde_json::from_value(rules).expect("rules");
    }
    let mut memory = Memory::default();
    let all = |c: State, d: State| {
        observed(true, vec![container("c", 0, c), container("d", 0, d), container("i", 0, exited(0))])
    };
    check(&pod, &all(exited(1), State::Running), &memory, 0, "");
    check(&pod, &all(exited(42), State::Running), &memory, 0, "stop d0 30");
    check(&pod, &all(exited(42), exited(143)), &memory, 0, "remove d0, remove i0, remove c0");
    check(&pod, &observed(true, vec![]), &memory, 0, "start i 0");
    memory.crashes.next("c", at(0));
    check(&pod, &all(exited(42), State::Running), &memory, 9, "c: CrashLoopBackOff");
}

#[test]
fn what_is_condemned_or_changed_is_stopped() {
    let pod = pod("Always", &[]);
    let mut memory = Memory::default();
    memory.condemned.insert("c0".to_owned(), ("it failed".to_owned(), None));
    check(&pod, &observed(true, vec![container("c", 0, State::Running)]), &memory, 0, "stop c0 30");
    let changed = Container { hash: "other".to_owned(), ..container("c", 1, State::Running) };
    check(&pod, &observed(true, vec![changed]), &memory, 0, "stop c1 30, start c 2");
}

#[test]
fn another_image_is_run_whatever_the_restart_policy() {
    let mut pod = pod("Never", &[init("i")]);
    if let Some(spec) = &mut pod.spec {
        let other = json!({ "name": "d", "image": "i" });
        spec.containers.push(serde_json::from_value(other).expect("a container"));
    }
    let memory = Memory::default();
    let changed = |name: &str| Container { hash: "other".to_owned(), ..container(name, 0, State::Running) };
    let both = vec![changed("d"), changed("c"), container("i", 0, exited(0))];
    // Both end at the same time, and are not taken for done.
    let expected = "stop d0 30, stop c0 30, remove c0, start c 1, remove d0, start d 1";
    check(&pod, &observed(true, both), &memory, 0, expected);
    check(&pod, &observed(true, vec![changed("i")]), &memory, 0, "");
}

#[test]
fn a_failed_hook_is_shown_before_the_back_off() {
    let pod = pod("Always", &[]);
    let mut memory = Memory::default();
    memory.crashes.next("c", at(0));
    memory.failed_hooks.insert("c1".to_owned(), "no".to_owned());
    let ended = observed(true, vec![container("c", 1, exited(137))]);
    check(&pod, &ended, &memory, 3, "c: PostStartHookError");
    check(&pod, &ended, &memory, 4, "c: CrashLoopBackOff");
    check(&pod, &ended, &memory, 10, "start c 2");
}

#[test]
fn the_probe_that_failed_says_how_long_the_end_may_take() {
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
        let condemned = [("c0".to_owned(), ("it failed".to_owned(), by))].into();
        check(&pod, &running, &Memory { condemned, ..Memory::default() }, 0, expected);
    }
}

#[test]
fn a_resize_restarts_only_what_asks_for_it() {
    let sized = |cpu: &str, memory: &str| -> Pod {
        let resources = json!({ "requests": { "cpu": cpu, "memory": memory } });
        let mut sidecar = sidecar("s");
        sidecar["resources"] = resources.clone();
        let mut pod = pod("OnFailure", &[sidecar]);
        let policies = json!([{ "resourceName": "memory", "restartPolicy": "RestartContainer" }]);
        if let Some(spec) = &mut pod.spec {
            spec.containers[0].resources = serde_json::from_value(resources).expect("resources");
            spec.containers[0].resize_policy = serde_json::from_value(policies).expect("policies");
        }
        pod
    };
    let running = ["c", "s"].map(|name| container(name, 0, State::Running)).to_vec();
    let running = observed(true, running);
    let mut resize = Resize { generation: None, actuated: Arc::new(sized("1", "1")), failed: None };
    let mut memory = Memory { resize: Some(resize.clone()), ..Memory::default() };
    check(&sized("2", "1"), &running, &memory, 0, "resize s0 c0");
    // Ended well it would count as done, so it is forgotten first.
    check(&sized("1", "2"), &running, &memory, 0, "stop c0 30, remove c0, resize s0, start c 1");
    check(&sized("1", "1"), &running, &memory, 0, "resize");
    resize.failed = Some(("no".to_owned(), at(10)));
    memory.resize = Some(resize);
    check(&sized("1", "2"), &running, &memory, 9, "");
    check(&sized("2", "1"), &running, &memory, 10, "resize s0 c0");
}

#[test]
fn an_ending_pod_is_stopped_then_removed_then_finished() {
    let pod = pod("Always", &[]);
    let memory = Memory::default();
    let ending = Ending { since: at(0), grace: Duration::from_secs(30) };
    let steps = |observed: &Observed| shown(&plan(&pod, Some(&ending), observed, &memory, at(10)));
    assert_eq!(steps(&observed(true, vec![container("c", 0, State::Running)])), "stop c0 20");
    assert_eq!(
        steps(&observed(true, vec![container("c", 0, exited(0))])),
        "stop-sandbox s0, remove c0, remove-sandbox s0, finish"
    );
    assert_eq!(steps(&Observed::default()), "finish");
}

#[test]
fn only_the_newest_two_of_a_container_are_kept() {
    let pod = pod("Always", &[]);
    let all = vec![
        container("c", 3, State::Running),
        container("c", 2, exited(1)),
        container("c", 1, exited(1)),
        container("c", 0, exited(1)),
    ];
    check(&pod, &observed(true, all), &Memory::default(), 0, "remove c1, remove c0");
}

#[test]
fn restarts_are_counted_on_when_the_runtime_forgot() {
    let mut pod = pod("Always", &[]);
    let status = json!({ "containerStatuses": [{
        "name": "c", "image": "i", "imageID": "", "ready": false, "restartCount": 4, "containerID": "containerd://x",
    }] });
    pod.status = Some(serde_json::from_value(status).expect("a status"));
    check(&pod, &observed(true, vec![]), &Memory::default(), 0, "start c 5");
}

#[test]
fn an_ephemeral_container_is_started_once_beside_the_others() {
    let mut pod = pod("Always", &[]);
    let debugger = json!([{ "name": "d", "image": "i", "targetContainerName": "c" }]);
    if let Some(spec) = &mut pod.spec {
        spec.ephemeral_containers = serde_json::from_value(debugger).expect("ephemeral containers");
    }
    let running = || container("c", 0, State::Running);
    let memory = Memory::default();
    check(&pod, &observed(true, vec![running()]), &memory, 0, "start d 0");
    check(&pod, &observed(true, vec![running(), container("d", 0, State::Running)]), &memory, 0, "");
    check(&pod, &observed(true, vec![running(), container("d", 0, exited(1))]), &memory, 0, "");
    // The runtime forgot it, the API did not.
    let status = json!({ "ephemeralContainerStatuses": [{
        "name": "d", "image": "i", "imageID": "", "ready": false, "restartCount": 0, "containerID": "containerd://d0",
    }] });
    pod.status = Some(serde_json::from_value(status).expect("a status"));
    check(&pod, &observed(true, vec![running()]), &memory, 0, "");
}
