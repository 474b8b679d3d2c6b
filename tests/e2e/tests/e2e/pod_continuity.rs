//! Pods during a slow image pull, with a second shim, and during the shutdown of their node.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Scenario, eventually};
use serde_json::json;

use crate::fixtures::{TIMEOUT, create_namespace, get, pod, shared, wait_for_value};
use crate::networking::routed::FarWorker;
use crate::node::processes_with;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "pod_continuity::readiness_during_a_pull", run: readiness_during_a_pull },
    Scenario { name: "pod_continuity::graceful_node_shutdown", run: graceful_node_shutdown },
];
pub(crate) const ACCEPTANCE_SCENARIOS: &[Scenario] =
    &[Scenario { name: "pod_continuity::second_shim", run: second_shim }];

/// A container is probed and reported while its sibling's registry does not respond.
fn readiness_during_a_pull() -> Result<()> {
    let cluster = shared()?;
    let (image, kubectl) = (cluster.registry()?, create_namespace(&cluster.kubectl()?, "slow-pull")?);
    let (host, _) = image.split_once(':').context("the image has no registry")?;
    let silent = TcpListener::bind((host, 0))?;
    let address = silent.local_addr()?.to_string();
    // Plain HTTP, because containerd limits the time of a TLS handshake.
    let hosts = cluster.worker_dir("worker-1").join("containerd/certs.d").join(&address);
    fs::create_dir_all(&hosts)?;
    fs::write(hosts.join("hosts.toml"), format!("[host.\"http://{address}\"]\n"))?;
    let probe = json!({"exec": {"command": ["test", "!", "-e", "/tmp/unready"]}, "periodSeconds": 1, "failureThreshold": 1});
    let containers = json!([
        {"name": "first", "image": image, "command": ["sleep", "3600"], "readinessProbe": probe},
        {"name": "second", "image": format!("{address}/never:1")},
    ]);
    kubectl.apply(&pod("p", &image, &[], &json!({"nodeName": "worker-1", "containers": containers})))?;
    let state = ".status.containerStatuses[0].ready} {.status.containerStatuses[1].state.waiting.reason";
    wait_for_value(&kubectl, &["pod", "p"], state, "true ContainerCreating")?;
    kubectl.ok(&["exec", "p", "-c", "first", "--", "touch", "/tmp/unready"])?;
    wait_for_value(&kubectl, &["pod", "p"], state, "false ContainerCreating")?;
    kubectl.ok(&["delete", "namespace", "slow-pull", "--wait=false"]).map(drop)
}

/// SIGTERM leaves pods running, unless systemd reports that the host is stopping. Critical pods then go last.
fn graceful_node_shutdown() -> Result<()> {
    let cluster = Cluster::up(&["--masters", "1", "--workers", "1"])?;
    let (image, kubectl) = (cluster.registry()?, create_namespace(&cluster.kubectl()?, "shutdown")?);
    let host = tempfile::tempdir()?;
    let (systemctl, order) = (host.path().join("systemctl"), host.path().join("order"));
    let path = format!("{}:{}", host.path().display(), std::env::var("PATH")?);
    let flags = ["--shutdown-grace-period=60s", "--shutdown-grace-period-critical-pods=30s"];
    let mut worker = FarWorker::new(&cluster)?;
    let stop = |worker: &mut FarWorker<'_>, state: &str| {
        fs::write(&systemctl, format!("#!/bin/sh\necho {state}\n"))?;
        fs::set_permissions(&systemctl, fs::Permissions::from_mode(0o755))?;
        let process = &mut worker.process.as_mut().context("the worker is not running")?.0;
        ensure!(Command::new("kill").arg(process.id().to_string()).status()?.success());
        let status =
            eventually("the worker exits", TIMEOUT, || process.try_wait()?.context("it is running"))?;
        ensure!(status.success(), "{status}");
        Ok(())
    };
    worker.start(&flags, &[("PATH", &path)])?;
    let ready = ".status.conditions[?(@.type=='Ready')]";
    wait_for_value(&kubectl, &["node", "far"], &format!("{ready}.status"), "True")?;
    for (name, class, delay) in [("critical", "system-node-critical", 0), ("ordinary", "", 1)] {
        let script = format!("trap 'sleep {delay}; echo {name} >>/host/order; exit' TERM; sleep 3600 & wait");
        let mounts = json!([{"name": "host", "mountPath": "/host"}]);
        let spec = json!({
            "nodeName": "far", "priorityClassName": class, "terminationGracePeriodSeconds": 30,
            "containers": [{"name": "c", "image": image, "command": ["sh", "-c", script], "volumeMounts": mounts}],
            "volumes": [{"name": "host", "hostPath": {"path": host.path()}}],
        });
        kubectl.apply(&pod(name, &image, &[], &spec))?;
    }
    wait_for_value(&kubectl, &["pods"], ".items[*].status.phase", "Running Running")?;
    stop(&mut worker, "running")?;
    ensure!(!order.exists(), "a restart of the worker terminated its pods");

    worker.start(&flags, &[("PATH", &path)])?;
    eventually("the worker is back", TIMEOUT, || kubectl.ok(&["exec", "ordinary", "--", "true"]))?;
    stop(&mut worker, "stopping")?;
    ensure!(fs::read_to_string(order)? == "ordinary\ncritical\n");
    wait_for_value(&kubectl, &["pods"], ".items[*].status.reason", "Terminated Terminated")?;
    let message = get(&kubectl, &["node", "far"], &format!("{ready}.message"))?;
    ensure!(message == "node is shutting down", "{message}");
    Ok(())
}

