//! The lifecycle of one pod: start, logs, exec, attach, adoption after a kubelet restart, and deletion.

use http::StatusCode;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::cgroups;
use crate::cgroups::hierarchy::Hierarchy;
use crate::config::KubeletConfig;
use crate::cri::Cri;
use crate::live_tests::fake_api::Api;
use crate::live_tests::{Certificates, Outcome, POD, eventually, pods, ready_kubelet, with_a_node};
use crate::qos::CgroupLimits;

#[test]
fn pod_runs_survives_a_kubelet_restart_and_terminates_without_leaks() -> Outcome {
    with_a_node("life", scenario)
}

fn pod() -> Value {
    let script = "echo hello $GREETING; /bin/busybox cat /etc/c/k; trap 'echo bye; exit 7' TERM; \
                  while :; do echo tick; /bin/busybox sleep 0.1; done";
    let mut pod = pods::pod("a", script, |spec| {
        spec["terminationGracePeriodSeconds"] = json!(5);
        spec["volumes"] = json!([
            { "name": "c", "configMap": { "name": "m" } },
            { "name": "t", "projected": { "sources": [
                { "serviceAccountToken": { "path": "token" } },
                { "downwardAPI": { "items": [{ "path": "labels", "fieldRef": { "fieldPath": "metadata.labels" } }] } },
            ] } },
        ]);
        let container = &mut spec["containers"][0];
        container["env"] =
            json!([{ "name": "GREETING", "valueFrom": { "fieldRef": { "fieldPath": "status.podIP" } } }]);
        container["volumeMounts"] =
            json!([{ "name": "c", "mountPath": "/etc/c" }, { "name": "t", "mountPath": "/t" }]);
        container["readinessProbe"] = json!({
            "exec": { "command": ["/bin/busybox", "true"] }, "periodSeconds": 1, "timeoutSeconds": 60,
        });
    });
    pod["metadata"]["labels"] = json!({ "app": "web" });
    pod
}

