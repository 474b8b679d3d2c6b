//! Pods during a slow image pull, and during the shutdown of their node.

use std::net::TcpListener;

use anyhow::{Context, Result};
use e2e::Scenario;
use serde_json::json;

use crate::fixtures::{create_namespace, pod, shared, wait_for_value};

pub(crate) const SCENARIOS: &[Scenario] =
    &[Scenario { name: "pod_continuity::readiness_during_a_pull", run: readiness_during_a_pull }];

/// A container is probed and reported while its sibling's registry does not respond.
fn readiness_during_a_pull() -> Result<()> {
    let cluster = shared()?;
    let (image, kubectl) = (cluster.registry()?, create_namespace(&cluster.kubectl()?, "slow-pull")?);
    let (host, _) = image.split_once(':').context("the image has no registry")?;
    let silent = TcpListener::bind((host, 0))?;
    let address = silent.local_addr()?.to_string();
    // Plain HTTP, because containerd limits the time of a TLS handshake.
    let hosts = cluster.worker_dir("worker-1").join("containerd/certs.d").join(&address);
    std::fs::create_dir_all(&hosts)?;
    std::fs::write(hosts.join("hosts.toml"), format!("[host.\"http://{address}\"]\n"))?;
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
