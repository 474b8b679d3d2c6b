//! A node that runs short: what it says, who has to go, and who may not begin.

use std::time::Duration;

use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::api::Api;
use super::{Certificates, IMAGE, Outcome, eventually, ready_kubelet, with_a_node};
use crate::config::KubeletConfig;

#[test]
fn a_node_without_memory_evicts_and_refuses() -> Outcome {
    with_a_node("pressure", pressed)
}

fn pod(name: &str, resources: &Value) -> Value {
    json!({
        "metadata": { "name": name, "namespace": "default", "uid": format!("u-{name}") },
        "spec": { "nodeName": "worker-1", "terminationGracePeriodSeconds": 30, "containers": [{
            "name": "c", "image": IMAGE, "imagePullPolicy": "Never", "resources": resources,
            "command": ["/bin/busybox", "sh", "-c", "trap '' TERM; while :; do /bin/busybox sleep 1; done"],
        }] },
    })
}

async fn pressed(config: &KubeletConfig, _: &Certificates, end: &CancellationToken) -> Outcome {
    // All of the machine's memory and a little more is wanted: there is never enough. Were the threshold a
    // hard one, nothing would be left for pods to ask for.
    let config = KubeletConfig {
        eviction_soft: "memory.available<1Ei".to_owned(),
        eviction_soft_grace_period: "memory.available=1s".to_owned(),
        eviction_pod_grace_max: Duration::from_secs(2),
        ..config.clone()
    };
    let api = Api::default();
    let (kubelet, cri) = ready_kubelet(&config, &api, end.child_token()).await?;
    let status = |name: &str| {
        let pod = api.get(&format!("/api/v1/namespaces/default/pods/{name}"));
        pod.map(|pod| pod["status"].clone()).unwrap_or_default()
    };
    let is_told = async || {
        let node = api.get("/api/v1/nodes/worker-1").unwrap_or_default();
        let conditions = node["status"]["conditions"].as_array().cloned().unwrap_or_default();
        conditions.iter().any(|condition| {
            condition["type"] == "MemoryPressure"
                && condition["status"] == "True"
                && condition["reason"] == "KubeletHasInsufficientMemory"
        })
    };
    eventually("the Node says that it is short of memory", is_told).await?;

    api.put("/api/v1/namespaces/default/pods/modest", pod("modest", &json!({})));
    let refused = async || {
        status("modest")["message"] == "Pod was rejected: The node had condition: [MemoryPressure]. "
    };
    eventually("a pod that asked for nothing does not begin", refused).await?;

    // Who asked for memory begins, and goes when it has lasted; it gets the 2 s of the node, not its own 30 s.
    let burstable = json!({ "requests": { "memory": "1Ki" } });
    api.put("/api/v1/namespaces/default/pods/asked", pod("asked", &burstable));
    eventually("a pod is evicted", async || status("asked")["reason"] == "Evicted").await?;
    let shown = status("asked");
    let message = shown["message"].as_str().unwrap_or_default();
    assert!(
        message.starts_with("The node was low on resource: memory. Threshold quantity: 1Ei, available: ")
            && message.contains("Container c was using ")
            && message.ends_with("request is 1Ki, has larger consumption of memory. "),
        "{shown}"
    );
    let ended = async || status("asked")["containerStatuses"][0]["state"]["terminated"].is_object();
    let removed = async || cri.containers(&[]).await.is_ok_and(|containers| containers.is_empty());
    eventually("what it wrote is given back", removed).await?;
    eventually("its container is known to have ended", ended).await?;

    // More than the node has is refused whoever bound it here, short of something or not.
    let greedy = pod("greedy", &json!({ "requests": { "cpu": "1000" } }));
    api.put("/api/v1/namespaces/default/pods/greedy", greedy);
    eventually("more than there is does not begin", async || status("greedy")["reason"] == "OutOfcpu")
        .await?;
    let message = status("greedy")["message"].as_str().unwrap_or_default().to_owned();
    let expected = "Pod was rejected: Node didn't have enough resource: cpu, requested: 1000000, used: 0, ";
    assert!(message.starts_with(expected), "{message}");
    end.cancel();
    kubelet.await??;
    Ok(())
}
