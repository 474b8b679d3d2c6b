//! The handshake between the kubelet and the enforcer, which keeps a new pod's containers from starting before its
//! policies apply. A CNI plugin achieves the same by delaying its response to `ADD`.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use client::k8s_openapi::api::core::v1::Pod;
use client::k8s_openapi::api::networking::v1::NetworkPolicy;
use client::kube::api::ListParams;
use client::kube::{self, Api, ResourceExt};
use client::{Informer, Informers};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, watch};

/// Maximum number of concurrent lists of a namespace's policies, which bounds their memory.
const LISTS_MAX: usize = 4;

/// The policies of a new pod's namespace could not be read.
#[derive(Debug, thiserror::Error)]
#[error("failed to list NetworkPolicies: {0}")]
pub struct GateError(Box<kube::Error>);

/// The sandboxes of this node, and the progress of enforcement. Clones share their state.
#[derive(Clone)]
pub struct Gate(Arc<Shared>);

struct Shared {
    client: kube::Client,
    policies: Informer<NetworkPolicy>,
    lists: Semaphore,
    reports: Mutex<Reports>,
    wake: Arc<Notify>,
    /// The generation that the kernel's rules reflect.
    applied: watch::Sender<u64>,
}

#[derive(Default)]
struct Reports {
    /// By pod UID.
    sandboxes: BTreeMap<String, Sandbox>,
    /// Advances with every new address and every wait.
    generation: u64,
}

struct Sandbox {
    pod: Arc<Pod>,
    address: Option<Ipv4Addr>,
    /// The generation in which the address was first reported.
    since: u64,
}

impl Gate {
    /// Creates a gate, to be passed to [`super::run`] with the same `informers`.
    pub fn new(informers: &Informers) -> Gate {
        Gate(Arc::new(Shared {
            client: informers.client(),
            policies: informers.of(),
            lists: Semaphore::new(LISTS_MAX),
            reports: Mutex::default(),
            wake: Arc::default(),
            applied: watch::Sender::new(0),
        }))
    }

    /// Records the address of a pod's sandbox, or that it has none.
    pub fn report(&self, pod: &Arc<Pod>, address: Option<Ipv4Addr>) {
        let uid = pod.uid().unwrap_or_default();
        let mut reports = self.0.reports.lock();
        if let Some(known) = reports.sandboxes.get_mut(&uid).filter(|known| known.address == address) {
            known.pod = pod.clone();
            return;
        }
        reports.generation += 1;
        let since = reports.generation;
        reports.sandboxes.insert(uid, Sandbox { pod: pod.clone(), address, since });
        self.0.wake.notify_one();
    }

    /// Records that a pod has been removed from the node.
    pub fn forget(&self, uid: &str) {
        self.0.reports.lock().sandboxes.remove(uid);
        self.0.wake.notify_one();
    }

    /// Waits until the policies of a reported pod are enforced. For a pod that `is_new`, that includes every policy
    /// that was created before it, even if the watch has not delivered it yet.
    pub async fn wait(&self, pod: &Pod, is_new: bool) -> Result<(), GateError> {
        let Shared { client, policies, lists, reports, wake, applied } = &*self.0;
        let namespace = pod.namespace().unwrap_or_default();
        let mut newest = 0;
        if is_new {
            let _permit = lists.acquire().await;
            let api: Api<NetworkPolicy> = Api::namespaced(client.clone(), &namespace);
            let list = api.list_metadata(&ListParams::default()).await;
            let list = list.map_err(|error| GateError(Box::new(error)))?;
            let versions =
                list.iter().filter_map(|policy| policy.metadata.resource_version.as_ref()?.parse().ok());
            match versions.max() {
                Some(version) => newest = version,
                None => return Ok(()),
            }
        }
        policies.wait_for_version(newest).await;
        if policies.list_in(&namespace).is_empty() {
            return Ok(());
        }
        let generation = {
            let mut reports = reports.lock();
            reports.generation += 1;
            reports.generation
        };
        wake.notify_one();
        // This cannot fail because `self` owns the sender.
        let _ = applied.subscribe().wait_for(|applied| *applied >= generation).await;
        Ok(())
    }

    pub(super) fn knows(&self, pod: &Pod) -> bool {
        pod.metadata.uid.as_ref().is_some_and(|uid| self.0.reports.lock().sandboxes.contains_key(uid))
    }

    /// Returns the pods that have an address, oldest report first, because an address may have been reused.
    pub(super) fn sandboxes(&self) -> Vec<(Ipv4Addr, Arc<Pod>)> {
        let reports = self.0.reports.lock();
        let mut sandboxes: Vec<&Sandbox> = reports.sandboxes.values().collect();
        sandboxes.sort_by_key(|sandbox| sandbox.since);
        sandboxes.iter().filter_map(|sandbox| Some((sandbox.address?, sandbox.pod.clone()))).collect()
    }

    pub(super) fn generation(&self) -> u64 {
        self.0.reports.lock().generation
    }

    pub(super) fn set_applied(&self, generation: u64) {
        self.0.applied.send_replace(generation);
    }

    pub(super) fn waker(&self) -> Arc<Notify> {
        self.0.wake.clone()
    }

    pub(super) async fn woken(&self) {
        self.0.wake.notified().await;
    }
}
