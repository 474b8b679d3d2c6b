//! CronJob controller: creates a Job at each scheduled time. The upstream counterpart is
//! `pkg/controller/cronjob`.
//!
//! Schedules and time zones are evaluated by the `cron` crate.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::api::batch::v1::{CronJob, CronJobSpec, CronJobStatus, Job};
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use cron::Schedule;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use crate::framework::action::{Action, ActionError, ActionResult, reference};
use crate::framework::builder::Builder;
use crate::framework::controller::Plan;
use crate::framework::controller_ref::{controller_reference, is_controlled_by};
use crate::framework::workload::{Reconciler, SyncInput, Workload, Workloads};
use crate::job::outcome::{finished_condition, is_finished};

/// The Job annotation that records the scheduled time.
const SCHEDULED: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";
/// Added to the requeue delay so that the sync never runs just before the scheduled time.
const SCHEDULE_DELTA: Duration = Duration::from_millis(100);
/// The number of missed start times above which a warning event is recorded.
const MISSED_MAX: i64 = 100;

/// The CronJob reconciler.
pub struct CronJobs;

impl Workload<Job> for CronJob {
    fn may_adopt(&self, _: &Job) -> bool {
        false
    }
}

impl Reconciler for CronJobs {
    type Owner = CronJob;
    type Dependent = Job;
    type State = ();
    const NAME: &'static str = "cronjob-controller";
    const READS_NAMESPACE: bool = true;

    fn new(_: &mut Builder<'_>, _: &Workloads<CronJob, Job>) -> CronJobs {
        CronJobs
    }

    fn plan(&self, input: SyncInput<'_, CronJobs>) -> Plan {
        plan(&View { cron_job: input.owner, jobs: input.dependents, now: input.now })
    }

    fn on_result(
        &self,
        cron_job: &CronJob,
        _: &mut Option<()>,
        action: &Action,
        result: ActionResult<'_>,
    ) -> Option<Action> {
        let (reason, failed, done, attempt, name) = match action {
            Action::CreateNew { object, .. } => {
                let name = object["metadata"]["name"].as_str().unwrap_or_default();
                ("SuccessfulCreate", "FailedCreate", "Created job", "Error creating job", name)
            }
            Action::Delete { target, .. } => {
                ("SuccessfulDelete", "FailedDelete", "Deleted job", "Deleted job", target.name.as_str())
            }
            _ => return None,
        };
        match result {
            Ok(_) => Some(Action::normal(cron_job, reason, format!("{done} {name}"))),
            Err(ActionError::Failed { message, .. }) => {
                Some(Action::warning(cron_job, failed, format!("{attempt}: {message}")))
            }
            Err(_) => None,
        }
    }
}

/// The inputs for syncing a CronJob.
#[derive(Debug)]
pub struct View<'a> {
    /// The CronJob.
    pub cron_job: &'a CronJob,
    /// The Jobs in its namespace.
    pub jobs: Vec<Arc<Job>>,
    /// The current time.
    pub now: Timestamp,
}

/// Returns the actions that sync a CronJob.
pub fn plan(view: &View<'_>) -> Plan {
    let cron_job = view.cron_job;
    let spec = &cron_job.spec;
    let uid = cron_job.metadata.uid.as_deref().unwrap_or_default();
    let own = view.jobs.iter().filter(|job| is_controlled_by(job.as_ref(), uid)).cloned().collect();
    let status = cron_job.status.clone().unwrap_or_default();
    let mut sync = CronJobSync { view, spec, own, status, events: Vec::new() };
    sync.sync_active_jobs();
    let mut start = Start::default();
    if cron_job.metadata.deletion_timestamp.is_none() {
        start = sync.start();
    }
    let mut actions = Vec::new();
    let mut status = sync.status.clone();
    status.active = status.active.filter(|active| !active.is_empty());
    if status != cron_job.status.clone().unwrap_or_default() {
        actions.push(Action::status(cron_job, json!(status)));
    }
    actions.append(&mut sync.events);
    actions.extend(sync.history());
    actions.extend(start.actions);
    Plan { actions, requeue_after: start.requeue_after }
}

/// The actions that start a Job, and the delay until the next scheduled time.
#[derive(Default)]
struct Start {
    actions: Vec<Action>,
    requeue_after: Option<Duration>,
}

/// The most recent scheduled time and the number of missed ones.
struct MostRecent {
    /// The start of the searched interval.
    since: Timestamp,
    time: Option<Timestamp>,
    missed: i64,
}

struct CronJobSync<'a> {
    view: &'a View<'a>,
    spec: &'a CronJobSpec,
    own: Vec<Arc<Job>>,
    status: CronJobStatus,
    events: Vec<Action>,
}

