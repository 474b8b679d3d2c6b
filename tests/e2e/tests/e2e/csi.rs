//! CSI volumes with the driver in `testdata/csi-driver`. The scenario plays the driver's attacher and resizer;
//! `ecosystem::ingress_and_storage` runs upstream's sidecars.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use e2e::binary::run;
use e2e::{Cluster, Kubectl, Scenario, eventually, host_state};
use serde_json::{Value, json};

use crate::fixtures::{TIMEOUT, create_namespace, get, manifests, object, wait_for_event, wait_for_value};
use crate::volume_stats::wait_for_claim;

pub(crate) const SCENARIOS: &[Scenario] =
    &[Scenario { name: "csi::volume_lifecycle", run: volume_lifecycle }];

const DRIVER: &str = "directories.example.com";
const TOPOLOGY: &str = "directories.example.com/node";
const UNSCHEDULABLE: &str = ".status.conditions[0].message";

/// Runs the driver on all nodes, and returns the directory of upstream's programs.
pub(crate) fn install_driver(cluster: &Cluster, max_volumes: u32) -> Result<String> {
    let bin = e2e::upstream::program("csi-driver")?.with_file_name("").display().to_string();
    let (data, max_volumes) =
        (cluster.dir().with_file_name("volumes").display().to_string(), max_volumes.to_string());
    let variables =
        [("IMAGE", &*cluster.registry()?), ("BIN", &bin), ("DATA", &data), ("MAX_VOLUMES", &max_volumes)];
    cluster.kubectl()?.within("kube-system").apply(&manifests("csi-driver/driver.yaml", &variables)?)?;
    Ok(bin)
}

struct Fixture<'a> {
    cluster: &'a Cluster,
    kubectl: Kubectl,
}

impl Fixture<'_> {
    fn claim(&self, name: &str, class: &str, mode: &str) -> Result<()> {
        let spec = json!({"storageClassName": class, "accessModes": ["ReadWriteOnce"], "volumeMode": mode,
            "resources": {"requests": {"storage": "1Gi"}}});
        self.kubectl.apply(&object("v1", "PersistentVolumeClaim", name, spec)).map(drop)
    }

    /// Creates a volume and its claim.
    fn volume(&self, name: &str, mode: &str) -> Result<()> {
        let secret = json!({"namespace": "csi", "name": "credentials"});
        let csi =
            json!({"driver": DRIVER, "volumeHandle": name, "fsType": "ext4", "nodeStageSecretRef": secret});
        let spec = json!({"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "volumeMode": mode, "csi": csi,
            "mountOptions": ["noatime"], "claimRef": {"namespace": "csi", "name": name}});
        self.kubectl.apply(&object("v1", "PersistentVolume", name, spec))?;
        self.claim(name, "", mode)
    }

    /// Creates a pod with the volume at `/data`, on any node if `node` is empty.
    fn pod(&self, name: &str, node: &str, mut volume: Value) -> Result<()> {
        volume["name"] = json!("data");
        let mut container =
            json!({"name": "c", "image": self.cluster.registry()?, "command": ["sleep", "3600"]});
        match name {
            "block" => container["volumeDevices"] = json!([{"name": "data", "devicePath": "/data"}]),
            _ => container["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]),
        }
        let selector = (!node.is_empty()).then(|| json!({TOPOLOGY: node}));
        let spec = json!({"terminationGracePeriodSeconds": 1, "containers": [container], "volumes": [volume],
            "nodeSelector": selector, "securityContext": {"runAsUser": 1000, "fsGroup": 2000}});
        self.kubectl.apply(&object("v1", "Pod", name, spec)).map(drop)
    }

    /// Completes the only VolumeAttachment, once it is for `node`.
    fn attach(&self, node: &str) -> Result<()> {
        wait_for_value(&self.kubectl, &["volumeattachments"], ".items[*].spec.nodeName", node)?;
        let name = get(&self.kubectl, &["volumeattachments"], ".items[0].metadata.name")?;
        let status =
            json!({"status": {"attached": true, "attachmentMetadata": {"device": node}}}).to_string();
        self.kubectl
            .ok(&["patch", "volumeattachment", &name, "--subresource=status", "--type=merge", "-p", &status])
            .map(drop)
    }

    fn run(&self, pod: &str, script: &str) -> Result<String> {
        let output = eventually(&format!("{pod} runs {script}"), TIMEOUT, || {
            self.kubectl.ok(&["exec", pod, "--", "sh", "-c", script])
        });
        output.with_context(|| self.kubectl.ok(&["describe", "pod", pod]).unwrap_or_default())
    }

    /// Returns the driver's last request of a kind for the pod's volume.
    fn request(&self, pod: &str, kind: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.run(pod, &format!("cat /data/{kind}.json"))?)?)
    }
}

