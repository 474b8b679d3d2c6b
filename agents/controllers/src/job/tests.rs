use serde_json::Value;

use super::*;

/// A Job, its pods, and a server and kubelets that do what they are told.
struct Play {
    job: Value,
    pods: Vec<Value>,
    made: usize,
    ends: Ends,
    now: i64,
}

fn play(spec: Value) -> Play {
    let mut job = json!({
        "metadata": {"name": "work", "namespace": "ns", "uid": "j"},
        "spec": {
            "parallelism": 1, "completions": 1, "backoffLimit": 6, "completionMode": "NonIndexed",
            "selector": {"matchLabels": {"job": "work"}},
            "template": {"metadata": {"labels": {"job": "work"}},
                "spec": {"restartPolicy": "Never", "containers": [{"name": "c"}]}},
        },
    });
    for (key, value) in spec.as_object().into_iter().flatten() {
        job["spec"][key] = value.clone();
    }
    Play { job, pods: Vec::new(), made: 0, ends: Ends::default(), now: 1000 }
}

impl Play {
    fn plan(&mut self) -> Planned {
        let job: Job = serde_json::from_value(self.job.clone()).expect("a Job");
        let pods = self
            .pods
            .iter()
            .map(|pod| Arc::new(serde_json::from_value(pod.clone()).expect("a Pod")))
            .collect();
        plan(
            &View { job: &job, pods, now: Timestamp::from_second(self.now).expect("a time") },
            &mut self.ends,
        )
    }

    /// Plays until nothing is left to do; the answer is the reasons of events and what was planned
    /// last.
    fn settle(&mut self) -> (Vec<&'static str>, Planned) {
        let mut events = Vec::new();
        for _ in 0..50 {
            let planned = self.plan();
            if planned.actions.is_empty() {
                return (events, planned);
            }
            for action in planned.actions {
                self.apply(action, &mut events);
            }
        }
        panic!("does not settle: {}", self.job["status"]);
    }

    fn apply(&mut self, action: Action, events: &mut Vec<&'static str>) {
        match action {
            Action::Together(all) => all.into_iter().for_each(|action| self.apply(action, events)),
            Action::Event { reason, .. } => events.push(reason),
            Action::Update { subresource: "status", object, .. } => {
                self.job["status"] = object["status"].clone();
            }
            Action::CreateNew { mut object, .. } => {
                let name = format!("p{}", self.made);
                self.made += 1;
                object["metadata"]["name"] = json!(name);
                object["metadata"]["uid"] = json!(name);
                object["status"] = json!({"phase": "Running"});
                self.pods.push(object);
            }
            Action::Patch { at, patch, .. } => {
                self.pod(&at.name)["metadata"]["finalizers"] = patch["metadata"]["finalizers"].clone();
                self.sweep();
            }
            Action::Delete { at, .. } => {
                self.pod(&at.name)["metadata"]["deletionTimestamp"] = json!("1970-01-01T00:16:40Z");
                self.pod(&at.name)["status"]["phase"] = json!("Failed");
                self.sweep();
            }
            other => panic!("not expected: {other:?}"),
        }
    }

    fn sweep(&mut self) {
        self.pods.retain(|pod| {
            pod["metadata"]["deletionTimestamp"].is_null() || pod["metadata"]["finalizers"] != json!([])
        });
    }

    fn pod(&mut self, name: &str) -> &mut Value {
        let found = self.pods.iter_mut().find(|pod| pod["metadata"]["name"] == name);
        found.unwrap_or_else(|| panic!("no pod {name}"))
    }

    /// Ends a pod's container.
    fn exits(&mut self, name: &str, code: i32) {
        let finished_at = Timestamp::from_second(self.now).expect("a time");
        self.pod(name)["status"] = json!({
            "phase": if code == 0 { "Succeeded" } else { "Failed" },
            "containerStatuses": [{"name": "c", "restartCount": 0, "ready": false, "image": "", "imageID": "",
                "state": {"terminated": {"exitCode": code, "finishedAt": finished_at}}}],
        });
    }

    fn running(&self) -> Vec<String> {
        let running = self.pods.iter().filter(|pod| pod["status"]["phase"] == "Running");
        running.map(|pod| pod["metadata"]["name"].as_str().unwrap_or_default().to_owned()).collect()
    }

