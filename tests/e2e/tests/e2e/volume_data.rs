//! A worker that returns leaves the data of its pods' volumes as it is.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use e2e::{Cluster, Kubectl, Scenario, eventually};
use serde_json::{Value, json};

use crate::fixtures::{TIMEOUT, create_namespace, get, object, pod, wait_for_value};

pub(crate) const ACCEPTANCE_SCENARIOS: &[Scenario] = &[
    Scenario { name: "volume_data::rescue_while_the_worker_is_away", run: rescue_while_the_worker_is_away },
    Scenario { name: "volume_data::permissions_outlast_restarts", run: permissions_outlast_restarts },
];

/// Creates the claim `name` with the fields of `more`.
fn create_claim(kubectl: &Kubectl, name: &str, mut more: Value) -> Result<()> {
    more["accessModes"] = json!(["ReadWriteOnce"]);
    more["resources"] = json!({"requests": {"storage": "1Gi"}});
    kubectl.apply(&object("v1", "PersistentVolumeClaim", name, more)).map(drop)
}

/// Starts the pod `name` with `claim` at `/data`. Its container exits when the file `/data/exit` appears.
fn start_pod(cluster: &Cluster, kubectl: &Kubectl, name: &str, claim: &str, group: u32) -> Result<()> {
    let image = cluster.registry()?;
    let command = ["sh", "-c", "until rm /data/exit 2>/dev/null; do sleep 0.2; done"];
    let mounts = json!([{"name": "data", "mountPath": "/data"}]);
    let spec = json!({
        "securityContext": {"fsGroup": group},
        "containers": [{"name": "c", "image": image, "command": command, "volumeMounts": mounts}],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": claim}}],
    });
    kubectl.apply(&pod(name, &image, &[], &spec))?;
    wait_for_value(kubectl, &["pod", name], ".status.phase", "Running")
}

/// Two claims are deleted while their worker is paused. One volume is set to `Retain` before the worker returns.
fn rescue_while_the_worker_is_away() -> Result<()> {
    let cluster = Cluster::up(&["--masters", "1", "--workers", "1"])?;
    let kubectl = create_namespace(&cluster.kubectl()?, "rescue")?;
    let provision = |name: &str| -> Result<(String, PathBuf)> {
        create_claim(&kubectl, name, json!({}))?;
        start_pod(&cluster, &kubectl, name, name, 2000)?;
        kubectl.ok(&["delete", "pod", name])?;
        let volume = get(&kubectl, &["pvc", name], ".spec.volumeName")?;
        let dir = get(&kubectl, &["pv", &volume], ".spec.hostPath.path")?;
        Ok((volume, dir.into()))
    };
    let ((rescued, rescued_dir), (_, unwanted_dir)) = (provision("rescued")?, provision("unwanted")?);
    let requests = r".items[*].metadata.annotations.xebec\.io/removal-asked";

    cluster.pause("worker-1")?;
    let withdrawn = (|| {
        kubectl.ok(&["delete", "pvc", "--all"])?;
        wait_for_value(&kubectl, &["pv"], requests, "yes yes")?;
        kubectl.ok(&[
            "patch",
            "pv",
            &rescued,
            "-p",
            r#"{"spec": {"persistentVolumeReclaimPolicy": "Retain"}}"#,
        ])?;
        wait_for_value(&kubectl, &["pv"], requests, "yes")
    })();
    cluster.signal("worker-1", "CONT")?;
    wait_for_value(&kubectl, &["pv"], ".items[*].metadata.name", &rescued)?;
    ensure!(rescued_dir.exists(), "the directory of the rescued volume was removed");
    ensure!(!unwanted_dir.exists(), "the directory of the other volume remains");
    withdrawn
}

/// `fsGroup` is applied to a local volume only while no pod uses it.
fn permissions_outlast_restarts() -> Result<()> {
    let cluster = Cluster::up(&["--masters", "1", "--workers", "1"])?;
    let (kubectl, disk) = (create_namespace(&cluster.kubectl()?, "permissions")?, tempfile::tempdir()?);
    let on_worker = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["worker-1"]});
    let volume = json!({
        "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "local": {"path": disk.path()},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_worker]}]}},
    });
    kubectl.apply(&object("v1", "PersistentVolume", "disk", volume))?;
    create_claim(&kubectl, "disk", json!({"volumeName": "disk", "storageClassName": ""}))?;
    start_pod(&cluster, &kubectl, "first", "disk", 2000)?;
    let key = disk.path().join("key");
    fs::write(&key, "")?;
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600))?;
    let mode = || anyhow::Ok(fs::metadata(&key).context("the key")?.permissions().mode() & 0o777);

    let before = cluster.pid("worker-1")?;
    cluster.signal("worker-1", "KILL")?;
    eventually("the worker has restarted", TIMEOUT, || {
        ensure!(cluster.pid("worker-1")? != before, "it has not exited");
        Ok(())
    })?;
    fs::write(disk.path().join("exit"), "")?;
    wait_for_value(&kubectl, &["pod", "first"], ".status.containerStatuses[0].restartCount", "1")?;
    ensure!(mode()? == 0o600, "the restart of a container changed the mode to {:o}", mode()?);
    start_pod(&cluster, &kubectl, "second", "disk", 3000)?;
    ensure!(mode()? == 0o600, "a second pod changed the mode to {:o}", mode()?);

    kubectl.ok(&["delete", "pods", "--all", "--grace-period=1"])?;
    start_pod(&cluster, &kubectl, "third", "disk", 3000)?;
    ensure!(mode()? == 0o660, "the fsGroup of the volume's only pod was not applied");
    Ok(())
}
