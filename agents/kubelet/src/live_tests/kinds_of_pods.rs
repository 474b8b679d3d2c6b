//! Pods of several kinds beside each other: with claims and ephemeral containers, static ones, evicted
//! ones, and ones that cannot start.

use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::api::Api;
use super::forward::{Forwarded, forward};
use super::{Certificates, IMAGE, Outcome, eventually, ready_kubelet, with_a_node};
use crate::config::KubeletConfig;

const PODS: &str = "/api/v1/namespaces/default/pods";

#[test]
fn claims_forwarding_debugging_eviction_and_static_pods() -> Outcome {
    with_a_node("kinds", live)
}

fn pod(name: &str, script: &str, change: impl FnOnce(&mut Value)) -> Value {
    let mut pod = json!({
        "metadata": { "name": name, "namespace": "default", "uid": format!("u-{name}") },
        "spec": {
            "nodeName": "worker-1",
            "terminationGracePeriodSeconds": 0,
            "containers": [{
                "name": "c", "image": IMAGE, "imagePullPolicy": "Never",
                "command": ["/bin/busybox", "sh", "-c", script],
            }],
        },
    });
    change(&mut pod["spec"]);
    pod
}

fn put(api: &Api, pod: Value) {
    let name = pod["metadata"]["name"].as_str().unwrap_or_default().to_owned();
    api.put(&format!("{PODS}/{name}"), pod);
}

fn status(api: &Api, name: &str) -> Value {
    api.get(&format!("{PODS}/{name}")).map(|pod| pod["status"].clone()).unwrap_or_default()
}

async fn running(api: &Api, name: &str) -> Outcome {
    let runs = async || status(api, name)["containerStatuses"][0]["state"]["running"].is_object();
    eventually(&format!("{name} runs"), runs)
        .await
        .map_err(|error| format!("{error}: {}", status(api, name)).into())
}

async fn live(config: &KubeletConfig, certificates: &Certificates, end: &CancellationToken) -> Outcome {
    let api = Api::default();
    let (kubelet, _) = ready_kubelet(config, &api, end.child_token()).await?;
    served_from_a_claim(config, certificates, &api).await?;
    what_is_piped_in_ends(certificates, &api).await?;
    what_cannot_start_says_why(&api).await?;
    too_much_on_disk_is_evicted(config, &api).await?;
    static_pods_come_and_go(config, certificates, &api).await?;
    end.cancel();
    kubelet.await??;
    Ok(())
}

async fn served_from_a_claim(config: &KubeletConfig, certificates: &Certificates, api: &Api) -> Outcome {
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
    let script = "echo from the claim >/data/index.html; /bin/busybox ls -ld /data/.. >/data/folder; \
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
    let told = async || api.reasons().iter().any(|reason| reason == "FailedMount");
    eventually("a claim that is not bound is told of", told).await?;
    std::fs::create_dir_all(&disk)?;
    bound["status"]["phase"] = json!("Bound");
    api.put(claim, bound);
    running(api, "web").await?;
    let written = async || disk.join("of-web/index.html").exists();
    eventually("the pod wrote to its claim", written).await?;
    assert_eq!(std::os::unix::fs::MetadataExt::gid(&std::fs::metadata(&disk)?), 4321, "fsGroup");

    let limits =
        std::path::Path::new("/sys/fs/cgroup/memory").join(config.cgroup_root.trim_start_matches('/'));
    // Machines with the second version have other files.
    if limits.exists() {
        let limit = std::fs::read_to_string(limits.join("burstable/podu-web/memory.limit_in_bytes"))?;
        assert_eq!(limit.trim(), (64 << 20).to_string(), "the pod's own limit");
    }

    let request = "GET /index.html HTTP/1.0\r\n\r\n";
    let mut answered = Vec::new();
    let served = async || {
        let Ok(all) = forward(certificates, "web", &[8080, 81], request).await else { return false };
        answered = all;
        answered[0].data.ends_with("from the claim\n") && answered[0].error.is_empty()
    };
    eventually("the pod answers through its port", served).await?;
    let Forwarded { data, error } = &answered[1];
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
    eventually("what the pod uses is told", measured).await
}

