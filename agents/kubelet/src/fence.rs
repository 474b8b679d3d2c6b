//! The worker's side of [`fencing`]: the permits of its fenced pods. Upstream's kubelet has no counterpart.
//!
//! `arming` does the work for each pod. `renewal` extends the permits with the node's Lease, and `promises` without a
//! quorum; neither waits for `arming`. Pod workers start nothing without a permit. The permits reach the `enforcer`
//! process through `files`. `contest` and `standing` deal with other hosts that run under this node's name.

mod arming;
pub(crate) mod contest;
pub(crate) mod enforcer;
mod files;
pub(crate) mod launcher;
pub(crate) mod promises;
pub(crate) mod renewal;
pub(crate) mod standing;
mod watchdog;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use client::informer::Metadata;
use client::k8s_openapi::api::core::v1::{Namespace, Pod};
use client::kube::ResourceExt;
use client::{Informer, Informers, ObjectKey};
use cluster_probes::Mutant;
use component_base::{Impact, Job, Task, env};
use fencing::{LABEL, Permit, Stamp, Tenure, Timing, Voters, Witnesses};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use self::files::{Markers, Order, Orders, SavedTenure};
use self::standing::Standing;
use crate::cgroups::hierarchy::Hierarchy;
use crate::config::KubeletConfig;
use crate::context::NodeContext;
use crate::pod::identity::{PodIdentity, is_static, mirrored, runtime_uid};
use crate::pod::spec::is_terminal;

const TIMING: Timing = Timing::STANDARD;
/// The time after which a pod reports that it waits for the Lease. It spans an election and several renewals.
const RENEWAL_WAIT: Duration = Duration::from_secs(10);
/// The interval at which the worker checks the deadlines itself. It is a small part of the margin.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The number of pods that can be armed, which keeps their list in the Lease below the size limit of annotations. No node
/// runs that many, but a tenant can bind more to it than the kubelet has had time to reject.
const PODS_MAX: usize = 2048;
pub(crate) const ARMING: Job = Job::new(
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
    /// Notified when a pod has opted in.
    wants_arming: Arc<Notify>,
    /// Notified when a pod is ready to be listed, so that it need not wait for the next renewal.
    pub(crate) wants_renewal: Notify,
    standing: watch::Sender<Standing>,
    /// Reports failures to write to the state directory.
    saving: Task,
}

#[derive(Default)]
struct State {
    /// By pod UID.
    entries: BTreeMap<String, Entry>,
    /// The time by which the enforcer's orders had all entries, or `None` if they lack one.
    ordered_at: Option<Duration>,
    voters: Voters,
    witnesses: Witnesses,
    tenure: Tenure,
    /// When the latest acknowledged renewal was sent.
    renewed_at: Duration,
    /// The latest acknowledged renewal, until `arming` has confirmed its pods.
    acknowledged: Option<Acknowledged>,
    /// Counts the calls of [`Fence::revoke`]. A confirmation that began before one is void.
    revocations: u64,
    /// Why the enforcer does not follow its orders.
    enforcer_problem: Option<String>,
    /// Whether the Lease is marked as fenced.
    is_fenced: bool,
}

struct Acknowledged {
    sent: Duration,
    /// The UIDs that the renewal listed.
    pods: BTreeSet<String>,
}

struct Entry {
    permit: Permit,
    /// Whether the pod still opts in, as far as is known.
    is_wanted: bool,
    /// Whether the enforcer has read its permit.
    is_enforced: bool,
    /// Whether its marker is on the disk.
    is_marked: bool,
    /// False from the acknowledgment of a renewal without the pod until a renewal with it is sent.
    may_be_listed: bool,
}

impl Entry {
    fn new(permit: Permit) -> Entry {
        Entry { permit, is_wanted: true, is_enforced: false, is_marked: false, may_be_listed: true }
    }
}