fn claimed(name: &str) -> Value {
    json!({"persistentVolumeClaim": {"claimName": name}})
}

fn volume_lifecycle() -> Result<()> {
    let cluster = Cluster::up(&["--masters", "1", "--workers", "2"])?;
    let fixture = Fixture { cluster: &cluster, kubectl: create_namespace(&cluster.kubectl()?, "csi")? };
    let kubectl = &fixture.kubectl;
    let spec = json!({"podInfoOnMount": true, "storageCapacity": true, "volumeLifecycleModes": ["Persistent", "Ephemeral"],
        "tokenRequests": [{"audience": "vault"}]});
    kubectl.apply(&object("storage.k8s.io/v1", "CSIDriver", DRIVER, spec))?;
    kubectl.ok(&["create", "secret", "generic", "credentials", "--from-literal=key=value"])?;
    install_driver(&cluster, 1)?;
    wait_for_value(kubectl, &["csinodes"], ".items[*].spec.drivers[*].nodeID", "id-worker-1 id-worker-2")?;

    // A volume is staged only once it is attached, and then shared by the pods of its node.
    fixture.volume("first", "Filesystem")?;
    fixture.pod("writer", "worker-1", claimed("first"))?;
    let in_use = ".items[*].status.volumesInUse[*]";
    wait_for_value(kubectl, &["nodes"], in_use, &format!("kubernetes.io/csi/{DRIVER}^first"))?;
    ensure!(!cluster.dir().with_file_name("volumes").join("first").exists(), "staged before it was attached");
    fixture.attach("worker-1")?;
    ensure!(fixture.run("writer", "echo kept >/data/file; stat -c %g /data/file")? == "2000\n");
    let (staged, published) = (fixture.request("writer", "stage")?, fixture.request("writer", "publish")?);
    ensure!(
        staged["publish_context"]["device"] == "worker-1" && staged["secrets"]["key"] == "value",
        "{staged}"
    );
    let capability = json!({"AccessType": {"Mount": {"fs_type": "ext4", "mount_flags": ["noatime"]}}, "access_mode": {"mode": 1}});
    ensure!(published["volume_capability"] == capability, "{published}");
    let context = &published["volume_context"];
    ensure!(context["csi.storage.k8s.io/pod.name"] == "writer", "{context}");
    ensure!(context["csi.storage.k8s.io/serviceAccount.tokens"].to_string().contains("vault"), "{context}");
    fixture.pod("reader", "worker-1", claimed("first"))?;
    ensure!(fixture.run("reader", "cat /data/file")? == "kept\n");

    // The node has one attachment slot.
    fixture.volume("block", "Block")?;
    wait_for_value(kubectl, &["pvc", "block"], ".status.phase", "Bound")?;
    fixture.pod("block", "worker-1", claimed("block"))?;
    wait_for_message(kubectl, "block", "1 node(s) exceed max volume count")?;
    kubectl.ok(&["delete", "pod", "block"])?;

    // A restarted kubelet expands and unpublishes what its predecessor published.
    cluster.signal("worker-1", "KILL")?;
    kubectl.ok(&["patch", "pv", "first", "-p", r#"{"spec": {"capacity": {"storage": "2Gi"}}}"#])?;
    wait_for_value(kubectl, &["pvc", "first"], ".status.capacity.storage", "2Gi")?;
    ensure!(fixture.request("reader", "expand")?["capacity_range"]["required_bytes"] == 2_u64 << 30);
    wait_for_claim(
        kubectl,
        "first",
        &[("capacity_bytes", 1000), ("used_bytes", 700), ("available_bytes", 200)],
    )?;
    wait_for_claim(kubectl, "first", &[("inodes", 10), ("inodes_used", 6), ("inodes_free", 4)])?;
    kubectl.ok(&["delete", "pod", "writer", "--timeout=120s"])?;
    ensure!(fixture.run("reader", "cat /data/file")? == "kept\n");

    // Even after a forced deletion, the volume moves only once its node has unmounted it.
    cluster.pause("worker-1")?;
    let held = (|| {
        kubectl.ok(&["delete", "pod", "reader", "--force"])?;
        fixture.pod("moved", "worker-2", claimed("first"))?;
        wait_for_event(kubectl, "Pod", "FailedAttachVolume")?;
        get(kubectl, &["volumeattachments"], ".items[*].spec.nodeName")
    })();
    cluster.signal("worker-1", "CONT")?;
    ensure!(held? == "worker-1");
    fixture.attach("worker-2")?;
    let left = host_state::mounts_below(&[&cluster.worker_dir("worker-1")]);
    ensure!(left.iter().all(|point| !point.contains("csi/")), "{left:?}");
    ensure!(fixture.run("moved", "cat /data/file")? == "kept\n");
    kubectl.ok(&["delete", "pod", "moved", "--timeout=120s"])?;
    wait_for_value(kubectl, &["volumeattachments"], ".items[*].spec.nodeName", "")?;
    wait_for_value(kubectl, &["pvc", "first"], ".status.conditions[*].reason", "NoPodsUsingPVC")?;

    fixture.pod("block", "worker-1", claimed("block"))?;
    fixture.pod("inline", "worker-1", json!({"csi": {"driver": DRIVER, "volumeAttributes": {"a": "b"}}}))?;
    fixture.attach("worker-1")?;
    fixture.run("block", "test -b /data")?;
    ensure!(fixture.request("inline", "publish")?["volume_context"]["a"] == "b");
    check_data_outside_a_mount_is_kept(&fixture, "inline")?;

    // A claim is provisioned where the driver has published enough capacity.
    let class = json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "tracked"},
        "provisioner": DRIVER, "volumeBindingMode": "WaitForFirstConsumer"});
    kubectl.apply(&class.to_string())?;
    let publish = |capacity: &str| {
        let object = json!({"apiVersion": "storage.k8s.io/v1", "kind": "CSIStorageCapacity", "metadata": {"name": "worker-2"},
            "storageClassName": "tracked", "capacity": capacity, "nodeTopology": {"matchLabels": {TOPOLOGY: "worker-2"}}});
        kubectl.apply(&object.to_string())
    };
    publish("512Mi")?;
    fixture.claim("new", "tracked", "Filesystem")?;
    fixture.pod("waiting", "", claimed("new"))?;
    wait_for_message(kubectl, "waiting", "2 node(s) did not have enough free storage")?;
    publish("1Gi")?;
    wait_for_value(
        kubectl,
        &["pvc", "new"],
        r".metadata.annotations.volume\.kubernetes\.io/selected-node",
        "worker-2",
    )?;

    // The driver exits if a volume is unstaged while it is published.
    let restarts = get(&kubectl.within("kube-system"), &["pods", "-l", "app=csi-driver"], "..restartCount")?;
    ensure!(restarts == "0 0", "{restarts}");
    Ok(())
}

