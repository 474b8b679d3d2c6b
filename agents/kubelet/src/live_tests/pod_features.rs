//! Pod features on one node: PersistentVolumeClaims, port forwarding, ephemeral containers, attach, start
//! failures, storage eviction and static pods.

use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::config::KubeletConfig;
use crate::live_tests::fake_api::Api;
use crate::live_tests::pods::{PODS, pod, put, status};
use crate::live_tests::port_forward_client::{Forwarded, forward};
use crate::live_tests::{Certificates, IMAGE, Outcome, eventually, ready_kubelet, with_a_node};

#[test]
fn claims_forwarding_debugging_eviction_and_static_pods() -> Outcome {
    with_a_node("kinds", scenario)
}

async fn running(api: &Api, name: &str) -> Outcome {
    let runs = async || status(api, name)["containerStatuses"][0]["state"]["running"].is_object();
    eventually(&format!("{name} runs"), runs)
        .await
        .map_err(|error| format!("{error}: {}", status(api, name)).into())
}

async fn scenario(config: &KubeletConfig, certificates: &Certificates, end: &CancellationToken) -> Outcome {
    let api = Api::default();
    let (kubelet, _) = ready_kubelet(config, &api, end.child_token()).await?;
    check_claim_forwarding_and_debugging(config, certificates, &api).await?;
    check_attach_closes_stdin(certificates, &api).await?;
    check_start_failure_reasons(&api).await?;
    check_storage_eviction(config, &api).await?;
    check_static_pod_lifecycle(config, certificates, &api).await?;
    end.cancel();
    kubelet.await??;
    Ok(())
}

async fn check_claim_forwarding_and_debugging(
    config: &KubeletConfig,
    certificates: &Certificates,
    api: &Api,
) -> Outcome {
    let disk = config.root_dir.join("disk");
    let claim = "/api/v1/namespaces/default/persistentvolumeclaims/data";
    api.put(
        "/api/v1/persistentvolumes/v",
        json!({ "metadata": { "name": "v" }, "spec": {
            "claimRef": { "uid": "u-claim" }, "local": { "path": disk.to_string_lossy() },
        } }),
    );
    let mut bound = json!({ "metadata": { "name": "data", "uid": "u-claim" },
        "spec": { "volumeName": "v" }, "status": { "phase": "Pending" } });
    api.put(claim, bound.clone());
    let script = "echo from the claim >/data/index.html; /bin/busybox ls -ld /data/.. >/data/dir; \
                  exec /bin/busybox httpd -f -p 127.0.0.1:8080 -h /data";
    let web = pod("web", script, |spec| {
        spec["volumes"] = json!([
            { "name": "d", "persistentVolumeClaim": { "claimName": "data" } },
            { "name": "m", "emptyDir": { "medium": "Memory", "sizeLimit": "1Mi" } },
        ]);
        spec["securityContext"] = json!({ "fsGroup": 4321 });
        spec["containers"][0]["env"] =
            json!([{ "name": "NAME", "valueFrom": { "fieldRef": { "fieldPath": "metadata.name" } } }]);
        spec["containers"][0]["resources"] =
            json!({ "requests": { "cpu": "50m" }, "limits": { "cpu": "1", "memory": "64Mi" } });
        spec["containers"][0]["volumeMounts"] = json!([
            { "name": "d", "mountPath": "/data", "subPathExpr": "of-$(NAME)" },
            { "name": "m", "mountPath": "/m" },
        ]);
    });
    put(api, web.clone());
    let reported = async || api.reasons().iter().any(|reason| reason == "FailedMount");
    eventually("the unbound claim causes a FailedMount event", reported).await?;
    std::fs::create_dir_all(&disk)?;
    bound["status"]["phase"] = json!("Bound");
    api.put(claim, bound);
    running(api, "web").await?;
    let written = async || disk.join("of-web/index.html").exists();
    eventually("the pod wrote to its claim", written).await?;
    assert_eq!(std::os::unix::fs::MetadataExt::gid(&std::fs::metadata(&disk)?), 4321, "fsGroup");

    let limits =
        std::path::Path::new("/sys/fs/cgroup/memory").join(config.cgroup_root.trim_start_matches('/'));
    // cgroup v2 hosts use different files.
    if limits.exists() {
        let limit = std::fs::read_to_string(limits.join("burstable/podu-web/memory.limit_in_bytes"))?;
        assert_eq!(limit.trim(), (64 << 20).to_string(), "pod-level memory limit");
    }

    let request = "GET /index.html HTTP/1.0\r\n\r\n";
    let mut responses = Vec::new();
    let served = async || {
        let Ok(all) = forward(certificates, "web", &[8080, 81], request).await else { return false };
        responses = all;
        responses[0].data.ends_with("from the claim\n") && responses[0].error.is_empty()
    };
    eventually("the pod responds on the forwarded port", served).await?;
    let Forwarded { data, error } = &responses[1];
    assert_eq!(data, "");
    assert!(
        error.starts_with("error forwarding port 81 to pod ") && error.contains("connection refused"),
        "{error}"
    );

    let mut debugged = api.get(&format!("{PODS}/web")).unwrap_or_default();
    debugged["spec"]["ephemeralContainers"] = json!([{
        "name": "debugger", "image": IMAGE, "imagePullPolicy": "Never", "targetContainerName": "c",
        "command": ["/bin/busybox", "sh", "-c", "/bin/busybox ps; exec /bin/busybox sleep 1000"],
    }]);
    put(api, debugged);
    let debugger = || status(api, "web")["ephemeralContainerStatuses"][0].clone();
    eventually("the debugger runs", async || debugger()["state"]["running"].is_object()).await?;
    let sees = async || {
        let logs = certificates.get("/containerLogs/default/web/debugger").await.unwrap_or_default();
        logs.contains("httpd -f")
    };
    eventually("the debugger sees the processes of its target", sees).await?;

    let measured = async || {
        let summary = certificates.get("/stats/summary").await.unwrap_or_default();
        let metrics = certificates.get("/metrics/resource").await.unwrap_or_default();
        summary.contains("\"usageNanoCores\"")
            && summary.contains("\"name\":\"web\"")
            && metrics.contains(
                "container_memory_working_set_bytes{container=\"c\",namespace=\"default\",pod=\"web\"}",
            )
    };
    eventually("the pod's usage is reported", measured).await
}