    fn conditions(&self) -> Vec<String> {
        let all = self.job["status"]["conditions"].as_array().cloned().unwrap_or_default();
        let text = |c: &Value, key: &str| c[key].as_str().unwrap_or_default().to_owned();
        all.iter()
            .map(|c| format!("{}={} {}", text(c, "type"), text(c, "status"), text(c, "reason")))
            .collect()
    }

    fn status(&self, key: &str) -> Value {
        self.job["status"][key].clone()
    }
}

#[test]
fn a_job_runs_to_completion_and_every_pod_is_counted_once() {
    let mut play = play(json!({"parallelism": 2, "completions": 3}));
    assert_eq!(play.settle().0, [""; 0]);
    assert_eq!(play.running(), ["p0", "p1"]);
    assert_eq!(play.status("startTime"), "1970-01-01T00:16:40Z");
    play.exits("p0", 0);
    play.settle();
    assert_eq!(play.running(), ["p1", "p2"]);
    assert_eq!((play.status("succeeded"), play.status("active")), (json!(1), json!(2)));
    play.exits("p1", 0);
    play.exits("p2", 0);
    assert_eq!(play.settle().0, ["Completed"]);
    assert_eq!(
        play.conditions(),
        ["SuccessCriteriaMet=True CompletionsReached", "Complete=True CompletionsReached"]
    );
    assert_eq!(play.status("succeeded"), 3);
    assert_eq!(play.status("uncountedTerminatedPods"), json!({}));
    assert_eq!(play.status("completionTime"), "1970-01-01T00:16:40Z");
    assert!(play.pods.iter().all(|pod| pod["metadata"]["finalizers"] == json!([])), "all are let go");
}

#[test]
fn failures_are_tried_again_after_a_pause_until_the_limit() {
    let mut play = play(json!({"backoffLimit": 1}));
    play.settle();
    play.exits("p0", 1);
    let (_, planned) = play.settle();
    assert_eq!((play.running().len(), planned.again_after), (0, Some(Duration::from_secs(10))));
    play.now += 10;
    play.settle();
    assert_eq!(play.running(), ["p1"]);
    play.exits("p1", 1);
    assert_eq!(play.settle().0, ["BackoffLimitExceeded"]);
    assert_eq!(
        play.conditions(),
        ["FailureTarget=True BackoffLimitExceeded", "Failed=True BackoffLimitExceeded"]
    );
    assert_eq!((play.status("failed"), play.status("active")), (json!(2), Value::Null));
}

#[test]
fn an_indexed_job_has_a_pod_for_each_index() {
    let mut play = play(json!({"parallelism": 5, "completions": 3, "completionMode": "Indexed"}));
    play.settle();
    let pod = play.pod("p1").clone();
    assert_eq!(pod["metadata"]["generateName"], "work-1-");
    assert_eq!(pod["metadata"]["labels"][pods::COMPLETION_INDEX], "1");
    assert_eq!(pod["metadata"]["annotations"][pods::COMPLETION_INDEX], "1");
    assert_eq!(pod["spec"]["hostname"], "work-1");
    assert_eq!(
        pod["spec"]["containers"][0]["env"],
        json!([{"name": "JOB_COMPLETION_INDEX", "valueFrom": {"fieldRef":
            {"fieldPath": "metadata.labels['batch.kubernetes.io/job-completion-index']"}}}])
    );
    play.exits("p0", 0);
    play.exits("p2", 0);
    play.settle();
    assert_eq!((play.status("completedIndexes"), play.status("succeeded")), (json!("0,2"), json!(2)));
    assert_eq!(play.running(), ["p1"]);
    play.exits("p1", 0);
    play.settle();
    assert_eq!(play.status("completedIndexes"), "0-2");
    assert_eq!(play.conditions().last().map(String::as_str), Some("Complete=True CompletionsReached"));
}

