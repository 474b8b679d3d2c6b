//! The health of a process's background jobs. The upstream counterpart is `k8s.io/apiserver/pkg/server/healthz`.
//!
//! A [`Job`] describes a job, its [`Task`] records how it fares, and [`Health`] lists all of them. Reading never
//! waits for a job, so it works while one is hung.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

/// The time for which a job may keep its thread before it counts as stalled. A busy disk takes a few seconds.
pub(crate) const BLOCKED_MAX: Duration = Duration::from_secs(10);
/// The interval at which a lasting problem is logged again.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
const CRASH_REMEDY: &str = "this is a bug, please report it with the log; the job is restarted automatically";

/// What the failure of a job means for its process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Impact {
    /// Everything is served, but an operator should look.
    Warning,
    /// A function is lost, but sending requests elsewhere would not help.
    Degraded,
    /// The process must not receive requests: its readiness check fails.
    Unready,
}

impl fmt::Display for Impact {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Impact::Warning => "warning",
            Impact::Degraded => "degraded",
            Impact::Unready => "unready",
        })
    }
}

/// The description of a background job.
#[derive(Clone, Debug)]
pub struct Job {
    pub(crate) name: Cow<'static, str>,
    impact: Impact,
    remedy: &'static str,
    tolerance: Duration,
    pub(crate) grace: Duration,
}

impl Job {
    /// Describes a job. `remedy` tells an operator what to do if it fails. Anonymous clients can read both strings.
    pub const fn new(name: &'static str, impact: Impact, remedy: &'static str) -> Job {
        Job { name: Cow::Borrowed(name), impact, remedy, tolerance: Duration::ZERO, grace: Duration::ZERO }
    }

    /// Replaces the name, for one of several jobs of the same kind.
    pub fn named(self, name: String) -> Job {
        Job { name: name.into(), ..self }
    }

    /// Ignores failures until they have lasted for `tolerance`, for a job that every leader election interrupts.
    pub const fn tolerating(mut self, tolerance: Duration) -> Job {
        self.tolerance = tolerance;
        self
    }

    /// Gives the job `grace` to return after [`Task::stopping`]. By default it is dropped at once.
    pub const fn with_grace(mut self, grace: Duration) -> Job {
        self.grace = grace;
        self
    }
}

/// The health of one job at one moment. `GET /xebec/v1/status` lists these as `tasks`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The name of the job.
    pub name: String,
    /// What a problem means for the process.
    pub impact: Impact,
    /// What is wrong, or `None` if the job is healthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<Problem>,
}

/// Why a job is not healthy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// How the job fails.
    pub state: State,
    /// The latest error. It may name files and objects.
    pub reason: String,
    /// The time for which the problem has lasted.
    pub seconds: u64,
    /// What an operator should do.
    pub remedy: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} for {}s: {}; {}", self.state, self.seconds, self.reason, self.remedy)
    }
}

/// The ways in which a job fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum State {
    /// Its last attempt ended in an error or a panic.
    Failing,
    /// It waits for something that should have happened by now.
    Stalled,
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            State::Failing => "failing",
            State::Stalled => "stalled",
        })
    }
}

/// The jobs of one process. Clones share the list. As a [`Collector`] it yields the gauge `xebec_task_healthy`.
#[derive(Clone, Debug, Default)]
pub struct Health {
    jobs: Arc<Mutex<Vec<Weak<Shared>>>>,
}

impl Health {
    /// Lists a job until the result and its clones are dropped. [`crate::Tasks`] calls this for the jobs that it
    /// runs; call it directly for a condition that has no loop of its own.
    pub fn register(&self, job: Job) -> Task {
        self.register_until(job, CancellationToken::new())
    }

    pub(crate) fn register_until(&self, job: Job, stop: CancellationToken) -> Task {
        let shared = Arc::new(Shared { job, stop, record: Mutex::default() });
        let mut jobs = self.jobs.lock();
        jobs.retain(|job| job.strong_count() > 0);
        jobs.push(Arc::downgrade(&shared));
        Task(shared)
    }

