//! The Node object: registration, status, heartbeat Lease, and the node's part of the pod network.

mod facts;
mod lease;
mod local_path;
mod network;
mod runtime;
mod status;

use std::sync::Arc;
use std::time::Duration;

use client::ObjectKey;
use client::k8s_openapi::api::core::v1::{Node as NodeObject, NodeStatus, ObjectReference};
use client::kube::api::{Patch, PatchParams, PostParams};
use client::kube::{self, Api};
use jiff::Timestamp;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::pods::execute::Node;

pub(crate) use facts::{Machine, Offered, Reserved, node_facts, reserved};
pub(crate) use lease::keep as keep_lease;
pub(crate) use local_path::keep as remove_volumes;
pub(crate) use network::keep as keep_network;
pub(crate) use status::object;

/// The Kubernetes version that this kubelet does as.
pub(crate) const VERSION: &str = "v1.36.0";
/// An unchanged status is written this often.
const STATUS_UNCHANGED: Duration = Duration::from_secs(300);
/// While the node is not ready it is looked at this often: others wait for it.
const UNREADY_LOOK: Duration = Duration::from_millis(250);
/// After a failed write.
const RETRY: Duration = Duration::from_secs(1);
/// Images that the status names, the largest first, as upstream.
const IMAGES_MAX: usize = 50;

/// What an event of the node is about.
pub(crate) fn reference(name: &str) -> ObjectReference {
    ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("Node".to_owned()),
        name: Some(name.to_owned()),
        // As upstream, which knows no UID when it starts.
        uid: Some(name.to_owned()),
        ..ObjectReference::default()
    }
}

/// Registers the Node and keeps its status current, for ever.
pub(crate) async fn keep_status(node: Arc<Node>, machine: Machine) {
    let api: Api<NodeObject> = Api::all(node.client.clone());
    let mut registered: Option<NodeObject> = None;
    let mut written: Option<(NodeStatus, Instant)> = None;
    let mut asked = Instant::now();
    let (mut runtime, mut images) = (runtime::LastHeard::default(), Vec::new());
    loop {
        let known = match registered.take() {
            Some(known) => known,
            None => match register(&api, &node, &machine).await {
                Ok(known) => {
                    node.events.normal(reference(&node.config.node_name), "Starting", "Starting kubelet.");
                    known
                }
                Err(error) => {
                    tracing::warn!(%error, node = node.config.node_name, "the Node cannot be registered; trying again");
                    tokio::time::sleep(RETRY).await;
                    continue;
                }
            },
        };
        let now = Timestamp::now();
        images = node.cri.images().await.unwrap_or(images);
        let seen = status::Seen {
            readiness: runtime.note(node.cri.ready().await, Instant::now()),
            images: images.clone(),
            pressures: node.eviction.pressures(),
        };
        let old =
            written.as_ref().map(|(status, _)| status.clone()).or(known.status.clone()).unwrap_or_default();
        let mut status = status::status(&node.config, &machine, node.allocatable, &seen, &old, now);
        let shown = node.nodes.get(&ObjectKey::new("", &node.config.node_name));
        let shown = shown.and_then(|node| node.status.clone()).unwrap_or_default();
        status::offer_added(&mut status, &shown);
        let ready = status::is_ready(&status);
        let mut due = written
            .as_ref()
            .is_none_or(|(last, at)| at.elapsed() >= STATUS_UNCHANGED || !status::is_same(last, &status));
        registered = Some(known);
        if !due && asked.elapsed() >= node.config.node_status_interval {
            // Others may have deleted the Node, or marked it as one that nobody hears of.
            asked = Instant::now();
            due = match api.get(&node.config.node_name).await {
                Ok(shown) => !status::is_told(&shown.status.unwrap_or_default(), &status),
                Err(kube::Error::Api(answer)) => answer.code == 404,
                Err(_) => false,
            };
        }
        if due {
            let patch = status::patch(&status, &shown);
            match api
                .patch_status(&node.config.node_name, &PatchParams::default(), &Patch::Strategic(&patch))
                .await
            {
                Ok(_) => {
                    if ready && !status::is_ready(&old) {
                        let message = format!("Node {} status is now: NodeReady", node.config.node_name);
                        node.events.normal(reference(&node.config.node_name), "NodeReady", message);
                    }
                    written = Some((status, Instant::now()));
                }
                Err(kube::Error::Api(answer)) if answer.code == 404 => {
                    tracing::warn!(
                        node = node.config.node_name,
                        "the Node was deleted; registering it again"
                    );
                    registered = None;
                    written = None;
                    continue;
                }
                Err(error) => {
                    tracing::warn!(%error, node = node.config.node_name, "the Node's status cannot be written");
                    tokio::time::sleep(RETRY).await;
                    continue;
                }
            }
        }
        let pause = if ready { node.config.node_status_interval } else { UNREADY_LOOK };
        // That the time is up is no error.
        let _ = tokio::time::timeout(pause, node.eviction.pressed.notified()).await;
    }
}

/// Creates the Node, or brings labels and annotations of one that exists up to date.
async fn register(api: &Api<NodeObject>, node: &Node, machine: &Machine) -> Result<NodeObject, kube::Error> {
    let object = status::object(&node.config, machine, node.allocatable, Timestamp::now());
    match api.create(&PostParams::default(), &object).await {
        Err(kube::Error::Api(answer)) if answer.code == 409 => {
            let meta = &object.metadata;
            let own: Value = json!({"metadata": {"labels": meta.labels, "annotations": meta.annotations}});
            api.patch(&node.config.node_name, &PatchParams::default(), &Patch::Merge(&own)).await
        }
        created => created,
    }
}
