//! NFS volumes, against the kernel's server.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use e2e::{Kubectl, Output, Scenario, eventually, programs};
use serde_json::{Value, json};

use crate::fixtures::{TIMEOUT, create_namespace, object, pod, shared_with, wait_for_value};

/// These load kernel modules and install programs, so they run only in the guest of `make cgroup-v2`.
pub(crate) const GUEST_SCENARIOS: &[Scenario] = &[Scenario { name: "nfs::volumes", run: volumes }];

/// An NFSv4 server that exports a directory as `/`, until it is dropped.
struct Server;

impl Server {
    fn start(dir: &Path) -> Result<Server> {
        let script = "cp -rn $0/usr/. /usr; cp -rn $0/sbin/. /usr/sbin
            mkdir -p /var/lib/nfs/v4recovery; touch /var/lib/nfs/etab
            modprobe -a nfsd nfsv4; mount -t nfsd nfsd /proc/fs/nfsd
            exportfs -i -o rw,fsid=0,no_root_squash,no_subtree_check,insecure \"*:$1\"
            rpc.mountd -N 2 -N 3; rpc.nfsd -N 3 --grace-time 10 --lease-time 10";
        let programs = programs::install("nfs", &[])?;
        Output::from(Command::new("sh").args(["-ec", script]).args([&programs, dir]).output()?).ok()?;
        Ok(Server)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let script = "rpc.nfsd 0; exportfs -ua; kill $(pidof rpc.mountd); umount -l /proc/fs/nfsd";
        let _ = Command::new("sh").args(["-c", script]).status();
    }
}

fn volumes() -> Result<()> {
    let cluster = shared_with(&["--masters", "1", "--workers", "1"])?;
    let image = cluster.registry()?;
    let host = image.split(':').next().unwrap_or_default();
    let kubectl = create_namespace(&cluster.kubectl()?, "nfs")?;
    let start = |name: &str, mut volume: Value| {
        volume["name"] = json!("data");
        let mounts = json!([{"name": "data", "mountPath": "/data"}]);
        let container =
            json!({"name": "c", "image": image, "command": ["sleep", "1d"], "volumeMounts": mounts});
        kubectl.apply(&pod(name, &image, &[], &json!({"containers": [container], "volumes": [volume]})))
    };
    start("reader", json!({"nfs": {"server": host, "path": "/", "readOnly": true}}))?;
    if !Path::new("/sbin/mount.nfs").exists() {
        wait_for_message(&kubectl, "reader", "install nfs-common")?;
    }

    let export = tempfile::tempdir()?;
    let _server = Server::start(export.path())?;
    let size = json!({"storage": "1Gi"});
    let volume = json!({"capacity": size, "accessModes": ["ReadWriteMany"], "mountOptions": ["nfsvers=4.1"],
        "nfs": {"server": host, "path": "/"}});
    kubectl.apply(&object("v1", "PersistentVolume", "share", volume))?;
    let claim =
        json!({"resources": {"requests": size}, "accessModes": ["ReadWriteMany"], "storageClassName": ""});
    kubectl.apply(&object("v1", "PersistentVolumeClaim", "share", claim))?;
    start("writer", json!({"persistentVolumeClaim": {"claimName": "share"}}))?;
    start("lost", json!({"nfs": {"server": host, "path": "/absent"}}))?;
    wait_for_value(&kubectl, &["pod", "writer", "reader"], ".items[*].status.phase", "Running Running")?;
    kubectl.ok(&[
        "exec",
        "writer",
        "--",
        "sh",
        "-ec",
        "echo kept >/data/file; grep vers=4.1 /proc/mounts",
    ])?;
    ensure!(kubectl.ok(&["exec", "reader", "--", "cat", "/data/file"])? == "kept\n");
    kubectl.run(&["exec", "reader", "--", "touch", "/data/other"])?.rejected()?;
    // For a missing path, mount.nfs goes on to NFSv3 and reports why that failed.
    wait_for_message(&kubectl, "lost", "mount failed: mount.nfs")?;

    // With a grace period, a pod stays until its worker has removed its volumes.
    kubectl.ok(&["delete", "pods", "--all", "--grace-period=1"])?;
    ensure!(fs::read_to_string(export.path().join("file"))? == "kept\n");
    Ok(())
}

fn wait_for_message(kubectl: &Kubectl, pod: &str, text: &str) -> Result<()> {
    eventually(&format!("an Event says {text:?}"), TIMEOUT, || {
        let selector = format!("--field-selector=reason=FailedMount,involvedObject.name={pod}");
        let events = kubectl.ok(&["get", "events", &selector])?;
        ensure!(events.contains(text), "{events}");
        Ok(())
    })
}