    /// Returns one report for each name, in alphabetical order. If jobs share a name, an unhealthy one wins.
    pub fn reports(&self) -> Vec<Report> {
        let tasks: Vec<Task> = self.jobs.lock().iter().filter_map(Weak::upgrade).map(Task).collect();
        let mut reports = BTreeMap::new();
        for task in &tasks {
            let job = task.job();
            let healthy = Report { name: job.name.to_string(), impact: job.impact, problem: None };
            let report = reports.entry(&job.name).or_insert(healthy);
            if report.problem.is_none() {
                report.problem = task.problem();
            }
        }
        reports.into_values().collect()
    }
}

impl Collector for Health {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let help = "1 if the background job is healthy, 0 if it is failing or stalled.";
        let mut family = encoder.encode_descriptor("xebec_task_healthy", help, None, MetricType::Gauge)?;
        for report in self.reports() {
            let labels = [("name", report.name), ("impact", report.impact.to_string())];
            family.encode_family(&labels)?.encode_gauge(&i64::from(report.problem.is_none()))?;
        }
        Ok(())
    }
}

#[derive(Debug)]
struct Shared {
    job: Job,
    stop: CancellationToken,
    record: Mutex<Record>,
}

/// What is known of a job. Each kind of problem is cleared only by the code that set it.
#[derive(Debug, Default)]
pub(crate) struct Record {
    /// A panic or an unexpected return.
    pub(crate) crash: Option<Episode>,
    /// What the job itself reports.
    pub(crate) failure: Option<Episode>,
    stall: Option<Episode>,
    /// The number of [`Stall`] guards, which share `stall`.
    stalls: usize,
    /// The start of the poll in progress.
    pub(crate) polled_at: Option<Instant>,
    pub(crate) is_finished: bool,
    progressed_at: Option<Instant>,
    /// When the current problem was last logged.
    logged_at: Option<Instant>,
}

/// A run of consecutive failures.
#[derive(Clone, Debug)]
pub(crate) struct Episode {
    since: Instant,
    reason: String,
}

impl Episode {
    /// Starts an episode, or gives the current one a new reason.
    pub(crate) fn extend(episode: &mut Option<Episode>, reason: String) {
        let since = episode.as_ref().map_or_else(Instant::now, |episode| episode.since);
        *episode = Some(Episode { since, reason });
    }
}

/// A running job's handle to its health. Problems are logged when they start, once a minute, and when they end.
#[derive(Clone, Debug)]
pub struct Task(Arc<Shared>);

impl Task {
    /// Records that an attempt succeeded.
    pub fn succeed(&self) {
        self.record().failure = None;
        self.log();
    }

    /// Records that an attempt failed. `reason` is formatted with `{:#}`, which includes an `anyhow` error's causes.
    pub fn fail(&self, reason: &dyn fmt::Display) {
        Episode::extend(&mut self.record().failure, format!("{reason:#}"));
        self.log();
    }

    /// Records the outcome of an attempt, and returns its value.
    pub fn report<T, E: fmt::Display>(&self, outcome: Result<T, E>) -> Option<T> {
        match &outcome {
            Ok(_) => self.succeed(),
            Err(error) => self.fail(error),
        }
        outcome.ok()
    }

    /// Reports the job as stalled until the result is dropped. It has already waited for `waited`.
    pub fn stall(&self, reason: String, waited: Duration) -> Stall {
        let now = Instant::now();
        let mut record = self.record();
        record.stalls += 1;
        record.stall.get_or_insert(Episode { since: now.checked_sub(waited).unwrap_or(now), reason });
        drop(record);
        self.log();
        Stall(self.clone())
    }

    /// Awaits `work`, and reports the job as stalled while it has gone for `limit` without [`Task::progress`].
    /// The work is never abandoned, so hung system calls cannot pile up. `what` completes "waiting for".
    pub async fn expect_within<F: Future>(&self, limit: Duration, what: &str, work: F) -> F::Output {
        let mut work = pin!(work);
        let mut stall = None;
        loop {
            if let Ok(output) = timeout(limit, &mut work).await {
                return output;
            }
            self.check_progress(limit, what, &mut stall);
        }
    }

    fn check_progress(&self, limit: Duration, what: &str, stall: &mut Option<Stall>) {
        let progressed_at = self.record().progressed_at;
        if progressed_at.is_some_and(|at| at.elapsed() < limit) {
            *stall = None;
        } else if stall.is_none() {
            *stall = Some(self.stall(format!("waiting for {what}"), limit));
        } else {
            self.log();
        }
    }

    /// Records that the work in [`Task::expect_within`] has advanced.
    pub fn progress(&self) {
        self.record().progressed_at = Some(Instant::now());
    }