/// A new containerd loses the sandbox of a container that has a shim of its own. That container gets its grace period,
/// and no shim remains when the pod has been deleted.
fn second_shim() -> Result<()> {
    let cluster = Cluster::up(&["--masters", "1", "--workers", "1"])?;
    let (image, kubectl) = (cluster.registry()?, create_namespace(&cluster.kubectl()?, "second-shim")?);
    let (host, run_dir) = (tempfile::tempdir()?, cluster.run_dir("worker-1")?);
    // The worker looks for orphaned shims 10 s after containerd has started, so the container takes longer to stop.
    let script = "trap 'sleep 20; touch /host/stopped; exit' TERM; \
        until rm /host/crash; do sleep 0.2; done 2>/dev/null";
    let mounts = json!([{"name": "host", "mountPath": "/host"}]);
    let spec = json!({
        "terminationGracePeriodSeconds": 60,
        "containers": [{"name": "c", "image": image, "command": ["sh", "-c", script], "volumeMounts": mounts}],
        "volumes": [{"name": "host", "hostPath": {"path": host.path()}}],
    });
    kubectl.apply(&pod("p", &image, &[], &spec))?;
    let state = ".status.containerStatuses[0].restartCount} {.status.containerStatuses[0].ready";
    wait_for_value(&kubectl, &["pod", "p"], state, "0 true")?;

    // containerd starts another shim if it cannot connect to that of the sandbox, as happens on a busy host.
    for bundle in fs::read_dir(run_dir.join("state/io.containerd.runtime.v2.task/k8s.io"))? {
        let address = fs::read_to_string(bundle?.path().join("address"))?;
        // The sandbox and its container name the same socket.
        let _ = fs::remove_file(address.trim_start_matches("unix://"));
    }
    fs::write(host.path().join("crash"), "")?;
    wait_for_value(&kubectl, &["pod", "p"], state, "1 true")?;
    let shims = || processes_with("cmdline", &format!("-address\0{}", run_dir.display()));
    ensure!(shims().len() == 2, "the shims are {:?}", shims());

    let containerd = fs::read_to_string(run_dir.join("containerd.pid"))?;
    ensure!(Command::new("kill").arg(containerd.trim()).status()?.success());
    wait_for_value(&kubectl, &["pod", "p"], state, "2 true")?;
    ensure!(host.path().join("stopped").exists(), "the container was killed without its grace period");
    kubectl.ok(&["delete", "pod", "p", "--grace-period=1"])?;
    eventually("the shims are gone", TIMEOUT, || {
        ensure!(shims().is_empty(), "{:?}", shims());
        Ok(())
    })
}
