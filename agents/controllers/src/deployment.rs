//! A Deployment replaces pods of an old template by pods of a new one, through ReplicaSets.
//!
//! Reading order: [`sets`] (which ReplicaSet is which), [`amounts`] (how many pods each gets),
//! [`progress`] (what the status says), then [`plan`].

pub mod amounts;
pub mod progress;
pub mod sets;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use client::k8s_openapi::api::apps::v1::{Deployment, DeploymentCondition, DeploymentStatus, ReplicaSet};
use client::k8s_openapi::api::core::v1::Pod;
use client::{Informer, Informers, ObjectKey};
use jiff::Timestamp;
use serde_json::json;

use crate::action::{Action, Target};
use crate::ownership::{self, controller_named, controller_of};
use crate::pods;
use crate::reconcile::{Cached, Planned};
use crate::workload::{Occasion, Queue, Reconciler, Workload, WorkloadController, Workloads, chooses};
use amounts::{Resize, desired, is_rolling};
use progress::{PROGRESSING, Verdict};
use sets::{Sets, replicas};

/// See the module.
pub struct Deployments {
    pods: Informer<Pod>,
}

/// Keeps Deployments.
pub type DeploymentController = WorkloadController<Deployments>;

impl Workload<ReplicaSet> for Deployment {
    fn may_adopt(&self, set: &ReplicaSet) -> bool {
        chooses(self.spec.as_ref().map(|spec| &spec.selector), set)
    }
}

impl Reconciler for Deployments {
    type Owner = Deployment;
    type Part = ReplicaSet;
    type Note = ();
    const NAME: &'static str = "deployment-controller";

    fn new(informers: &Informers) -> Deployments {
        Deployments { pods: informers.of() }
    }

    fn caches(&self) -> Vec<Cached> {
        vec![Cached::new(&self.pods)]
    }

    fn watch(&self, workloads: &Workloads<Deployment, ReplicaSet>, queue: &Queue) {
        // The last old pod's end lets a Deployment that recreates go on.
        let (queue, workloads) = (queue.clone(), workloads.clone());
        self.pods.on_change(move |change| {
            let ended = change.new.as_ref().is_none_or(|pod| pods::is_finished(pod));
            let Some(pod) = change.latest().filter(|_| ended) else { return };
            let namespace = pod.metadata.namespace.clone().unwrap_or_default();
            let set = controller_named(pod.as_ref(), "ReplicaSet");
            let set = set.and_then(|name| workloads.part(&ObjectKey::new(namespace.clone(), name)));
            if let Some(name) = set.and_then(|set| controller_named(set.as_ref(), "Deployment")) {
                queue.add(ObjectKey::new(namespace, name));
            }
        });
    }

    fn plan(&self, given: Occasion<'_, Deployments>) -> Planned {
        let deployment = given.owner;
        let namespace = deployment.metadata.namespace.as_deref().unwrap_or_default();
        let pods = if is_rolling(deployment) { Vec::new() } else { self.pods.list_in(namespace) };
        plan(&View { deployment, sets: given.parts, pods, now: given.now })
    }
}

/// What a decision about a Deployment is made from.
#[derive(Debug)]
pub struct View<'a> {
    /// The Deployment.
    pub deployment: &'a Deployment,
    /// The ReplicaSets of its namespace.
    pub sets: Vec<Arc<ReplicaSet>>,
    /// The pods of its namespace; only needed for the strategy `Recreate`.
    pub pods: Vec<Arc<Pod>>,
    /// The time.
    pub now: Timestamp,
}

/// What to do about a Deployment.
pub fn plan(view: &View<'_>) -> Planned {
    let deployment = view.deployment;
    let spec = deployment.spec.clone().unwrap_or_default();
    let Some(selector) = ownership::workload_selector(&spec.selector) else { return Planned::default() };
    let claimed = ownership::claim(deployment, &selector, view.sets.clone());
    if !claimed.changes.is_empty() {
        return claimed.changes.into();
    }
    let mut turn = Turn {
        deployment,
        in_namespace: &view.sets,
        sets: Sets::of(deployment, claimed.owned),
        conditions: deployment.status.clone().unwrap_or_default().conditions.unwrap_or_default(),
        actions: Vec::new(),
        collisions: 0,
        now: view.now,
    };
    if deployment.metadata.deletion_timestamp.is_some() {
        return turn.finish_counted();
    }
    let paused = spec.paused == Some(true);
    turn.note_pause(paused);
    if paused || amounts::was_scaled(deployment, &turn.sets) {
        turn.rescale();
        if paused && turn.actions.is_empty() {
            turn.clean_up();
        }
        return turn.finish_counted();
    }
    if is_rolling(deployment) { turn.roll() } else { turn.recreate(&view.pods) }
}