async fn check_attach_closes_stdin(certificates: &Certificates, api: &Api) -> Outcome {
    let script = "/bin/busybox cat; echo then the end; exit 3";
    put(
        api,
        pod("a", script, |spec| {
            spec["restartPolicy"] = json!("Never");
            spec["containers"][0]["stdin"] = json!(true);
            spec["containers"][0]["stdinOnce"] = json!(true);
        }),
    );
    running(api, "a").await?;
    let messages: [&[u8]; 2] = [b"\x00piped in\n", &[255, 0]];
    let (output, ended) = certificates.session("attach", "input=1&output=1", &messages, usize::MAX).await?;
    assert_eq!(output, "piped in\nthen the end\n");
    assert_eq!(ended["status"], "Success", "{ended}");
    eventually("the container has exited", async || status(api, "a")["phase"] == "Failed").await
}

async fn check_start_failure_reasons(api: &Api) -> Outcome {
    let with = |name: &str, key: &str, value: Value| {
        let pod = pod(name, "exit 0", |spec| spec["containers"][0][key] = value);
        put(api, pod);
    };
    with("bad-name", "image", json!("Not A Name"));
    with("no-image", "image", json!("test.invalid/none:1"));
    with("no-root", "securityContext", json!({ "runAsNonRoot": true }));
    with("no-program", "command", json!(["/none"]));
    put(
        api,
        pod("no-sysctl", "exit 0", |spec| {
            spec["securityContext"] = json!({ "sysctls": [{ "name": "kernel.msgmax", "value": "1" }] });
        }),
    );
    for (name, reasons) in [
        ("bad-name", ["InvalidImageName", ""]),
        ("no-image", ["ErrImageNeverPull", ""]),
        ("no-root", ["CreateContainerConfigError", ""]),
        ("no-program", ["RunContainerError", "CrashLoopBackOff"]),
    ] {
        let waits = async || {
            let reason = status(api, name)["containerStatuses"][0]["state"]["waiting"]["reason"].clone();
            reasons.iter().any(|wanted| reason == *wanted)
        };
        eventually(&format!("{name} reports {}", reasons[0]), waits).await?;
    }
    eventually("the pod is rejected", async || status(api, "no-sysctl")["phase"] == "Failed").await?;
    let rejected = status(api, "no-sysctl");
    assert_eq!(rejected["reason"], "SysctlForbidden", "{rejected}");
    assert_eq!(rejected["message"], "Pod was rejected: forbidden sysctl: \"kernel.msgmax\" not allowlisted");
    assert!(rejected["containerStatuses"].is_null(), "{rejected}");
    let backs_off = async || {
        let status = status(api, "no-program")["containerStatuses"][0].clone();
        status["state"]["waiting"]["reason"] == "CrashLoopBackOff"
            && status["lastState"]["terminated"]["reason"] == "StartError"
    };
    eventually("the failing container backs off", backs_off).await
}

