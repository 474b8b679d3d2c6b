//! Behavior under stress and infrastructure failures. Each scenario also checks for leaked resources.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use e2e::latency::with_latency_probe;
use e2e::{
    Cluster, Kubectl, PodResources, Scenario, check_interrupt, eventually, is_acceptance, note, rounds,
};
use serde_json::{Value, json};

use crate::fixtures::{create_namespace, server, shared};

mod clock_skew;
pub(crate) mod disk;
mod many_pods;
mod partition;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "stress::containerd_is_killed", run: containerd_is_killed },
    Scenario { name: "stress::node_is_deleted", run: node_is_deleted },
    Scenario { name: "stress::many_pods_at_once", run: many_pods::at_once },
    Scenario { name: "stress::worker_disk_is_full", run: disk::worker_disk_is_full },
    Scenario { name: "stress::master_disk_is_full", run: disk::master_disk_is_full },
    Scenario { name: "stress::crash_loop", run: crash_loop },
];

/// These take minutes. `make test` has the same faults in the simulator.
pub(crate) const ACCEPTANCE_SCENARIOS: &[Scenario] = &[
    Scenario { name: "stress::worker_is_partitioned", run: partition::worker_is_partitioned },
    Scenario { name: "stress::clock_skew", run: clock_skew::skewed_master_and_worker },
];

const TIMEOUT: Duration = Duration::from_secs(120);

/// Returns a pod with one container that runs `script`.
fn pod(name: &str, image: &str, script: &str, spec: &Value) -> Value {
    let mut pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}},
        "spec": {
            "terminationGracePeriodSeconds": 0,
            "containers": [{"name": "c", "image": image, "command": ["sh", "-c", script]}],
        },
    });
    for (key, value) in spec.as_object().into_iter().flatten() {
        pod["spec"][key] = value.clone();
    }
    pod
}

/// Returns the container ID and restart count of each pod in the namespace.
fn containers(kubectl: &Kubectl) -> Result<BTreeMap<String, (String, u64)>> {
    let pods = kubectl.json(&["get", "pods"])?;
    let mut found = BTreeMap::new();
    for pod in pods["items"].as_array().into_iter().flatten() {
        let status = &pod["status"]["containerStatuses"][0];
        let name = pod["metadata"]["name"].as_str().context("missing pod name")?;
        let id = status["containerID"].as_str().unwrap_or_default();
        found.insert(name.to_owned(), (id.to_owned(), status["restartCount"].as_u64().unwrap_or(0)));
    }
    Ok(found)
}

/// Checks that every surviving pod from `before` still has the same container, and returns their number. New
/// pods are ignored, because an interrupted start may count as a restart.
fn untouched(
    before: &BTreeMap<String, (String, u64)>,
    now: &BTreeMap<String, (String, u64)>,
) -> Result<usize> {
    let mut kept = 0;
    for (pod, container) in before {
        if let Some(now) = now.get(pod) {
            ensure!(now == container, "{pod}: {container:?} became {now:?}");
            kept += 1;
        }
    }
    Ok(kept)
}

/// Checks that the node's Ready condition is true.
fn node_is_ready(kubectl: &Kubectl, node: &str) -> Result<()> {
    let path = "jsonpath={.status.conditions[?(@.type==\"Ready\")].status}";
    let ready = kubectl.ok(&["get", "node", node, "-o", path])?;
    ensure!(ready == "True", "Ready is {ready:?}");
    Ok(())
}

fn delete_namespace(kubectl: &Kubectl, namespace: &str) -> Result<()> {
    kubectl.ok(&["delete", "namespace", namespace, "--timeout=120s"]).map(|_| ())
}

/// Kills a worker's containerd and returns its PID.
fn kill_containerd(cluster: &Cluster, worker: &str) -> Result<String> {
    let file = cluster.run_dir(worker)?.join("containerd.pid");
    let pid = std::fs::read_to_string(&file).with_context(|| file.display().to_string())?;
    let status = Command::new("kill").args(["-KILL", pid.trim()]).status()?;
    ensure!(status.success(), "failed to kill containerd of {worker} ({pid})");
    Ok(pid)
}

