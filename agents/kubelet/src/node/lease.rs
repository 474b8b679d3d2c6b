//! Node heartbeat: renews the node's Lease in `kube-node-lease` (KEP-589).

use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use client::k8s_openapi::api::core::v1::Node;
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta, OwnerReference};
use client::kube::api::PostParams;
use client::kube::{self, Api};
use component_base::{Backoff, Task};
use jiff::Timestamp;

use crate::context::NodeContext;

const NAMESPACE: &str = "kube-node-lease";
/// Delay before retrying a failed renewal. Several attempts fit into one lease duration.
const RETRY: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(2));

/// Renews the Lease periodically. `client` must not share a request queue with pod traffic.
pub(crate) async fn run(node: Arc<NodeContext>, client: kube::Client, task: Task) {
    let api: Api<Lease> = Api::namespaced(client, NAMESPACE);
    let mut cached: Option<Lease> = None;
    let mut backoff = RETRY;
    loop {
        cached = task.report(renew(&api, &node, cached).await);
        if let Some(lease) = &cached {
            if let Some(detector) = &node.problem_detector {
                detector.record_renewal(lease);
            }
            backoff.reset();
            tokio::time::sleep(node.config.lease_renew_interval).await;
        } else {
            backoff.wait().await;
        }
    }
}

async fn renew(api: &Api<Lease>, node: &NodeContext, cached: Option<Lease>) -> Result<Lease, kube::Error> {
    let name = &node.config.node_name;
    let known = match cached {
        Some(lease) => Some(lease),
        None => api.get_opt(name).await?,
    };
    let now = MicroTime(Timestamp::now());
    match known {
        Some(mut lease) => {
            let spec = lease.spec.get_or_insert_default();
            spec.holder_identity = Some(name.clone());
            spec.lease_duration_seconds = seconds(node.config.lease_duration);
            spec.renew_time = Some(now);
            if lease.metadata.owner_references.is_none() {
                lease.metadata.owner_references = owner(node).await;
            }
            api.replace(name, &PostParams::default(), &lease).await
        }
        None => {
            let lease = Lease {
                metadata: ObjectMeta {
                    name: Some(name.clone()),
                    namespace: Some(NAMESPACE.to_owned()),
                    owner_references: owner(node).await,
                    ..ObjectMeta::default()
                },
                spec: Some(LeaseSpec {
                    holder_identity: Some(name.clone()),
                    lease_duration_seconds: seconds(node.config.lease_duration),
                    renew_time: Some(now),
                    ..LeaseSpec::default()
                }),
            };
            api.create(&PostParams::default(), &lease).await
        }
    }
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