    /// Declares that the job has nothing more to do, so that it is not restarted when it returns.
    pub fn finish(&self) {
        self.record().is_finished = true;
    }

    /// Waits until the job's owner stops it. See [`Job::with_grace`].
    pub async fn stopping(&self) {
        self.0.stop.cancelled().await;
    }

    /// Returns whether the job's owner is stopping it.
    pub fn is_stopping(&self) -> bool {
        self.0.stop.is_cancelled()
    }

    pub(crate) fn job(&self) -> &Job {
        &self.0.job
    }

    pub(crate) fn record(&self) -> parking_lot::MutexGuard<'_, Record> {
        self.0.record.lock()
    }

    fn problem(&self) -> Option<Problem> {
        let job = self.job();
        let record = self.record();
        let problem = |state, since: Instant, reason: &str, remedy: &str| Problem {
            state,
            reason: reason.to_owned(),
            seconds: since.elapsed().as_secs(),
            remedy: remedy.to_owned(),
        };
        if let Some(crash) = &record.crash {
            return Some(problem(State::Failing, crash.since, &crash.reason, CRASH_REMEDY));
        }
        if let Some(stall) = &record.stall {
            return Some(problem(State::Stalled, stall.since, &stall.reason, job.remedy));
        }
        if let Some(at) = record.polled_at
            && at.elapsed() >= BLOCKED_MAX
        {
            return Some(problem(State::Stalled, at, "a blocking call has not returned", job.remedy));
        }
        let failure = record.failure.as_ref().filter(|failure| failure.since.elapsed() >= job.tolerance)?;
        Some(problem(State::Failing, failure.since, &failure.reason, job.remedy))
    }

    /// Logs the start, the persistence or the end of a problem, if that is due.
    pub(crate) fn log(&self) {
        let task = &*self.job().name;
        let Some(Problem { state, reason, seconds, remedy }) = self.problem() else {
            let was_logged = self.record().logged_at.take().is_some();
            if was_logged {
                tracing::info!(task, "background task recovered");
            }
            return;
        };
        let mut record = self.record();
        if record.logged_at.is_some_and(|at| at.elapsed() < LOG_INTERVAL) {
            return;
        }
        record.logged_at = Some(Instant::now());
        // A full pipe can block the log, and readers of the health must not wait for that.
        drop(record);
        tracing::warn!(task, reason, seconds, remedy, "background task is {state}");
    }
}

/// Formats an error and its sources on one line, as a reason for [`Task::fail`].
pub fn with_causes(error: &dyn std::error::Error) -> String {
    match error.source() {
        Some(source) => format!("{error}: {}", with_causes(source)),
        None => error.to_string(),
    }
}

/// The result of [`Task::stall`].
#[derive(Debug)]
#[must_use]
pub struct Stall(Task);

impl Drop for Stall {
    fn drop(&mut self) {
        let mut record = self.0.record();
        record.stalls -= 1;
        if record.stalls == 0 {
            record.stall = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn problem(health: &Health) -> Option<String> {
        health.reports().pop()?.problem.map(|problem| problem.to_string())
    }

    #[tokio::test(start_paused = true)]
    async fn failure_is_reported_once_it_outlasts_the_tolerance() {
        let health = Health::default();
        let task = health.register(Job::new("a", Impact::Warning, "fix it").tolerating(5 * SECOND));
        task.fail(&"first");
        assert_eq!(problem(&health), None);
        sleep(6 * SECOND).await;
        task.fail(&"second");
        assert_eq!(problem(&health).as_deref(), Some("failing for 6s: second; fix it"));
        task.succeed();
        assert_eq!(problem(&health), None);
        drop(task);
        assert_eq!(health.reports(), []);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_work_is_stalled_only_without_progress() {
        let health = Health::default();
        let task = health.register(Job::new("a", Impact::Warning, "fix it"));
        let work = async {
            for _ in 0..10 {
                sleep(3 * SECOND).await;
                task.progress();
                assert_eq!(problem(&health), None);
            }
            sleep(25 * SECOND).await;
            assert!(problem(&health).is_some_and(|problem| problem.contains("waiting for the disk")));
        };
        task.expect_within(10 * SECOND, "the disk", work).await;
        assert_eq!(problem(&health), None);
    }
}