async fn check_storage_eviction(config: &KubeletConfig, api: &Api) -> Outcome {
    let script = "/bin/busybox dd if=/dev/zero of=/s/big bs=1M count=4; exec /bin/busybox sleep 1000";
    put(
        api,
        pod("hoarder", script, |spec| {
            spec["volumes"] = json!([{ "name": "s", "emptyDir": { "sizeLimit": "1Mi" } }]);
            spec["containers"][0]["volumeMounts"] = json!([{ "name": "s", "mountPath": "/s" }]);
        }),
    );
    eventually("the pod is evicted", async || status(api, "hoarder")["reason"] == "Evicted").await?;
    let reported = status(api, "hoarder");
    assert_eq!(reported["phase"], "Failed", "{reported}");
    assert_eq!(reported["message"], "Usage of EmptyDir volume \"s\" exceeds the limit \"1Mi\". ");
    let conditions = reported["conditions"].as_array().cloned().unwrap_or_default();
    let target = conditions.iter().find(|condition| condition["type"] == "DisruptionTarget");
    assert_eq!(target.map(|target| target["reason"].clone()), Some(json!("TerminationByKubelet")));
    let volumes = config.pod_dir("u-hoarder").join("volumes");
    eventually("the evicted pod's volumes are removed", async || !volumes.exists()).await
}

async fn check_static_pod_lifecycle(
    config: &KubeletConfig,
    certificates: &Certificates,
    api: &Api,
) -> Outcome {
    let dir = config.static_pods_dir.clone().ok_or("static pod directory is not configured")?;
    std::fs::create_dir_all(&dir)?;
    let mut own = pod("own", "echo own; exec /bin/busybox sleep 1000", |spec| spec["nodeName"] = Value::Null);
    own["metadata"] = json!({ "name": "own" });
    let file = dir.join("own.json");
    std::fs::write(&file, own.to_string())?;
    running(api, "own-worker-1").await?;
    let has_logs = async || {
        let logs = certificates.get("/containerLogs/default/own-worker-1/c").await.unwrap_or_default();
        logs.ends_with("own\n") || logs.contains("\r\nown\n")
    };
    eventually("the static pod's logs are served under the mirror pod's name", has_logs).await?;
    // Deleting the mirror pod must not affect the running containers.
    let id = status(api, "own-worker-1")["containerStatuses"][0]["containerID"].clone();
    api.put(&format!("{PODS}/own-worker-1"), Value::Null);
    running(api, "own-worker-1").await?;
    assert_eq!(status(api, "own-worker-1")["containerStatuses"][0]["containerID"], id);
    std::fs::remove_file(&file)?;
    let gone = async || api.get(&format!("{PODS}/own-worker-1")).is_none();
    eventually("the mirror pod is deleted with the manifest", gone).await
}
