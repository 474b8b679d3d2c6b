//! A Job runs pods until enough of them succeeded, or too many failed.
//!
//! Every pod of a Job carries a finalizer, so that none is gone before it is counted: a pod that
//! ended is first named in `status.uncountedTerminatedPods`, then loses its finalizer, then moves into
//! the count. Whatever is lost in between, nothing is counted twice.
//!
//! Reading order: [`indexes`], [`policy`], [`outcome`] (is the Job over), [`pods`] (which to make and to
//! remove), [`tracking`] (counting), then [`plan`].

pub mod indexes;
pub mod outcome;
pub mod pods;
pub mod policy;
#[cfg(test)]
mod tests;
pub mod tracking;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::api::batch::v1::{Job, JobCondition, JobSpec, JobStatus};
use client::k8s_openapi::api::core::v1::Pod;
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use client::{Informers, ObjectKey};
use jiff::Timestamp;
use serde_json::json;

use crate::action::{Action, ActionError, Answer, Target};
use crate::ownership::{self, controller_of};
use crate::pods::{count_i32, is_active, is_ending, is_finished as pod_is_finished, is_ready, positive};
use crate::reconcile::Planned;
use crate::workload::{Notes, Occasion, Reconciler, Workload, WorkloadController, chooses};
use indexes::Indexes;
use outcome::Verdict;
pub use pods::Ends;
use pods::{completion_index, is_failed};

/// The finalizer that keeps a pod until it is counted.
pub const TRACKING: &str = "batch.kubernetes.io/job-tracking";
/// The only value of `spec.managedBy` that this controller answers to.
pub const MANAGER: &str = "kubernetes.io/job-controller";

/// See the module.
pub struct Jobs {
    ends: Notes<Ends>,
}

/// Keeps Jobs.
pub type JobController = WorkloadController<Jobs>;

impl Workload for Job {
    fn may_adopt(&self, pod: &Pod) -> bool {
        chooses(self.spec.as_ref().and_then(|spec| spec.selector.as_ref()), pod)
    }
}

impl Reconciler for Jobs {
    type Owner = Job;
    type Part = Pod;
    type Note = ();
    const NAME: &'static str = "job-controller";

    fn new(_: &Informers) -> Jobs {
        Jobs { ends: Notes::default() }
    }

    fn take_over(&self) {
        self.ends.clear();
    }

    fn plan(&self, given: Occasion<'_, Jobs>) -> Planned {
        let key = ObjectKey::of(given.owner);
        let orphans = release_orphans(&key, given.owner.metadata.uid.as_deref(), &given.parts);
        if !orphans.is_empty() {
            return orphans.into();
        }
        let mut ends = self.ends.get(&key).unwrap_or_default();
        let planned = plan(&View { job: given.owner, pods: given.parts, now: given.now }, &mut ends);
        self.ends.set(&key, Some(ends).filter(|_| !is_finished(given.owner)));
        planned
    }

    fn plan_without(&self, key: &ObjectKey, pods: Vec<Arc<Pod>>) -> Planned {
        self.ends.forget(key);
        release_orphans(key, None, &pods).into()
    }

    fn answered(
        &self,
        job: &Job,
        _: &mut Option<()>,
        action: &Action,
        answer: Result<&Answer, &ActionError>,
    ) -> Option<Action> {
        crate::pods::event(job, action, answer).map(|(event, _)| event)
    }
}

/// Whether a Job is over for good.
pub fn is_finished(job: &Job) -> bool {
    finished_condition(job).is_some()
}

/// The condition `Complete` or `Failed`, if it is true.
pub fn finished_condition(job: &Job) -> Option<&JobCondition> {
    let conditions = job.status.as_ref()?.conditions.as_deref()?;
    conditions.iter().find(|c| matches!(c.type_.as_str(), "Complete" | "Failed") && c.status == "True")
}

/// Lets go of pods whose Job is gone; nobody will count them any more.
fn release_orphans(key: &ObjectKey, job_uid: Option<&str>, in_namespace: &[Arc<Pod>]) -> Vec<Action> {
    let mut actions = Vec::new();
    for pod in in_namespace.iter().filter(|pod| tracking::is_tracked(pod)) {
        let Some(owner) = controller_of(pod.as_ref()) else { continue };
        if owner.kind == "Job" && owner.name == key.name && job_uid != Some(owner.uid.as_str()) {
            // The cache of Jobs may be behind that of pods.
            let at = Target::new("batch/v1", "jobs", &key.namespace, &key.name);
            actions.push(Action::VerifyAbsent { at, uid: owner.uid.clone() });
            actions.push(tracking::release(pod));
        }
    }
    actions
}

/// What a decision about a Job is made from.
#[derive(Debug)]
pub struct View<'a> {
    /// The Job.
    pub job: &'a Job,
    /// The pods of its namespace.
    pub pods: Vec<Arc<Pod>>,
    /// The time.
    pub now: Timestamp,
}

/// What to do about a Job; `ends` is what is remembered of its pods, and takes in those of the view.
pub fn plan(view: &View<'_>, ends: &mut Ends) -> Planned {
    let job = view.job;
    let Some(spec) = &job.spec else { return Planned::default() };
    if spec.managed_by.as_deref().is_some_and(|manager| manager != MANAGER) {
        return Planned::default();
    }
    let Some(selector) = spec.selector.as_ref().and_then(ownership::workload_selector) else {
        return Planned::default();
    };
    let claimed = ownership::claim(job, &selector, view.pods.clone());
    if !claimed.changes.is_empty() {
        let tracked =
            claimed.changes.into_iter().map(|change| tracking::with_control(job, &view.pods, change));
        return tracked.collect::<Vec<_>>().into();
    }
    let turn = Turn::new(job, spec, claimed.owned, view.now);
    if is_finished(job) {
        let tracked = turn.pods.iter().filter(|pod| tracking::is_tracked(pod));
        return tracked.map(|pod| tracking::release(pod)).collect::<Vec<_>>().into();
    }
    ends.note(&turn);
    turn.decide(ends)
}

