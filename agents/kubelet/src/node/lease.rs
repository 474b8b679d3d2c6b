//! Node heartbeat: renews the node's Lease in `kube-node-lease` (KEP-589).

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::api::coordination::v1::Lease;
use client::k8s_openapi::api::core::v1::Node;
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, OwnerReference};
use client::kube::api::PostParams;
use client::kube::{self, Api};
use component_base::{Backoff, Task};
use fencing::LEASE_NAMESPACE;
use jiff::Timestamp;
use tokio::time::timeout;

use crate::config::KubeletConfig;
use crate::context::NodeContext;
use crate::fence::Fence;
use crate::fence::renewal::{self, Renewal};

/// Delay before retrying a failed renewal. Several attempts fit into one lease duration.
pub(crate) const RETRY: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(2));
/// The number of nodes that renew at the same instant. Their writes share syncs, which are most of what an idle
/// master writes.
const NODES_PER_SLOT: usize = 16;

/// Renews the Lease periodically. `client` must not share a request queue with pod traffic.
pub(crate) async fn run(node: Arc<NodeContext>, fence: Arc<Fence>, client: kube::Client, task: Task) {
    let mut cached: Option<Lease> = None;
    let mut backoff = RETRY;
    loop {
        let armed = fence.arm().await;
        let is_fencing = fence.is_active();
        let limit = if is_fencing { renewal::TIMEOUT } else { node.config.lease_duration };
        let annotate = |lease: &mut Lease, now: Timestamp| fence.annotate(lease, now.as_microsecond(), armed);
        let renewed = timeout(limit, Box::pin(renew(&client, &node.config, cached.take(), annotate))).await;
        let renewed = renewed.unwrap_or_else(|elapsed| Err(kube::Error::Service(elapsed.into())));
        let Some((lease, renewal)) = task.report(renewed) else {
            backoff.wait().await;
            continue;
        };
        if let Some(renewal) = renewal {
            fence.acknowledge(renewal, &client).await;
        }
        if let Some(detector) = &node.problem_detector {
            detector.record_renewal(&lease);
        }
        cached = Some(lease);
        backoff.reset();
        let interval = if is_fencing {
            renewal::INTERVAL
        } else {
            until_slot(
                &node.config.node_name,
                node.peers.count(),
                node.config.lease_renew_interval,
                Timestamp::now(),
            )
        };
        // The timeout is the normal case.
        let _ = timeout(interval, fence.wants_renewal.notified()).await;
    }
}

/// Returns the time until the next renewal of the node `name` among `nodes`, which is at most `interval`. The slots also
/// spread out the nodes that have all retried at the end of an outage.
pub(crate) fn until_slot(name: &str, nodes: usize, interval: Duration, now: Timestamp) -> Duration {
    let mut hasher = DefaultHasher::new();
    name.hash(&mut hasher);
    let slots = nodes.div_ceil(NODES_PER_SLOT).max(1) as u64;
    let offset = interval.mul_f64((hasher.finish() % slots) as f64 / slots as f64);
    let elapsed = (now.as_duration().unsigned_abs() + offset).as_nanos() % interval.as_nanos().max(1);
    interval - Duration::from_nanos(elapsed as u64)
}

/// Writes the Lease. Fencing relies on the write being conditional on the version that was read.
pub(crate) async fn renew(
    client: &kube::Client,
    config: &KubeletConfig,
    cached: Option<Lease>,
    annotate: impl FnOnce(&mut Lease, Timestamp) -> Option<Renewal>,
) -> Result<(Lease, Option<Renewal>), kube::Error> {
    let api: Api<Lease> = Api::namespaced(client.clone(), LEASE_NAMESPACE);
    let name = &config.node_name;
    let known = match cached {
        Some(lease) => Some(lease),
        None => api.get_opt(name).await?,
    };
    let exists = known.is_some();
    let mut lease = known.unwrap_or_default();
    lease.metadata.name = Some(name.clone());
    lease.metadata.namespace = Some(LEASE_NAMESPACE.to_owned());
    if lease.metadata.owner_references.is_none() {
        lease.metadata.owner_references = owner(client, name).await;
    }
    let now = Timestamp::now();
    let spec = lease.spec.get_or_insert_default();
    spec.holder_identity = Some(name.clone());
    spec.lease_duration_seconds = seconds(config.lease_duration);
    spec.renew_time = Some(MicroTime(now));
    let renewal = annotate(&mut lease, now);
    let written = match exists {
        true => api.replace(name, &PostParams::default(), &lease).await?,
        false => api.create(&PostParams::default(), &lease).await?,
    };
    Ok((written, renewal))
}

/// Returns an owner reference that has the Lease garbage collected with the Node, or `None` before
/// registration.
async fn owner(client: &kube::Client, name: &str) -> Option<Vec<OwnerReference>> {
    let api: Api<Node> = Api::all(client.clone());
    let object = api.get_opt(name).await.ok()??;
    Some(vec![OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Node".to_owned(),
        name: name.to_owned(),
        uid: object.metadata.uid?,
        ..OwnerReference::default()
    }])
}

fn seconds(duration: Duration) -> Option<i32> {
    i32::try_from(duration.as_secs()).ok()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn few_nodes_renew_together_and_many_spread_out() {
        let (interval, now) = (Duration::from_secs(10), Timestamp::from_second(1003).expect("a time"));
        let pauses = |nodes: usize| -> BTreeSet<Duration> {
            (0..nodes).map(|index| until_slot(&format!("n{index}"), nodes, interval, now)).collect()
        };
        assert_eq!(pauses(3), BTreeSet::from([Duration::from_secs(7)]));
        assert!(pauses(5000).len() > 300);
        assert!(pauses(5000).iter().all(|pause| !pause.is_zero() && *pause <= interval));
    }
}