#[test]
fn each_index_has_its_own_limit() {
    let spec = json!({"parallelism": 2, "completions": 2, "completionMode": "Indexed",
        "backoffLimitPerIndex": 1, "backoffLimit": i32::MAX, "maxFailedIndexes": 1});
    let mut play = play(spec);
    play.settle();
    play.exits("p0", 1);
    let (_, planned) = play.settle();
    assert_eq!(planned.again_after, Some(Duration::from_secs(10)));
    assert_eq!(play.status("failed"), Value::Null, "the pod keeps its index's failures until it is replaced");
    play.now += 10;
    play.settle();
    assert_eq!(play.pod("p2")["metadata"]["annotations"]["batch.kubernetes.io/job-index-failure-count"], "1");
    assert_eq!(play.status("failed"), 1);
    play.exits("p2", 1);
    play.settle();
    assert_eq!((play.status("failedIndexes"), play.running()), (json!("0"), vec!["p1".to_owned()]));
    play.exits("p1", 0);
    assert_eq!(play.settle().0, ["FailedIndexes"]);
    assert_eq!(play.status("completedIndexes"), "1");
}

#[test]
fn a_rule_fails_the_job_at_once_and_its_pods_go() {
    let rules = json!([{"action": "FailJob", "onExitCodes": {"operator": "In", "values": [42]}}]);
    let mut play = play(json!({"parallelism": 2, "completions": 4, "podFailurePolicy": {"rules": rules}}));
    play.settle();
    play.exits("p0", 42);
    assert_eq!(play.settle().0, ["PodFailurePolicy"]);
    assert_eq!(play.conditions(), ["FailureTarget=True PodFailurePolicy", "Failed=True PodFailurePolicy"]);
    assert_eq!((play.status("failed"), play.running().len()), (json!(2), 0));
}

#[test]
fn ignored_failures_do_not_count() {
    let rules = json!([{"action": "Ignore", "onExitCodes": {"operator": "In", "values": [7]}}]);
    let mut play = play(json!({"backoffLimit": 0, "podFailurePolicy": {"rules": rules}}));
    play.settle();
    play.exits("p0", 7);
    play.settle();
    play.now += 10;
    play.settle();
    assert_eq!((play.running(), play.status("failed")), (vec!["p1".to_owned()], Value::Null));
}

#[test]
fn enough_successes_end_the_job() {
    let policy = json!({"rules": [{"succeededIndexes": "1"}]});
    let mut play = play(
        json!({"parallelism": 3, "completions": 3, "completionMode": "Indexed", "successPolicy": policy}),
    );
    play.settle();
    play.exits("p1", 0);
    assert_eq!(play.settle().0, ["Completed"]);
    assert_eq!(play.conditions(), ["SuccessCriteriaMet=True SuccessPolicy", "Complete=True SuccessPolicy"]);
    assert_eq!((play.status("succeeded"), play.running().len()), (json!(1), 0));
}

#[test]
fn a_suspended_job_has_no_pods_and_starts_anew() {
    let mut play = play(json!({"suspend": true, "activeDeadlineSeconds": 60}));
    assert_eq!(play.settle().0, ["Suspended"]);
    assert_eq!((play.made, play.status("startTime")), (0, Value::Null));
    play.job["spec"]["suspend"] = json!(false);
    play.now += 500;
    let (events, planned) = play.settle();
    assert_eq!((events, play.made), (vec!["Resumed"], 1));
    assert_eq!(planned.again_after, Some(Duration::from_secs(60)));
    play.job["spec"]["suspend"] = json!(true);
    assert_eq!(play.settle().0, ["Suspended"]);
    assert_eq!(play.running().len(), 0);
    play.job["spec"]["suspend"] = json!(false);
    play.settle();
    play.now += 60;
    assert_eq!(play.settle().0, ["DeadlineExceeded"]);
}

#[test]
fn pods_that_a_job_gives_up_have_not_failed() {
    let mut play = play(json!({"parallelism": 3, "completions": 9, "backoffLimit": 0}));
    play.settle();
    play.job["spec"]["parallelism"] = json!(1);
    play.settle();
    assert_eq!((play.running().len(), play.status("failed")), (1, Value::Null));
    let mut slow = play.pods[0].clone();
    play.job["spec"]["suspend"] = json!(true);
    assert_eq!(play.settle().0, ["Suspended"]);
    assert_eq!(
        (play.pods.len(), play.status("failed"), play.status("startTime")),
        (0, Value::Null, Value::Null)
    );
    slow["metadata"]["finalizers"] = json!([]);
    slow["metadata"]["deletionTimestamp"] = json!("1970-01-01T00:16:40Z");
    play.pods.push(slow);
    play.job["spec"]["suspend"] = json!(false);
    assert_eq!(play.settle().0, ["Resumed"]);
    assert_eq!(play.made, 4, "no pause for a pod that still ends");
}

