//! A node without containers that loads the control plane as a kubelet does: it watches its own pods, reports them
//! as running, and renews its Lease. The upstream counterpart is Kubemark's hollow kubelet.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Result, bail};
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, Time};
use client::k8s_openapi::jiff::Timestamp;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::client::{Client, Watch};
use super::meter::timed;

/// The key of the label and the taint that reserve a node for one run. The value is the run's namespace.
pub(super) const RUN_KEY: &str = "bench.xebec.invalid/run";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
/// The kubelet's default interval between Lease renewals.
pub(super) const HEARTBEAT: Duration = Duration::from_secs(10);
/// The number of heartbeats per report of an unchanged node status: five minutes, as in the kubelet.
const HEARTBEATS_PER_STATUS: u32 = 30;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// What a node tells the benchmark.
pub(super) enum Report {
    Heartbeat(Result<Duration>),
    /// The pod with this name has been reported as running.
    Running(String),
}

#[derive(Deserialize)]
struct Event {
    #[serde(rename = "type")]
    event_type: String,
    object: Object,
}

#[derive(Deserialize)]
struct Object {
    metadata: Metadata,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    namespace: String,
    name: String,
    uid: String,
    resource_version: String,
}

pub(super) struct HollowNode {
    client: Client,
    name: String,
    reports: mpsc::Sender<Report>,
}

impl HollowNode {
    /// Creates the Node and its Lease, and opens the node's pod watch.
    pub(super) async fn register(
        client: &Client,
        index: usize,
        reports: mpsc::Sender<Report>,
    ) -> Result<(HollowNode, Watch)> {
        let name = format!("{}-{index}", client.namespace);
        let size = json!({"cpu": "32", "memory": "128Gi", "pods": "110"});
        let node = json!({
            "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name, RUN_KEY: client.namespace}},
            "spec": {"taints": [{"key": RUN_KEY, "value": client.namespace, "effect": "NoSchedule"}]},
            "status": {"capacity": size, "allocatable": size, "conditions": [ready_condition()]},
        });
        let uid = client.create_and_read("/api/v1/nodes", &node).await?["metadata"]["uid"].take();
        let owner = json!({"apiVersion": "v1", "kind": "Node", "name": name, "uid": uid});
        let lease = json!({
            "metadata": {"name": name, "ownerReferences": [owner]},
            "spec": {"holderIdentity": name, "leaseDurationSeconds": 40, "renewTime": MicroTime(Timestamp::now())},
        });
        client.create(LEASES, &lease).await?;
        let node = HollowNode { client: client.clone(), name, reports };
        let watch = node.watch("").await?;
        Ok((node, watch))
    }

    /// Runs until the future is dropped. `phase` delays the first heartbeat, so that nodes do not send theirs at once.
    pub(super) async fn run(self, watch: Watch, phase: Duration) {
        tokio::join!(self.send_heartbeats(phase), self.run_pods(watch));
    }

    async fn send_heartbeats(&self, phase: Duration) {
        let mut ticks = tokio::time::interval_at(tokio::time::Instant::now() + phase, HEARTBEAT);
        for count in 1_u32.. {
            ticks.tick().await;
            let heartbeat = async {
                let renewal = json!({"spec": {"renewTime": MicroTime(Timestamp::now())}});
                self.client.patch(&format!("{LEASES}/{}", self.name), &renewal).await?;
                if count.is_multiple_of(HEARTBEATS_PER_STATUS) {
                    let status = json!({"status": {"conditions": [ready_condition()]}});
                    self.client.patch(&format!("/api/v1/nodes/{}/status", self.name), &status).await?;
                }
                Ok(())
            };
            self.reports.send(Report::Heartbeat(timed(heartbeat).await)).await.ok();
        }
    }

    /// Starts the node's pods. An interrupted watch resumes after the last event that was handled.
    async fn run_pods(&self, first: Watch) {
        let (mut watch, mut resource_version, mut started) = (Ok(first), String::new(), BTreeSet::new());
        loop {
            let Err(error) = async { self.follow(watch?, &mut resource_version, &mut started).await }.await;
            tracing::debug!(node = self.name, %error, "pod watch interrupted; retrying");
            tokio::time::sleep(RETRY_DELAY).await;
            watch = self.watch(&resource_version).await;
        }
    }

    async fn watch(&self, resource_version: &str) -> Result<Watch> {
        let selector = format!("fieldSelector=spec.nodeName%3D{}", self.name);
        let path = format!(
            "/api/v1/pods?watch=1&allowWatchBookmarks=1&{selector}&resourceVersion={resource_version}"
        );
        self.client.watch(&path).await
    }

    async fn follow(
        &self,
        mut watch: Watch,
        resource_version: &mut String,
        started: &mut BTreeSet<String>,
    ) -> Result<Infallible> {
        while let Some(line) = watch.next().await? {
            let Event { event_type, object: Object { metadata } } = serde_json::from_slice(line)?;
            match event_type.as_str() {
                "ERROR" => {
                    resource_version.clear();
                    bail!("the watch has expired");
                }
                "DELETED" => _ = started.remove(&metadata.uid),
                // The pods of other namespaces, such as those of DaemonSets, must not appear to serve traffic.
                "ADDED"
                    if metadata.namespace == self.client.namespace && !started.contains(&metadata.uid) =>
                {
                    // The initial events are not ordered by resourceVersion, so a failure here starts over.
                    resource_version.clear();
                    let condition = json!({"type": "Ready", "status": "True", "lastTransitionTime": Time(Timestamp::now())});
                    let status = json!({"status": {"phase": "Running", "conditions": [condition]}});
                    self.client
                        .patch(&self.client.namespaced(&format!("pods/{}/status", metadata.name)), &status)
                        .await?;
                    started.insert(metadata.uid);
                    self.reports.send(Report::Running(metadata.name)).await.ok();
                }
                _ => {}
            }
            *resource_version = metadata.resource_version;
        }
        bail!("the server closed the watch")
    }
}

fn ready_condition() -> Value {
    json!({"type": "Ready", "status": "True", "reason": "KubeletReady", "lastHeartbeatTime": Time(Timestamp::now())})
}
