//! A CronJob makes a Job at each time that its schedule means.
//!
//! When that is, the crate `cron` says; what is done then, [`plan`].

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use client::Informers;
use client::k8s_openapi::api::batch::v1::{CronJob, CronJobSpec, CronJobStatus, Job};
use client::k8s_openapi::api::core::v1::ObjectReference;
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use cron::Schedule;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use crate::action::{Action, ActionError, Answer, Target};
use crate::job::{finished_condition, is_finished};
use crate::ownership::{controller_reference, is_controlled_by};
use crate::reconcile::Planned;
use crate::workload::{Occasion, Reconciler, Workload, WorkloadController};

/// The annotation of a Job with the time that it was made for.
const SCHEDULED: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";
/// A plan comes this much after a scheduled time, so that it never comes before it.
const AFTER_TIME: Duration = Duration::from_millis(100);
/// More missed times than this are worth a warning.
const MISSED_MAX: i64 = 100;

/// See the module.
pub struct CronJobs;

/// Keeps CronJobs.
pub type CronJobController = WorkloadController<CronJobs>;

impl Workload<Job> for CronJob {
    fn may_adopt(&self, _: &Job) -> bool {
        false
    }
}

impl Reconciler for CronJobs {
    type Owner = CronJob;
    type Part = Job;
    type Note = ();
    const NAME: &'static str = "cronjob-controller";

    fn new(_: &Informers) -> CronJobs {
        CronJobs
    }

    fn plan(&self, given: Occasion<'_, CronJobs>) -> Planned {
        plan(&View { cron_job: given.owner, jobs: given.parts, now: given.now })
    }

    fn answered(
        &self,
        cron_job: &CronJob,
        _: &mut Option<()>,
        action: &Action,
        answer: Result<&Answer, &ActionError>,
    ) -> Option<Action> {
        let (reason, failed, done, attempt, name) = match action {
            Action::CreateNew { object, .. } => {
                let name = object["metadata"]["name"].as_str().unwrap_or_default();
                ("SuccessfulCreate", "FailedCreate", "Created job", "Error creating job", name)
            }
            Action::Delete { at, .. } => {
                ("SuccessfulDelete", "FailedDelete", "Deleted job", "Deleted job", at.name.as_str())
            }
            _ => return None,
        };
        match answer {
            Ok(_) => Some(Action::normal(cron_job, reason, format!("{done} {name}"))),
            Err(ActionError::Failed { message, .. }) => {
                Some(Action::warning(cron_job, failed, format!("{attempt}: {message}")))
            }
            Err(_) => None,
        }
    }
}

/// What a decision about a CronJob is made from.
#[derive(Debug)]
pub struct View<'a> {
    /// The CronJob.
    pub cron_job: &'a CronJob,
    /// The Jobs of its namespace.
    pub jobs: Vec<Arc<Job>>,
    /// The time.
    pub now: Timestamp,
}

/// What to do about a CronJob.
pub fn plan(view: &View<'_>) -> Planned {
    let cron_job = view.cron_job;
    let spec = &cron_job.spec;
    let uid = cron_job.metadata.uid.as_deref().unwrap_or_default();
    let own = view.jobs.iter().filter(|job| is_controlled_by(job.as_ref(), uid)).cloned().collect();
    let status = cron_job.status.clone().unwrap_or_default();
    let mut turn = Turn { view, spec, own, status, events: Vec::new() };
    turn.take_stock();
    let mut start = Start::default();
    if cron_job.metadata.deletion_timestamp.is_none() {
        start = turn.start();
    }
    let mut actions = Vec::new();
    let mut status = turn.status.clone();
    status.active = status.active.filter(|active| !active.is_empty());
    if status != cron_job.status.clone().unwrap_or_default() {
        actions.push(Action::status(cron_job, json!(status)));
    }
    actions.append(&mut turn.events);
    actions.extend(turn.history());
    actions.extend(start.actions);
    Planned { actions, again_after: start.again_after }
}

/// What is to be started, and when to look again.
#[derive(Default)]
struct Start {
    actions: Vec<Action>,
    again_after: Option<Duration>,
}

/// The most recent time that a schedule means.
struct Recent {
    /// From when it was looked for.
    since: Timestamp,
    time: Option<Timestamp>,
    missed: i64,
}

struct Turn<'a> {
    view: &'a View<'a>,
    spec: &'a CronJobSpec,
    own: Vec<Arc<Job>>,
    status: CronJobStatus,
    events: Vec<Action>,
}