#[test]
fn without_completions_one_success_is_enough() {
    let mut play = play(json!({"parallelism": 2, "completions": null}));
    play.settle();
    play.exits("p0", 0);
    play.settle();
    assert_eq!((play.running(), play.conditions().len()), (vec!["p1".to_owned()], 0));
    play.exits("p1", 1);
    assert_eq!(play.settle().0, ["Completed"]);
}

#[test]
fn only_pods_that_ended_are_replaced_if_asked() {
    let check = |policy: &str, made: usize| {
        let mut play = play(json!({"podReplacementPolicy": policy}));
        play.settle();
        play.pod("p0")["metadata"]["deletionTimestamp"] = json!("1970-01-01T00:16:40Z");
        play.settle();
        play.now += 20;
        play.settle();
        assert_eq!(play.made, made, "{policy}");
        assert_eq!(play.status("terminating"), json!(i32::from(policy == "Failed")));
    };
    check("TerminatingOrFailed", 2);
    check("Failed", 1);
}

#[test]
fn pods_of_a_job_that_is_gone_are_let_go() {
    let pod: Pod = serde_json::from_value(json!({"metadata": {
        "name": "p", "namespace": "ns", "uid": "p", "finalizers": ["own", TRACKING],
        "ownerReferences": [{"apiVersion": "batch/v1", "kind": "Job", "name": "work", "uid": "old",
            "controller": true}],
    }}))
    .expect("a Pod");
    let pods = [Arc::new(pod)];
    let actions = release_orphans(&ObjectKey::new("ns", "work"), Some("new"), &pods);
    let [Action::VerifyAbsent { .. }, Action::Patch { patch, .. }] = &actions[..] else {
        panic!("not let go: {actions:?}")
    };
    assert_eq!(patch["metadata"]["finalizers"], json!(["own"]));
    assert_eq!(release_orphans(&ObjectKey::new("ns", "work"), Some("old"), &pods), []);
}

#[test]
fn pods_are_tracked_as_long_as_the_job_controls_them() {
    let check = |labels: Value, owners: Value, finalizers: Value, expected: Value| {
        let mut play = play(json!({}));
        play.pods = vec![json!({
            "metadata": {"name": "p", "namespace": "ns", "uid": "p", "labels": labels,
                "ownerReferences": owners, "finalizers": finalizers},
            "spec": {"containers": []}, "status": {"phase": "Running"},
        })];
        let planned = play.plan();
        let [Action::Patch { patch, .. }] = &planned.actions[..] else { panic!("{planned:?}") };
        assert_eq!(patch["metadata"]["finalizers"], expected);
    };
    let ours =
        json!([{"apiVersion": "batch/v1", "kind": "Job", "name": "work", "uid": "j", "controller": true}]);
    check(json!({"job": "work"}), json!([]), json!(["own"]), json!(["own", TRACKING]));
    check(json!({"job": "other"}), ours, json!(["own", TRACKING]), json!(["own"]));
}

#[test]
fn a_pod_that_was_evicted_and_is_gone_is_replaced_after_a_pause() {
    let mut play = play(json!({}));
    play.settle();
    for (name, pause) in [("p0", 10), ("p1", 20)] {
        play.exits(name, 137);
        play.pod(name)["metadata"]["deletionTimestamp"] = json!(Timestamp::UNIX_EPOCH);
        assert_eq!(play.settle().1.again_after, Some(Duration::from_secs(pause)));
        assert!(play.pods.is_empty());
        play.now += pause.cast_signed();
        play.settle();
    }
}

#[test]
fn a_pod_is_counted_also_if_the_next_one_is_refused() {
    let mut play = play(json!({"completions": 2}));
    play.settle();
    play.exits("p0", 0);
    let creates =
        |step: &Action| matches!(step, Action::Together(all) if matches!(all[0], Action::CreateNew { .. }));
    for _ in 0..2 {
        let done = play.plan().actions.into_iter().take_while(|step| !creates(step));
        done.for_each(|step| play.apply(step, &mut Vec::new()));
    }
    assert_eq!(play.status("succeeded"), 1);
}
