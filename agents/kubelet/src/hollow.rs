//! A kubelet without a host, for `xebec bench scale`. The upstream counterpart is Kubemark's hollow kubelet.
//!
//! The real kubelet's code builds and writes its Node, its Lease and the status of its pods, from what a fake runtime
//! reports: that every container runs at once. It has no pod workers, so it sets up no volumes and records no Events.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::{Arc, LazyLock};

use client::k8s_openapi::api::core::v1::{Namespace, Node, NodeStatus, Pod, PodStatus, Service, Taint};
use client::kube::api::{Patch, PatchParams, PostParams};
use client::kube::{self, Api};
use client::{Informer, Informers, ObjectKey, Workqueue};
use component_base::env;
use k8s_cri::v1 as cri;
use tokio::sync::watch;

use crate::config::{Containerd, KubeletConfig, ServerConfig};
use crate::cri::Readiness;
use crate::host::MachineInfo;
use crate::node::lease;
use crate::node::machine::NodeResources;
use crate::node::status::{self, NodeObservation};
use crate::node::status_updater::next_report;
use crate::plan::sync_state::SyncState;
use crate::pod::identity::runtime_uid;
use crate::runtime::observed::{self, Observed, Sandbox};
use crate::status::generate::{self, StatusInputs};
use crate::status::manager::{StatusManager, SyncResult};

const RUNTIME: &str = "hollow";
/// An address that is reserved for benchmarks (RFC 2544).
const HOST_IP: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);
static MACHINE: LazyLock<MachineInfo> = LazyLock::new(|| MachineInfo {
    cpus: 32,
    memory_bytes: 128 << 30,
    ..MachineInfo::read(Path::new("/"), format!("{RUNTIME}://1"))
});

/// The kubelet of one hollow node.
pub struct HollowKubelet {
    config: KubeletConfig,
    client: kube::Client,
    pods: Informer<Pod>,
    nodes: Informer<Node>,
}

impl HollowKubelet {
    /// Creates a ready Node with `taint` and an equal label, starts the watches that any kubelet has, and waits for its pods.
    pub async fn register(
        informers: &Informers,
        name: &str,
        taint: Taint,
    ) -> Result<HollowKubelet, kube::Error> {
        let unused = watch::channel(String::new()).1;
        let server = ServerConfig { port: 10250, certificate_pem: unused.clone(), client_ca_pem: unused };
        let mut config = KubeletConfig::new(name, HOST_IP, "", Containerd::Endpoint("".into()), server);
        config.has_local_path = false;
        config.node_labels.insert(taint.key.clone(), taint.value.clone().unwrap_or_default());
        config.node_taints.push(taint);
        let mut node =
            status::object(&config, &MACHINE, MACHINE.unreserved(NodeResources::default()), env::now());
        node.status = Some(node_status(&config, &NodeStatus::default()));
        let mut backoff = lease::RETRY;
        while let Err(error) = Api::all(informers.client()).create(&PostParams::default(), &node).await {
            match error {
                kube::Error::Api(status) if status.code == 429 => backoff.wait().await,
                error => return Err(error),
            }
        }
        informers.of::<Service>();
        let nodes = informers.selected(&format!("metadata.name={name}"));
        let pods = informers.selected(&format!("spec.nodeName={name}"));
        pods.wait_for_version(1).await;
        Ok(HollowKubelet { config, client: informers.client(), pods, nodes })
    }

    /// Starts the watches for routes and fencing, which upstream's kubelet lacks, and waits for the list of Nodes.
    pub async fn watch_peers(informers: &Informers) {
        informers.metadata::<Namespace>();
        informers.projected::<Node>().wait_for_version(1).await;
    }

    /// Renews the Lease as one of `nodes`, and reports the Node's status when it is due. Never returns.
    pub async fn send_heartbeats(&self, nodes: usize) {
        // As in a worker, a status report that waits for an overloaded master must not delay a renewal.
        tokio::join!(self.renew_lease(nodes), self.keep_status());
    }

