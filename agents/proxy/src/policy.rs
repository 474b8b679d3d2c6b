//! NetworkPolicy enforcement (ADR 14). Kubernetes leaves this to the network plugin; the closest counterparts are
//! kube-router's policy controller and `kube-network-policies`.
//!
//! A node filters only for its own pods, after DNAT and before SNAT: egress where the client runs, and ingress where
//! the server runs. `plan` turns the policies of one namespace into chains, `peers` fills the sets of pods that
//! they select, `state` computes the changes, and this module feeds it and applies them.
//!
//! # Invariants
//! - The containers of a pod start only once its rules are in the kernel ([`Gate`]).
//! - The rules of a previous run stay in place until everything that their replacement depends on has synced.
//! - The rules of a namespace are bounded, and depend on no other namespace's policies. A namespace that exceeds a
//!   limit keeps its isolation and loses its allow rules.
//! - A node without isolated pods has no table. It watches the pods of other nodes only once a namespace of its own
//!   pods has a policy.

mod gate;
mod peers;
mod plan;
mod state;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::api::core::v1::{Namespace, Pod};
use client::k8s_openapi::api::networking::v1::NetworkPolicy;
use client::kube::{Resource, ResourceExt};
use client::pod_resources::is_finished;
use client::{EventQueue, Informer, Informers, ObjectKey, Recorder, event_queue};
use component_base::health::with_causes;
use component_base::{Impact, Job};
use network::netlink::Seen;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::br_netfilter;
use crate::config::ProxyConfig;
use crate::error::ProxyError;
use crate::nft::{CHECK_NFTABLES, NftError, RETRY, Table, Watch};
pub use gate::{Gate, GateError};
use peers::PodPeer;
use plan::LocalPod;
use state::{Inputs, State, Update};

/// Minimum interval between syncs, which coalesces the changes of a rollout.
const BATCH_INTERVAL: Duration = Duration::from_millis(50);
/// Interval at which a namespace that exceeds a limit is tried again, since its peers may have become fewer.
const LIMIT_RETRY: Duration = Duration::from_secs(60);
/// Maximum time that the first sync waits for the kubelet to report the sandboxes that it has adopted.
const ADOPTION_WAIT: Duration = Duration::from_secs(20);
/// The annotation of a mirror pod, whose sandbox is reported under the UID of its static pod.
const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";

/// Enforces NetworkPolicies for the pods on `bridge` until `stop` is canceled. The rules are left in place.
pub async fn run(
    config: ProxyConfig,
    bridge: String,
    informers: Arc<Informers>,
    gate: Gate,
    stop: CancellationToken,
) -> Result<(), ProxyError> {
    let recorder = Recorder::new(informers.client(), "network-policy", &config.node_name);
    let (events, writer) = event_queue::channel(recorder);
    let tables = Tables::open()?;
    let mut enforcer = Enforcer {
        watch: Watch::of(&[&tables.ipv4, &tables.ipv6])?,
        pods: informers.selected(&format!("spec.nodeName={}", config.node_name)),
        policies: informers.of(),
        informers,
        peers: None,
        gate,
        dirty: Arc::default(),
        local: BTreeMap::new(),
        has_br_netfilter: br_netfilter::enable().is_ok(),
        events,
        kernel: Arc::new(Mutex::new(Kernel {
            tables,
            state: State::new(config, bridge.into()),
            installed: Installed::Unknown,
        })),
    };
    stop.run_until_cancelled(async { tokio::join!(enforcer.run(), writer.run()) }).await;
    enforcer.stop_peers().await;
    Ok(())
}

/// Removes the rules from the current network namespace. Idempotent.
pub fn teardown() -> Result<(), ProxyError> {
    Ok(Tables::open()?.delete()?)
}

/// The IPv4 table with the policies, and the IPv6 table that keeps pods from bypassing it.
struct Tables {
    ipv4: Table,
    ipv6: Table,
}

impl Tables {
    fn open() -> Result<Tables, NftError> {
        let [ipv4, ipv6] = Table::policy()?;
        Ok(Tables { ipv4, ipv6 })
    }

    fn delete(&self) -> Result<(), NftError> {
        if self.ipv6.is_present()? {
            self.ipv6.delete()?;
        }
        if self.ipv4.is_present()? { self.ipv4.delete() } else { Ok(()) }
    }
}

/// What the kernel has.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Installed {
    /// The rules of a previous run, those before a failed sync, or those that another program has changed.
    Unknown,
    Nothing,
    /// The rules of the current [`State`].
    Rules,
}

/// The part of the enforcer that runs on a blocking thread, because its cost depends on tenants' policies.
struct Kernel {
    tables: Tables,
    state: State,
    installed: Installed,
}