/// If a driver's mount is missing, the pod writes to the mount point, which must then not be removed with its contents.
fn check_data_outside_a_mount_is_kept(fixture: &Fixture<'_>, pod: &str) -> Result<()> {
    let uid = get(&fixture.kubectl, &["pod", pod], ".metadata.uid")?;
    let pod_dir = fixture.cluster.worker_dir("worker-1").join("pods").join(uid);
    let target = pod_dir.join("volumes/kubernetes.io~csi/data/mount");
    run(Command::new("umount").arg("--lazy").arg(&target))?.ok()?;
    std::fs::write(target.join("file"), "only copy")?;
    fixture.kubectl.ok(&["delete", "pod", pod, "--wait=false"])?;
    wait_for_event(&fixture.kubectl, "Pod", "FailedUnMount")?;
    std::fs::remove_file(target.join("file")).context("the data is gone")?;
    fixture.kubectl.ok(&["wait", "--for=delete", "pod", pod, "--timeout=120s"]).map(drop)
}

fn wait_for_message(kubectl: &Kubectl, pod: &str, expected: &str) -> Result<()> {
    eventually(&format!("{pod} is unschedulable because {expected}"), TIMEOUT, || {
        let message = get(kubectl, &["pod", pod], UNSCHEDULABLE)?;
        ensure!(message.contains(expected), "{message}");
        Ok(())
    })
}
