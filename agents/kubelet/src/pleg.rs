//! Pod Lifecycle Event Generator (PLEG): detects changes of sandboxes and containers by relisting the
//! runtime. The upstream counterpart is `pkg/kubelet/pleg`.
//!
//! The sync loop relists periodically and after each containerd event, and wakes the workers of changed pods.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::api::core::v1::Pod;
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_cri::v1::{ContainerState, PodSandboxState};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::cri::{Cri, CriError};
use crate::metrics;
use crate::pod::identity::{POD_NAME, POD_NAMESPACE, POD_UID};

/// Interval between relists.
pub(crate) const RELIST_INTERVAL: Duration = Duration::from_secs(1);

/// Delay between a runtime event and the relist, which coalesces bursts of events.
pub(crate) const HINT_DELAY: Duration = Duration::from_millis(20);

/// The values of the `container_state` label.
const CONTAINER_STATES: [(&str, ContainerState); 4] = [
    ("created", ContainerState::ContainerCreated),
    ("running", ContainerState::ContainerRunning),
    ("exited", ContainerState::ContainerExited),
    ("unknown", ContainerState::ContainerUnknown),
];

/// The result of one relist.
#[derive(Default)]
pub(crate) struct Relist {
    /// Minimal Pod objects reconstructed from sandbox labels, by UID.
    pub(crate) owners: HashMap<String, Pod>,
    /// The ID and CRI state of each sandbox and container, by pod UID.
    pub(crate) states: HashMap<String, BTreeSet<(String, i32)>>,
}

/// Lists all sandboxes and containers, grouped by pod.
pub(crate) async fn relist(cri: &dyn Cri) -> Result<Relist, CriError> {
    let mut listed = Relist::default();
    let started = Instant::now();
    let (sandboxes, containers) = (cri.sandboxes(&[]).await?, cri.containers(&[]).await?);
    metrics::RELIST_DURATION.with([]).observe(started.elapsed().as_secs_f64());
    metrics::RELIST_LAST_SEEN.with([]).set(client::metrics::unix_seconds());
    let ready = sandboxes.iter().filter(|sandbox| sandbox.state() == PodSandboxState::SandboxReady);
    metrics::RUNNING_PODS.with([]).set(ready.count() as f64);
    for (name, state) in CONTAINER_STATES {
        let count = containers.iter().filter(|container| container.state() == state).count();
        metrics::RUNNING_CONTAINERS.with([name]).set(count as f64);
    }
    for sandbox in sandboxes {
        let label = |key: &str| sandbox.labels.get(key).cloned();
        let Some(uid) = label(POD_UID) else { continue };
        let metadata = ObjectMeta {
            name: label(POD_NAME),
            namespace: label(POD_NAMESPACE),
            uid: Some(uid.clone()),
            ..ObjectMeta::default()
        };
        listed.owners.insert(uid.clone(), Pod { metadata, ..Pod::default() });
        listed.states.entry(uid).or_default().insert((sandbox.id, sandbox.state));
    }
    for container in containers {
        let Some(uid) = container.labels.get(POD_UID) else { continue };
        listed.states.entry(uid.clone()).or_default().insert((container.id, container.state));
    }
    Ok(listed)
}

/// Subscribes to the exits of containers and notifies `hints` of each one. Resubscribes after errors.
pub(crate) async fn listen(cri: Arc<dyn Cri>, hints: Arc<Notify>) {
    loop {
        cri.watch_exits(&hints).await;
        tokio::time::sleep(RELIST_INTERVAL).await;
    }
}
