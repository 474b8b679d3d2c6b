//! One run of the workload on a new control plane, and its verdict.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use checker::controllers::{ObjectName, Reference, Request, Trace};
use checker::{Finding, Verdict};
use rand::SeedableRng;
use rand::rngs::StdRng;
use redact::SecretValues;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::nemesis;
use super::options::Options;
use super::plan::Fault;
use super::processes::tail;
use super::testbed::{Progress, Testbed};
use crate::file::spec::Step;
use crate::local::LocalSite;
use crate::recorder::{Recorder, wait_until};
use crate::report::Run;
use crate::workload::{Workload, describe_check};

const STEPS_SUCCEED: &str = "the steps and their assertions succeed";
const CONVERGES: &str = "it converges";
const GOES_IDLE: &str = "it stops writing when idle";

const POLL: Duration = Duration::from_millis(250);
/// The pause before a step that has failed is repeated. It may need an object that the controller has yet to create.
const RETRY_PERIOD: Duration = Duration::from_secs(1);
/// Enough for a JVM on a busy host.
const START_WAIT: Duration = Duration::from_secs(120);
/// On a starved host, a wait may take this many times its limit. Then the verdict is unknown.
const PATIENCE: u32 = 4;
/// [`Baseline::writes_max`] for the runs that make the baseline.
const FIRST_WRITES_MAX: usize = 2000;
const LOG_LINES: usize = 200;

/// What the runs without faults have shown.
pub(super) struct Baseline {
    pub(super) reference: Reference,
    /// More writes than this in response to one step or fault are a loop, however slow the host is.
    pub(super) writes_max: usize,
    /// The Secrets of the reference, which a finding may quote as the expected value of another object.
    pub(super) secrets: Vec<Value>,
}

/// A finished run.
#[derive(Clone, Debug)]
pub struct Trial {
    /// Its findings, narration and faults.
    pub run: Run,
    /// The faults that began. Others of its plan found no matching request.
    pub injected: Vec<Fault>,
    /// The faults that missed their request, because another fault was in progress.
    pub(super) skipped: Vec<Fault>,
    pub(crate) duration: Duration,
    pub(crate) trace: Trace,
    /// The end of the controller's output.
    pub(crate) log: String,
    /// The replay command for reports. The controller's arguments may contain credentials.
    pub(crate) masked_replay: String,
    pub(super) has_lease: bool,
}

impl Trial {
    /// Returns every version of every Secret of the run.
    pub(super) fn secrets(&self) -> impl Iterator<Item = &Value> {
        self.trace
            .changes
            .iter()
            .filter(|change| change.name.resource == "secrets")
            .map(|change| &change.object)
    }

    /// Masks `secrets` in everything that a report shows. The objects of the trace stay intact for comparisons.
    fn mask(&mut self, secrets: &SecretValues) {
        self.run.mask(secrets);
        secrets.mask(&mut self.log);
        secrets.mask(&mut self.masked_replay);
        for field in self.trace.changes.iter_mut().flat_map(|change| &mut change.fields) {
            secrets.mask(field);
        }
    }
}

/// Runs the workload under `faults`. A run that cannot complete has an unknown verdict.
pub(super) async fn run(
    options: &Options,
    baseline: Option<&Baseline>,
    seed: u64,
    faults: Vec<Fault>,
) -> Result<Trial> {
    let recorder = Recorder::new(Arc::new(|_| ()));
    let writes_max = baseline.map_or(FIRST_WRITES_MAX, |baseline| baseline.writes_max);
    let bed = Testbed::start(options, &recorder, &faults, writes_max).await?;
    let site = LocalSite::without_containers(
        &options.binary,
        bed.control_plane.kubeconfig.clone(),
        bed.dir.path().to_owned(),
    );
    let workload = Workload::new(&options.drill, &recorder, &site);
    let runner = Runner { bed: &bed, workload, reference: baseline.map(|baseline| &baseline.reference) };
    let outcome = tokio::select! {
        outcome = Box::pin(runner.run(seed)) => outcome,
        Err(error) = Box::pin(bed.supervise()) => Err(error),
        Err(error) = Box::pin(nemesis::run(&bed)) => Err(error),
    };
    bed.replicas.borrow_mut().clear();
    let outcome = outcome.and(bed.read_history().await);

    let state = bed.state();
    let history = recorder.history().clone();
    let mut findings = Vec::new();
    if let Err(error) = outcome {
        findings.push(Finding::new("the run completes", "", Verdict::unknown(format!("{error:#}"))));
    }
    findings.extend(runner.reference.map(|reference| reference.check_deletions(&state.trace)));
    findings.extend_from_slice(&history.findings);
    let (name, system) = (options.drill.name().to_owned(), options.command.join(" "));
    let replay = options.replay(seed, &state.injected);
    let mut trial = Trial {
        masked_replay: mask_command(&replay),
        run: Run { name, system, seed, replay, history, findings },
        injected: state.injected.clone(),
        skipped: state.skipped.clone(),
        duration: bed.since(0),
        trace: state.trace.clone(),
        log: tail(&bed.log(), LOG_LINES),
        has_lease: state.leader.is_some(),
    };
    let mut secrets = recorder.secrets.lock();
    for secret in trial.secrets().chain(baseline.iter().flat_map(|baseline| &baseline.secrets)) {
        secrets.add_secret(secret);
    }
    trial.mask(&secrets);
    Ok(trial)
}

