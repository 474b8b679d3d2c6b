//! Deployment controller: rolls out pod template changes by scaling ReplicaSets. The upstream counterpart is
//! `pkg/controller/deployment`.
//!
//! [`strategy`] reads the rollout parameters, [`replica_sets`] separates the new ReplicaSet from the old
//! ones, [`rolling_update`] and [`scaling`] size them, and [`status`] computes the status.

pub mod replica_sets;
pub mod rolling_update;
pub mod scaling;
pub mod status;
pub mod strategy;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use client::k8s_openapi::api::apps::v1::{Deployment, DeploymentCondition, DeploymentStatus, ReplicaSet};
use client::k8s_openapi::api::core::v1::Pod;
use client::kube::ResourceExt;
use client::{Informer, ObjectKey};
use jiff::Timestamp;
use serde_json::json;

use crate::framework::action::{Action, Target};
use crate::framework::builder::Builder;
use crate::framework::controller::Plan;
use crate::framework::controller_ref::{self, controller_name, controller_of, selects};
use crate::framework::workload::{Reconciler, SyncInput, Workload, Workloads};
use crate::util::lookup;
use crate::util::pod;
use replica_sets::{ReplicaSets, replicas};
use scaling::Resize;
use status::{ConditionUpdate, PROGRESSING};
use strategy::{desired, is_rolling};

/// The Deployment reconciler.
pub struct Deployments {
    pods: Informer<Pod>,
}

impl Workload<ReplicaSet> for Deployment {
    fn may_adopt(&self, set: &ReplicaSet) -> bool {
        selects(Some(&self.spec.selector), set)
    }
}

impl Reconciler for Deployments {
    type Owner = Deployment;
    type Dependent = ReplicaSet;
    type State = ();
    const NAME: &'static str = "deployment-controller";

    fn new(builder: &mut Builder<'_>, workloads: &Workloads<Deployment, ReplicaSet>) -> Deployments {
        let pods = builder.cache::<Pod>();
        // A `Recreate` rollout can continue once the last old pod has terminated.
        let workloads = workloads.clone();
        builder.on_change(&pods, move |change, queue| {
            let terminated = change.new.as_ref().is_none_or(|pod| pod::is_finished(pod));
            let Some(pod) = change.latest().filter(|_| terminated) else { return };
            let namespace = pod.metadata.namespace.clone().unwrap_or_default();
            let set = controller_name::<ReplicaSet>(&pod.metadata);
            let set = set.and_then(|name| workloads.dependent(&ObjectKey::new(namespace.clone(), name)));
            if let Some(name) = set.and_then(|set| controller_name::<Deployment>(&set.metadata)) {
                queue.add(ObjectKey::new(namespace, name));
            }
        });
        Deployments { pods }
    }

    fn plan(&self, input: SyncInput<'_, Deployments>) -> Plan {
        let deployment = input.owner;
        let namespace = deployment.metadata.namespace.as_deref().unwrap_or_default();
        let uid = deployment.metadata.uid.as_deref().unwrap_or_default();
        let sets = input
            .dependents
            .iter()
            .filter(|set| !is_rolling(deployment) && controller_ref::is_controlled_by(set.as_ref(), uid));
        let pods = sets
            .flat_map(|set| lookup::controlled_by(&self.pods, namespace, set.metadata.name.as_deref()))
            .collect();
        let is_name_taken = &|name: &str| {
            // A set of this Deployment that has only just reached the cache is no collision.
            let cached = input.workloads.dependent(&ObjectKey::new(namespace, name));
            input.dependents.iter().any(|set| set.metadata.name.as_deref() == Some(name))
                || cached.is_some_and(|set| !controller_ref::is_controlled_by(set.as_ref(), uid))
        };
        plan(&View { deployment, sets: input.dependents.clone(), is_name_taken, pods, now: input.now })
    }
}

/// The inputs for syncing a Deployment.
pub struct View<'a> {
    /// The Deployment.
    pub deployment: &'a Deployment,
    /// The ReplicaSets that it may control or adopt.
    pub sets: Vec<Arc<ReplicaSet>>,
    /// Returns whether its namespace has a ReplicaSet with this name.
    pub is_name_taken: &'a dyn Fn(&str) -> bool,
    /// The pods of its ReplicaSets; needed only for the `Recreate` strategy.
    pub pods: Vec<Arc<Pod>>,
    /// The current time.
    pub now: Timestamp,
}