/// Running containers are unaffected when containerd dies. The kubelet restarts it and completes pending
/// operations.
fn containerd_is_killed() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let before = PodResources::of(&cluster, "stress-containerd")?;
    let kubectl = create_namespace(&cluster.kubectl()?, "stress-containerd")?;
    kubectl.apply(&server("web", &image, 4))?;
    kubectl.ok(&["rollout", "status", "deployment/web", "--timeout=120s"])?;
    let running = containers(&kubectl)?;
    let rounds = rounds(2, 20);
    with_latency_probe(&cluster, || {
        for round in 0..rounds {
            // Alternate between creating and deleting pods.
            let replicas = if round % 2 == 0 { "--replicas=10" } else { "--replicas=4" };
            kubectl.ok(&["scale", "deployment/web", replicas])?;
            std::thread::sleep(Duration::from_millis(300));
            for worker in cluster.workers()? {
                let old = kill_containerd(&cluster, &worker)?;
                let file = cluster.run_dir(&worker)?.join("containerd.pid");
                eventually(&format!("containerd is restarted on {worker}"), TIMEOUT, || {
                    let new = std::fs::read_to_string(&file)?;
                    ensure!(new != old && Path::new("/proc").join(&new).exists(), "{new} was {old}");
                    Ok(())
                })?;
            }
            kubectl.ok(&["rollout", "status", "deployment/web", "--timeout=120s"])?;
            if round == 0 {
                // No pod has been deleted yet.
                let kept = untouched(&running, &containers(&kubectl)?)?;
                ensure!(kept == running.len(), "{kept} pods are left of {running:?}");
            }
        }
        Ok(())
    })?;
    for worker in cluster.workers()? {
        eventually(&format!("{worker} is ready"), TIMEOUT, || node_is_ready(&kubectl, &worker))?;
    }
    let now = eventually("the surplus pods are deleted", TIMEOUT, || {
        let now = containers(&kubectl)?;
        ensure!(now.len() == 4, "{} pods", now.len());
        Ok(now)
    })?;
    untouched(&running, &now)?;
    for pod in now.keys() {
        let output = eventually("the new containerd serves", TIMEOUT, || {
            kubectl.ok(&["exec", pod, "--", "cat", "/etc/release"])
        })?;
        ensure!(output == "busybox:1\n", "{pod}: {output}");
    }
    delete_namespace(&kubectl, "stress-containerd")?;
    before.assert_no_leaks(&cluster)?;
    note(format!("{rounds} rounds, existing containers unaffected"));
    Ok(())
}

/// The kubelet re-registers its deleted Node and its pods keep running (upstream's kubelet needs a restart
/// for this). As upstream, the pods of a node that does not return are deleted after 40 s.
fn node_is_deleted() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let before = PodResources::of(&cluster, "stress-node")?;
    let kubectl = create_namespace(&cluster.kubectl()?, "stress-node")?;
    let worker = cluster.workers()?.pop().context("a worker")?;
    let on_worker = json!({"nodeName": worker});
    for name in ["one", "two"] {
        kubectl.apply(&pod(name, &image, "sleep 3600", &on_worker).to_string())?;
        kubectl.ok(&["wait", "--for=condition=Ready", &format!("pod/{name}"), "--timeout=120s"])?;
    }
    let (running, known) = (containers(&kubectl)?, kubectl.json(&["get", "node", &worker])?);
    with_latency_probe(&cluster, || {
        kubectl.ok(&["delete", "node", &worker])?;
        eventually("the node is registered again and ready", TIMEOUT, || {
            let now = kubectl.json(&["get", "node", &worker])?;
            ensure!(now["metadata"]["uid"] != known["metadata"]["uid"], "the node has not been deleted yet");
            ensure!(
                now["spec"]["podCIDR"] == known["spec"]["podCIDR"],
                "the pod CIDR changed: {}",
                now["spec"]
            );
            node_is_ready(&kubectl, &worker)
        })?;
        eventually("its pods are ready", TIMEOUT, || {
            let ready = "jsonpath={.items[*].status.conditions[?(@.type==\"Ready\")].status}";
            let ready = kubectl.ok(&["get", "pods", "-o", ready])?;
            ensure!(ready == "True True", "{ready}");
            Ok(())
        })
    })?;
    let now = containers(&kubectl)?;
    ensure!(now == running, "{running:?} became {now:?}");
    kubectl.apply(&pod("three", &image, "sleep 3600", &on_worker).to_string())?;
    kubectl.ok(&["wait", "--for=condition=Ready", "pod/three", "--timeout=120s"])?;
    if is_acceptance() {
        // Keep the worker from re-registering.
        cluster.pause(&worker)?;
        kubectl.ok(&["delete", "node", &worker])?;
        let gone = eventually("the node's pods are deleted", Duration::from_secs(90), || {
            let left = kubectl.ok(&["get", "pods", "-o", "name"])?;
            ensure!(left.is_empty(), "{left}");
            Ok(())
        });
        cluster.signal(&worker, "CONT")?;
        gone?;
        eventually("the node is ready again", TIMEOUT, || node_is_ready(&kubectl, &worker))?;
        before.assert_no_leaks(&cluster)?;
    }
    delete_namespace(&kubectl, "stress-node")?;
    before.assert_no_leaks(&cluster)
}

/// Duration of the crash loop in an acceptance run.
const CRASHING: Duration = Duration::from_secs(60 * 60);
/// Expected restarts within that time, given backoffs of 10, 20, 40, 80, 160 and then 300 s, with some
/// allowance for startup time.
const EXPECTED_RESTARTS: std::ops::RangeInclusive<u64> = 13..=17;
/// Maximum growth of the worker's RSS during the crash loop.
const GROWTH_KIB_MAX: u64 = 16 << 10;