/// Masks only the controller's part of a replay command: a flag such as `--ignore secrets:data` holds no credential.
fn mask_command(replay: &str) -> String {
    let (own, command) = replay.split_once(" -- ").unwrap_or((replay, ""));
    format!("{own} -- {}", redact::text(command))
}

/// The state of a wait.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Deadline {
    Open,
    Missed,
    /// It has passed long ago, but the host has not let the controller use the time.
    Starved,
}

fn starved(what: &str) -> Verdict {
    Verdict::unknown(format!("{what}, but this host was starved; use an idle host or fewer --jobs"))
}

struct Runner<'a> {
    bed: &'a Testbed<'a>,
    workload: Workload<'a>,
    reference: Option<&'a Reference>,
}

impl Runner<'_> {
    async fn run(&self, seed: u64) -> Result<()> {
        let bed = self.bed;
        for manifests in bed.options.drill.initial_manifests() {
            self.workload.apply(manifests).await?;
        }
        bed.start_replica().await?;
        let has_listed =
            || bed.state().trace.requests.iter().any(|request| matches!(request.verb, "list" | "watch"));
        ensure!(
            wait_until(START_WAIT, async || has_listed()).await,
            "the controller neither listed nor watched within {START_WAIT:?}; it must use $KUBECONFIG. Its last output:\n{}",
            tail(&bed.log(), 10)
        );
        self.workload.await_probes().await?;
        bed.settle().await;
        let observed = async {
            let verdict = self.steps(seed).await;
            bed.recorder.finding(STEPS_SUCCEED, format!("steps: {}", bed.state().step), verdict.clone());
            if verdict.is_pass() { self.converge().await } else { Ok(()) }
        };
        self.workload.observe(Box::pin(observed)).await
    }

    async fn steps(&self, seed: u64) -> Verdict {
        let Options { drill, timeout, .. } = self.bed.options;
        let mut random = StdRng::seed_from_u64(seed);
        for (number, step) in (1..).zip(&drill.spec.steps) {
            self.await_turn(number).await;
            self.bed.state().step = number;
            self.bed.state().recent_writes = 0;
            self.bed.progress.set(Progress::Running(Instant::now()));
            let verdict = match step {
                Step::Apply(path) => {
                    let title = format!("step {number}: apply {}", path.display());
                    self.insist(&title, *timeout, async || self.workload.apply(&drill.files[path]).await)
                        .await
                }
                Step::Xebec(args) => {
                    let title = format!("step {number}: xebec {}", redact::text(&args.join(" ")));
                    self.insist(&title, *timeout, async || self.workload.command(args).await).await
                }
                Step::Wait(wait) => {
                    let title = format!("step {number}: wait until {}", describe_check(&wait.until));
                    let limit = wait.timeout.0;
                    // Half of it, so that there is an error to show when the time is up.
                    self.insist(&title, limit, async || self.workload.retry(&wait.until, limit / 2).await)
                        .await
                }
                Step::Sleep(time) => {
                    sleep(time.pick(&mut random)).await;
                    continue;
                }
                Step::Phase(title) => {
                    self.bed.recorder.phase(title);
                    continue;
                }
                Step::Fault(_) | Step::Heal => Verdict::unknown("the file has faults of its own"),
            };
            if !verdict.is_pass() {
                return verdict;
            }
            self.bed.settle().await;
        }
        self.await_turn(drill.spec.steps.len() + 1).await;
        Verdict::Pass
    }

    /// Begins the faults that precede a step, and waits until the nemesis lets it run.
    async fn await_turn(&self, step: usize) {
        let bed = self.bed;
        bed.progress.set(Progress::Between);
        let may_run = || {
            let mut state = bed.state();
            state.trigger_before(step, |resource| bed.proxy.watches.has(resource), bed.recorder);
            state.lasting.as_ref().is_none_or(|lasting| step <= lasting.last_step)
        };
        // Every wait of the nemesis is bounded.
        while !wait_until(POLL, async || may_run()).await {}
    }

    /// Repeats a step until it succeeds or its time is up.
    async fn insist(&self, title: &str, limit: Duration, attempt: impl AsyncFn() -> Result<()>) -> Verdict {
        self.bed.recorder.phase(title);
        let from = self.bed.recorder.now();
        let last_error = RefCell::new("it is still running".to_owned());
        let attempts = async {
            while let Err(error) = attempt().await {
                last_error.replace(format!("{error:#}"));
                sleep(RETRY_PERIOD).await;
            }
        };
        let expiry = async {
            loop {
                match self.deadline(from, limit) {
                    Deadline::Open => sleep(POLL).await,
                    over => return over,
                }
            }
        };
        let deadline = tokio::select! {
            () = Box::pin(attempts) => return Verdict::Pass,
            deadline = expiry => deadline,
        };
        let what = format!("gave up after {limit:?} on {title}");
        if deadline == Deadline::Starved {
            starved(&what)
        } else {
            Verdict::violation(what, last_error.take())
        }
    }

    /// Returns the time, not before `from`, since which there has been no fault.
    fn undisturbed_since(&self, from: u64) -> u64 {
        let state = self.bed.state();
        if state.lasting.is_some() { self.bed.recorder.now() } else { state.healed_at.max(from) }
    }

    fn deadline(&self, from: u64, limit: Duration) -> Deadline {
        let from = self.undisturbed_since(from);
        let waited = self.bed.since(from);
        if self.bed.fair_time(from) >= limit {
            Deadline::Missed
        } else if waited >= limit.saturating_mul(PATIENCE) {
            Deadline::Starved
        } else {
            Deadline::Open
        }
    }

    /// Waits until the controller is idle in the state of the reference, or has missed the deadline for that.
    async fn converge(&self) -> Result<()> {
        let (bed, Options { timeout, idle, .. }) = (self.bed, self.bed.options);
        bed.recorder.phase("wait for the end state");
        let from = bed.recorder.now();
        let mut comparison = Vec::new();
        let mut compared_changes = None;
        let mut missed_at = None;
        let restless = loop {
            sleep(POLL).await;
            // The clocks are read first, so that the history is at least as new as they are.
            let mut deadline = self.deadline(from, *timeout);
            let is_looping = bed.state().recent_writes > bed.proxy.writes_max;
            if is_looping && bed.since(self.undisturbed_since(from)) >= *timeout {
                deadline = Deadline::Missed;
            }
            let last_write = self.last_write();
            let written_at = last_write.as_ref().map_or(0, |write| write.called);
            let is_idle = bed.fair_time(self.undisturbed_since(written_at.max(from))) >= *idle;
            bed.read_history().await?;
            let state = bed.state();
            let has_changed = compared_changes != Some(state.trace.changes.len());
            compared_changes = Some(state.trace.changes.len());
            if has_changed && let Some(reference) = self.reference {
                comparison = reference.compare(&state.trace).to_vec();
            }
            let is_same = comparison.iter().all(|finding| finding.verdict.is_pass());
            if is_idle && ((is_same && !has_changed) || deadline == Deadline::Missed) {
                break None;
            }
            missed_at =
                if deadline == Deadline::Missed { missed_at.or(Some(bed.recorder.now())) } else { None };
            // One late write may have been the last. Only a further one shows that there is no end.
            if missed_at.is_some_and(|at| written_at > at) {
                break last_write;
            }
            if deadline == Deadline::Starved
                || missed_at.is_some_and(|at| bed.since(at) > timeout.saturating_mul(PATIENCE))
            {
                bed.recorder.finding(
                    CONVERGES,
                    "",
                    starved(&format!("it did not converge within {timeout:?}")),
                );
                return Ok(());
            }
        };
        self.judge_end(restless, comparison);
        Ok(())
    }

    /// Records the findings. `restless` is a write after the deadline.
    fn judge_end(&self, restless: Option<Request>, comparison: Vec<Finding>) {
        let (recorder, Options { timeout, idle, .. }) = (self.bed.recorder, self.bed.options);
        let verdict = restless.map_or(Verdict::Pass, |write| {
            let what = format!(
                "it still sends `{} {}` {timeout:?} after the last step or fault",
                write.verb, write.target
            );
            Verdict::violation(what, format!("{} writes in that time", self.bed.state().recent_writes))
        });
        let is_same = comparison.iter().all(|finding| finding.verdict.is_pass());
        recorder.finding(
            CONVERGES,
            format!("within {timeout:?}"),
            if is_same { Verdict::Pass } else { verdict.clone() },
        );
        recorder.finding(GOES_IDLE, format!("for {idle:?}"), verdict);
        recorder.history().findings.extend(comparison);
    }

    fn last_write(&self) -> Option<Request> {
        let is_ignored =
            |name: &ObjectName| self.bed.options.ignore.iter().any(|ignore| ignore.covers(name, ""));
        let state = self.bed.state();
        state
            .trace
            .requests
            .iter()
            .rfind(|request| request.is_write() && !is_ignored(&request.target))
            .cloned()
    }
}
