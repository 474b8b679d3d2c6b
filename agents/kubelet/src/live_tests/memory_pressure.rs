//! Memory pressure: the node condition, eviction and admission.

use std::time::Duration;

use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::config::KubeletConfig;
use crate::cri::Cri;
use crate::live_tests::fake_api::Api;
use crate::live_tests::{
    Certificates, Outcome, eventually, node_condition, pods, ready_kubelet, with_a_node,
};

#[test]
fn memory_pressure_evicts_and_rejects_pods() -> Outcome {
    with_a_node("pressure", scenario)
}

fn pod(name: &str, resources: &Value) -> Value {
    pods::pod(name, "trap '' TERM; while :; do /bin/busybox sleep 1; done", |spec| {
        spec["terminationGracePeriodSeconds"] = json!(30);
        spec["containers"][0]["resources"] = resources.clone();
    })
}

async fn scenario(config: &KubeletConfig, _: &Certificates, end: &CancellationToken) -> Outcome {
    // This threshold exceeds any host's memory, so it is always met. It is soft because a hard threshold
    // would reduce allocatable memory to zero.
    let config = KubeletConfig {
        eviction_soft: "memory.available<1Ei".to_owned(),
        eviction_soft_grace_period: "memory.available=1s".to_owned(),
        eviction_pod_grace_max: Duration::from_secs(2),
        ..config.clone()
    };
    let api = Api::default();
    let (kubelet, cri) = ready_kubelet(&config, &api, end.child_token()).await?;
    let status = |name: &str| pods::status(&api, name);
    let is_reported = async || {
        let condition = node_condition(&api, "MemoryPressure");
        condition["status"] == "True" && condition["reason"] == "KubeletHasInsufficientMemory"
    };
    eventually("the Node reports MemoryPressure", is_reported).await?;

    pods::put(&api, pod("modest", &json!({})));
    let rejected = async || {
        status("modest")["message"] == "Pod was rejected: The node had condition: [MemoryPressure]. "
    };
    eventually("the BestEffort pod is rejected", rejected).await?;

    // A Burstable pod is admitted and later evicted, with the node's grace period instead of its own.
    let burstable = json!({ "requests": { "memory": "1Ki" } });
    pods::put(&api, pod("asked", &burstable));
    eventually("a pod is evicted", async || status("asked")["reason"] == "Evicted").await?;
    let reported = status("asked");
    let message = reported["message"].as_str().unwrap_or_default();
    assert!(
        message.starts_with("The node was low on resource: memory. Threshold quantity: 1Ei, available: ")
            && message.contains("Container c was using ")
            && message.ends_with("request is 1Ki, has larger consumption of memory. "),
        "{reported}"
    );
    let ended = async || status("asked")["containerStatuses"][0]["state"]["terminated"].is_object();
    let removed = async || cri.containers(&[]).await.is_ok_and(|containers| containers.is_empty());
    eventually("the evicted pod's containers are removed", removed).await?;
    eventually("the container is reported as terminated", ended).await?;

    // A pod that requests more than allocatable is rejected regardless of pressure.
    let greedy = pod("greedy", &json!({ "requests": { "cpu": "1000" } }));
    pods::put(&api, greedy);
    eventually("the oversized pod is rejected", async || status("greedy")["reason"] == "OutOfcpu").await?;
    let message = status("greedy")["message"].as_str().unwrap_or_default().to_owned();
    let expected = "Pod was rejected: Node didn't have enough resource: cpu, requested: 1000000, used: 0, ";
    assert!(message.starts_with(expected), "{message}");
    end.cancel();
    kubelet.await??;
    Ok(())
}