async fn scenario(config: &KubeletConfig, certificates: &Certificates, end: &CancellationToken) -> Outcome {
    let api = Api::default();
    let set_config_map = |value: &str| {
        let object = json!({ "metadata": { "name": "m" }, "data": { "k": value } });
        api.put("/api/v1/namespaces/default/configmaps/m", object);
    };
    set_config_map("one\n");
    let status = || pods::status(&api, "a");
    let container = || status()["containerStatuses"][0].clone();

    // Simulate a cgroup leaked by a shim that outlived its pod.
    let abandoned = Hierarchy::of(config).pod("BestEffort", "gone");
    cgroups::write(&format!("{abandoned}/container"), &CgroupLimits::default())?;
    // Simulate a directory leaked by a kubelet that was killed before creating the sandbox.
    let dir = config.pod_dir("u-gone");
    std::fs::create_dir_all(dir.join("volumes"))?;
    let (kubelet, cri) = ready_kubelet(config, &api, end.child_token()).await?;
    eventually("the orphaned cgroup is removed", async || cgroups::dirs(&abandoned).is_empty()).await?;
    eventually("the orphaned directory is removed", async || !dir.exists()).await?;

    api.put(POD, pod());
    eventually("the pod is ready", async || container()["ready"] == true).await?;
    assert_eq!(status()["phase"], "Running");
    let ip = status()["podIP"].as_str().unwrap_or_default().to_owned();
    assert!(ip.starts_with("10.98.8."), "{ip}");
    let id = container()["containerID"].clone();

    let greeting = format!("hello {ip}\none\n");
    let has_logged = async |text: &str| {
        let logs = certificates.get("/containerLogs/default/a/c").await;
        logs.is_ok_and(|logs| logs.contains(text))
    };
    eventually("the log is served", async || has_logged(&greeting).await).await?;
    let busybox = "command=/bin/busybox&command=";
    let (output, ended) = certificates.exec(&format!("input=1&output=1&{busybox}cat"), b"piped").await?;
    assert_eq!((output.as_str(), &ended["status"]), ("piped", &json!("Success")), "{ended}");
    let (output, ended) = certificates
        .exec(&format!("output=1&{busybox}sh&command=-c&command=/bin/busybox+cat+/t/*;exit+3"), b"")
        .await?;
    assert_eq!(output, "app=\"web\"secret-token");
    assert_eq!(ended["details"]["causes"][0], json!({ "reason": "ExitCode", "message": "3" }));
    let echo = format!("exec/default/a/c?output=1&{busybox}echo&command=hi");
    assert_eq!(certificates.read_websocket(&echo, "channel.k8s.io").await?, "\u{1}\u{1}hi\n");
    let log = certificates.read_websocket("containerLogs/default/a/c?limitBytes=5", "binary.k8s.io").await?;
    assert_eq!(log, "hello");
    let (_, ended) = certificates.exec("output=1&command=nothing", b"").await?;
    assert_eq!(ended["reason"], "InternalError");

    // The resize message can arrive after the command starts or, on a busy host, after it exits.
    let is_sized = async || {
        let size = "input=1&output=1&tty=1&command=/bin/busybox&command=sh&command=-c\
                    &command=/bin/busybox+sleep+0.3;/bin/busybox+stty+size";
        let expected: &[&[u8]] = &[b"\x04{\"Width\":100,\"Height\":40}"];
        let result = certificates.session("exec", size, expected, 100).await;
        result.is_ok_and(|(output, _)| output.trim() == "40 100")
    };
    eventually("the terminal has the requested size", is_sized).await?;
    let (output, _) = certificates.session("attach", "output=1", &[], 10).await?;
    assert!(output.contains("tick"), "{output}");

    // Kill the kubelet. Its successor must adopt containerd and the running container.
    kubelet.abort();
    assert!(kubelet.await.is_err_and(|error| error.is_cancelled()));
    let stop = end.child_token();
    let kubelet = tokio::spawn(crate::run(config.clone(), api.informers(), stop.clone()));
    eventually("the kubelet responds again", async || certificates.get("/healthz").await.is_ok()).await?;
    set_config_map("two\n");
    let changed = async || {
        let cat = format!("output=1&{busybox}cat&command=/etc/c/k");
        certificates.exec(&cat, b"").await.is_ok_and(|(output, _)| output == "two\n")
    };
    eventually("the volume reflects the ConfigMap update", changed).await?;
    assert_eq!((container()["containerID"].clone(), container()["ready"].clone()), (id, json!(true)));

    let mut ending = api.get(POD).unwrap_or_default();
    ending["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    ending["metadata"]["deletionGracePeriodSeconds"] = json!(5);
    // A store that stays full must not delay the deletion that makes room in it.
    api.fail_final_status(&[StatusCode::INSUFFICIENT_STORAGE; 1000]);
    api.put(POD, ending);
    eventually("the pod is deleted", async || api.get(POD).is_none()).await?;
    assert!(cri.sandboxes(&[]).await?.is_empty());
    assert!(!config.pod_dir("u-a").exists());

    // A finalizer keeps this pod, whose controller needs the real exit code.
    let mut tracked = pod();
    tracked["metadata"]["uid"] = json!("u-2");
    tracked["metadata"]["finalizers"] = json!(["example.com/tracking"]);
    api.put(POD, tracked);
    eventually("the second pod runs its script", async || has_logged("tick").await).await?;
    let mut ending = api.get(POD).unwrap_or_default();
    ending["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    api.put(POD, ending);
    let is_released = async || !config.pod_dir("u-2").join("volumes").exists();
    eventually("the volumes are released while the store is full", is_released).await?;
    api.fail_final_status(&[StatusCode::CONFLICT]);
    eventually("the final status arrives", async || status()["phase"] == "Failed").await?;
    assert_eq!(container()["state"]["terminated"]["exitCode"], 7);
    eventually("the second pod is cleaned up", async || !config.pod_dir("u-2").exists()).await?;
    for reason in ["Pulled", "Created", "Started", "Killing"] {
        eventually(reason, async || api.reasons().iter().any(|seen| seen == reason)).await?;
    }
    stop.cancel();
    kubelet.await??;
    Ok(())
}
