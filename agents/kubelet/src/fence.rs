//! The worker's side of [`fencing`]: the permits of its fenced pods. Upstream's kubelet has no counterpart.
//!
//! `renewal` arms and extends them with the node's Lease, and `promises` without a quorum. Pod workers start nothing
//! without one. They reach the `enforcer` process through `files`. A node without such pods has neither.

pub(crate) mod enforcer;
mod files;
pub(crate) mod launcher;
pub(crate) mod promises;
pub(crate) mod renewal;
mod watchdog;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use client::informer::Metadata;
use client::k8s_openapi::api::core::v1::{Namespace, Pod};
use client::kube::ResourceExt;
use client::{Informer, Informers, ObjectKey};
use component_base::{Impact, Job, Task};
use fencing::{LABEL, Permit, Timing, Voters, Witnesses};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use self::files::{Markers, Order, Orders};
use crate::cgroups;
use crate::cgroups::hierarchy::Hierarchy;
use crate::context::NodeContext;
use crate::pod::identity::{PodIdentity, is_static, mirrored, runtime_uid};

const TIMING: Timing = Timing::STANDARD;
/// The time after which a pod reports that it waits for a permit. It spans an election and several renewals.
const PERMIT_WAIT: Duration = Duration::from_secs(10);
/// The interval at which the worker checks the deadlines itself. It is a small part of the margin.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const ARMING: Job = Job::new(
    "fence",
    Impact::Degraded,
    "fenced pods neither start nor fail over; check --fencing-watchdog, /run and the worker's directory",
);

/// The fenced pods of this node.
pub(crate) struct Fence {
    node: Arc<NodeContext>,
    pods: Informer<Pod>,
    namespaces: Informer<Metadata>,
    boot_id: String,
    markers: Markers,
    state: Mutex<State>,
    /// Signals each change of the permits.
    changed: watch::Sender<()>,
    /// Notified when a pod has opted in, so that it need not wait for the next renewal.
    pub(crate) wants_renewal: Arc<Notify>,
    arming: Task,
}

#[derive(Default)]
struct State {
    /// By pod UID.
    entries: BTreeMap<String, Entry>,
    /// The time by which the enforcer's orders had all entries, or `None` if they lack one.
    ordered_at: Option<Duration>,
    voters: Voters,
    witnesses: Witnesses,
    /// Why the last renewal could not arm every pod.
    obstacle: Option<String>,
}

struct Entry {
    permit: Permit,
    /// Whether the pod still opts in, as far as is known.
    is_wanted: bool,
    /// Whether its marker is on the disk.
    is_marked: bool,
}

impl Fence {
    /// Takes over the permits of the previous worker. Those from before a reboot have expired.
    pub(crate) fn load(
        node: Arc<NodeContext>,
        informers: &Informers,
        pods: Informer<Pod>,
        boot_id: String,
    ) -> io::Result<Arc<Fence>> {
        let markers = Markers::below(&node.config.root_dir);
        let mut entries = BTreeMap::new();
        for uid in markers.list()? {
            entries.insert(uid, Entry { permit: Permit::EXPIRED, is_wanted: true, is_marked: false });
        }
        if let Some(orders) = Orders::read(&node.config.fencing.state_dir)?
            && orders.boot_id == boot_id
        {
            for (uid, Order { permit, .. }) in orders.pods {
                entries.insert(uid, Entry { permit, is_wanted: true, is_marked: false });
            }
        }
        let fence = Arc::new(Fence {
            node,
            pods,
            namespaces: informers.metadata::<Namespace>(),
            boot_id,
            markers,
            state: Mutex::new(State { entries, ..State::default() }),
            changed: watch::Sender::new(()),
            wants_renewal: Arc::default(),
            arming: informers.health().register(ARMING),
        });
        notify_on_opt_in(&fence.pods, fence.wants_renewal.clone());
        notify_on_opt_in(&fence.namespaces, fence.wants_renewal.clone());
        Ok(fence)
    }

    /// Returns whether the node has fenced pods.
    pub(crate) fn is_active(&self) -> bool {
        !self.state.lock().entries.is_empty()
    }

