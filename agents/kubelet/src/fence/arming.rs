//! The work that the fence does for single pods: it instructs the enforcer, keeps the markers and confirms permits. Each
//! of these can hang, so each has a loop of its own, and a renewal lists whichever pods are ready.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use client::k8s_openapi::api::core::v1::Pod;
use client::kube::{Api, Client};
use component_base::{Task, env};
use fencing::Permit;
use futures::StreamExt;
use tokio::time::{sleep, timeout};

use super::renewal::{INTERVAL, TIMEOUT};
use super::{Entry, Fence, PODS_MAX, TIMING, launcher};
use crate::pod::identity::{PodIdentity, runtime_uid};
use crate::pod::spec::is_terminal;

/// The number of pods that are confirmed at once, which gets through a full node in a few round trips.
const READS_MAX: usize = 16;

impl Fence {
    /// Keeps the pods that have opted in under the enforcer. Never returns.
    pub(crate) async fn keep_enforcer(self: Arc<Fence>, task: Task) {
        loop {
            self.track_pods();
            let is_active = self.is_active();
            let outcome = if is_active { self.instruct_enforcer().await } else { Ok(()) };
            self.record_enforcer(&outcome);
            task.report(outcome);
            let interval = if is_active { INTERVAL } else { self.node.config.lease_renew_interval };
            // The timeout is the normal case.
            let _ = timeout(interval, self.wants_arming.notified()).await;
        }
    }

    /// Writes the markers of new pods, and drops the pods that need no fence any more. Never returns.
    pub(crate) async fn keep_markers(self: Arc<Fence>, task: Task) {
        let mut changed = self.changed.subscribe();
        loop {
            let work = async { self.release().await.and(self.mark().await) };
            let outcome = task.expect_within(TIMEOUT, "the worker's disk", work).await;
            match task.report(outcome) {
                Some(()) => changed.changed().await.expect("invariant: the fence owns the sender"),
                None => sleep(INTERVAL).await,
            }
        }
    }

    /// Confirms the pods of each acknowledged renewal. Never returns.
    pub(crate) async fn keep_confirming(self: Arc<Fence>, client: Client) {
        loop {
            self.wait_until(|| self.state.lock().acknowledged.is_some()).await;
            self.confirm(&client).await;
        }
    }

    /// Adds entries for the pods that have opted in, and notes which have opted out.
    fn track_pods(&self) {
        let knows_namespaces = self.namespaces.synced_version() > 0;
        for pod in self.pods.list().iter().filter(|pod| !is_terminal(pod)) {
            let opts_in = self.opts_in(pod);
            let mut state = self.state.lock();
            if let Some(entry) = state.entries.get_mut(runtime_uid(pod)) {
                entry.is_wanted = opts_in || !knows_namespaces;
            } else if opts_in && state.entries.len() < PODS_MAX {
                let permit = Permit::provisional(TIMING, env::boot_time());
                state.entries.insert(runtime_uid(pod).to_owned(), Entry::new(permit));
                state.ordered_at = None;
            }
        }
    }

    async fn instruct_enforcer(&self) -> io::Result<()> {
        let ordered_at = {
            let mut state = self.state.lock();
            self.publish(&state)?;
            *state.ordered_at.get_or_insert_with(env::boot_time)
        };
        tokio::select! {
            outcome = launcher::ensure_running(&*self.node.host, &self.node.config.fencing, ordered_at) => outcome,
            // Once the last pod is released, the enforcer exits without a heartbeat, which is not a failure.
            () = self.wait_until(|| !self.is_active()) => Ok(()),
        }
    }

    /// Only the task that has instructed the enforcer adds entries, so the outcome applies to all of them.
    fn record_enforcer(&self, outcome: &io::Result<()>) {
        let mut state = self.state.lock();
        state.enforcer_problem = outcome.as_ref().err().map(ToString::to_string);
        for entry in state.entries.values_mut() {
            if outcome.is_ok() && !entry.is_enforced {
                self.wants_renewal.notify_one();
            }
            entry.is_enforced = outcome.is_ok();
        }
    }