impl Kernel {
    fn sync(&mut self, update: Update) -> Result<(), NftError> {
        let changes = self.state.update(update);
        let before = std::mem::replace(&mut self.installed, Installed::Unknown);
        if !self.state.has_isolated_pods() {
            if before != Installed::Nothing {
                self.tables.delete()?;
            }
            self.installed = Installed::Nothing;
            return Ok(());
        }
        let is_intact = before == Installed::Rules && self.tables.ipv4.is_intact()?;
        let partial_sync = || {
            self.tables.ipv4.apply(&changes).inspect_err(|error| {
                tracing::warn!(
                    error = error as &dyn std::error::Error,
                    "partial sync failed; running a full sync"
                );
            })
        };
        if !is_intact || partial_sync().is_err() {
            self.tables.ipv4.rebuild(&self.state.all())?;
            if let Err(error) = self.tables.ipv6.replace(&self.state.ipv6_rules()) {
                tracing::warn!(
                    error = &error as &dyn std::error::Error,
                    "failed to block IPv6 between local pods"
                );
            }
        }
        self.installed = Installed::Rules;
        Ok(())
    }
}

/// The objects that have changed since the last sync. Bounded by the number of objects.
#[derive(Default)]
struct Dirty {
    /// The namespaces whose policies have changed.
    policies: BTreeSet<String>,
    peers: BTreeSet<ObjectKey>,
    namespaces: BTreeSet<String>,
}

/// The caches against which peer selectors are evaluated.
struct PeerCaches {
    informers: Informers,
    pods: Informer<PodPeer>,
    namespaces: Informer<Namespace>,
}

struct Enforcer {
    informers: Arc<Informers>,
    /// Selects only this node's pods.
    pods: Informer<Pod>,
    policies: Informer<NetworkPolicy>,
    peers: Option<PeerCaches>,
    gate: Gate,
    dirty: Arc<Mutex<Dirty>>,
    /// The local pods as of the last sync, by namespace.
    local: BTreeMap<String, Vec<LocalPod>>,
    has_br_netfilter: bool,
    events: EventQueue,
    kernel: Arc<Mutex<Kernel>>,
    watch: Watch,
}

impl Enforcer {
    async fn run(&mut self) {
        tokio::join!(self.pods.wait_for_version(1), self.policies.wait_for_version(1));
        self.mark_on_change(&self.policies, |dirty, key| dirty.policies.extend([key.namespace]));
        self.mark_on_change(&self.pods, |_, _| {});
        if !self.policies.list().is_empty() {
            // On a timeout, the addresses in the pods' statuses stand in.
            let _ = tokio::time::timeout(ADOPTION_WAIT, self.wait_for_adoption()).await;
        }
        let task =
            self.informers.health().register(Job::new("network-policy", Impact::Degraded, CHECK_NFTABLES));
        let mut backoff = RETRY;
        let mut limits_retried_at = Instant::now();
        loop {
            let (started, generation) = (Instant::now(), self.gate.generation());
            let mut update = self.next_update().await;
            if limits_retried_at.elapsed() >= LIMIT_RETRY {
                (update.retries_limits, limits_retried_at) = (true, started);
            }
            let kernel = self.kernel.clone();
            let result = match tokio::task::spawn_blocking(move || kernel.lock().sync(update)).await {
                Ok(result) => result,
                Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                // The runtime is shutting down.
                Err(_) => return,
            };
            self.report_limits();
            if let Err(error) = result {
                task.fail(&with_causes(&error));
                backoff.wait().await;
                continue;
            }
            task.succeed();
            backoff.reset();
            self.gate.set_applied(generation);
            self.wait_for_change(started + BATCH_INTERVAL).await;
        }
    }

    /// Waits for a change of the objects, but at least until `earliest`, or for one of the tables. That is repaired at
    /// once, because denied traffic passes meanwhile.
    async fn wait_for_change(&self, earliest: Instant) {
        let woken = async {
            tokio::time::sleep_until(earliest).await;
            let _ = tokio::time::timeout(LIMIT_RETRY, self.gate.woken()).await;
        };
        tokio::select! {
            biased;
            seen = self.watch.next() => {
                if seen == Seen::Change {
                    tracing::warn!("another program changed the NetworkPolicy rules; restoring them");
                    self.kernel.lock().installed = Installed::Unknown;
                }
            }
            () = woken => {}
        }
    }

    fn mark_on_change<K: client::informer::Kind>(
        &self,
        informer: &Informer<K>,
        mark: fn(&mut Dirty, ObjectKey),
    ) {
        let (dirty, gate) = (self.dirty.clone(), self.gate.waker());
        informer.on_change(move |change| {
            if let Some(object) = change.latest() {
                mark(&mut dirty.lock(), ObjectKey::of(object.as_ref()));
                gate.notify_one();
            }
        });
    }

    /// Waits until the kubelet has reported every pod. A status may lack the address of a running pod.
    async fn wait_for_adoption(&self) {
        let is_known =
            |pod: &Arc<Pod>| pod.annotations().contains_key(MIRROR_ANNOTATION) || self.gate.knows(pod);
        while !self.pods.list().iter().filter(|pod| is_on_pod_network(pod)).all(is_known) {
            tokio::time::sleep(BATCH_INTERVAL).await;
        }
    }

