//! Kubelet startup without a reachable API server: static pods run, and other pods are not killed as orphans.

use serde_json::Value;
use tokio_util::sync::CancellationToken;

use crate::config::KubeletConfig;
use crate::cri::Cri;
use crate::live_tests::fake_api::Api;
use crate::live_tests::pods::{self, PODS};
use crate::live_tests::{Certificates, Failure, Outcome, eventually, ready_kubelet, with_a_node};
use crate::pod::identity::POD_NAME;
use crate::remote_runtime::RemoteRuntime;

#[test]
fn static_pods_start_and_other_pods_survive_without_an_api_server() -> Outcome {
    with_a_node("alone", scenario)
}

fn pod(name: &str) -> Value {
    pods::pod(name, "trap exit TERM; while :; do /bin/busybox sleep 0.1; done", |_| {})
}

/// Returns the ID of a pod's running container.
async fn running(cri: &RemoteRuntime, pod: &str) -> Result<Option<String>, Failure> {
    let state = i32::from(k8s_cri::v1::ContainerState::ContainerRunning);
    let all = cri.containers(&[(POD_NAME, pod)]).await?;
    Ok(all.into_iter().find(|container| container.state == state).map(|container| container.id))
}

async fn runs(cri: &RemoteRuntime, pod: &str) -> bool {
    running(cri, pod).await.is_ok_and(|id| id.is_some())
}

async fn scenario(config: &KubeletConfig, _: &Certificates, end: &CancellationToken) -> Outcome {
    let api = Api::default();
    let stop = end.child_token();
    let (kubelet, cri) = ready_kubelet(config, &api, stop.clone()).await?;
    for name in ["kept", "deleted"] {
        api.put(&format!("{PODS}/{name}"), pod(name));
        eventually(&format!("{name} runs"), async || runs(&cri, name).await).await?;
    }
    let before = [running(&cri, "kept").await?, running(&cri, "deleted").await?];

    stop.cancel();
    kubelet.await??;
    api.set_unavailable(true);
    api.put(&format!("{PODS}/deleted"), Value::Null);
    let dir = config.static_pods_dir.clone().ok_or("static pod directory is not configured")?;
    std::fs::create_dir_all(&dir)?;
    std::fs::write(dir.join("own.json"), pod("own").to_string())?;
    let stop = end.child_token();
    let kubelet = tokio::spawn(crate::run(config.clone(), api.informers(), stop.clone()));
    eventually("the static pod runs", async || runs(&cri, "own-worker-1").await).await?;
    let while_offline = [running(&cri, "kept").await?, running(&cri, "deleted").await?];
    assert_eq!(while_offline, before, "pods must be left alone until the API server is reachable");

    let first = running(&cri, "own-worker-1").await?;
    stop.cancel();
    kubelet.await??;
    std::fs::write(dir.join("own.json"), format!("{:#}", pod("own")))?;
    let kubelet = tokio::spawn(crate::run(config.clone(), api.informers(), end.child_token()));
    let is_replaced = async || {
        let all = cri.containers(&[(POD_NAME, "own-worker-1")]).await.unwrap_or_default();
        matches!(&all[..], [only] if Some(&only.id) != first.as_ref())
    };
    eventually("the changed manifest replaces the static pod", is_replaced).await?;

    api.set_unavailable(false);
    eventually("the deleted pod stops", async || !runs(&cri, "deleted").await).await?;
    let has_mirror = async || api.get(&format!("{PODS}/own-worker-1")).is_some();
    eventually("the mirror pod exists", has_mirror).await?;
    assert_eq!(running(&cri, "kept").await?, before[0]);
    end.cancel();
    kubelet.await??;
    Ok(())
}
