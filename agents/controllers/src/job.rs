//! Job controller: runs pods until enough have succeeded or too many have failed. The upstream counterpart is
//! `pkg/controller/job`.
//!
//! Every pod carries a tracking finalizer so that it cannot disappear uncounted (KEP-2307). A terminated pod
//! is first added to `status.uncountedTerminatedPods`, then its finalizer is removed, and then it moves into
//! the counters. An interruption between these steps never counts a pod twice.
//!
//! [`outcome`] decides whether the Job has finished, [`pods`] creates and deletes pods, and [`tracking`]
//! counts them.

pub mod indexes;
pub mod orphan_pods;
pub mod outcome;
pub mod pod_state;
pub mod pods;
pub mod policy;
mod sync;
#[cfg(test)]
mod tests;
pub mod tracking;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::ObjectKey;
use client::k8s_openapi::api::batch::v1::{Job, JobSpec, JobStatus};
use client::k8s_openapi::api::core::v1::Pod;
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use jiff::Timestamp;
use serde_json::json;

use crate::framework::action::{Action, ActionResult, Target};
use crate::framework::builder::Builder;
use crate::framework::controller::Plan;
use crate::framework::controller_ref::{self, controller_of, selects};
use crate::framework::key_state::KeyState;
use crate::framework::workload::{Reconciler, SyncInput, Workload, Workloads};
use crate::util::pod::{
    count_i32, is_active, is_finished as pod_is_finished, is_ready, is_terminating, positive,
};
use crate::util::stored_form::equivalent;
use indexes::Indexes;
use outcome::{Outcome, is_finished};
use pod_state::{completion_index, is_failed};
use pods::BackoffRecord;
use sync::JobSync;

/// The `spec.managedBy` value of Jobs that this controller manages.
pub const MANAGER: &str = "kubernetes.io/job-controller";

/// The Job reconciler.
pub struct JobReconciler {
    backoff: KeyState<BackoffRecord>,
}

impl Workload for Job {
    fn may_adopt(&self, pod: &Pod) -> bool {
        selects(self.spec.as_ref().and_then(|spec| spec.selector.as_ref()), pod)
    }
}

impl Reconciler for JobReconciler {
    type Owner = Job;
    type Dependent = Pod;
    type State = ();
    const NAME: &'static str = "job-controller";

    fn new(_: &mut Builder<'_>, _: &Workloads<Job>) -> JobReconciler {
        JobReconciler { backoff: KeyState::default() }
    }

    fn reset(&self) {
        self.backoff.clear();
    }

    fn plan(&self, input: SyncInput<'_, JobReconciler>) -> Plan {
        let key = ObjectKey::of(input.owner);
        let orphans = release_orphans(&key, input.owner.metadata.uid.as_deref(), &input.dependents);
        if !orphans.is_empty() {
            return orphans.into();
        }
        let mut backoff = self.backoff.get(&key).unwrap_or_default();
        let planned = plan(&View { job: input.owner, pods: input.dependents, now: input.now }, &mut backoff);
        self.backoff.set(&key, (!is_finished(input.owner)).then_some(backoff));
        planned
    }

    fn plan_deleted(&self, key: &ObjectKey, pods: Vec<Arc<Pod>>) -> Plan {
        self.backoff.forget(key);
        release_orphans(key, None, &pods).into()
    }

    fn on_result(
        &self,
        job: &Job,
        _: &mut Option<()>,
        action: &Action,
        result: ActionResult<'_>,
    ) -> Option<Action> {
        crate::util::pod::event(job, action, result).map(|(event, _)| event)
    }
}

/// Removes the tracking finalizer from pods whose Job has been deleted.
fn release_orphans(key: &ObjectKey, job_uid: Option<&str>, in_namespace: &[Arc<Pod>]) -> Vec<Action> {
    let mut actions = Vec::new();
    for pod in in_namespace.iter().filter(|pod| pod_state::is_tracked(pod)) {
        let Some(owner) = controller_of(pod.as_ref()) else { continue };
        if controller_ref::is_kind::<Job>(owner)
            && owner.name == key.name
            && job_uid != Some(owner.uid.as_str())
        {
            // The Job cache may lag behind the pod cache.
            let target = Target::new("batch/v1", "jobs", &key.namespace, &key.name);
            actions.push(Action::VerifyAbsent { target, uid: owner.uid.clone() });
            actions.push(pod_state::remove_finalizer(pod));
        }
    }
    actions
}

/// The inputs for syncing a Job.
#[derive(Debug)]
pub struct View<'a> {
    /// The Job.
    pub job: &'a Job,
    /// The pods that it may control or adopt.
    pub pods: Vec<Arc<Pod>>,
    /// The current time.
    pub now: Timestamp,
}

/// Returns the actions that sync a Job, and records its terminated pods in `backoff`.
pub fn plan(view: &View<'_>, backoff: &mut BackoffRecord) -> Plan {
    let job = view.job;
    let Some(spec) = &job.spec else { return Plan::default() };
    if spec.managed_by.as_deref().is_some_and(|manager| manager != MANAGER) {
        return Plan::default();
    }
    let Some(selector) = spec.selector.as_ref().and_then(controller_ref::workload_selector) else {
        return Plan::default();
    };
    let claimed = controller_ref::claim(job, &selector, view.pods.clone());
    if !claimed.changes.is_empty() {
        let tracked =
            claimed.changes.into_iter().map(|change| tracking::with_finalizer(job, &view.pods, change));
        return tracked.collect::<Vec<_>>().into();
    }
    let sync = JobSync::new(job, spec, claimed.owned, view.now);
    if is_finished(job) {
        let tracked = sync.pods.iter().filter(|pod| pod_state::is_tracked(pod));
        return tracked.map(|pod| pod_state::remove_finalizer(pod)).collect::<Vec<_>>().into();
    }
    backoff.record(&sync);
    sync.decide(backoff)
}

