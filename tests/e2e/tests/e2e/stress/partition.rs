//! A worker that is temporarily partitioned from the cluster.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::latency::with_latency_probe;
use e2e::{Cluster, Kubectl, PodResources, eventually, note};
use serde_json::{Value, json};

use super::{TIMEOUT, containers, delete_namespace, node_is_ready, pod, run};
use crate::fixtures::create_namespace;

/// Duration of the partition in an acceptance run.
const PARTITION_DURATION: Duration = Duration::from_secs(600);

/// Isolates a worker from the network until dropped.
struct Partition {
    link: String,
}

impl Partition {
    fn start(cluster: &Cluster, index: usize) -> Result<Partition> {
        // The worker's link on the cluster's bridge.
        let link = format!("x{}w{index}", cluster.number()?);
        run("ip", &["link", "set", &link, "down"])?;
        Ok(Partition { link })
    }
}

impl Drop for Partition {
    fn drop(&mut self) {
        let _ = run("ip", &["link", "set", &self.link, "up"]);
    }
}

/// Returns a Deployment of two pods that prefer different nodes and are evicted from an unreachable node
/// after `leave_after_seconds`.
fn spread(image: &str, leave_after_seconds: u64) -> Value {
    let toleration =
        json!({"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": leave_after_seconds});
    let mut template = pod("web", image, "sleep 36000", &json!({"tolerations": [toleration]}));
    // With a zero grace period the API server would delete the pod without waiting for its kubelet.
    template["spec"]["terminationGracePeriodSeconds"] = json!(2);
    template["spec"]["affinity"] = json!({"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [{
        "weight": 1,
        "podAffinityTerm": {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "web"}}},
    }]}});
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
        "spec": {
            "replicas": 2, "selector": {"matchLabels": {"app": "web"}},
            "template": {"metadata": {"labels": {"app": "web"}}, "spec": template["spec"]},
        },
    })
}

/// The node becomes Unknown after the grace period. Its pods are evicted when their tolerations expire and
/// are replaced elsewhere, while a pod that tolerates the taint keeps running. After the partition heals, the
/// evicted pods are removed and the tolerating pod has not restarted.
pub(super) fn worker_is_partitioned() -> Result<()> {
    let cluster = Arc::new(Cluster::up(&["--masters", "3", "--workers", "3"])?);
    let image = cluster.registry()?;
    let before = PodResources::of(&cluster, "stress-cut")?;
    let kubectl = create_namespace(&cluster.kubectl()?, "stress-cut")?;
    kubectl.apply(&spread(&image, 300).to_string())?;
    kubectl.ok(&["rollout", "status", "deployment/web", "--timeout=120s"])?;
    // Pick a worker that runs a pod of the Deployment.
    let worker = kubectl.ok(&["get", "pods", "-o", "jsonpath={.items[0].spec.nodeName}"])?;
    let index = cluster.workers()?.iter().position(|name| *name == worker).context("the pod's node")?;
    let stays = json!({"nodeName": worker, "tolerations": [{"operator": "Exists"}]});
    kubectl.apply(&pod("stays", &image, "sleep 36000", &stays).to_string())?;
    kubectl.ok(&["wait", "--for=condition=Ready", "pod/stays", "--timeout=120s"])?;
    let stays = containers(&kubectl)?["stays"].clone();
    ensure!(pods_on(&kubectl, &worker)?.len() == 1, "no pod of the Deployment is on {worker}");
    with_latency_probe(&cluster, || {
        let started = Instant::now();
        let partition = Partition::start(&cluster, index)?;
        // The timeout is far longer than upstream's default grace period.
        let unknown = "jsonpath={.status.conditions[?(@.type==\"Ready\")].reason}";
        eventually("the node is unknown", TIMEOUT, || {
            let reason = kubectl.ok(&["get", "node", &worker, "-o", unknown])?;
            ensure!(reason == "NodeStatusUnknown", "{reason}");
            let taints = kubectl.ok(&["get", "node", &worker, "-o", "jsonpath={.spec.taints[*].key}"])?;
            ensure!(taints.contains("node.kubernetes.io/unreachable"), "{taints}");
            Ok(())
        })?;
        let noticed = started.elapsed();
        let bound = Duration::from_secs(420);
        eventually("the Deployment has another pod elsewhere", bound, || {
            let available = "jsonpath={.status.availableReplicas}";
            let available = kubectl.ok(&["get", "deployment", "web", "-o", available])?;
            ensure!(available == "2", "{available} available");
            let left = pods_on(&kubectl, &worker)?;
            ensure!(left.iter().all(|ending| *ending), "the pod on the partitioned node is not terminating");
            Ok(())
        })?;
        let replaced = started.elapsed();
        std::thread::sleep(PARTITION_DURATION.saturating_sub(started.elapsed()));
        // The pod object must remain until the kubelet confirms termination.
        ensure!(
            pods_on(&kubectl, &worker)?.len() == 1,
            "the pod was deleted without its kubelet's confirmation"
        );
        drop(partition);
        let healed = Instant::now();
        eventually("the node is ready again", TIMEOUT, || {
            node_is_ready(&kubectl, &worker)?;
            let left = pods_on(&kubectl, &worker)?;
            ensure!(left.is_empty(), "{} evicted pods remain", left.len());
            let ready = "jsonpath={.status.conditions[?(@.type==\"Ready\")].status}";
            let ready = kubectl.ok(&["get", "pod", "stays", "-o", ready])?;
            ensure!(ready == "True", "the tolerating pod is not ready");
            Ok(())
        })?;
        note(format!(
            "Unknown after {:.0} s, replaced after {:.0} s, recovered {:.1} s after healing",
            noticed.as_secs_f64(),
            replaced.as_secs_f64(),
            healed.elapsed().as_secs_f64()
        ));
        Ok(())
    })?;
    let now = containers(&kubectl)?["stays"].clone();
    ensure!(now == stays, "{stays:?} became {now:?}");
    delete_namespace(&kubectl, "stress-cut")?;
    before.assert_no_leaks(&cluster)
}

/// Returns, for each pod of the Deployment on `node`, whether it is terminating.
fn pods_on(kubectl: &Kubectl, node: &str) -> Result<Vec<bool>> {
    let pods = kubectl.json(&[
        "get",
        "pods",
        "-l",
        "app=web",
        "--field-selector",
        &format!("spec.nodeName={node}"),
    ])?;
    let pods = pods["items"].as_array().context("a list")?;
    Ok(pods.iter().map(|pod| !pod["metadata"]["deletionTimestamp"].is_null()).collect())
}
