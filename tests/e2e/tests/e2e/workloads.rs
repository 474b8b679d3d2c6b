//! Rollouts of DaemonSets and StatefulSets, Job policies, preemption and node drains.

use anyhow::{Context, Result, ensure};
use e2e::{Kubectl, Scenario, eventually};
use serde_json::{Value, json};

use crate::fixtures::{
    TIMEOUT, create_namespace, get, object, server, shared, template, wait_for_event, wait_for_value,
};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "workloads::daemon_set_rolling_update_and_surge",
        run: daemon_set_rolling_update_and_surge,
    },
    Scenario { name: "workloads::stateful_set_partitioned_update", run: stateful_set_partitioned_update },
    Scenario { name: "workloads::job_policies", run: job_policies },
    Scenario { name: "workloads::preemption", run: preemption },
    Scenario { name: "workloads::drain_and_uncordon", run: drain_and_uncordon },
];

/// Returns a pod template whose pods become ready once `/tmp/go` exists.
fn gated(image: &str) -> Value {
    let mut pods = template(image, "sleep 3600", &json!({}));
    pods["spec"]["containers"][0]["readinessProbe"] =
        json!({"exec": {"command": ["test", "-e", "/tmp/go"]}, "periodSeconds": 1});
    pods
}

/// Returns the names of pods that are running but not ready.
fn waiting(kubectl: &Kubectl) -> Result<Vec<String>> {
    let pods = kubectl.json(&["get", "pods", "--field-selector=status.phase=Running"])?;
    let waits = |pod: &&Value| {
        let mut conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
        pod["metadata"]["deletionTimestamp"].is_null()
            && !conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
    };
    let pods = pods["items"].as_array().into_iter().flatten().filter(waits);
    Ok(pods.filter_map(|pod| pod["metadata"]["name"].as_str().map(str::to_owned)).collect())
}

fn daemon_set_rolling_update_and_surge() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "daemons")?;
    let nodes = cluster.workers()?.len();
    let spec = |strategy: Value, pods: Value| {
        json!({
            "selector": {"matchLabels": {"app": "a"}}, "template": pods,
            "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": strategy},
        })
    };
    let apply = |spec: Value| kubectl.apply(&object("apps/v1", "DaemonSet", "agent", spec));
    let rolled = || kubectl.ok(&["rollout", "status", "daemonset/agent", "--timeout=120s"]);
    let one_by_one = json!({"maxUnavailable": 1, "maxSurge": 0});
    apply(spec(one_by_one.clone(), template(&image, "sleep 3600", &json!({}))))?;
    rolled()?;
    apply(spec(one_by_one, template(&image, "sleep 3601", &json!({}))))?;
    rolled()?;
    wait_for_value(&kubectl, &["ds", "agent"], ".status.numberAvailable", &nodes.to_string())?;
    // A surge keeps the old pod until its replacement on the same node is ready.
    apply(spec(json!({"maxUnavailable": 0, "maxSurge": 1}), gated(&image)))?;
    let mut released = Vec::new();
    for updated in 1..=nodes {
        let new = eventually("a new pod is waiting for readiness", TIMEOUT, || {
            let mut waiting = waiting(&kubectl)?;
            waiting.retain(|pod| !released.contains(pod));
            waiting.pop().context("no unready pod")
        })?;
        let available = get(&kubectl, &["ds", "agent"], ".status.numberAvailable")?;
        ensure!(available == nodes.to_string(), "{available} available while {new} is not");
        kubectl.ok(&["exec", &new, "--", "touch", "/tmp/go"])?;
        wait_for_value(&kubectl, &["ds", "agent"], ".status.updatedNumberScheduled", &updated.to_string())?;
        released.push(new);
    }
    rolled()?;
    kubectl.ok(&["delete", "namespace", "daemons", "--wait=false"]).map(|_| ())
}