impl Turn<'_> {
    fn event(&mut self, is_warning: bool, reason: &'static str, message: String) {
        let about = self.view.cron_job;
        let event = if is_warning { Action::warning } else { Action::normal };
        self.events.push(event(about, reason, message));
    }

    fn last_schedule(&self) -> Option<Timestamp> {
        self.status.last_schedule_time.as_ref().map(|Time(at)| *at)
    }

    /// Brings the list of active Jobs in line with the Jobs there are.
    fn take_stock(&mut self) {
        let mut active = self.status.active.take().unwrap_or_default();
        for job in self.own.clone() {
            let name = job.metadata.name.clone().unwrap_or_default();
            let position = active.iter().position(|known| known.uid == job.metadata.uid);
            match (position, finished_condition(&job)) {
                (Some(position), Some(condition)) => {
                    active.remove(position);
                    let message = format!("Saw completed job: {name}, condition: {}", condition.type_);
                    self.event(false, "SawCompletedJob", message);
                }
                (None, None) => match scheduled_for(&job) {
                    // Made a moment ago.
                    Some(time) => {
                        active.push(reference(&job));
                        let latest = self.last_schedule().map_or(time, |last| last.max(time));
                        self.status.last_schedule_time = Some(Time(latest));
                    }
                    None => {
                        let message =
                            format!("Saw a job that the controller did not create or forgot: {name}");
                        self.event(true, "UnexpectedJob", message);
                    }
                },
                _ => {}
            }
            let ended = job.status.as_ref().and_then(|status| status.completion_time.as_ref());
            if let Some(Time(ended)) = ended.filter(|_| is_finished(&job)) {
                let before = self.status.last_successful_time.as_ref().map(|Time(at)| *at);
                self.status.last_successful_time = Some(Time(before.map_or(*ended, |at| at.max(*ended))));
            }
        }
        let known: BTreeSet<Option<String>> = self.own.iter().map(|job| job.metadata.uid.clone()).collect();
        let (present, missing): (Vec<_>, Vec<_>) =
            active.into_iter().partition(|reference| known.contains(&reference.uid));
        for gone in missing {
            let message = format!("Active job went missing: {}", gone.name.unwrap_or_default());
            self.event(false, "MissingJob", message);
        }
        self.status.active = Some(present);
    }

    /// Starts a Job if it is time.
    fn start(&mut self) -> Start {
        let zone_name = self.spec.time_zone.clone();
        let Some(zone) = zone_name.as_deref().map_or(Some(TimeZone::UTC), cron::zone) else {
            let name = zone_name.unwrap_or_default();
            let message = format!("invalid timeZone: {name:?}: unknown time zone {name}");
            self.event(true, "UnknownTimeZone", message);
            return Start::default();
        };
        if self.spec.suspend == Some(true) {
            return Start::default();
        }
        let text = &self.spec.schedule;
        let schedule = match Schedule::parse(text) {
            Ok(schedule) => schedule,
            Err(error) => {
                let message = format!("unparseable schedule: {text:?} : {error}");
                self.event(true, "UnparseableSchedule", message);
                return Start::default();
            }
        };
        let again_after = self.until_next(&schedule, &zone);
        Start { actions: self.due(&schedule, &zone), again_after }
    }

    fn due(&mut self, schedule: &Schedule, zone: &TimeZone) -> Vec<Action> {
        let recent = self.recent(schedule, zone, true);
        if recent.missed > MISSED_MAX {
            let message = "too many missed start times. Set or decrease .spec.startingDeadlineSeconds or check clock skew";
            self.event(true, "TooManyMissedTimes", message.to_owned());
        }
        let Some(time) = recent.time else { return Vec::new() };
        if let Some(seconds) = self.spec.starting_deadline_seconds
            && time.as_second().saturating_add(seconds) < self.view.now.as_second()
        {
            let at = time.strftime("%a, %d %b %Y %H:%M:%S +0000");
            self.event(true, "MissSchedule", format!("Missed scheduled time to start a job: {at}"));
            return Vec::new();
        }
        let name = job_name(self.view.cron_job, time);
        let is_taken = self.view.jobs.iter().any(|job| job.metadata.name.as_deref() == Some(&name));
        if is_taken || self.last_schedule().is_some_and(|last| last.as_second() == time.as_second()) {
            return Vec::new();
        }
        let active = self.status.active.clone().unwrap_or_default();
        let mut actions = Vec::new();
        match self.spec.concurrency_policy.as_deref() {
            Some("Forbid") if !active.is_empty() => {
                let message =
                    "Not starting job because prior execution is running and concurrency policy is Forbid";
                self.event(false, "JobAlreadyActive", message.to_owned());
                return actions;
            }
            Some("Replace") => {
                let replaced = self.own.iter().filter(|job| active.iter().any(|a| a.uid == job.metadata.uid));
                actions.extend(replaced.map(|job| Action::delete(job.as_ref(), "Background")));
                // The next decision is not to miss them.
                self.status.active = None;
            }
            _ => {}
        }
        actions.push(self.create(name, time, zone));
        actions
    }

    /// The most recent time that is due; `within_deadline` leaves out those that it is too late for.
    fn recent(&self, schedule: &Schedule, zone: &TimeZone, within_deadline: bool) -> Recent {
        let now = self.view.now;
        let created = self.view.cron_job.metadata.creation_timestamp.as_ref().map(|Time(at)| *at);
        let mut since = self.last_schedule().or(created).unwrap_or(now);
        if let Some(seconds) = self.spec.starting_deadline_seconds.filter(|_| within_deadline) {
            let deadline = now.checked_sub(SignedDuration::from_secs(seconds)).unwrap_or(Timestamp::MIN);
            since = since.max(deadline);
        }
        let next = |from| schedule.next(from, zone).unwrap_or(Timestamp::MAX);
        let first = next(since);
        if now < first {
            return Recent { since, time: None, missed: 0 };
        }
        let second = next(first);
        if now < second {
            return Recent { since, time: Some(first), missed: 0 };
        }
        // The distance of the first two gives about the number of those missed: most are skipped, only
        // the last few are gone through.
        let distance = (second.as_second() - first.as_second()).max(1);
        let missed = (now.as_second() - first.as_second()) / distance + 1;
        let skipped = SignedDuration::from_secs((missed - 2).saturating_mul(distance));
        let mut time = None;
        let mut at = next(first.checked_add(skipped).unwrap_or(first));
        while at <= now {
            time = Some(at);
            at = next(at);
        }
        Recent { since, time, missed }
    }

    fn until_next(&self, schedule: &Schedule, zone: &TimeZone) -> Option<Duration> {
        let now = self.view.now;
        let recent = self.recent(schedule, zone, false);
        let from = recent.time.unwrap_or(if recent.missed == 0 { recent.since } else { now });
        let left = schedule.next(from, zone)?.duration_since(now);
        Some(if left.is_negative() { AFTER_TIME } else { left.unsigned_abs() + AFTER_TIME })
    }

    fn create(&self, name: String, time: Timestamp, zone: &TimeZone) -> Action {
        let cron_job = self.view.cron_job;
        let namespace = cron_job.metadata.namespace.clone().unwrap_or_default();
        let template = &self.spec.job_template;
        let meta = template.metadata.clone().unwrap_or_default();
        let mut annotations: Value = json!(meta.annotations.unwrap_or_default());
        let local = time.to_zoned(zone.clone());
        let written = if self.spec.time_zone.is_none() || local.offset().is_zero() {
            local.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
        } else {
            local.strftime("%Y-%m-%dT%H:%M:%S%:z").to_string()
        };
        annotations[SCHEDULED] = json!(written);
        Action::CreateNew {
            at: Target::new("batch/v1", "jobs", &namespace, ""),
            object: json!({
                "apiVersion": "batch/v1",
                "kind": "Job",
                "metadata": {
                    "name": name, "namespace": namespace, "labels": meta.labels, "annotations": annotations,
                    "ownerReferences": [controller_reference(cron_job)],
                },
                "spec": template.spec,
            }),
        }
    }

    /// Removes the oldest finished Jobs beyond the limits.
    fn history(&self) -> Vec<Action> {
        let started = |job: &Arc<Job>| {
            let started = job.status.as_ref().and_then(|status| status.start_time.clone());
            (started.is_none(), started, job.metadata.name.clone())
        };
        let mut deletes = Vec::new();
        let limits = [
            ("Complete", self.spec.successful_jobs_history_limit),
            ("Failed", self.spec.failed_jobs_history_limit),
        ];
        for (outcome, limit) in limits {
            let Some(limit) = limit.and_then(|limit| usize::try_from(limit).ok()) else { continue };
            let ended = self.own.iter().filter(|job| {
                finished_condition(job).is_some_and(|c| c.type_ == outcome)
                    && job.metadata.deletion_timestamp.is_none()
            });
            let mut ended: Vec<&Arc<Job>> = ended.collect();
            ended.sort_by_key(|job| started(job));
            let surplus = ended.len().saturating_sub(limit);
            deletes.extend(ended[..surplus].iter().map(|job| Action::delete(job.as_ref(), "Background")));
        }
        deletes
    }
}

/// The name of the Job for a time: the CronJob's, and the minutes since 1970.
fn job_name(cron_job: &CronJob, time: Timestamp) -> String {
    format!("{}-{}", cron_job.metadata.name.as_deref().unwrap_or_default(), time.as_second() / 60)
}

fn scheduled_for(job: &Job) -> Option<Timestamp> {
    job.metadata.annotations.as_ref()?.get(SCHEDULED)?.parse().ok()
}

fn reference(job: &Job) -> ObjectReference {
    ObjectReference {
        api_version: Some("batch/v1".to_owned()),
        kind: Some("Job".to_owned()),
        namespace: job.metadata.namespace.clone(),
        name: job.metadata.name.clone(),
        uid: job.metadata.uid.clone(),
        resource_version: job.metadata.resource_version.clone(),
        field_path: None,
    }
}