    /// Returns whether a sandbox or a container of `pod` may be started now.
    pub(crate) fn allows_start(&self, pod: &Pod) -> bool {
        let permit = self.state.lock().entries.get(runtime_uid(pod)).map(|entry| entry.permit);
        match permit {
            Some(permit) => permit.allows_start(fencing::now()),
            None => !self.opts_in(pod),
        }
    }

    /// Waits until `pod` may be started. If that takes long, records an Event with the reason and returns.
    pub(crate) async fn wait_for_permit(&self, pod: &Pod) {
        self.wants_renewal.notify_one();
        if tokio::time::timeout(PERMIT_WAIT, self.wait_until(|| self.allows_start(pod))).await.is_err() {
            let obstacle = self.state.lock().obstacle.clone();
            let reason =
                obstacle.as_deref().unwrap_or("the masters have not confirmed that it is this node's");
            let message = format!("The pod is fenced and cannot start yet: {reason}");
            self.node.events.warning(PodIdentity::of(pod).reference(None), "FenceNotArmed", message);
        }
    }

    /// Kills the pods whose permits have expired, in case the enforcer has failed. Never returns.
    pub(crate) async fn back_up_enforcer(self: Arc<Fence>) {
        let mut reported = Vec::new();
        loop {
            self.wait_until(|| self.is_active()).await;
            let expired = self.uids_where(|entry| entry.permit.has_expired(fencing::now()));
            for uid in &expired {
                self.cgroups(uid).iter().for_each(|cgroup| cgroups::kill_processes(cgroup));
            }
            for uid in expired.iter().filter(|uid| !reported.contains(*uid)) {
                tracing::warn!(uid, "stopped fenced pod because the node's lease was not renewed in time");
            }
            reported = expired;
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    async fn wait_until(&self, condition: impl Fn() -> bool) {
        let mut changed = self.changed.subscribe();
        while !condition() {
            changed.changed().await.expect("invariant: the fence owns the sender");
        }
    }

    fn opts_in(&self, pod: &Pod) -> bool {
        // A static pod must run without masters, and nothing would replace it.
        if is_static(pod) || mirrored(pod).is_some() {
            return false;
        }
        match pod.labels().get(LABEL).map(String::as_str) {
            Some("true") => true,
            Some("false") => false,
            _ => {
                let key = ObjectKey::new("", pod.namespace().unwrap_or_default());
                self.namespaces.get(&key).is_some_and(|namespace| has_label(namespace.as_ref()))
            }
        }
    }

    fn uids_where(&self, condition: impl Fn(&Entry) -> bool) -> Vec<String> {
        let state = self.state.lock();
        state.entries.iter().filter(|(_, entry)| condition(entry)).map(|(uid, _)| uid.clone()).collect()
    }

    fn cgroups(&self, uid: &str) -> [String; 3] {
        Hierarchy::of(&self.node.config).pod_in_any_class(uid)
    }

    /// Extends the permits by a renewal or a round of promises that was `sent` at this time.
    fn extend(&self, state: &mut State, sent: Duration) -> io::Result<()> {
        for entry in state.entries.values_mut() {
            entry.permit.extend(TIMING, sent, fencing::now());
        }
        self.publish(state)
    }

    /// Passes the permits to the pod workers and the enforcer. After a failure, that keeps its earlier deadlines.
    fn publish(&self, state: &State) -> io::Result<()> {
        self.changed.send_replace(());
        let config = &self.node.config.fencing;
        let mut pods = BTreeMap::new();
        for (uid, entry) in &state.entries {
            pods.insert(uid.clone(), Order { permit: entry.permit, cgroups: self.cgroups(uid).into() });
        }
        Orders { boot_id: self.boot_id.clone(), watchdog: config.watchdog.clone(), pods }
            .write(&config.state_dir)
    }
}

fn has_label(object: &impl ResourceExt) -> bool {
    object.labels().get(LABEL).is_some_and(|value| value == "true")
}

fn notify_on_opt_in<K: client::informer::Kind>(informer: &Informer<K>, notify: Arc<Notify>) {
    informer.on_change(move |change| {
        if change.new.as_deref().is_some_and(has_label) && !change.old.as_deref().is_some_and(has_label) {
            notify.notify_one();
        }
    });
}