fn stateful_set_partitioned_update() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "ordinals")?;
    let apply = |pods: Value, partition: u32| {
        let spec = json!({
            "serviceName": "db", "replicas": 3, "podManagementPolicy": "Parallel", "template": pods,
            "selector": {"matchLabels": {"app": "a"}},
            "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": partition}},
        });
        kubectl.apply(&object("apps/v1", "StatefulSet", "db", spec))
    };
    // With the Parallel policy, no pod waits for its predecessor to become ready.
    apply(gated(&image), 0)?;
    wait_for_value(&kubectl, &["pods"], ".items[*].metadata.name", "db-0 db-1 db-2")?;
    let second = template(&image, "sleep 3601", &json!({}));
    apply(second.clone(), 2)?;
    let commands = ".items[*].spec.containers[0].command[2]";
    wait_for_value(&kubectl, &["pods"], commands, "sleep 3600 sleep 3600 sleep 3601")?;
    wait_for_value(&kubectl, &["sts", "db"], ".status.updatedReplicas", "1")?;
    apply(second.clone(), 0)?;
    kubectl.ok(&["rollout", "status", "statefulset/db", "--timeout=120s"])?;
    wait_for_value(&kubectl, &["pods"], commands, "sleep 3601 sleep 3601 sleep 3601")?;
    // A recreated StatefulSet adopts the orphaned pods without restarting them.
    let pods = get(&kubectl, &["pods"], ".items[*].metadata.uid")?;
    kubectl.ok(&["delete", "statefulset", "db", "--cascade=orphan"])?;
    apply(second, 0)?;
    wait_for_value(&kubectl, &["sts", "db"], ".status.updatedReplicas", "3")?;
    ensure!(get(&kubectl, &["pods"], ".items[*].metadata.uid")? == pods, "the pods were replaced");
    kubectl.ok(&["delete", "namespace", "ordinals", "--wait=false"]).map(|_| ())
}