    async fn keep_status(&self) {
        let mut due_at = next_report();
        loop {
            if let Some(node) = self.nodes.get(&ObjectKey::new("", &self.config.node_name))
                && let Some(published) = &node.status
                && (due_at <= tokio::time::Instant::now() || !status::is_ready(published))
                && Box::pin(self.report_status(published)).await.is_ok()
            {
                due_at = next_report();
            }
            tokio::time::sleep(self.config.lease_renew_interval).await;
        }
    }

    async fn renew_lease(&self, nodes: usize) {
        let name = &self.config.node_name;
        let mut cached = None;
        let mut backoff = lease::RETRY;
        loop {
            let renewed = Box::pin(lease::renew(&self.client, &self.config, cached.take())).await;
            let Ok(written) = renewed else {
                backoff.wait().await;
                continue;
            };
            cached = Some(written);
            backoff.reset();
            tokio::time::sleep(lease::until_slot(name, nodes, self.config.lease_renew_interval, env::now()))
                .await;
        }
    }

    async fn report_status(&self, published: &NodeStatus) -> Result<Node, kube::Error> {
        let patch = Patch::Strategic(status::patch(&node_status(&self.config, published), published));
        Api::all(self.client.clone())
            .patch_status(&self.config.node_name, &PatchParams::default(), &patch)
            .await
    }

    /// Reports each new pod in `namespace` as running, and passes its name to `started`. Other pods, such as those of
    /// DaemonSets, must not appear to serve traffic. Never returns.
    pub async fn run_pods(&self, namespace: &str, started: &(dyn Fn(&str) + Sync)) {
        let queue = Arc::new(Workqueue::default());
        let added = queue.clone();
        self.pods.on_change(move |change| {
            if let (None, Some(pod)) = (&change.old, &change.new) {
                added.add(ObjectKey::of(pod.as_ref()));
            }
        });
        loop {
            let item = queue.take().await;
            let key = item.key();
            if key.namespace == namespace
                && let Some(pod) = self.pods.get(key)
            {
                match Box::pin(StatusManager::default().report(&self.client, &pod, running_status(&pod)))
                    .await
                {
                    SyncResult::Synced => started(&key.name),
                    SyncResult::Retry => queue.retry(key.clone()),
                    SyncResult::Rejected => {}
                }
            }
            item.finish();
        }
    }
}

fn node_status(config: &KubeletConfig, old: &NodeStatus) -> NodeStatus {
    let seen = NodeObservation::idle(Readiness::default());
    let allocatable = MACHINE.unreserved(NodeResources::default());
    let status = status::status(config, &MACHINE, allocatable, &seen, old, env::now());
    // With an address, the real nodes of the cluster would route to this one.
    NodeStatus { addresses: None, ..status }
}

/// Returns the status of a pod whose containers have all started and passed their probes.
fn running_status(pod: &Pod) -> PodStatus {
    let (now, id) = (env::now(), runtime_uid(pod));
    let mut observed = Observed::default();
    let mut sync_state = SyncState::default();
    observed.sandboxes.push(Sandbox { id: id.to_owned(), ready: true, attempt: 0, ips: Vec::new() });
    for spec in pod.spec.iter().flat_map(|spec| &spec.containers) {
        let status = cri::ContainerStatus {
            id: format!("{id}-{}", spec.name),
            metadata: Some(cri::ContainerMetadata { name: spec.name.clone(), attempt: 0 }),
            state: cri::ContainerState::ContainerRunning.into(),
            started_at: now.as_nanosecond() as i64,
            ..cri::ContainerStatus::default()
        };
        sync_state.started.insert(status.id.clone());
        sync_state.ready.insert(status.id.clone());
        observed.containers.push(observed::container(id.to_owned(), status));
    }
    generate::status(&StatusInputs {
        pod,
        reported: &pod.status.clone().unwrap_or_default(),
        observed: &observed,
        sync_state: &sync_state,
        waiting: &BTreeMap::new(),
        node_ip: HOST_IP,
        runtime_name: RUNTIME,
        terminating: false,
        now,
    })
}