/// One decision in the making.
pub(crate) struct Turn<'a> {
    job: &'a Job,
    spec: &'a JobSpec,
    now: Timestamp,
    /// All pods of the Job, by index.
    pods: Vec<Arc<Pod>>,
    active: Vec<Arc<Pod>>,
    terminating: i32,
    /// As it was, without the counts that are known to be settled by now.
    status: JobStatus,
    /// Those that ended and are in no count yet.
    uncounted_succeeded: BTreeSet<String>,
    uncounted_failed: BTreeSet<String>,
    /// Everything that succeeded or failed, in the status's counts or not.
    succeeded: i32,
    failed: i32,
    /// Of an Indexed Job; before and with what is seen now.
    counted_indexes: Indexes,
    succeeded_indexes: Indexes,
    /// Of a Job with a back-off limit per index.
    failed_indexes: Option<Indexes>,
    /// For each index that waits for a new try, the pod that failed last: it keeps the count of
    /// failures of its index until the next pod carries it.
    waiting: BTreeMap<i32, Arc<Pod>>,
}

impl<'a> Turn<'a> {
    fn new(job: &'a Job, spec: &'a JobSpec, mut pods: Vec<Arc<Pod>>, now: Timestamp) -> Turn<'a> {
        pods.sort_by_key(|pod| (completion_index(pod), pod.metadata.name.clone()));
        let active: Vec<Arc<Pod>> = pods.iter().filter(|pod| is_active(pod)).cloned().collect();
        let terminating = pods.iter().filter(|pod| is_ending(pod) && !pod_is_finished(pod)).count();
        let mut turn = Turn {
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
        turn.count();
        turn
    }

    fn is_indexed(&self) -> bool {
        self.spec.completion_mode.as_deref() == Some("Indexed")
    }

    fn completions(&self) -> i32 {
        self.spec.completions.unwrap_or(0)
    }

    fn is_suspended(&self) -> bool {
        self.spec.suspend == Some(true)
    }

    /// The index of a pod, if the Job has one.
    fn index_of(&self, pod: &Pod) -> Option<i32> {
        completion_index(pod).filter(|index| *index < self.completions())
    }

    /// Whether a pod is one that the counts are about.
    fn is_countable(&self, pod: &Pod) -> bool {
        !self.is_indexed() || self.index_of(pod).is_some()
    }

    fn decide(mut self, ends: &Ends) -> Planned {
        let mut events = Vec::new();
        let mut again_after = self.deadline_left();
        if self.status.start_time.is_none() && !self.is_suspended() {
            self.status.start_time = Some(Time(self.now));
        }
        let mut verdict = outcome::verdict(&self);
        let moves = if verdict.is_some() {
            vec![self.active.iter().map(|pod| Action::delete(pod.as_ref(), "")).collect()]
        } else if self.job.metadata.deletion_timestamp.is_some() {
            Vec::new()
        } else {
            let (moves, wait) = pods::moves(&self, ends);
            again_after = [again_after, wait].into_iter().flatten().min();
            if outcome::is_complete(&self) {
                verdict = Some(Verdict::reached());
            } else {
                events.extend(outcome::note_suspension(&mut self));
            }
            moves
        };
        let releases = tracking::track(&mut self, verdict.as_ref());
        if let Some(verdict) = &verdict {
            outcome::note(&mut self, verdict, releases.is_empty());
        }
        let mut actions = Vec::new();
        let status = self.finish_status();
        if Some(&status) != self.job.status.as_ref() {
            events.extend(outcome::news(self.job, &status));
            actions.push(Action::status(self.job, json!(status)));
        }
        actions.extend(events);
        // Releases come first: a new pod may be refused until an old one has gone, as under a quota.
        let steps = [releases].into_iter().chain(moves);
        actions.extend(steps.filter(|step| !step.is_empty()).map(Action::Together));
        Planned { actions, again_after }
    }

    fn deadline_left(&self) -> Option<Duration> {
        let seconds = self.spec.active_deadline_seconds?;
        let Time(started) = self.status.start_time.as_ref().filter(|_| !self.is_suspended())?;
        let left = seconds.saturating_sub(crate::pods::seconds_between(*started, self.now)).max(1);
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

    /// Pods that ended and are neither counted nor about to be.
    fn newly(&self, test: impl Fn(&Pod) -> bool) -> impl Iterator<Item = &Arc<Pod>> {
        self.pods.iter().filter(move |pod| {
            let uid = pod.metadata.uid.as_deref().unwrap_or_default();
            tracking::is_tracked(pod)
                && !self.uncounted_succeeded.contains(uid)
                && !self.uncounted_failed.contains(uid)
                && self.is_countable(pod)
                && test(pod)
        })
    }

    /// Settles what earlier turns began to count, and adds up.
    fn count(&mut self) {
        tracking::settle(self);
        let succeeded = self.newly(|pod| crate::pods::phase(pod) == "Succeeded").count();
        let newly_failed = self.newly(|pod| is_failed(self.spec, pod));
        let failed = newly_failed.filter(|pod| policy::judge(self.spec, pod).is_counted()).count();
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
        for pod in self.pods.iter().filter(|pod| crate::pods::phase(pod) == "Succeeded") {
            if let Some(index) = self.index_of(pod).filter(|_| tracking::is_tracked(pod)) {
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
