//! A node without containers that loads the control plane as a kubelet does: it watches its own pods, reports them
//! as running, and renews its Lease. The upstream counterpart is Kubemark's hollow kubelet.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, Time};
use client::k8s_openapi::jiff::Timestamp;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::{Semaphore, mpsc};

use super::client::{Client, Watch};
use super::meter::{Outcomes, timed};

/// The key of the label and the taint that reserve a node for one run. The value is the run's namespace.
pub(super) const RUN_KEY: &str = "bench.xebec.invalid/run";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
/// The kubelet's default interval between Lease renewals.
pub(super) const HEARTBEAT: Duration = Duration::from_secs(10);
/// The number of heartbeats per report of an unchanged node status: five minutes, as in the kubelet.
const HEARTBEATS_PER_STATUS: u32 = 30;
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of concurrent heartbeats and watch requests. Each takes a connection, so a stalled server would
/// otherwise receive two per node. The wait counts as latency.
const REQUESTS_MAX: usize = 128;

/// The state that all nodes of a run share.
pub(super) struct Fleet {
    /// Receives the name of each pod that was reported as running. If `None`, pod status is not reported.
    running: Option<mpsc::Sender<(String, Instant)>>,
    requests: Semaphore,
    pub(super) heartbeats: Mutex<Outcomes>,
    /// For each node with an open watch, the index of its master and the time at which it was opened.
    pub(super) watches: Mutex<Vec<Option<(usize, Instant)>>>,
    /// The number of watches that could not resume from their last resourceVersion.
    pub(super) relists: AtomicUsize,
}

impl Fleet {
    pub(super) fn new(nodes: usize, running: Option<mpsc::Sender<(String, Instant)>>) -> Arc<Fleet> {
        Arc::new(Fleet {
            running,
            requests: Semaphore::new(REQUESTS_MAX),
            heartbeats: Mutex::default(),
            watches: Mutex::new(vec![None; nodes]),
            relists: AtomicUsize::new(0),
        })
    }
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
    index: usize,
    /// The resourceVersion of the new Node. No pod was bound to it earlier.
    registered: String,
    fleet: Arc<Fleet>,
}

impl HollowNode {
    /// Creates the Node and its Lease, and opens the node's pod watch.
    pub(super) async fn register(
        client: &Client,
        index: usize,
        fleet: Arc<Fleet>,
    ) -> Result<(HollowNode, Watch)> {
        let name = format!("{}-{index}", client.namespace);
        let size = json!({"cpu": "32", "memory": "128Gi", "pods": "110"});
        let node = json!({
            "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name, RUN_KEY: client.namespace}},
            "spec": {"taints": [{"key": RUN_KEY, "value": client.namespace, "effect": "NoSchedule"}]},
            "status": {"capacity": size, "allocatable": size, "conditions": [ready_condition()]},
        });
        let created = client.create_and_read("/api/v1/nodes", &node).await?["metadata"].take();
        let Metadata { uid, resource_version: registered, .. } = serde_json::from_value(created)?;
        let owner = json!({"apiVersion": "v1", "kind": "Node", "name": name, "uid": uid});
        let lease = json!({
            "metadata": {"name": name, "ownerReferences": [owner]},
            "spec": {"holderIdentity": name, "leaseDurationSeconds": 40, "renewTime": MicroTime(Timestamp::now())},
        });
        client.create(LEASES, &lease).await?;
        let node = HollowNode { client: client.clone(), name, index, registered, fleet };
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
                let _permit = self.fleet.requests.acquire().await?;
                let renewal = json!({"spec": {"renewTime": MicroTime(Timestamp::now())}});
                self.client.patch(&format!("{LEASES}/{}", self.name), &renewal).await?;
                if count.is_multiple_of(HEARTBEATS_PER_STATUS) {
                    let status = json!({"status": {"conditions": [ready_condition()]}});
                    self.client.patch(&format!("/api/v1/nodes/{}/status", self.name), &status).await?;
                }
                Ok(())
            };
            let outcome = timed(heartbeat).await;
            self.fleet.heartbeats.lock().record(outcome);
        }
    }

    /// Starts the node's pods. When the watch is interrupted or the client switches masters, the watch resumes after
    /// the last event or bookmark that was handled.
    async fn run_pods(&self, first: Watch) {
        let (mut first, mut resource_version, mut started) =
            (Some(first), self.registered.clone(), BTreeSet::new());
        loop {
            let master = self.client.master();
            let attempt = async {
                let watch = match first.take() {
                    Some(watch) => watch,
                    None => self.resume(&mut resource_version).await?,
                };
                self.fleet.watches.lock()[self.index] = Some((master, Instant::now()));
                self.follow(watch, &mut resource_version, &mut started).await
            };
            let attempt_and_back_off = async {
                let Err(error) = attempt.await;
                self.fleet.watches.lock()[self.index] = None;
                tracing::debug!(node = self.name, %error, "pod watch interrupted; retrying");
                tokio::time::sleep(RETRY_DELAY).await;
            };
            tokio::select! {
                // Boxed, because the state of a request is large and would be held twice.
                () = Box::pin(attempt_and_back_off) => {}
                () = self.client.moved_from(master) => {}
            }
        }
    }

    async fn resume(&self, resource_version: &mut String) -> Result<Watch> {
        let _permit = self.fleet.requests.acquire().await?;
        let watch = self.watch(resource_version).await;
        if watch.as_ref().is_err_and(|error| error.to_string().contains("410 Gone")) {
            self.relist(resource_version);
        }
        watch
    }

    /// Makes the next watch start with the current state of all pods.
    fn relist(&self, resource_version: &mut String) {
        resource_version.clear();
        self.fleet.relists.fetch_add(1, Ordering::Relaxed);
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
        let is_relist = resource_version.is_empty();
        while let Some(line) = watch.next().await? {
            let Event { event_type, object: Object { metadata } } = serde_json::from_slice(line)?;
            match event_type.as_str() {
                "ERROR" => {
                    self.relist(resource_version);
                    bail!("the watch has expired");
                }
                "DELETED" => _ = started.remove(&metadata.uid),
                // The pods of other namespaces, such as those of DaemonSets, must not appear to serve traffic.
                "ADDED"
                    if self.fleet.running.is_some()
                        && metadata.namespace == self.client.namespace
                        && !started.contains(&metadata.uid) =>
                {
                    // The initial events are not ordered by resourceVersion, so a failure here starts over.
                    if is_relist {
                        resource_version.clear();
                    }
                    let condition = json!({"type": "Ready", "status": "True", "lastTransitionTime": Time(Timestamp::now())});
                    let status = json!({"status": {"phase": "Running", "conditions": [condition]}});
                    self.client
                        .patch(&self.client.namespaced(&format!("pods/{}/status", metadata.name)), &status)
                        .await?;
                    started.insert(metadata.uid);
                    if let Some(running) = &self.fleet.running {
                        // Only replacements of deleted pods can exceed the capacity.
                        running.try_send((metadata.name, Instant::now())).ok();
                    }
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