/// Returns the actions that sync a Deployment.
pub fn plan(view: &View<'_>) -> Plan {
    let deployment = view.deployment;
    let spec = deployment.spec.clone();
    let Some(selector) = controller_ref::workload_selector(&spec.selector) else { return Plan::default() };
    let claimed = controller_ref::claim(deployment, &selector, view.sets.clone());
    if !claimed.changes.is_empty() {
        return claimed.changes.into();
    }
    let mut sync = DeploymentSync {
        deployment,
        is_name_taken: view.is_name_taken,
        sets: ReplicaSets::of(deployment, claimed.owned),
        conditions: deployment.status.clone().unwrap_or_default().conditions.unwrap_or_default(),
        actions: Vec::new(),
        collisions: 0,
        now: view.now,
    };
    if deployment.metadata.deletion_timestamp.is_some() {
        return sync.finish_with_counts();
    }
    let paused = spec.paused == Some(true);
    sync.sync_paused_condition(paused);
    if paused || scaling::was_scaled(deployment, &sync.sets) {
        sync.rescale();
        if paused && sync.actions.is_empty() {
            sync.clean_up();
        }
        return sync.finish_with_counts();
    }
    if is_rolling(deployment) { sync.roll() } else { sync.recreate(&view.pods) }
}

/// The working state of one sync.
struct DeploymentSync<'a> {
    deployment: &'a Deployment,
    is_name_taken: &'a dyn Fn(&str) -> bool,
    sets: ReplicaSets,
    conditions: Vec<DeploymentCondition>,
    actions: Vec<Action>,
    /// The number of name collisions for the new ReplicaSet in this sync.
    collisions: i32,
    now: Timestamp,
}