impl Fence {
    /// Takes over the permits of the previous worker. Those from before a reboot have expired.
    pub(crate) fn load(
        node: Arc<NodeContext>,
        informers: &Informers,
        pods: Informer<Pod>,
        standing: watch::Sender<Standing>,
    ) -> io::Result<Arc<Fence>> {
        let boot_id = node.machine.boot_id.clone();
        let markers = Markers::below(&node.config.root_dir);
        let mut entries = BTreeMap::new();
        for uid in markers.list()? {
            entries.insert(uid, Entry::new(Permit::EXPIRED));
        }
        let State { mut tenure, mut voters, mut witnesses, .. } = State::default();
        if let Some(orders) = Orders::read(&node.config.fencing.state_dir)?
            && orders.boot_id == boot_id
        {
            (voters, witnesses) = (orders.voters, orders.witnesses);
            // The previous process may have sent a renewal after it last wrote the orders.
            witnesses.propose(&voters.keys().copied().collect());
            for (uid, Order { permit, .. }) in orders.pods {
                let is_armed = permit.allows_start(env::boot_time()) && entries.contains_key(&uid);
                if is_armed {
                    tenure = Tenure::inherit(permit);
                }
                entries
                    .insert(uid, Entry { is_enforced: is_armed, is_marked: is_armed, ..Entry::new(permit) });
            }
        }
        if let Some(saved) = SavedTenure::read(&node.config.fencing.state_dir)?
            && saved.boot_id == boot_id
        {
            tenure = saved.tenure;
        }
        let fence = Arc::new(Fence {
            node,
            pods,
            namespaces: informers.metadata::<Namespace>(),
            boot_id,
            markers,
            state: Mutex::new(State { entries, tenure, voters, witnesses, ..State::default() }),
            changed: watch::Sender::new(()),
            wants_arming: Arc::default(),
            wants_renewal: Notify::new(),
            standing,
            saving: informers.health().register(ARMING),
        });
        notify_on_opt_in(&fence.pods, fence.wants_arming.clone());
        notify_on_opt_in(&fence.namespaces, fence.wants_arming.clone());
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
            Some(permit) => permit.allows_start(env::boot_time()),
            None if is_static(pod) => true,
            // Until the namespaces are known, any pod may turn out to be fenced and running on another copy.
            None => self.namespaces.synced_version() > 0 && !self.opts_in(pod),
        }
    }

    /// Waits until `pod` may be started. If that takes long, records an Event with the reason and returns.
    pub(crate) async fn wait_for_permit(&self, pod: &Pod) {
        if !self.wait_for_renewals(|| self.allows_start(pod)).await {
            let reason = self.obstacle(pod);
            let message = format!("The pod is fenced and cannot start yet: {reason}");
            self.node.events.warning(PodIdentity::of(pod).reference(None), "FenceNotArmed", message);
        }
    }

    /// Returns whether this host may report `pod` as ended, which lets a controller replace it. A fenced pod without a
    /// permit may be running on a clone that has taken the Lease since the last renewal, so this waits for the next one.
    pub(crate) async fn allows_end(&self, pod: &Pod) -> bool {
        let asked_at = env::boot_time();
        let is_safe =
            || self.allows_start(pod) || is_terminal(pod) || self.state.lock().renewed_at > asked_at;
        let is_mutant = Mutant::CloneSpeaksForNode.is_active() || Mutant::FormerHolderEndsPod.is_active();
        let is_allowed = is_mutant || is_safe() || self.wait_for_renewals(is_safe).await;
        if !is_allowed {
            let pod = PodIdentity::of(pod).log_name();
            tracing::warn!(%pod, "cannot report the end of a fenced pod until this host renews the node's lease");
        }
        is_allowed
    }

    /// Kills the pods whose permits have expired, in case the enforcer has failed. Never returns.
    pub(crate) async fn back_up_enforcer(self: Arc<Fence>) {
        let mut reported = Vec::new();
        loop {
            self.wait_until(|| self.is_active()).await;
            let expired = self.uids_where(|entry| entry.permit.has_expired(env::boot_time()));
            for uid in &expired {
                self.cgroups(uid).iter().for_each(|cgroup| self.node.host.kill_processes(cgroup));
            }
            for uid in expired.iter().filter(|uid| !reported.contains(*uid)) {
                tracing::warn!(uid, "stopped fenced pod because this host has not renewed the node's lease");
            }
            reported = expired;
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Returns why `pod` has no permit.
    fn obstacle(&self, pod: &Pod) -> String {
        if let Standing::Waiting(reason) = &*self.standing.borrow() {
            return reason.clone();
        }
        let state = self.state.lock();
        if let Some(problem) = &state.enforcer_problem {
            problem.clone()
        } else if state.is_fenced {
            "the masters have fenced this node and are still deleting its pods; see their logs".to_owned()
        } else if state.entries.get(runtime_uid(pod)).is_some_and(|entry| !entry.is_marked) {
            format!("the worker cannot write to {}; check that disk", self.node.config.root_dir.display())
        } else if state.entries.len() >= PODS_MAX && !state.entries.contains_key(runtime_uid(pod)) {
            format!("the worker already protects {PODS_MAX} pods, which is its limit; delete some of them")
        } else {
            "the masters have not confirmed that it is this node's".to_owned()
        }
    }

    /// Has the pods that opt in armed, and returns whether `condition` has held within a few renewals.
    async fn wait_for_renewals(&self, condition: impl Fn() -> bool) -> bool {
        let held = async {
            self.namespaces.wait_for_version(1).await;
            self.wants_arming.notify_one();
            self.wait_until(condition).await;
        };
        timeout(RENEWAL_WAIT, held).await.is_ok()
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

    /// Makes later renewals name `voters` as their witnesses. If that cannot be saved, they keep naming the previous
    /// ones, whose promises the worker's next process would count.
    fn set_voters(&self, voters: Voters) {
        let mut state = self.state.lock();
        let previous = std::mem::replace(&mut state.voters, voters);
        if previous != state.voters && self.saving.report(self.publish(&state)).is_none() {
            state.voters = previous;
        }
    }

    /// Extends the permits by a renewal or a round of promises that was `sent` at this time.
    fn extend(&self, state: &mut State, sent: Duration) {
        let now = env::boot_time();
        state.tenure.extend(TIMING, sent, now);
        for entry in state.entries.values_mut() {
            entry.permit.extend(TIMING, sent, now);
        }
        self.save(state);
    }

    /// Ends the confirmed permits at once, because their pods may run elsewhere. The clock of a machine that was paused
    /// or rolled back does not show that they have expired.
    fn revoke(&self, state: &mut State) {
        for entry in state.entries.values_mut() {
            if entry.permit.allows_start(env::boot_time()) {
                entry.permit = Permit::EXPIRED;
            }
        }
        state.witnesses = Witnesses::default();
        state.acknowledged = None;
        state.revocations += 1;
        self.save(state);
    }

    /// Leaves the node to another copy of this worker.
    fn give_up(&self, state: &mut State) {
        state.tenure.give_up();
        self.revoke(state);
    }

    /// Draws the stamp of a request. Two copies of a machine may share the state of the kernel's random generator for
    /// a while, so the stamp also depends on the nanosecond at which it is drawn.
    fn draw_stamp(&self) -> Stamp {
        let mut hasher = DefaultHasher::new();
        (env::random(), env::boot_time(), self.node.config.node_ip).hash(&mut hasher);
        hasher.finish()
    }

    /// Writes the permits and the tenure, and reports a failure. A process that finds an outdated tenure takes itself
    /// for a clone, which is safe.
    fn save(&self, state: &State) {
        let published = if state.entries.is_empty() { Ok(()) } else { self.publish(state) };
        let tenure = SavedTenure { boot_id: self.boot_id.clone(), tenure: state.tenure.clone() };
        self.saving.report(published.and(tenure.write(&self.node.config.fencing.state_dir)));
    }

    /// Passes the permits to the pod workers and the enforcer. After a failure, that keeps its earlier deadlines.
    fn publish(&self, state: &State) -> io::Result<()> {
        self.changed.send_replace(());
        let config = &self.node.config.fencing;
        let mut pods = BTreeMap::new();
        for (uid, entry) in &state.entries {
            pods.insert(uid.clone(), Order { permit: entry.permit, cgroups: self.cgroups(uid).into() });
        }
        let orders = Orders {
            boot_id: self.boot_id.clone(),
            watchdog: config.watchdog.clone(),
            pids_max: self.node.config.pod_pids_max,
            pods,
            voters: state.voters.clone(),
            witnesses: state.witnesses.clone(),
        };
        orders.write(&config.state_dir)
    }
}

/// Returns whether an earlier process of the kubelet with this `config` has left fenced pods.
pub fn has_fenced_pods(config: &KubeletConfig) -> bool {
    Markers::below(&config.root_dir).list().is_ok_and(|uids| !uids.is_empty())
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