/// One decision in the making.
struct Turn<'a> {
    deployment: &'a Deployment,
    in_namespace: &'a [Arc<ReplicaSet>],
    sets: Sets,
    conditions: Vec<DeploymentCondition>,
    actions: Vec<Action>,
    /// How often the name for the new set was found to be taken.
    collisions: i32,
    now: Timestamp,
}

impl Turn<'_> {
    fn progressing(&mut self, status: &'static str, reason: &'static str, message: String) {
        let verdict = Verdict { status, reason, message };
        progress::set(&mut self.conditions, PROGRESSING, verdict, self.now);
    }

    fn note_pause(&mut self, paused: bool) {
        let reason = progress::condition(&self.conditions, PROGRESSING).and_then(|c| c.reason.clone());
        if progress::deadline(self.deployment).is_none()
            || reason.as_deref() == Some("ProgressDeadlineExceeded")
        {
            return;
        }
        let noted = reason.as_deref() == Some("DeploymentPaused");
        if paused && !noted {
            self.progressing("Unknown", "DeploymentPaused", "Deployment is paused".to_owned());
        } else if !paused && noted {
            self.progressing("Unknown", "DeploymentResumed", "Deployment is resumed".to_owned());
        }
    }

    fn roll(mut self) -> Planned {
        let size = amounts::new_set_size(self.deployment, &self.sets, 0);
        let Some(new) = self.ensure_new(size) else { return self.finish_rolled() };
        let total = desired(self.deployment);
        let present = replicas(&new);
        let size =
            if present > total { total } else { amounts::new_set_size(self.deployment, &self.sets, present) };
        if size != present {
            self.resize(vec![(new, size)]);
            return self.finish_rolled();
        }
        let sizes = amounts::shrink_old(self.deployment, &new, &self.sets);
        self.resize(sizes);
        self.clean_up_if_complete();
        self.finish_rolled()
    }

    fn recreate(mut self, pods: &[Arc<Pod>]) -> Planned {
        let sizes = amounts::empty_old(&self.sets);
        if !sizes.is_empty() {
            self.resize(sizes);
            return self.finish_rolled();
        }
        let old: Vec<&str> = self.sets.old.iter().filter_map(|set| set.metadata.uid.as_deref()).collect();
        let an_old_one_runs = pods
            .iter()
            .filter(|pod| !pods::is_finished(pod))
            .any(|pod| controller_of(pod.as_ref()).is_some_and(|owner| old.contains(&owner.uid.as_str())));
        if an_old_one_runs {
            return self.finish_rolled();
        }
        let total = desired(self.deployment);
        let Some(new) = self.ensure_new(total) else { return self.finish_rolled() };
        if replicas(&new) != total {
            self.resize(vec![(new, total)]);
        }
        self.clean_up_if_complete();
        self.finish_rolled()
    }

    /// The new set if it is there and as it should be; otherwise what makes it so is planned.
    fn ensure_new(&mut self, size: i32) -> Option<Arc<ReplicaSet>> {
        let has_progressing = progress::condition(&self.conditions, PROGRESSING).is_some();
        let Some(new) = self.sets.new.clone() else {
            self.create_new(size);
            return None;
        };
        let name = new.metadata.name.clone().unwrap_or_default();
        if !has_progressing {
            self.progressing("True", "FoundNewReplicaSet", format!("Found new replica set \"{name}\""));
        }
        if let Some(change) = sets::align(self.deployment, &new, &self.sets) {
            self.actions.push(change);
            return None;
        }
        let revision = new.metadata.annotations.as_ref().and_then(|all| all.get(sets::REVISION));
        match revision.and_then(|revision| sets::align_revision(self.deployment, revision)) {
            Some(change) => {
                self.actions.push(change);
                None
            }
            None => Some(new),
        }
    }

    fn create_new(&mut self, size: i32) {
        let new = sets::new_set(self.deployment, &self.sets, size);
        if self.in_namespace.iter().any(|set| set.metadata.name.as_deref() == Some(new.name.as_str())) {
            // Another template has this hash: the next attempt takes another name.
            self.collisions += 1;
            return;
        }
        let namespace = self.deployment.metadata.namespace.as_deref().unwrap_or_default();
        let at = Target::new("apps/v1", "replicasets", namespace, "");
        self.actions.push(Action::CreateNew { at, object: new.object });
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
            let annotations: BTreeMap<_, _> = sets::size_annotations(self.deployment).into();
            let remembers = annotations.iter().all(|(key, value)| {
                set.metadata.annotations.as_ref().and_then(|all| all.get(key)) == Some(value)
            });
            if present == size && remembers {
                continue;
            }
            self.actions.push(Action::Patch {
                at: Target::of(set.as_ref()),
                subresource: "",
                patch: json!({
                    "metadata": {
                        "resourceVersion": set.metadata.resource_version,
                        "annotations": annotations,
                    },
                    "spec": {"replicas": size},
                }),
            });
            if present != size {
                let direction = if size > present { "up" } else { "down" };
                let name = set.metadata.name.clone().unwrap_or_default();
                self.scaled_event(direction, &name, present, size);
            }
        }
    }

    /// Sizes after the Deployment's own size changed. Sets that keep theirs still note the change, or
    /// it would be seen as a change again.
    fn rescale(&mut self) {
        let mut sizes = amounts::spread(self.deployment, &self.sets);
        for set in self.sets.active() {
            if !sizes.iter().any(|(resized, _)| resized.metadata.uid == set.metadata.uid) {
                let size = replicas(&set);
                sizes.push((set, size));
            }
        }
        self.resize(sizes);
    }

    fn clean_up_if_complete(&mut self) {
        let status = progress::counted(self.deployment, &self.sets, self.conditions.clone(), self.now);
        if progress::is_complete(self.deployment, &status) {
            self.clean_up();
        }
    }

    /// Removes the oldest empty sets beyond the history that is kept.
    fn clean_up(&mut self) {
        let limit = self.deployment.spec.as_ref().and_then(|spec| spec.revision_history_limit);
        let Some(limit) = limit.filter(|limit| *limit != i32::MAX) else { return };
        let mut old: Vec<&Arc<ReplicaSet>> =
            self.sets.old.iter().filter(|set| set.metadata.deletion_timestamp.is_none()).collect();
        let surplus = old.len().saturating_sub(usize::try_from(limit).unwrap_or(0));
        old.sort_by_key(|set| sets::annotated(set, sets::REVISION).unwrap_or(0));
        let is_done = |set: &ReplicaSet| {
            let status = set.status.clone().unwrap_or_default();
            status.replicas == 0
                && replicas(set) == 0
                && status.observed_generation >= set.metadata.generation
        };
        let gone = old.into_iter().take(surplus).filter(|set| is_done(set));
        let deletes: Vec<Action> = gone.map(|set| Action::delete(set.as_ref(), "Background")).collect();
        self.actions.extend(deletes);
    }

    fn finish_counted(self) -> Planned {
        let status = progress::counted(self.deployment, &self.sets, self.conditions.clone(), self.now);
        self.finish(status)
    }

    fn finish_rolled(self) -> Planned {
        let status = progress::rolled(self.deployment, &self.sets, self.conditions.clone(), self.now);
        self.finish(status)
    }

    fn finish(mut self, mut status: DeploymentStatus) -> Planned {
        if self.collisions > 0 {
            status.collision_count = Some(status.collision_count.unwrap_or(0) + self.collisions);
        }
        let at = Target::of(self.deployment);
        // One write of the Deployment itself at a time: the second would meet the first.
        let is_written = self
            .actions
            .iter()
            .any(|action| matches!(action, Action::Patch { at: patched, .. } if *patched == at));
        let again_after = progress::look_again(self.deployment, &status, self.now);
        if !is_written && Some(&status) != self.deployment.status.as_ref() {
            let mut with_status = self.deployment.clone();
            with_status.status = Some(status);
            self.actions.push(Action::Update { at, subresource: "status", object: json!(with_status) });
        }
        Planned { actions: self.actions, again_after }
    }
}