/// The restart backoff doubles from 10 s to 5 min, and only the last terminated container is kept.
fn crash_loop() -> Result<()> {
    let cluster = shared()?;
    let image = cluster.registry()?;
    let before = PodResources::of(&cluster, "stress-crash")?;
    let kubectl = create_namespace(&cluster.kubectl()?, "stress-crash")?;
    let worker = cluster.workers()?.remove(0);
    let crashing = pod("crashing", &image, "echo I crash; exit 3", &json!({"nodeName": worker}));
    let status = || -> Result<Value> {
        Ok(kubectl.json(&["get", "pod", "crashing"])?["status"]["containerStatuses"][0].clone())
    };
    let expected: &[&str] = if is_acceptance() {
        &["10s", "20s", "40s", "1m20s", "2m40s", "5m0s"]
    } else {
        &["10s", "20s", "40s"]
    };
    let mut memory = 0;
    with_latency_probe(&cluster, || {
        // Create the pod only after the idle baseline has been measured, or the first short backoffs would be
        // missed.
        kubectl.apply(&crashing.to_string())?;
        let started = Instant::now();
        for delay in expected {
            let output = format!("back-off {delay} restarting failed container=c");
            eventually(&output, Duration::from_secs(400), || {
                let waiting = status()?["state"]["waiting"].clone();
                ensure!(waiting["reason"] == "CrashLoopBackOff", "{waiting}");
                let message = waiting["message"].as_str().unwrap_or_default();
                ensure!(message.starts_with(&output), "{message}");
                Ok(())
            })?;
            if memory == 0 {
                memory = resident_kib(&cluster, &worker)?;
            }
        }
        while is_acceptance() && started.elapsed() < CRASHING {
            std::thread::sleep(Duration::from_secs(1));
            check_interrupt()?;
        }
        Ok(())
    })?;
    let shown = status()?;
    let restarts = shown["restartCount"].as_u64().unwrap_or(0);
    ensure!(shown["lastState"]["terminated"]["exitCode"] == 3, "{shown}");
    if is_acceptance() {
        ensure!(EXPECTED_RESTARTS.contains(&restarts), "{restarts} restarts");
        let grown = resident_kib(&cluster, &worker)?.saturating_sub(memory);
        ensure!(grown <= GROWTH_KIB_MAX, "the worker grew by {grown} KiB");
        note(format!("{restarts} restarts in an hour, the worker grew by {grown} KiB"));
    } else {
        ensure!(restarts >= 3, "{restarts} restarts");
    }
    ensure!(
        kubectl.ok(&["logs", "crashing", "--previous"])? == "I crash\n",
        "unexpected log of the previous container"
    );
    check_dead_containers_are_pruned(&cluster, &kubectl, &worker)?;
    delete_namespace(&kubectl, "stress-crash")?;
    before.assert_no_leaks(&cluster)
}

/// Checks that at most two containers remain, each with one log and one termination message.
fn check_dead_containers_are_pruned(cluster: &Cluster, kubectl: &Kubectl, worker: &str) -> Result<()> {
    let uid = kubectl.ok(&["get", "pod", "crashing", "-o", "jsonpath={.metadata.uid}"])?;
    let socket = cluster.run_dir(worker)?.join("containerd.sock").display().to_string();
    let filter =
        format!("labels.\"io.kubernetes.pod.uid\"=={uid},labels.\"io.cri-containerd.kind\"==container");
    let own = cluster.worker_dir(worker).join("pods").join(&uid).join("containers/c");
    let logs = format!("/var/log/pods/stress-crash_crashing_{uid}/c");
    eventually("at most two containers remain", TIMEOUT, || {
        let listed = Command::new("ctr")
            .args(["--address", &socket, "--namespace", "k8s.io", "containers", "list", "--quiet", &filter])
            .output()?;
        let listed = String::from_utf8_lossy(&listed.stdout).into_owned();
        ensure!((1..=2).contains(&listed.lines().count()), "containers: {listed}");
        for dir in [own.as_path(), Path::new(&logs)] {
            let files = std::fs::read_dir(dir)?.count();
            ensure!((1..=2).contains(&files), "{} has {files} files", dir.display());
        }
        Ok(())
    })
}

/// Returns the current RSS of a cluster process in KiB.
fn resident_kib(cluster: &Cluster, process: &str) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", cluster.pid(process)?))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).context("missing VmRSS")?;
    let kib = line.split_whitespace().next().context("a number")?;
    kib.parse().map_err(|error| anyhow!("{kib}: {error}"))
}

/// Runs a program, expects it to succeed, and returns its standard output.
fn run(program: &str, args: &[&str]) -> Result<String> {
    let output = Command::new(program).args(args).output().with_context(|| program.to_owned())?;
    if !output.status.success() {
        bail!("{program} {}: {}", args.join(" "), String::from_utf8_lossy(&output.stderr));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
