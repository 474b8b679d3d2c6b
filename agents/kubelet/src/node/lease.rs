//! Node heartbeat: renews the node's Lease in `kube-node-lease` (KEP-589).

use std::collections::BTreeSet;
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

use crate::context::NodeContext;
use crate::fence::Fence;
use crate::fence::renewal::{self, Renewal};

/// Delay before retrying a failed renewal. Several attempts fit into one lease duration.
const RETRY: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(2));

/// Renews the Lease periodically. `client` must not share a request queue with pod traffic.
pub(crate) async fn run(node: Arc<NodeContext>, fence: Arc<Fence>, client: kube::Client, task: Task) {
    let api: Api<Lease> = Api::namespaced(client.clone(), LEASE_NAMESPACE);
    let mut cached: Option<Lease> = None;
    let mut backoff = RETRY;
    loop {
        let armed = fence.arm().await;
        let (interval, limit) = match fence.is_active() {
            true => (renewal::INTERVAL, renewal::TIMEOUT),
            false => (node.config.lease_renew_interval, node.config.lease_duration),
        };
        let renewed = timeout(limit, Box::pin(renew(&api, &node, &fence, armed, cached.take()))).await;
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
        // The timeout is the normal case.
        let _ = timeout(interval, fence.wants_renewal.notified()).await;
    }
}

/// Writes the Lease. Fencing relies on the write being conditional on the version that was read.
async fn renew(
    api: &Api<Lease>,
    node: &NodeContext,
    fence: &Fence,
    armed: BTreeSet<String>,
    cached: Option<Lease>,
) -> Result<(Lease, Option<Renewal>), kube::Error> {
    let name = &node.config.node_name;
    let known = match cached {
        Some(lease) => Some(lease),
        None => api.get_opt(name).await?,
    };
    let exists = known.is_some();
    let mut lease = known.unwrap_or_default();
    lease.metadata.name = Some(name.clone());
    lease.metadata.namespace = Some(LEASE_NAMESPACE.to_owned());
    if lease.metadata.owner_references.is_none() {
        lease.metadata.owner_references = owner(node).await;
    }
    let now = Timestamp::now();
    let spec = lease.spec.get_or_insert_default();
    spec.holder_identity = Some(name.clone());
    spec.lease_duration_seconds = seconds(node.config.lease_duration);
    spec.renew_time = Some(MicroTime(now));
    let renewal = fence.annotate(&mut lease, now.as_microsecond(), armed);
    let written = match exists {
        true => api.replace(name, &PostParams::default(), &lease).await?,
        false => api.create(&PostParams::default(), &lease).await?,
    };
    Ok((written, renewal))
}

/// Returns an owner reference that has the Lease garbage collected with the Node, or `None` before
/// registration.
async fn owner(node: &NodeContext) -> Option<Vec<OwnerReference>> {
    let api: Api<Node> = Api::all(node.client.clone());
    let object = api.get_opt(&node.config.node_name).await.ok()??;
    Some(vec![OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Node".to_owned(),
        name: node.config.node_name.clone(),
        uid: object.metadata.uid?,
        ..OwnerReference::default()
    }])
}

fn seconds(duration: Duration) -> Option<i32> {
    i32::try_from(duration.as_secs()).ok()
}