    /// Collects the changes since the last sync.
    async fn next_update(&mut self) -> Update {
        let mut update = Update::default();
        let mut changed = std::mem::take(&mut self.dirty.lock().policies);
        if !changed.is_empty() && self.peers.is_some() && self.policies.list().is_empty() {
            self.stop_peers().await;
            update.forgets_peers = true;
        }
        let local = self.local_pods();
        let namespaces = local.keys().chain(self.local.keys());
        changed.extend(namespaces.filter(|name| local.get(*name) != self.local.get(*name)).cloned());
        for namespace in changed {
            let pods = local.get(&namespace).cloned().unwrap_or_default();
            let policies = if pods.is_empty() { Vec::new() } else { self.policies.list_in(&namespace) };
            if !self.has_br_netfilter && !policies.is_empty() {
                let message = "Traffic between pods on this node is not filtered: the kernel module br_netfilter is \
                               unavailable. Load it and restart the worker.";
                self.warn(&pods, "NetworkPolicyIncomplete", message);
            }
            update.inputs.insert(namespace, Inputs { policies, pods });
        }
        self.local = local;
        if self.peers.is_none() && update.inputs.values().any(|inputs| !inputs.policies.is_empty()) {
            self.start_peers().await;
        }
        let (pods, namespaces) = {
            let mut dirty = self.dirty.lock();
            (std::mem::take(&mut dirty.peers), std::mem::take(&mut dirty.namespaces))
        };
        if let Some(caches) = &self.peers {
            for key in pods {
                let pod = caches.pods.get(&key);
                update.peers.push((key, pod));
            }
            for name in namespaces {
                let namespace = caches.namespaces.get(&ObjectKey::new("", name.as_str()));
                update.namespace_labels.push((name, namespace.map(|namespace| namespace.labels().clone())));
            }
        }
        update
    }

    async fn start_peers(&mut self) {
        let informers = Informers::new(self.informers.client());
        let (pods, namespaces) = (informers.of::<PodPeer>(), informers.of::<Namespace>());
        self.mark_on_change(&pods, |dirty, key| dirty.peers.extend([key]));
        self.mark_on_change(&namespaces, |dirty, key| dirty.namespaces.extend([key.name]));
        let caches = self.peers.insert(PeerCaches { informers, pods, namespaces });
        // With incomplete sets, the rules would deny traffic that the policies allow.
        tokio::join!(caches.pods.wait_for_version(1), caches.namespaces.wait_for_version(1));
    }

    async fn stop_peers(&mut self) {
        if let Some(caches) = self.peers.take() {
            caches.informers.stop().await;
        }
    }

    /// Returns the pods that have an address on this node, by namespace. The kubelet's reports take precedence over
    /// statuses, which lag behind and disappear with a forced deletion.
    fn local_pods(&self) -> BTreeMap<String, Vec<LocalPod>> {
        let published = self.pods.list();
        let unreported = published.iter().filter(|pod| is_on_pod_network(pod) && !self.gate.knows(pod));
        let mut by_address: BTreeMap<Ipv4Addr, Arc<Pod>> = unreported
            .filter_map(|pod| Some((pod.status.as_ref()?.pod_ip.as_ref()?.parse().ok()?, pod.clone())))
            .collect();
        for (address, pod) in self.gate.sandboxes() {
            let latest = self.pods.get(&ObjectKey::of(pod.as_ref()));
            by_address.insert(
                address,
                latest.filter(|latest| latest.metadata.uid == pod.metadata.uid).unwrap_or(pod),
            );
        }
        let mut by_namespace: BTreeMap<String, Vec<LocalPod>> = BTreeMap::new();
        for (address, pod) in by_address {
            by_namespace
                .entry(pod.namespace().unwrap_or_default())
                .or_default()
                .push(LocalPod { address, pod });
        }
        by_namespace
    }

    fn report_limits(&self) {
        for (namespace, limit) in self.kernel.lock().state.take_exceeded() {
            tracing::warn!(namespace, %limit, "NetworkPolicies exceed a limit; denying the traffic that they allow");
            let message = format!(
                "The NetworkPolicies of this namespace need {limit} on this node, so the pods that they select are \
                 isolated and nothing is allowed. Merge or simplify the policies."
            );
            let pods = self.local.get(&namespace).map(Vec::as_slice).unwrap_or_default();
            self.warn(pods, "NetworkPolicyLimitExceeded", &message);
        }
    }

    fn warn(&self, pods: &[LocalPod], reason: &'static str, message: &str) {
        for LocalPod { pod, .. } in pods {
            self.events.warning(pod.object_ref(&()), reason, message);
        }
    }
}

/// Returns whether a pod has or will have an address of its own.
fn is_on_pod_network(pod: &Pod) -> bool {
    !is_finished(pod) && pod.spec.as_ref().and_then(|spec| spec.host_network) != Some(true)
}
