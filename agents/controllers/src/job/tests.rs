//! Tests of the Job controller.

use serde_json::Value;

use super::pod_state::TRACKING_FINALIZER;
use super::*;

/// A fake API server and kubelet that hold one Job and its pods.
struct Cluster {
    job: Value,
    pods: Vec<Value>,
    created: usize,
    backoff: BackoffRecord,
    now: i64,
}

fn cluster(spec: Value) -> Cluster {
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
    Cluster { job, pods: Vec::new(), created: 0, backoff: BackoffRecord::default(), now: 1000 }
}

impl Cluster {
    fn plan(&mut self) -> Plan {
        let job: Job = serde_json::from_value(self.job.clone()).expect("valid Job");
        let pods = self
            .pods
            .iter()
            .map(|pod| Arc::new(serde_json::from_value(pod.clone()).expect("valid Pod")))
            .collect();
        plan(
            &View { job: &job, pods, now: Timestamp::from_second(self.now).expect("valid timestamp") },
            &mut self.backoff,
        )
    }

    /// Applies plans until there are no more actions. Returns the event reasons and the last plan.
    fn converge(&mut self) -> (Vec<&'static str>, Plan) {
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
        panic!("did not converge: {}", self.job["status"]);
    }

    fn apply(&mut self, action: Action, events: &mut Vec<&'static str>) {
        match action {
            Action::Batch(all) => all.into_iter().for_each(|action| self.apply(action, events)),
            Action::Event { reason, .. } => events.push(reason),
            Action::Update { subresource: "status", object, .. } => {
                self.job["status"] = object["status"].clone();
            }
            Action::CreateNew { mut object, .. } => {
                let name = format!("p{}", self.created);
                self.created += 1;
                object["metadata"]["name"] = json!(name);
                object["metadata"]["uid"] = json!(name);
                object["status"] = json!({"phase": "Running"});
                self.pods.push(object);
            }
            Action::Patch { target, patch, .. } => {
                self.pod(&target.name)["metadata"]["finalizers"] = patch["metadata"]["finalizers"].clone();
                self.sweep();
            }
            Action::Delete { target, .. } => {
                self.pod(&target.name)["metadata"]["deletionTimestamp"] = json!("1970-01-01T00:16:40Z");
                self.pod(&target.name)["status"]["phase"] = json!("Failed");
                self.sweep();
            }
            other => panic!("unexpected action: {other:?}"),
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

    /// Terminates a pod's container with an exit code.
    fn exits(&mut self, name: &str, code: i32) {
        let finished_at = Timestamp::from_second(self.now).expect("valid timestamp");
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
fn job_completes_and_counts_each_pod_once() {
    let mut cluster = cluster(json!({"parallelism": 2, "completions": 3}));
    assert_eq!(cluster.converge().0, [""; 0]);
    assert_eq!(cluster.running(), ["p0", "p1"]);
    assert_eq!(cluster.status("startTime"), "1970-01-01T00:16:40Z");
    cluster.exits("p0", 0);
    cluster.converge();
    assert_eq!(cluster.running(), ["p1", "p2"]);
    assert_eq!((cluster.status("succeeded"), cluster.status("active")), (json!(1), json!(2)));
    cluster.exits("p1", 0);
    cluster.exits("p2", 0);
    assert_eq!(cluster.converge().0, ["Completed"]);
    assert_eq!(
        cluster.conditions(),
        ["SuccessCriteriaMet=True CompletionsReached", "Complete=True CompletionsReached"]
    );
    assert_eq!(cluster.status("succeeded"), 3);
    assert_eq!(cluster.status("uncountedTerminatedPods"), json!({}));
    assert_eq!(cluster.status("completionTime"), "1970-01-01T00:16:40Z");
    assert!(
        cluster.pods.iter().all(|pod| pod["metadata"]["finalizers"] == json!([])),
        "all finalizers must be removed"
    );
}

#[test]
fn failures_are_retried_with_backoff_until_the_limit() {
    let mut cluster = cluster(json!({"backoffLimit": 1}));
    cluster.converge();
    cluster.exits("p0", 1);
    let (_, planned) = cluster.converge();
    assert_eq!((cluster.running().len(), planned.requeue_after), (0, Some(Duration::from_secs(10))));
    cluster.now += 10;
    cluster.converge();
    assert_eq!(cluster.running(), ["p1"]);
    cluster.exits("p1", 1);
    assert_eq!(cluster.converge().0, ["BackoffLimitExceeded"]);
    assert_eq!(
        cluster.conditions(),
        ["FailureTarget=True BackoffLimitExceeded", "Failed=True BackoffLimitExceeded"]
    );
    assert_eq!((cluster.status("failed"), cluster.status("active")), (json!(2), Value::Null));
}

#[test]
fn indexed_job_creates_one_pod_per_index() {
    let mut cluster = cluster(json!({"parallelism": 5, "completions": 3, "completionMode": "Indexed"}));
    cluster.converge();
    let pod = cluster.pod("p1").clone();
    assert_eq!(pod["metadata"]["generateName"], "work-1-");
    assert_eq!(pod["metadata"]["labels"][pod_state::COMPLETION_INDEX], "1");
    assert_eq!(pod["metadata"]["annotations"][pod_state::COMPLETION_INDEX], "1");
    assert_eq!(pod["spec"]["hostname"], "work-1");
    assert_eq!(
        pod["spec"]["containers"][0]["env"],
        json!([{"name": "JOB_COMPLETION_INDEX", "valueFrom": {"fieldRef":
            {"fieldPath": "metadata.labels['batch.kubernetes.io/job-completion-index']"}}}])
    );
    cluster.exits("p0", 0);
    cluster.exits("p2", 0);
    cluster.converge();
    assert_eq!((cluster.status("completedIndexes"), cluster.status("succeeded")), (json!("0,2"), json!(2)));
    assert_eq!(cluster.running(), ["p1"]);
    cluster.exits("p1", 0);
    cluster.converge();
    assert_eq!(cluster.status("completedIndexes"), "0-2");
    assert_eq!(cluster.conditions().last().map(String::as_str), Some("Complete=True CompletionsReached"));
}

#[test]
fn backoff_limit_applies_per_index() {
    let spec = json!({"parallelism": 2, "completions": 2, "completionMode": "Indexed",
        "backoffLimitPerIndex": 1, "backoffLimit": i32::MAX, "maxFailedIndexes": 1});
    let mut cluster = cluster(spec);
    cluster.converge();
    cluster.exits("p0", 1);
    let (_, planned) = cluster.converge();
    assert_eq!(planned.requeue_after, Some(Duration::from_secs(10)));
    assert_eq!(
        cluster.status("failed"),
        Value::Null,
        "the failed pod must stay uncounted until it is replaced"
    );
    cluster.now += 10;
    cluster.converge();
    assert_eq!(
        cluster.pod("p2")["metadata"]["annotations"]["batch.kubernetes.io/job-index-failure-count"],
        "1"
    );
    assert_eq!(cluster.status("failed"), 1);
    cluster.exits("p2", 1);
    cluster.converge();
    assert_eq!((cluster.status("failedIndexes"), cluster.running()), (json!("0"), vec!["p1".to_owned()]));
    cluster.exits("p1", 0);
    assert_eq!(cluster.converge().0, ["FailedIndexes"]);
    assert_eq!(cluster.status("completedIndexes"), "1");
}

#[test]
fn fail_job_rule_fails_the_job_and_deletes_its_pods() {
    let rules = json!([{"action": "FailJob", "onExitCodes": {"operator": "In", "values": [42]}}]);
    let mut cluster =
        cluster(json!({"parallelism": 2, "completions": 4, "podFailurePolicy": {"rules": rules}}));
    cluster.converge();
    cluster.exits("p0", 42);
    assert_eq!(cluster.converge().0, ["PodFailurePolicy"]);
    assert_eq!(cluster.conditions(), ["FailureTarget=True PodFailurePolicy", "Failed=True PodFailurePolicy"]);
    assert_eq!((cluster.status("failed"), cluster.running().len()), (json!(2), 0));
}

#[test]
fn ignored_failures_do_not_count() {
    let rules = json!([{"action": "Ignore", "onExitCodes": {"operator": "In", "values": [7]}}]);
    let mut cluster = cluster(json!({"backoffLimit": 0, "podFailurePolicy": {"rules": rules}}));
    cluster.converge();
    cluster.exits("p0", 7);
    cluster.converge();
    cluster.now += 10;
    cluster.converge();
    assert_eq!((cluster.running(), cluster.status("failed")), (vec!["p1".to_owned()], Value::Null));
}

#[test]
fn success_policy_completes_the_job() {
    let policy = json!({"rules": [{"succeededIndexes": "1"}]});
    let mut cluster = cluster(
        json!({"parallelism": 3, "completions": 3, "completionMode": "Indexed", "successPolicy": policy}),
    );
    cluster.converge();
    cluster.exits("p1", 0);
    assert_eq!(cluster.converge().0, ["Completed"]);
    assert_eq!(
        cluster.conditions(),
        ["SuccessCriteriaMet=True SuccessPolicy", "Complete=True SuccessPolicy"]
    );
    assert_eq!((cluster.status("succeeded"), cluster.running().len()), (json!(1), 0));
}

#[test]
fn suspension_deletes_pods_and_resets_start_time() {
    let mut cluster = cluster(json!({"suspend": true, "activeDeadlineSeconds": 60}));
    assert_eq!(cluster.converge().0, ["Suspended"]);
    assert_eq!((cluster.created, cluster.status("startTime")), (0, Value::Null));
    cluster.job["spec"]["suspend"] = json!(false);
    cluster.now += 500;
    let (events, planned) = cluster.converge();
    assert_eq!((events, cluster.created), (vec!["Resumed"], 1));
    assert_eq!(planned.requeue_after, Some(Duration::from_secs(60)));
    cluster.job["spec"]["suspend"] = json!(true);
    assert_eq!(cluster.converge().0, ["Suspended"]);
    assert_eq!(cluster.running().len(), 0);
    cluster.job["spec"]["suspend"] = json!(false);
    cluster.converge();
    cluster.now += 60;
    assert_eq!(cluster.converge().0, ["DeadlineExceeded"]);
}

#[test]
fn scaled_down_pods_do_not_count_as_failed() {
    let mut cluster = cluster(json!({"parallelism": 3, "completions": 9, "backoffLimit": 0}));
    cluster.converge();
    cluster.job["spec"]["parallelism"] = json!(1);
    cluster.converge();
    assert_eq!((cluster.running().len(), cluster.status("failed")), (1, Value::Null));
    let mut slow = cluster.pods[0].clone();
    cluster.job["spec"]["suspend"] = json!(true);
    assert_eq!(cluster.converge().0, ["Suspended"]);
    assert_eq!(
        (cluster.pods.len(), cluster.status("failed"), cluster.status("startTime")),
        (0, Value::Null, Value::Null)
    );
    slow["metadata"]["finalizers"] = json!([]);
    slow["metadata"]["deletionTimestamp"] = json!("1970-01-01T00:16:40Z");
    cluster.pods.push(slow);
    cluster.job["spec"]["suspend"] = json!(false);
    assert_eq!(cluster.converge().0, ["Resumed"]);
    assert_eq!(cluster.created, 4, "a pod that is still terminating must not cause backoff");
}

#[test]
fn without_completions_one_success_is_enough() {
    let mut cluster = cluster(json!({"parallelism": 2, "completions": null}));
    cluster.converge();
    cluster.exits("p0", 0);
    cluster.converge();
    assert_eq!((cluster.running(), cluster.conditions().len()), (vec!["p1".to_owned()], 0));
    cluster.exits("p1", 1);
    assert_eq!(cluster.converge().0, ["Completed"]);
}

#[test]
fn replacement_policy_failed_waits_for_termination() {
    let check = |policy: &str, created: usize| {
        let mut cluster = cluster(json!({"podReplacementPolicy": policy}));
        cluster.converge();
        cluster.pod("p0")["metadata"]["deletionTimestamp"] = json!("1970-01-01T00:16:40Z");
        cluster.converge();
        cluster.now += 20;
        cluster.converge();
        assert_eq!(cluster.created, created, "{policy}");
        assert_eq!(cluster.status("terminating"), json!(i32::from(policy == "Failed")));
    };
    check("TerminatingOrFailed", 2);
    check("Failed", 1);
}

#[test]
fn finalizer_is_removed_from_pods_of_a_deleted_job() {
    let pod: Pod = serde_json::from_value(json!({"metadata": {
        "name": "p", "namespace": "ns", "uid": "p", "finalizers": ["own", TRACKING_FINALIZER],
        "ownerReferences": [{"apiVersion": "batch/v1", "kind": "Job", "name": "work", "uid": "old",
            "controller": true}],
    }}))
    .expect("valid Pod");
    let pods = [Arc::new(pod)];
    let actions = release_orphans(&ObjectKey::new("ns", "work"), Some("new"), &pods);
    let [Action::VerifyAbsent { .. }, Action::Patch { patch, .. }] = &actions[..] else {
        panic!("expected finalizer removal, got {actions:?}")
    };
    assert_eq!(patch["metadata"]["finalizers"], json!(["own"]));
    assert_eq!(release_orphans(&ObjectKey::new("ns", "work"), Some("old"), &pods), []);
}

#[test]
fn pods_are_tracked_as_long_as_the_job_controls_them() {
    let check = |labels: Value, owners: Value, finalizers: Value, expected: Value| {
        let mut cluster = cluster(json!({}));
        cluster.pods = vec![json!({
            "metadata": {"name": "p", "namespace": "ns", "uid": "p", "labels": labels,
                "ownerReferences": owners, "finalizers": finalizers},
            "spec": {"containers": []}, "status": {"phase": "Running"},
        })];
        let planned = cluster.plan();
        let ([Action::Patch { patch, .. }] | [Action::VerifyUnchanged { .. }, Action::Patch { patch, .. }]) =
            &planned.actions[..]
        else {
            panic!("{planned:?}")
        };
        assert_eq!(patch["metadata"]["finalizers"], expected);
    };
    let ours =
        json!([{"apiVersion": "batch/v1", "kind": "Job", "name": "work", "uid": "j", "controller": true}]);
    check(json!({"job": "work"}), json!([]), json!(["own"]), json!(["own", TRACKING_FINALIZER]));
    check(json!({"job": "other"}), ours, json!(["own", TRACKING_FINALIZER]), json!(["own"]));
}

#[test]
fn evicted_pod_is_replaced_with_backoff() {
    let mut cluster = cluster(json!({}));
    cluster.converge();
    for (name, delay) in [("p0", 10), ("p1", 20)] {
        cluster.exits(name, 137);
        cluster.pod(name)["metadata"]["deletionTimestamp"] = json!(Timestamp::UNIX_EPOCH);
        assert_eq!(cluster.converge().1.requeue_after, Some(Duration::from_secs(delay)));
        assert!(cluster.pods.is_empty());
        cluster.now += delay.cast_signed();
        cluster.converge();
    }
}

#[test]
fn pod_is_counted_even_if_next_creation_is_rejected() {
    let mut cluster = cluster(json!({"completions": 2}));
    cluster.converge();
    cluster.exits("p0", 0);
    let creates =
        |step: &Action| matches!(step, Action::Batch(all) if matches!(all[0], Action::CreateNew { .. }));
    for _ in 0..2 {
        let done = cluster.plan().actions.into_iter().take_while(|step| !creates(step));
        done.for_each(|step| cluster.apply(step, &mut Vec::new()));
    }
    assert_eq!(cluster.status("succeeded"), 1);
}

#[test]
fn plan_is_bounded_for_the_largest_counts() {
    let created = |cluster: &mut Cluster| match cluster.plan().actions.pop() {
        Some(Action::Batch(creates)) => creates.len(),
        other => panic!("expected creations, got {other:?}"),
    };
    for mode in ["NonIndexed", "Indexed"] {
        let mut cluster =
            cluster(json!({"parallelism": i32::MAX, "completions": i32::MAX, "completionMode": mode}));
        assert_eq!(created(&mut cluster), crate::util::pod::BURST_REPLICAS);
        cluster.job["spec"]["template"]["spec"]["containers"][0]["env"] =
            json!(vec![json!({"name": "a"}); 20_000]);
        assert_eq!(created(&mut cluster), 1);
    }
    let mut cluster =
        cluster(json!({"parallelism": 9, "completions": i32::MAX, "completionMode": "Indexed"}));
    cluster.job["status"] = json!({"completedIndexes": format!("1-{}", i32::MAX - 2)});
    assert_eq!(created(&mut cluster), 2);
}

#[test]
fn job_completes_after_the_clock_has_moved_back() {
    let mut cluster = cluster(json!({}));
    cluster.converge();
    cluster.now -= 500;
    cluster.exits("p0", 0);
    cluster.converge();
    assert_eq!(cluster.job["status"]["completionTime"], "1970-01-01T00:16:40Z");
}

#[test]
fn failure_in_the_future_gets_the_usual_backoff() {
    for spec in [json!({}), json!({"completionMode": "Indexed", "backoffLimitPerIndex": 5})] {
        let mut cluster = cluster(spec);
        cluster.converge();
        for (name, ahead, delay) in [("p0", 3600, 10), ("p1", 0, 20)] {
            cluster.now += ahead;
            cluster.exits(name, 1);
            cluster.now -= ahead;
            assert_eq!(cluster.converge().1.requeue_after, Some(Duration::from_secs(delay)));
            cluster.now += delay.cast_signed();
            cluster.converge();
            assert_eq!(cluster.running().len(), 1);
        }
    }
}

#[test]
fn evicted_pod_is_replaced_after_the_clock_has_moved_back() {
    let mut cluster = cluster(json!({}));
    cluster.now += 3600;
    cluster.converge();
    cluster.exits("p0", 137);
    cluster.pod("p0")["metadata"]["deletionTimestamp"] = json!(Timestamp::UNIX_EPOCH);
    cluster.converge();
    cluster.now -= 3600;
    assert_eq!(cluster.converge().1.requeue_after, Some(Duration::from_secs(10)));
    cluster.now += 10;
    cluster.converge();
    assert_eq!(cluster.running(), ["p1"]);
}

#[test]
fn terminations_in_the_future_keep_their_order() {
    let mut cluster = cluster(json!({"parallelism": 2, "completions": 3}));
    cluster.converge();
    for (name, code) in [("p0", 0), ("p1", 1)] {
        cluster.now += 1;
        cluster.exits(name, code);
    }
    cluster.now -= 2;
    assert_eq!(cluster.converge().1.requeue_after, Some(Duration::from_secs(10)));
}