    async fn mark(&self) -> io::Result<()> {
        let unmarked = self.uids_where(|entry| !entry.is_marked);
        if unmarked.is_empty() {
            return Ok(());
        }
        self.markers.add(unmarked.clone()).await?;
        let mut state = self.state.lock();
        for uid in unmarked {
            state.entries.entry(uid).and_modify(|entry| entry.is_marked = true);
        }
        self.wants_renewal.notify_one();
        Ok(())
    }

    /// Drops the pods that have ended, and those that an acknowledged renewal has disarmed before they expired.
    async fn release(&self) -> io::Result<()> {
        if self.pods.synced_version() == 0 {
            return Ok(());
        }
        let mut ended = self.uids_where(|_| true);
        let pods = self.pods.list();
        let live: BTreeSet<&str> =
            pods.iter().filter(|pod| !is_terminal(pod)).map(|pod| runtime_uid(pod)).collect();
        ended.retain(|uid| {
            !live.contains(uid.as_str())
                && !self.cgroups(uid).iter().any(|cgroup| self.node.host.has_processes(cgroup))
        });
        let mut released = Vec::new();
        for (uid, entry) in &mut self.state.lock().entries {
            let is_disarmed =
                !entry.is_wanted && !entry.may_be_listed && !entry.permit.has_expired(env::boot_time());
            if is_disarmed || ended.contains(uid) {
                // No renewal lists an unmarked pod. If the removal fails halfway, the markers are written again.
                entry.is_marked = false;
                released.push(uid.clone());
            }
        }
        if released.is_empty() {
            return Ok(());
        }
        self.markers.remove(released.clone()).await?;
        let mut state = self.state.lock();
        state.entries.retain(|uid, _| !released.contains(uid));
        self.publish(&state)
    }

    /// Gives new permits to the pods that lack one and are still this node's.
    async fn confirm(&self, client: &Client) {
        let revocations = self.state.lock().revocations;
        let Some(renewal) = self.state.lock().acknowledged.take() else { return };
        let mut reads = Vec::new();
        for pod in self.pods.list() {
            let uid = runtime_uid(&pod);
            if let Some(entry) = self.state.lock().entries.get(uid)
                && !entry.permit.allows_start(env::boot_time())
                && (renewal.pods.contains(uid) || !entry.is_wanted)
            {
                reads.push(if_undeleted(client.clone(), PodIdentity::of(&pod)));
            }
        }
        let reads = futures::stream::iter(reads).buffer_unordered(READS_MAX);
        let owned: Vec<_> = reads.take_until(sleep(TIMEOUT)).collect().await;
        let owned: Vec<PodIdentity> = owned.into_iter().flatten().collect();
        if owned.is_empty() {
            return;
        }
        // A write to a cgroup can block, so it must not happen under the lock that renewals need.
        for pod in &owned {
            for cgroup in self.cgroups(&pod.uid) {
                self.node.host.unseal(&cgroup, self.node.config.pod_pids_max);
            }
        }
        let mut state = self.state.lock();
        if state.revocations != revocations {
            return;
        }
        for pod in owned {
            let Some(entry) = state.entries.get_mut(&pod.uid) else { continue };
            entry.permit = Permit::confirmed(TIMING, renewal.sent);
            if entry.is_wanted {
                let message = format!(
                    "Node {} kills this pod if it cannot renew its lease for {:?}",
                    self.node.config.node_name, TIMING.permit
                );
                self.node.events.normal(pod.reference(None), "FenceArmed", message);
            }
        }
        self.save(&state);
    }
}

/// Returns `pod` if a linearizable read finds it. The informer may not have seen its deletion yet.
async fn if_undeleted(client: Client, pod: PodIdentity) -> Option<PodIdentity> {
    let found = Api::<Pod>::namespaced(client, &pod.namespace).get(&pod.name).await.ok()?;
    let is_live = found.metadata.deletion_timestamp.is_none() && !is_terminal(&found);
    (is_live && runtime_uid(&found) == pod.uid).then_some(pod)
}
