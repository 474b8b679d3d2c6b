//! Image volumes, raw block volumes and local disks.

use std::process::Command;

use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::config::KubeletConfig;
use crate::cri::Cri;
use crate::live_tests::fake_api::Api;
use crate::live_tests::pods::{self, PODS, put, status};
use crate::live_tests::{Certificates, IMAGE, Outcome, eventually, ready_kubelet, with_a_node};
use crate::test_support::report_skipped;

#[test]
fn image_and_block_volumes_are_mounted() -> Outcome {
    with_a_node("volumes", scenario)
}

fn pod(name: &str, script: &str, fields: Value) -> Value {
    pods::pod(name, script, |spec| {
        spec["restartPolicy"] = json!("Never");
        for (key, value) in fields.as_object().into_iter().flatten() {
            let is_of_container = key.starts_with("volume") && key != "volumes";
            let place = if is_of_container { &mut spec["containers"][0] } else { &mut *spec };
            place[key] = value.clone();
        }
    })
}

/// Runs a pod to completion and returns its termination message.
async fn termination_message(api: &Api, pod: Value) -> Result<String, super::Failure> {
    let name = pod["metadata"]["name"].as_str().unwrap_or_default().to_owned();
    put(api, pod);
    let ended = || status(api, &name)["containerStatuses"][0]["state"]["terminated"].clone();
    let result = eventually(&format!("{name} terminates"), async || ended().is_object()).await;
    result.map_err(|error| format!("{error}: {}", status(api, &name)))?;
    Ok(ended()["message"].as_str().unwrap_or_default().trim().to_owned())
}

async fn scenario(config: &KubeletConfig, _: &Certificates, end: &CancellationToken) -> Outcome {
    let api = Api::default();
    let (kubelet, cri) = ready_kubelet(config, &api, end.child_token()).await?;
    // An imported image is only unpacked when the first container is created from it.
    let unpacked =
        termination_message(&api, pod("first", "echo ran >/dev/termination-log", json!({}))).await?;
    assert_eq!(unpacked, "ran");

    let script = "cd /image; { /bin/busybox ls bin; echo x >x || echo read-only; } \
                  >/dev/termination-log 2>/dev/null";
    let image = json!({ "reference": IMAGE, "pullPolicy": "Never" });
    let reads = json!({
        "volumes": [{ "name": "i", "image": image }],
        "volumeMounts": [{ "name": "i", "mountPath": "/image" }],
    });
    assert_eq!(termination_message(&api, pod("reads", script, reads)).await?, "busybox\nread-only");
    let missing = json!({
        "volumes": [{ "name": "i", "image": { "reference": "registry.invalid/none:1", "pullPolicy": "Never" } }],
        "volumeMounts": [{ "name": "i", "mountPath": "/image" }],
    });
    api.put(&format!("{PODS}/misses"), pod("misses", "true", missing));
    let waits = async || {
        status(&api, "misses")["containerStatuses"][0]["state"]["waiting"]["reason"] == "ErrImageNeverPull"
    };
    eventually("the missing image is reported", waits).await?;

    let name = json!({ "items": [{ "path": "name", "fieldRef": { "fieldPath": "metadata.name" } }] });
    let nested = json!({
        "volumes": [{ "name": "outer", "downwardAPI": name }, { "name": "inner", "emptyDir": {} }],
        "volumeMounts": [{ "name": "outer", "mountPath": "/a" }, { "name": "inner", "mountPath": "/a/b" }],
    });
    let script = "/bin/busybox cp /a/name /a/b && /bin/busybox cat /a/b/name >/dev/termination-log";
    assert_eq!(termination_message(&api, pod("nested", script, nested)).await?, "nested");

    if let Some(device) = LoopDevice::make(config)? {
        api.put(
            "/api/v1/persistentvolumes/disk",
            json!({ "metadata": { "name": "disk" }, "spec": {
                "claimRef": { "uid": "u-claim" }, "volumeMode": "Block", "local": { "path": device.0 },
            } }),
        );
        api.put(
            "/api/v1/namespaces/default/persistentvolumeclaims/disk",
            json!({ "metadata": { "name": "disk", "uid": "u-claim" },
                "spec": { "volumeName": "disk", "volumeMode": "Block" }, "status": { "phase": "Bound" } }),
        );
        let script = "echo on the disk | /bin/busybox dd of=/dev/xvda conv=notrunc 2>/dev/null; \
                      /bin/busybox sync; /bin/busybox head -n 1 /dev/xvda >/dev/termination-log";
        let writes = json!({
            "volumes": [{ "name": "d", "persistentVolumeClaim": { "claimName": "disk" } }],
            "volumeDevices": [{ "name": "d", "devicePath": "/dev/xvda" }],
        });
        assert_eq!(termination_message(&api, pod("writes", script, writes)).await?, "on the disk");

        // As a file system, the disk is formatted for its first pod only.
        api.put(
            "/api/v1/persistentvolumes/disk",
            json!({ "metadata": { "name": "disk", "annotations": { "pv.beta.kubernetes.io/gid": "777" } },
                "spec": { "claimRef": { "uid": "u-claim" }, "local": { "path": device.0 } } }),
        );
        api.put(
            "/api/v1/namespaces/default/persistentvolumeclaims/disk",
            json!({ "metadata": { "name": "disk", "uid": "u-claim" },
                "spec": { "volumeName": "disk" }, "status": { "phase": "Bound" } }),
        );
        let script =
            "/bin/busybox id -G >>/data/log; /bin/busybox grep -c 777 /data/log >/dev/termination-log";
        let mounts = json!({
            "volumes": [
                { "name": "d", "persistentVolumeClaim": { "claimName": "disk" } },
                { "name": "unused", "persistentVolumeClaim": { "claimName": "absent" } },
            ],
            "volumeMounts": [{ "name": "d", "mountPath": "/data" }],
        });
        assert_eq!(termination_message(&api, pod("formats", script, mounts.clone())).await?, "1");
        assert_eq!(termination_message(&api, pod("keeps", script, mounts)).await?, "2");
    } else {
        report_skipped("a loop device; only the block volume check was skipped");
    }
    for pod in ["first", "reads", "misses", "nested", "writes", "formats", "keeps"] {
        let path = format!("{PODS}/{pod}");
        if let Some(mut ending) = api.get(&path) {
            ending["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
            ending["metadata"]["deletionGracePeriodSeconds"] = json!(0);
            api.put(&path, ending);
        }
    }
    let gone = async || cri.sandboxes(&[]).await.is_ok_and(|left| left.is_empty());
    eventually("all sandboxes are removed", gone).await?;
    end.cancel();
    kubelet.await??;
    Ok(())
}

/// A file-backed loop device that is detached on drop.
struct LoopDevice(String);

impl LoopDevice {
    /// Attaches a loop device, or returns `None` if the host cannot provide one.
    fn make(config: &KubeletConfig) -> Result<Option<LoopDevice>, super::Failure> {
        let file = config.root_dir.join("disk.img");
        std::fs::write(&file, vec![0; 1 << 20])?;
        let Ok(output) = Command::new("losetup").args(["--find", "--show"]).arg(&file).output() else {
            return Ok(None);
        };
        let device = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        Ok(output.status.success().then_some(LoopDevice(device)))
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        // Best effort: a failure leaks one unused loop device.
        let _ = Command::new("losetup").args(["--detach", &self.0]).status();
    }
}
