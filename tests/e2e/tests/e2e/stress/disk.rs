//! Full disks on a worker and on the masters.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::latency::with_latency_probe;
use e2e::{Cluster, PodResources, eventually, is_acceptance, note};
use serde_json::json;
use testbed::disk_image::DiskImage;

use super::{TIMEOUT, containers, delete_namespace, node_is_ready, pod};
use crate::fixtures::create_namespace;

const WORKER_BYTES: u64 = 512 << 20;
/// Less than the free space that the store reserves.
const LEFT_BYTES: u64 = 64 << 20;
/// Maximum time for the store to raise or clear its NOSPACE alarm.
const SEEN: Duration = Duration::from_secs(30);
/// How long the disk stays full while API latency is measured.
const FULL: Duration = Duration::from_secs(60);

/// A cluster with a dedicated file system mounted inside its directory. On drop, the file system is unmounted
/// after the cluster stops and before its directory is deleted.
pub(crate) struct OnImage {
    pub(crate) image: DiskImage,
    pub(crate) cluster: Arc<Cluster>,
    // Deletes the directories on drop.
    _dirs: [tempfile::TempDir; 2],
}

impl OnImage {
    pub(crate) fn up(mounted_at: &str, bytes: u64, flags: &[&str]) -> Result<OnImage> {
        OnImage::up_with(&std::env::temp_dir(), mounted_at, bytes, flags)
    }

    /// Like [`OnImage::up`], but places the image file under `disk`.
    pub(super) fn up_with(disk: &Path, mounted_at: &str, bytes: u64, flags: &[&str]) -> Result<OnImage> {
        let dir = |parent: &Path| tempfile::Builder::new().prefix("xebec-disk-").tempdir_in(parent);
        let dirs = [dir(&std::env::temp_dir())?, dir(disk)?];
        let dir = dirs[0].path().join("cluster");
        let image = DiskImage::at(dirs[1].path().join("disk.ext4"), dir.join(mounted_at), bytes)?;
        let cluster = Arc::new(Cluster::up_in(&dir, flags, None)?);
        Ok(OnImage { image, cluster, _dirs: dirs })
    }
}

impl Drop for OnImage {
    fn drop(&mut self) {
        // Running cluster processes would keep the file system busy.
        let _ = self.cluster.stop();
    }
}

/// Running pods are unaffected. New pods report the error and start once space is freed.
pub(super) fn worker_disk_is_full() -> Result<()> {
    let own = OnImage::up("workers/worker-1", WORKER_BYTES, &["--masters", "1", "--workers", "1"])?;
    let cluster = &own.cluster;
    let image = cluster.registry()?;
    let before = PodResources::of(cluster, "stress-disk")?;
    let kubectl = create_namespace(&cluster.kubectl()?, "stress-disk")?;
    let scratch = |name: &str| {
        let mut pod = pod(name, &image, "sleep 3600", &json!({"volumes": [{"name": "s", "emptyDir": {}}]}));
        pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "s", "mountPath": "/s"}]);
        pod.to_string()
    };
    kubectl.apply(&scratch("old"))?;
    kubectl.ok(&["wait", "--for=condition=Ready", "pod/old", "--timeout=120s"])?;
    let running = containers(&kubectl)?;
    with_latency_probe(cluster, || {
        own.image.fill(0)?;
        kubectl.apply(&scratch("new"))?;
        let why = eventually("the new pod reports ENOSPC", TIMEOUT, || {
            let events = ["get", "events", "--field-selector=involvedObject.name=new,type=Warning"];
            let events = kubectl.ok(&[&events[..], &["-o", "jsonpath={.items[*].message}"]].concat())?;
            ensure!(events.to_lowercase().contains("no space left on device"), "{events}");
            Ok(events)
        })?;
        let rejected = kubectl.run(&["exec", "old", "--", "sh", "-c", "echo x >/s/x"])?.rejected()?;
        ensure!(rejected.contains("No space left on device"), "{rejected}");
        ensure!(kubectl.ok(&["exec", "old", "--", "cat", "/etc/release"])? == "busybox:1\n", "exec");
        node_is_ready(&kubectl, "worker-1")?;
        if is_acceptance() {
            // Collect enough samples for a meaningful p99.
            std::thread::sleep(FULL);
        }
        own.image.empty()?;
        kubectl.ok(&["wait", "--for=condition=Ready", "pod/new", "--timeout=300s"])?;
        note(why.lines().next().unwrap_or_default().chars().take(120).collect::<String>());
        Ok(())
    })?;
    kubectl.ok(&["exec", "old", "--", "sh", "-c", "echo x >/s/x"])?;
    let now = containers(&kubectl)?;
    ensure!(now.get("old") == running.get("old"), "{running:?} became {now:?}");
    delete_namespace(&kubectl, "stress-disk")?;
    before.assert_no_leaks(cluster)
}

/// Writes that add data are rejected before the disk is completely full. Reads and deletes keep working, and
/// writes resume once space is freed.
pub(super) fn master_disk_is_full() -> Result<()> {
    let own = OnImage::up("masters", 2 << 30, &["--masters", "3", "--workers", "0"])?;
    let cluster = &own.cluster;
    let kubectl = cluster.kubectl()?;
    for number in 0..5 {
        kubectl.ok(&["create", "configmap", &format!("kept-{number}"), "--from-literal=a=b"])?;
    }
    with_latency_probe(cluster, || {
        own.image.fill(LEFT_BYTES)?;
        let mut added = Vec::new();
        eventually("creates are rejected", SEEN, || {
            let name = format!("added-{}", added.len());
            let output = kubectl.run(&["create", "configmap", &name])?;
            if output.code == 0 {
                added.push(name);
            }
            let output = output.rejected()?;
            ensure!(output.contains("the store is full; delete objects"), "{output}");
            Ok(())
        })?;
        for master in cluster.masters()? {
            let shown =
                kubectl.at(&master).ok(&["get", "configmap", "kept-0", "-o", "jsonpath={.data.a}"])?;
            ensure!(shown == "b", "{master}: {shown}");
        }
        kubectl.ok(&["delete", "configmap", "kept-0"])?;
        own.image.empty()?;
        eventually("creates are accepted again", SEEN, || kubectl.create_config_map("after"))?;
        let names = kubectl.ok(&["get", "configmaps", "-o", "name"])?;
        for name in (1..5).map(|number| format!("kept-{number}")).chain(added) {
            ensure!(names.contains(&format!("/{name}\n")), "{name} is lost:\n{names}");
        }
        ensure!(!names.contains("kept-0"), "the deleted object still exists:\n{names}");
        Ok(())
    })?;
    for master in cluster.masters()? {
        cluster.wait_ready(&master, TIMEOUT)?;
        let log = std::fs::read_to_string(cluster.dir().join("logs").join(format!("{master}.log")))?;
        ensure!(!log.contains("panicked"), "{master} panicked:\n{log}");
    }
    ensure!(!Path::new(&own.image.path().join("ballast")).exists(), "the ballast file was not removed");
    Ok(())
}
