//! Graceful node shutdown (KEP-2000): before the host powers off, the node reports that it is not ready and terminates
//! its pods, the critical ones last. The upstream counterpart is `pkg/kubelet/nodeshutdown`.

use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::api::core::v1::Pod;
use client::{Informer, ObjectKey};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::admission::fit::AdmittedPods;
use crate::context::{NodeContext, node_ref};
use crate::eviction::{EvictionManager, ShutdownPhase};
use crate::node::status;
use crate::pod::spec::is_terminal;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time beyond a grace period for killing what is left, and again for reporting the final statuses.
const SLACK: Duration = Duration::from_secs(3);

/// Waits for the host to shut down, terminates the pods, and then cancels `stop`.
pub(crate) async fn run(
    node: Arc<NodeContext>,
    eviction: Arc<EvictionManager>,
    admitted: Arc<AdmittedPods>,
    pods: Informer<Pod>,
    stop: CancellationToken,
) {
    let config = &node.config.shutdown;
    config.requested.cancelled().await;
    tracing::info!(grace_period = ?config.grace_period, "host is shutting down; terminating pods");
    node.events.normal(
        node_ref(&node.config.node_name),
        "Shutdown",
        "Shutdown manager detected shutdown event",
    );
    let critical = config.critical_pods_grace_period;
    for (includes_critical, grace) in
        [(false, config.grace_period.saturating_sub(critical)), (true, critical)]
    {
        let phase = ShutdownPhase { includes_critical, grace };
        eviction.begin_shutdown(phase);
        // The host shuts down whether or not these complete.
        let _ = timeout(grace + SLACK, wait_until(|| !admitted.list().iter().any(|pod| phase.includes(pod))))
            .await;
    }
    let is_reported = |pod: &Arc<Pod>| is_terminal(pod) || !ShutdownPhase::terminates(pod);
    let key = ObjectKey::new("", &node.config.node_name);
    let is_ready =
        || node.nodes.get(&key).is_some_and(|own| own.status.as_ref().is_some_and(status::is_ready));
    let _ = timeout(SLACK, wait_until(|| !is_ready() && pods.list().iter().all(is_reported))).await;
    stop.cancel();
}

async fn wait_until(holds: impl Fn() -> bool) {
    while !holds() {
        sleep(POLL_INTERVAL).await;
    }
}