fn job_policies() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "policies")?;
    let never = json!({"restartPolicy": "Never"});
    let indexed = |name: &str, script: &str, more: Value| {
        let mut spec = json!({"completions": 3, "parallelism": 3, "completionMode": "Indexed"});
        spec["template"] = template(&image, script, &never);
        for (key, value) in more.as_object().into_iter().flatten() {
            spec[key] = value.clone();
        }
        kubectl.apply(&object("batch/v1", "Job", name, spec))
    };
    indexed("by-index", "[ $JOB_COMPLETION_INDEX != 1 ]", json!({"backoffLimitPerIndex": 0}))?;
    let first_is_enough = json!({"successPolicy": {"rules": [{"succeededIndexes": "0"}]}});
    indexed("enough", "[ $JOB_COMPLETION_INDEX = 0 ] || sleep 3600", first_is_enough)?;
    // A Job that is still active when the next run is due.
    let cron_job = json!({
        "schedule": "@every 1s", "suspend": true, "concurrencyPolicy": "Forbid",
        "jobTemplate": {"spec": {"template": template(&image, "sleep 3600", &never)}},
    });
    kubectl.apply(&object("batch/v1", "CronJob", "tick", cron_job))?;
    let owner = kubectl.json(&["get", "cronjob", "tick"])?;
    let running = json!({
        "apiVersion": "batch/v1", "kind": "Job",
        "metadata": {
            "name": "before",
            "annotations": {"batch.kubernetes.io/cronjob-scheduled-timestamp": owner["metadata"]["creationTimestamp"]},
            "ownerReferences": [{"apiVersion": "batch/v1", "kind": "CronJob", "name": "tick", "controller": true,
                "uid": owner["metadata"]["uid"]}],
        },
        "spec": {"template": template(&image, "sleep 3600", &never)},
    });
    kubectl.apply(&running.to_string())?;
    wait_for_value(&kubectl, &["cronjob", "tick"], ".status.active[*].name", "before")?;
    kubectl.ok(&["patch", "cronjob", "tick", "-p", r#"{"spec":{"suspend":false}}"#])?;
    wait_for_event(&kubectl, "CronJob", "JobAlreadyActive")?;
    kubectl.ok(&["patch", "cronjob", "tick", "-p", r#"{"spec":{"concurrencyPolicy":"Replace"}}"#])?;
    kubectl.ok(&["wait", "--for=delete", "job/before", "--timeout=60s"])?;
    eventually("a new Job replaces the active one", TIMEOUT, || {
        let active = get(&kubectl, &["cronjob", "tick"], ".status.active[*].name")?;
        ensure!(active.starts_with("tick-"), "{active:?}");
        Ok(())
    })?;

    kubectl.ok(&["wait", "--for=condition=Failed", "job/by-index", "--timeout=120s"])?;
    wait_for_value(&kubectl, &["job", "by-index"], ".status.failedIndexes", "1")?;
    wait_for_value(&kubectl, &["job", "by-index"], ".status.completedIndexes", "0,2")?;
    kubectl.ok(&["wait", "--for=condition=Complete", "job/enough", "--timeout=120s"])?;
    let reason = ".status.conditions[?(@.type==\"Complete\")].reason";
    wait_for_value(&kubectl, &["job", "enough"], reason, "SuccessPolicy")?;
    kubectl.ok(&["delete", "namespace", "policies", "--wait=false"]).map(|_| ())
}

fn preemption() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let all = cluster.kubectl()?;
    let kubectl = create_namespace(&all, "preempted")?;
    let class = json!({
        "apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": "e2e-first"}, "value": 1000,
    });
    all.apply(&class.to_string())?;
    let nodes = all.json(&["get", "nodes"])?;
    let host = &nodes["items"][0]["metadata"]["labels"]["kubernetes.io/hostname"];
    let mut more = json!({"nodeSelector": {"kubernetes.io/hostname": host}});
    let set =
        json!({"selector": {"matchLabels": {"app": "a"}}, "template": template(&image, "sleep 3600", &more)});
    kubectl.apply(&object("apps/v1", "ReplicaSet", "usual", set))?;
    wait_for_value(&kubectl, &["rs", "usual"], ".status.readyReplicas", "1")?;
    // Anti-affinity forces preemption of the ReplicaSet's pod, whose replacement then stays pending.
    let isolated =
        json!([{"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "a"}}}]);
    more["affinity"] =
        json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": isolated}});
    more["priorityClassName"] = json!("e2e-first");
    let pod = template(&image, "sleep 3600", &more)["spec"].clone();
    kubectl.apply(&object("v1", "Pod", "urgent", pod))?;
    kubectl.ok(&["wait", "--for=condition=Ready", "pod/urgent", "--timeout=120s"])?;
    wait_for_value(&kubectl, &["pods", "--selector=app=a"], ".items[*].status.phase", "Pending")?;
    wait_for_value(
        &kubectl,
        &["events", "--field-selector=reason=Preempted"],
        ".items[*].reason",
        "Preempted",
    )?;
    all.ok(&["delete", "priorityclass", "e2e-first"])?;
    kubectl.ok(&["delete", "namespace", "preempted", "--wait=false"]).map(|_| ())
}

fn drain_and_uncordon() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let all = cluster.kubectl()?;
    let kubectl = create_namespace(&all, "drained")?;
    kubectl.apply(&server("leaving", &image, 2))?;
    kubectl.ok(&["expose", "deployment", "leaving", "--port=80", "--target-port=8080"])?;
    kubectl.ok(&["rollout", "status", "deployment/leaving", "--timeout=120s"])?;
    let node = get(&kubectl, &["pods"], ".items[0].spec.nodeName")?;
    let outcome = drain_and_taint(&kubectl, &node);
    // Restore the node even on failure, because later scenarios need it.
    all.ok(&["uncordon", &node])?;
    all.run(&["taint", "node", &node, "e2e-"])?;
    outcome?;
    let usable = get(&all, &["node", &node], ".spec")?;
    ensure!(!usable.contains("unschedulable") && !usable.contains("e2e"), "{usable}");
    kubectl.ok(&["wait", "--for=condition=Ready", "pod/picky", "--timeout=120s"])?;
    let page = eventually("the API server reaches the Service", TIMEOUT, || {
        kubectl.ok(&["get", "--raw", "/api/v1/namespaces/drained/services/leaving:80/proxy/"])
    })?;
    ensure!(page.trim() == "busybox:1", "{page}");
    kubectl.ok(&["delete", "namespace", "drained", "--wait=false"]).map(|_| ())
}

fn drain_and_taint(kubectl: &Kubectl, node: &str) -> Result<()> {
    let drained = kubectl.ok(&["drain", node, "--pod-selector=app=leaving", "--timeout=120s"])?;
    ensure!(drained.contains("drained"), "{drained}");
    eventually("the pods run elsewhere", TIMEOUT, || {
        let places = get(kubectl, &["pods"], ".items[*].spec.nodeName")?;
        let ready = get(kubectl, &["deployment", "leaving"], ".status.readyReplicas")?;
        ensure!(!places.split(' ').any(|place| place == node) && ready == "2", "{ready} ready on {places}");
        Ok(())
    })?;
    wait_for_value(kubectl, &["node", node], ".spec.taints[*].key", "node.kubernetes.io/unschedulable")?;
    kubectl.ok(&["uncordon", node])?;
    kubectl.ok(&["taint", "node", node, "e2e=busy:NoSchedule"])?;
    let labels = kubectl.json(&["get", "node", node])?["metadata"]["labels"].clone();
    let host = labels["kubernetes.io/hostname"].as_str().context("missing hostname label")?.to_owned();
    let image = get(kubectl, &["deployment", "leaving"], ".spec.template.spec.containers[0].image")?;
    let on_host = json!({"nodeSelector": {"kubernetes.io/hostname": host}});
    let pod = template(&image, "sleep 3600", &on_host)["spec"].clone();
    kubectl.apply(&object("v1", "Pod", "picky", pod))?;
    wait_for_event(kubectl, "Pod", "FailedScheduling")?;
    let condition = ".status.conditions[?(@.type==\"PodScheduled\")].message";
    let message = get(kubectl, &["pod", "picky"], condition)?;
    ensure!(message.contains("untolerated taint"), "{message}");
    Ok(())
}