async fn what_is_piped_in_ends(certificates: &Certificates, api: &Api) -> Outcome {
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
    eventually("the container has ended", async || status(api, "a")["phase"] == "Failed").await
}

async fn what_cannot_start_says_why(api: &Api) -> Outcome {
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
        eventually(&format!("{name} says {}", reasons[0]), waits).await?;
    }
    eventually("a pod is refused", async || status(api, "no-sysctl")["phase"] == "Failed").await?;
    let refused = status(api, "no-sysctl");
    assert_eq!(refused["reason"], "SysctlForbidden", "{refused}");
    assert_eq!(refused["message"], "Pod was rejected: forbidden sysctl: \"kernel.msgmax\" not allowlisted");
    assert!(refused["containerStatuses"].is_null(), "{refused}");
    let backs_off = async || {
        let status = status(api, "no-program")["containerStatuses"][0].clone();
        status["state"]["waiting"]["reason"] == "CrashLoopBackOff"
            && status["lastState"]["terminated"]["reason"] == "StartError"
    };
    eventually("what cannot be started backs off", backs_off).await
}

async fn too_much_on_disk_is_evicted(config: &KubeletConfig, api: &Api) -> Outcome {
    let script = "/bin/busybox dd if=/dev/zero of=/s/big bs=1M count=4; exec /bin/busybox sleep 1000";
    put(
        api,
        pod("hoarder", script, |spec| {
            spec["volumes"] = json!([{ "name": "s", "emptyDir": { "sizeLimit": "1Mi" } }]);
            spec["containers"][0]["volumeMounts"] = json!([{ "name": "s", "mountPath": "/s" }]);
        }),
    );
    eventually("the pod is evicted", async || status(api, "hoarder")["reason"] == "Evicted").await?;
    let shown = status(api, "hoarder");
    assert_eq!(shown["phase"], "Failed", "{shown}");
    assert_eq!(shown["message"], "Usage of EmptyDir volume \"s\" exceeds the limit \"1Mi\". ");
    let conditions = shown["conditions"].as_array().cloned().unwrap_or_default();
    let target = conditions.iter().find(|condition| condition["type"] == "DisruptionTarget");
    assert_eq!(target.map(|target| target["reason"].clone()), Some(json!("TerminationByKubelet")));
    let volumes = config.pod_folder("u-hoarder").join("volumes");
    eventually("its disk is free again", async || !volumes.exists()).await
}

async fn static_pods_come_and_go(config: &KubeletConfig, certificates: &Certificates, api: &Api) -> Outcome {
    let folder = config.static_pods_dir.clone().ok_or("a folder of static pods")?;
    std::fs::create_dir_all(&folder)?;
    let mut own = pod("own", "echo own; exec /bin/busybox sleep 1000", |spec| spec["nodeName"] = Value::Null);
    own["kind"] = json!("Pod");
    own["apiVersion"] = json!("v1");
    own["metadata"] = json!({ "name": "own" });
    let file = folder.join("own.json");
    std::fs::write(&file, own.to_string())?;
    running(api, "own-worker-1").await?;
    let says = async || {
        let logs = certificates.get("/containerLogs/default/own-worker-1/c").await.unwrap_or_default();
        logs.ends_with("own\n") || logs.contains("\r\nown\n")
    };
    eventually("the logs of a static pod are had by its mirror's name", says).await?;
    // Deleting the mirror deletes nothing that runs.
    let id = status(api, "own-worker-1")["containerStatuses"][0]["containerID"].clone();
    api.put(&format!("{PODS}/own-worker-1"), Value::Null);
    running(api, "own-worker-1").await?;
    assert_eq!(status(api, "own-worker-1")["containerStatuses"][0]["containerID"], id);
    std::fs::remove_file(&file)?;
    let gone = async || api.get(&format!("{PODS}/own-worker-1")).is_none();
    eventually("the mirror goes with the file", gone).await
}
