//! Recovery after a power failure, which kills all processes but preserves the disk.

use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::config::KubeletConfig;
use crate::containerd::teardown::simulate_power_failure;
use crate::live_tests::fake_api::Api;
use crate::live_tests::{Certificates, Outcome, POD, eventually, pods, ready_kubelet, with_a_node};

#[test]
fn pods_restart_after_a_power_failure() -> Outcome {
    with_a_node("reboot", scenario)
}

async fn scenario(config: &KubeletConfig, certificates: &Certificates, end: &CancellationToken) -> Outcome {
    let api = Api::default();
    let stop = end.child_token();
    let (kubelet, _) = ready_kubelet(config, &api, stop.clone()).await?;
    let script = "echo started >>/kept/log; exec /bin/busybox sleep 1000";
    let pod = pods::pod("a", script, |spec| {
        spec["volumes"] = json!([
            { "name": "kept", "emptyDir": {} },
            { "name": "memory", "emptyDir": { "medium": "Memory" } },
        ]);
        spec["containers"][0]["volumeMounts"] = json!([
            { "name": "kept", "mountPath": "/kept" },
            { "name": "memory", "mountPath": "/memory" },
        ]);
    });
    api.put(POD, pod);
    let container = || pods::status(&api, "a")["containerStatuses"][0].clone();
    let runs = |status: &Value| status["state"]["running"].is_object();
    eventually("the pod runs", async || runs(&container())).await?;
    let before = container();

    stop.cancel();
    kubelet.await??;
    simulate_power_failure(config).await?;
    let kubelet = tokio::spawn(crate::run(config.clone(), api.informers(), end.child_token()));
    let again = async || {
        let now = container();
        runs(&now) && now["containerID"] != before["containerID"]
    };
    eventually("the pod runs again", again).await?;
    assert_eq!(container()["restartCount"], 1, "{}", container());
    let granted = std::fs::read_dir(config.cni_data_dir().join("xebec"))?.flatten();
    let is_address =
        |file: &std::fs::DirEntry| file.file_name().to_string_lossy().parse::<std::net::Ipv4Addr>().is_ok();
    assert_eq!(granted.filter(is_address).count(), 1, "the previous pod IP is released");
    let log = config.pod_dir("u-a").join("volumes/kubernetes.io~empty-dir/kept/log");
    let twice = async || std::fs::read_to_string(&log).is_ok_and(|text| text == "started\nstarted\n");
    eventually("the emptyDir volume is preserved", twice).await?;
    let mounts =
        "output=1&command=/bin/busybox&command=sh&command=-c&command=/bin/busybox+grep+/memory+/proc/mounts";
    let (output, _) = certificates.exec(mounts, b"").await?;
    assert!(output.contains("tmpfs /memory tmpfs"), "{output}");
    end.cancel();
    kubelet.await??;
    Ok(())
}