impl CronJobSync<'_> {
    fn event(&mut self, is_warning: bool, reason: &'static str, message: String) {
        let cron_job = self.view.cron_job;
        let event = if is_warning { Action::warning } else { Action::normal };
        self.events.push(event(cron_job, reason, message));
    }

    fn last_schedule(&self) -> Option<Timestamp> {
        self.status.last_schedule_time.as_ref().map(|Time(at)| *at)
    }

    /// Reconciles `status.active` with the existing Jobs.
    fn sync_active_jobs(&mut self) {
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
                // Created by the previous sync and not yet recorded.
                (None, None) if scheduled_for(&job).is_some() => active.push(reference(job.as_ref())),
                (None, None) => {
                    let message = format!("Saw a job that the controller did not create or forgot: {name}");
                    self.event(true, "UnexpectedJob", message);
                }
                _ => {}
            }
            // A Job can finish before any status is stored. Its time would run again once the Job is deleted.
            let scheduled = scheduled_for(&job).filter(|time| *time <= self.view.now || !is_finished(&job));
            self.status.last_schedule_time = self.last_schedule().max(scheduled).map(Time);
            let finished = job.status.as_ref().and_then(|status| status.completion_time.as_ref());
            if let Some(Time(finished)) = finished.filter(|_| is_finished(&job)) {
                let before = self.status.last_successful_time.as_ref().map(|Time(at)| *at);
                self.status.last_successful_time =
                    Some(Time(before.map_or(*finished, |at| at.max(*finished))));
            }
        }
        let known: BTreeSet<Option<String>> = self.own.iter().map(|job| job.metadata.uid.clone()).collect();
        let (present, missing): (Vec<_>, Vec<_>) =
            active.into_iter().partition(|reference| known.contains(&reference.uid));
        for deleted in missing {
            let message = format!("Active job went missing: {}", deleted.name.unwrap_or_default());
            self.event(false, "MissingJob", message);
        }
        self.status.active = Some(present);
    }

    /// Starts a Job if one is due.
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
        let requeue_after = self.until_next(&schedule, &zone);
        Start { actions: self.due(&schedule, &zone), requeue_after }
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
                // Clear the list so that the next sync does not report the replaced Jobs as missing.
                self.status.active = None;
            }
            _ => {}
        }
        actions.push(self.create(name, time, zone));
        actions
    }

    /// Finds the most recent scheduled time. `within_deadline` excludes times past the starting deadline.
    fn recent(&self, schedule: &Schedule, zone: &TimeZone, within_deadline: bool) -> MostRecent {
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
            return MostRecent { since, time: None, missed: 0 };
        }
        let second = next(first);
        if now < second {
            return MostRecent { since, time: Some(first), missed: 0 };
        }
        // Estimate the number of missed times from the first interval, skip most of them, and iterate over
        // the last few.
        let distance = (second.as_second() - first.as_second()).max(1);
        let missed = (now.as_second() - first.as_second()) / distance + 1;
        let skipped = SignedDuration::from_secs((missed - 2).saturating_mul(distance));
        let mut time = None;
        let mut at = next(first.checked_add(skipped).unwrap_or(first));
        while at <= now {
            time = Some(at);
            at = next(at);
        }
        MostRecent { since, time, missed }
    }

    fn until_next(&self, schedule: &Schedule, zone: &TimeZone) -> Option<Duration> {
        let now = self.view.now;
        let recent = self.recent(schedule, zone, false);
        let from = recent.time.unwrap_or(if recent.missed == 0 { recent.since } else { now });
        let left = schedule.next(from, zone)?.duration_since(now);
        Some(if left.is_negative() { SCHEDULE_DELTA } else { left.unsigned_abs() + SCHEDULE_DELTA })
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
        let object = json!({
            "metadata": {
                "name": name, "namespace": namespace, "labels": meta.labels, "annotations": annotations,
                "ownerReferences": [controller_reference(cron_job)],
            },
            "spec": template.spec,
        });
        Action::create_new::<Job>(&namespace, object)
    }

    /// Deletes the oldest finished Jobs beyond the history limits.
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
            let finished = self.own.iter().filter(|job| {
                finished_condition(job).is_some_and(|c| c.type_ == outcome)
                    && job.metadata.deletion_timestamp.is_none()
            });
            let mut finished: Vec<&Arc<Job>> = finished.collect();
            finished.sort_by_key(|job| started(job));
            let surplus = finished.len().saturating_sub(limit);
            deletes.extend(finished[..surplus].iter().map(|job| Action::delete(job.as_ref(), "Background")));
        }
        deletes
    }
}

/// Returns the Job name: the CronJob name and the scheduled time in minutes since the Unix epoch.
fn job_name(cron_job: &CronJob, time: Timestamp) -> String {
    format!("{}-{}", cron_job.metadata.name.as_deref().unwrap_or_default(), time.as_second() / 60)
}

fn scheduled_for(job: &Job) -> Option<Timestamp> {
    job.metadata.annotations.as_ref()?.get(SCHEDULED)?.parse().ok()
}
