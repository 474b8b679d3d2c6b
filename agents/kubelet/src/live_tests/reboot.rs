//! A node that lost its power: nothing runs any more, what is on its disk is there.

use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::api::Api;
use super::{Certificates, IMAGE, Outcome, POD, eventually, ready_kubelet, with_a_node};
use crate::config::KubeletConfig;
use crate::containerd::teardown::power_cut;

#[test]
fn after_a_power_cut_everything_that_should_run_runs_again() -> Outcome {
    with_a_node("reboot", reboots)
}

async fn reboots(config: &KubeletConfig, certificates: &Certificates, end: &CancellationToken) -> Outcome {
    let api = Api::default();
    let stop = end.child_token();
    let (kubelet, _) = ready_kubelet(config, &api, stop.clone()).await?;
    let script = "echo started >>/kept/log; exec /bin/busybox sleep 1000";
    let pod = json!({
        "metadata": { "name": "a", "namespace": "default", "uid": "u-1" },
        "spec": {
            "nodeName": "worker-1",
            "terminationGracePeriodSeconds": 0,
            "volumes": [
                { "name": "kept", "emptyDir": {} },
                { "name": "memory", "emptyDir": { "medium": "Memory" } },
            ],
            "containers": [{
                "name": "c", "image": IMAGE, "imagePullPolicy": "Never",
                "command": ["/bin/busybox", "sh", "-c", script],
                "volumeMounts": [
                    { "name": "kept", "mountPath": "/kept" },
                    { "name": "memory", "mountPath": "/memory" },
                ],
            }],
        },
    });
    api.put(POD, pod);
    let container =
        || api.get(POD).map(|pod| pod["status"]["containerStatuses"][0].clone()).unwrap_or_default();
    let runs = |status: &Value| status["state"]["running"].is_object();
    eventually("the pod runs", async || runs(&container())).await?;
    let before = container();

    stop.cancel();
    kubelet.await??;
    power_cut(config).await?;
    let kubelet = tokio::spawn(crate::run(config.clone(), api.informers(), end.child_token()));
    let again = async || {
        let now = container();
        runs(&now) && now["containerID"] != before["containerID"]
    };
    eventually("the pod runs again", again).await?;
    assert_eq!(container()["restartCount"], 1, "{}", container());
    let granted = std::fs::read_dir(config.cni_data_folder().join("xebec"))?.flatten();
    let is_address =
        |file: &std::fs::DirEntry| file.file_name().to_string_lossy().parse::<std::net::Ipv4Addr>().is_ok();
    assert_eq!(granted.filter(is_address).count(), 1, "the address from before is free again");
    let log = config.pod_folder("u-1").join("volumes/kubernetes.io~empty-dir/kept/log");
    let twice = async || std::fs::read_to_string(&log).is_ok_and(|text| text == "started\nstarted\n");
    eventually("its volume was kept", twice).await?;
    let mounts =
        "output=1&command=/bin/busybox&command=sh&command=-c&command=/bin/busybox+grep+/memory+/proc/mounts";
    let (output, _) = certificates.exec(mounts, b"").await?;
    assert!(output.contains("tmpfs /memory tmpfs"), "{output}");
    end.cancel();
    kubelet.await??;
    Ok(())
}