impl<'a> JobSync<'a> {
    fn new(job: &'a Job, spec: &'a JobSpec, mut pods: Vec<Arc<Pod>>, now: Timestamp) -> JobSync<'a> {
        pods.sort_by_key(|pod| (completion_index(pod), pod.metadata.name.clone()));
        let active: Vec<Arc<Pod>> = pods.iter().filter(|pod| is_active(pod)).cloned().collect();
        let terminating = pods.iter().filter(|pod| is_terminating(pod) && !pod_is_finished(pod)).count();
        let mut sync = JobSync {
            job,
            spec,
            now,
            active,
            terminating: count_i32(terminating),
            status: job.status.clone().unwrap_or_default(),
            uncounted_succeeded: BTreeSet::new(),
            uncounted_failed: BTreeSet::new(),
            succeeded: 0,
            failed: 0,
            counted_indexes: Indexes::default(),
            succeeded_indexes: Indexes::default(),
            failed_indexes: None,
            waiting: BTreeMap::new(),
            pods,
        };
        sync.count();
        sync
    }

    fn decide(mut self, backoff: &BackoffRecord) -> Plan {
        let mut events = Vec::new();
        let mut requeue_after = self.deadline_left();
        if self.status.start_time.is_none() && !self.is_suspended() {
            self.status.start_time = Some(Time(self.now));
        }
        let mut outcome = outcome::determine(&self);
        let batches = if outcome.is_some() {
            vec![self.active.iter().map(|pod| Action::delete(pod.as_ref(), "")).collect()]
        } else if self.job.metadata.deletion_timestamp.is_some() {
            Vec::new()
        } else {
            let (batches, wait) = pods::manage_pods(&self, backoff);
            requeue_after = [requeue_after, wait].into_iter().flatten().min();
            if outcome::is_complete(&self) {
                outcome = Some(Outcome::reached());
            } else {
                events.extend(outcome::sync_suspension(&mut self));
            }
            batches
        };
        let removals = tracking::track(&mut self, outcome.as_ref());
        if let Some(outcome) = &outcome {
            outcome::record(&mut self, outcome, removals.is_empty());
        }
        let mut actions = Vec::new();
        let status = self.finish_status();
        if !self.job.status.as_ref().is_some_and(|old| equivalent("batch/v1.JobStatus", old, &status)) {
            events.extend(outcome::finished_event(self.job, &status));
            actions.push(Action::status(self.job, json!(status)));
        }
        actions.extend(events);
        // Remove finalizers first: a quota may reject a new pod until an old one is gone.
        let steps = [removals].into_iter().chain(batches);
        actions.extend(steps.filter(|step| !step.is_empty()).map(Action::Batch));
        Plan { actions, requeue_after }
    }

    fn deadline_left(&self) -> Option<Duration> {
        let seconds = self.spec.active_deadline_seconds?;
        let Time(started) = self.status.start_time.as_ref().filter(|_| !self.is_suspended())?;
        let left = seconds.saturating_sub(crate::util::pod::seconds_between(*started, self.now)).max(1);
        u64::try_from(left).ok().map(Duration::from_secs)
    }

    fn finish_status(&self) -> JobStatus {
        let mut status = self.status.clone();
        status.active = positive(count_i32(self.active.len()));
        status.ready = Some(count_i32(self.active.iter().filter(|pod| is_ready(pod)).count()));
        status.terminating = Some(self.terminating);
        status.conditions = status.conditions.filter(|conditions| !conditions.is_empty());
        status
    }

    /// Finishes the counting started by earlier syncs and computes the totals.
    fn count(&mut self) {
        tracking::flush_uncounted(self);
        let succeeded = self.newly_terminated(|pod| crate::util::pod::phase(pod) == "Succeeded").count();
        let newly_failed = self.newly_terminated(|pod| is_failed(self.spec, pod));
        let failed = newly_failed.filter(|pod| policy::evaluate(self.spec, pod).is_counted()).count();
        self.succeeded = self.status.succeeded.unwrap_or(0)
            + count_i32(succeeded)
            + count_i32(self.uncounted_succeeded.len());
        self.failed =
            self.status.failed.unwrap_or(0) + count_i32(failed) + count_i32(self.uncounted_failed.len());
        if !self.is_indexed() {
            return;
        }
        let counted = self.status.completed_indexes.as_deref().unwrap_or_default();
        self.counted_indexes = Indexes::parse(counted, self.completions());
        self.succeeded_indexes = self.counted_indexes.clone();
        for pod in self.pods.iter().filter(|pod| crate::util::pod::phase(pod) == "Succeeded") {
            if let Some(index) = self.index_of(pod).filter(|_| pod_state::is_tracked(pod)) {
                self.succeeded_indexes.add(index);
            }
        }
        self.succeeded = self.succeeded_indexes.total();
        if self.spec.backoff_limit_per_index.is_some() {
            self.failed_indexes = Some(pods::failed_indexes(self));
            self.waiting = pods::waiting_indexes(self);
        }
    }
}
