//! What the fence does before and after each renewal of the node's Lease. One task calls all of it, in order.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use client::k8s_openapi::api::coordination::v1::Lease;
use client::k8s_openapi::api::core::v1::Pod;
use client::kube::{Api, Client, ResourceExt};
use fencing::{ANNOTATION, Permit, Phase, Record};
use futures::StreamExt;

use super::{Entry, Fence, TIMING, launcher};
use crate::cgroups;
use crate::pod::identity::{PodIdentity, runtime_uid};
use crate::pod::spec::is_terminal;

/// The interval between renewals while the node has fenced pods. An outage may last for the rest of a permit.
pub(crate) const INTERVAL: Duration = Duration::from_secs(2);
/// The time after which their requests are abandoned. Two may hang on deposed leaders within one permit.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(5);
/// The number of pods that are confirmed at once, which gets through a full node in a few round trips.
const READS_MAX: usize = 16;

/// A renewal that extends the permits if it is acknowledged.
pub(crate) struct Renewal {
    sent: Duration,
    record: Record,
}

impl Fence {
    /// Puts the pods that have opted in under the enforcer, and returns the UIDs that the next renewal may list.
    pub(crate) async fn arm(&self) -> BTreeSet<String> {
        self.track_pods();
        let mut armed = BTreeSet::new();
        let mut outcome = Ok(());
        if self.is_active() {
            outcome = self.instruct_enforcer().await;
            if outcome.is_ok() {
                // A full disk must not disarm the pods that have their markers.
                outcome = self.mark().await;
                armed.extend(self.uids_where(|entry| entry.is_wanted && entry.is_marked));
            }
        }
        self.state.lock().obstacle = outcome.as_ref().err().map(ToString::to_string);
        self.arming.report(outcome);
        armed
    }

    /// Lists the `armed` pods in a Lease that is about to be written, conditionally, with `renewal` as its
    /// `renewTime` in microseconds. Returns `None` if that write permits nothing.
    pub(crate) fn annotate(
        &self,
        lease: &mut Lease,
        renewal: i64,
        armed: BTreeSet<String>,
    ) -> Option<Renewal> {
        let mut state = self.state.lock();
        if let Some(annotation) = lease.annotations().get(ANNOTATION) {
            if Record::parse(annotation, renewal).is_some_and(|record| record.phase == Phase::Fenced) {
                let obstacle =
                    "the masters have fenced this node and are still deleting its pods; see their logs";
                state.obstacle = Some(obstacle.to_owned());
                return None;
            }
            lease.annotations_mut().remove(ANNOTATION);
        }
        if state.entries.is_empty() {
            return None;
        }
        let witnesses = state.voters.keys().copied().collect();
        state.witnesses.propose(&witnesses);
        let record = Record { phase: Phase::Armed, pods: armed, witnesses, renewal };
        if !record.pods.is_empty() {
            lease.annotations_mut().insert(ANNOTATION.to_owned(), record.encode());
        }
        Some(Renewal { sent: fencing::now(), record })
    }

    /// Applies a renewal that the masters have acknowledged.
    pub(crate) async fn acknowledge(&self, renewal: Renewal, client: &Client) {
        let extended = {
            let mut state = self.state.lock();
            state.witnesses.acknowledge(renewal.record.witnesses.clone());
            self.extend(&mut state, renewal.sent)
        };
        let released = self.release().await;
        let confirmed = self.confirm(&renewal, client).await;
        if let Err(error) = extended.and(released).and(confirmed) {
            self.arming.fail(&error);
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
            } else if opts_in {
                let permit = Permit::provisional(TIMING, fencing::now());
                let entry = Entry { permit, is_wanted: true, is_marked: false };
                state.entries.insert(runtime_uid(pod).to_owned(), entry);
                state.ordered_at = None;
            }
        }
    }

    async fn instruct_enforcer(&self) -> io::Result<()> {
        let ordered_at = {
            let mut state = self.state.lock();
            self.publish(&state)?;
            *state.ordered_at.get_or_insert_with(fencing::now)
        };
        launcher::ensure_running(&self.node.config.fencing, ordered_at).await
    }

    async fn mark(&self) -> io::Result<()> {
        let unmarked = self.uids_where(|entry| !entry.is_marked);
        if !unmarked.is_empty() {
            self.markers.add(unmarked).await?;
            self.state.lock().entries.values_mut().for_each(|entry| entry.is_marked = true);
        }
        Ok(())
    }

    /// Drops the pods that have ended, and those that the acknowledged renewal has disarmed before they expired.
    async fn release(&self) -> io::Result<()> {
        if self.pods.synced_version() == 0 {
            return Ok(());
        }
        let mut released =
            self.uids_where(|entry| !entry.is_wanted && !entry.permit.has_expired(fencing::now()));
        let pods = self.pods.list();
        let live: BTreeSet<&str> =
            pods.iter().filter(|pod| !is_terminal(pod)).map(|pod| runtime_uid(pod)).collect();
        for uid in self.uids_where(|_| true) {
            if !live.contains(uid.as_str())
                && !self.cgroups(&uid).iter().any(|cgroup| cgroups::is_used(cgroup))
            {
                released.push(uid);
            }
        }
        if released.is_empty() {
            return Ok(());
        }
        for uid in &released {
            // If the removal fails halfway, the markers are written again.
            self.state.lock().entries.entry(uid.clone()).and_modify(|entry| entry.is_marked = false);
        }
        self.markers.remove(released.clone()).await?;
        let mut state = self.state.lock();
        state.entries.retain(|uid, _| !released.contains(uid));
        self.publish(&state)
    }

    /// Gives new permits to the pods that lack one and are still this node's.
    async fn confirm(&self, renewal: &Renewal, client: &Client) -> io::Result<()> {
        let mut reads = Vec::new();
        for pod in self.pods.list() {
            let uid = runtime_uid(&pod);
            if let Some(entry) = self.state.lock().entries.get(uid)
                && !entry.permit.allows_start(fencing::now())
                && (renewal.record.pods.contains(uid) || !entry.is_wanted)
            {
                reads.push(if_undeleted(client.clone(), PodIdentity::of(&pod)));
            }
        }
        let reads = futures::stream::iter(reads).buffer_unordered(READS_MAX);
        let owned: Vec<_> = reads.take_until(tokio::time::sleep(TIMEOUT)).collect().await;
        if owned.is_empty() {
            return Ok(());
        }
        let mut state = self.state.lock();
        for pod in owned.into_iter().flatten() {
            let Some(entry) = state.entries.get_mut(&pod.uid) else { continue };
            entry.permit = Permit::confirmed(TIMING, renewal.sent);
            self.cgroups(&pod.uid).iter().for_each(|cgroup| cgroups::unseal(cgroup));
            if entry.is_wanted {
                let message = format!(
                    "Node {} kills this pod if it cannot renew its lease for {:?}",
                    self.node.config.node_name, TIMING.permit
                );
                self.node.events.normal(pod.reference(None), "FenceArmed", message);
            }
        }
        self.publish(&state)
    }
}

/// Returns `pod` if a linearizable read finds it. The informer may not have seen its deletion yet.
async fn if_undeleted(client: Client, pod: PodIdentity) -> Option<PodIdentity> {
    let found = Api::<Pod>::namespaced(client, &pod.namespace).get(&pod.name).await.ok()?;
    let is_live = found.metadata.deletion_timestamp.is_none() && !is_terminal(&found);
    (is_live && runtime_uid(&found) == pod.uid).then_some(pod)
}