impl DeploymentSync<'_> {
    fn progressing(&mut self, status: &'static str, reason: &'static str, message: String) {
        let update = ConditionUpdate { status, reason, message };
        status::set(&mut self.conditions, PROGRESSING, update, self.now);
    }

    fn sync_paused_condition(&mut self, paused: bool) {
        let reason = status::condition(&self.conditions, PROGRESSING).and_then(|c| c.reason.clone());
        if status::deadline(self.deployment).is_none()
            || reason.as_deref() == Some("ProgressDeadlineExceeded")
        {
            return;
        }
        let is_reported = reason.as_deref() == Some("DeploymentPaused");
        if paused && !is_reported {
            self.progressing("Unknown", "DeploymentPaused", "Deployment is paused".to_owned());
        } else if !paused && is_reported {
            self.progressing("Unknown", "DeploymentResumed", "Deployment is resumed".to_owned());
        }
    }

    fn roll(mut self) -> Plan {
        let size = rolling_update::new_set_size(self.deployment, &self.sets, 0);
        let Some(new) = self.ensure_new(size) else { return self.finish_with_progress() };
        let total = desired(self.deployment);
        let present = replicas(&new);
        let size = if present > total {
            total
        } else {
            rolling_update::new_set_size(self.deployment, &self.sets, present)
        };
        if size != present {
            self.resize(vec![(new, size)]);
            return self.finish_with_progress();
        }
        let sizes = rolling_update::scale_down_old(self.deployment, &new, &self.sets);
        self.resize(sizes);
        self.clean_up_if_complete();
        self.finish_with_progress()
    }

    fn recreate(mut self, pods: &[Arc<Pod>]) -> Plan {
        let sizes = scaling::scale_old_to_zero(&self.sets);
        if !sizes.is_empty() {
            self.resize(sizes);
            return self.finish_with_progress();
        }
        let old: Vec<&str> = self.sets.old.iter().filter_map(|set| set.metadata.uid.as_deref()).collect();
        let has_old_pods = pods
            .iter()
            .filter(|pod| !pod::is_finished(pod))
            .any(|pod| controller_of(pod.as_ref()).is_some_and(|owner| old.contains(&owner.uid.as_str())));
        if has_old_pods {
            return self.finish_with_progress();
        }
        let total = desired(self.deployment);
        let Some(new) = self.ensure_new(total) else { return self.finish_with_progress() };
        if replicas(&new) != total {
            self.resize(vec![(new, total)]);
        }
        self.clean_up_if_complete();
        self.finish_with_progress()
    }

    /// Returns the new ReplicaSet if it exists and is up to date. Otherwise plans its creation or update.
    fn ensure_new(&mut self, size: i32) -> Option<Arc<ReplicaSet>> {
        let has_progressing = status::condition(&self.conditions, PROGRESSING).is_some();
        let Some(new) = self.sets.new.clone() else {
            self.create_new(size);
            return None;
        };
        let name = new.metadata.name.clone().unwrap_or_default();
        if !has_progressing {
            self.progressing("True", "FoundNewReplicaSet", format!("Found new replica set \"{name}\""));
        }
        if let Some(change) = replica_sets::sync_new_set(self.deployment, &new, &self.sets) {
            self.actions.push(change);
            return None;
        }
        let revision = new.annotations().get(replica_sets::REVISION);
        match revision.and_then(|revision| replica_sets::sync_revision(self.deployment, revision)) {
            Some(change) => {
                self.actions.push(change);
                None
            }
            None => Some(new),
        }
    }

    fn create_new(&mut self, size: i32) {
        let new = replica_sets::new_set(self.deployment, &self.sets, size);
        if (self.is_name_taken)(&new.name) {
            // Hash collision: a higher `collisionCount` yields a different name on the next sync.
            self.collisions += 1;
            return;
        }
        let namespace = self.deployment.metadata.namespace.as_deref().unwrap_or_default();
        self.actions.push(Action::create_new::<ReplicaSet>(namespace, new.object));
        if size > 0 {
            self.scaled_event("up", &new.name, 0, size);
        }
        let message = format!("Created new replica set \"{}\"", new.name);
        self.progressing("True", "NewReplicaSetCreated", message);
    }

    fn scaled_event(&mut self, direction: &str, set: &str, from: i32, to: i32) {
        let message = format!("Scaled {direction} replica set {set} from {from} to {to}");
        self.actions.push(Action::normal(self.deployment, "ScalingReplicaSet", message));
    }

    fn resize(&mut self, sizes: Vec<Resize>) {
        for (set, size) in sizes {
            let present = replicas(&set);
            let annotations: BTreeMap<_, _> = replica_sets::size_annotations(self.deployment).into();
            let is_annotated =
                annotations.iter().all(|(key, value)| set.annotations().get(key) == Some(value));
            if present == size && is_annotated {
                continue;
            }
            let patch = json!({"metadata": {"annotations": annotations}, "spec": {"replicas": size}});
            self.actions.push(Action::patch_version(set.as_ref(), "", patch));
            if present != size {
                let direction = if size > present { "up" } else { "down" };
                let name = set.metadata.name.clone().unwrap_or_default();
                self.scaled_event(direction, &name, present, size);
            }
        }
    }

    /// Handles a change of `spec.replicas`. ReplicaSets that keep their size still get updated annotations;
    /// otherwise the change would be detected again.
    fn rescale(&mut self) {
        let mut sizes = scaling::scale_proportionally(self.deployment, &self.sets);
        for set in self.sets.active() {
            if !sizes.iter().any(|(resized, _)| resized.metadata.uid == set.metadata.uid) {
                let size = replicas(&set);
                sizes.push((set, size));
            }
        }
        self.resize(sizes);
    }

    fn clean_up_if_complete(&mut self) {
        let status = status::calculate(self.deployment, &self.sets, self.conditions.clone(), self.now);
        if status::is_complete(self.deployment, &status) {
            self.clean_up();
        }
    }

    /// Deletes the oldest empty ReplicaSets beyond `revisionHistoryLimit`.
    fn clean_up(&mut self) {
        let limit = self.deployment.spec.revision_history_limit;
        let Some(limit) = limit.filter(|limit| *limit != i32::MAX) else { return };
        let mut old: Vec<&Arc<ReplicaSet>> =
            self.sets.old.iter().filter(|set| set.metadata.deletion_timestamp.is_none()).collect();
        let surplus = old.len().saturating_sub(usize::try_from(limit).unwrap_or(0));
        old.sort_by_key(|set| replica_sets::annotated(set, replica_sets::REVISION).unwrap_or(0));
        let is_done = |set: &ReplicaSet| {
            let status = set.status.clone().unwrap_or_default();
            status.replicas == 0
                && replicas(set) == 0
                && status.observed_generation >= set.metadata.generation
        };
        let deleted = old.into_iter().take(surplus).filter(|set| is_done(set));
        let deletes: Vec<Action> = deleted.map(|set| Action::delete(set.as_ref(), "Background")).collect();
        self.actions.extend(deletes);
    }

    fn finish_with_counts(self) -> Plan {
        let status = status::calculate(self.deployment, &self.sets, self.conditions.clone(), self.now);
        self.finish(status)
    }

    fn finish_with_progress(self) -> Plan {
        let status =
            status::calculate_rollout(self.deployment, &self.sets, self.conditions.clone(), self.now);
        self.finish(status)
    }

    fn finish(mut self, mut status: DeploymentStatus) -> Plan {
        if self.collisions > 0 {
            status.collision_count = Some(status.collision_count.unwrap_or(0) + self.collisions);
        }
        let target = Target::of(self.deployment);
        // Write the Deployment at most once per sync; a second write would conflict with the first.
        let is_written = self
            .actions
            .iter()
            .any(|action| matches!(action, Action::Patch { target: patched, .. } if *patched == target));
        let requeue_after = status::deadline_check_after(self.deployment, &status, self.now);
        if !is_written && Some(&status) != self.deployment.status.as_ref() {
            self.actions.push(Action::status(self.deployment, json!(status)));
        }
        Plan { actions: self.actions, requeue_after }
    }
}
