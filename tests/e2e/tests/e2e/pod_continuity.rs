//! Pods during a slow image pull, and during the shutdown of their node.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Scenario, eventually};
use serde_json::json;

use crate::fixtures::{TIMEOUT, create_namespace, get, pod, shared, wait_for_value};
use crate::networking::routed::FarWorker;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "pod_continuity::readiness_during_a_pull", run: readiness_during_a_pull },
    Scenario { name: "pod_continuity::graceful_node_shutdown", run: graceful_node_shutdown },
];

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
