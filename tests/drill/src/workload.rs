//! The application's part of a drill file: manifests, client commands, waits, probes and expectations.
//!
//! It injects no faults. It needs a [`Site`] for the client, and for what the API cannot tell.

mod checks;
mod expectations;
mod holders;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, bail};
use checker::Verdict;
use client::json::text;
use futures::future::{join_all, try_join_all};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::{Instant, MissedTickBehavior, interval};

use self::checks::Checker;
pub(crate) use self::checks::describe as describe_check;
use self::holders::Holders;
use crate::cluster::Cluster;
use crate::file::spec::{Check, Expectation, Probe, Wait};
use crate::file::{Drill, Manifests};
use crate::place::Site;
use crate::record;
use crate::recorder::{Recorder, wait_until};
use crate::traffic::resource_version;
use crate::watch::Watch;

/// Stands in a manifest for a directory that every worker can mount as a `hostPath`.
const SHARED_DIR: &str = "${DRILL_SHARED_DIR}";
/// A client-side apply copies the object into an annotation, for which the CRDs of many operators are too large.
const ANNOTATION_BYTES_MAX: usize = 256 << 10;
/// The time for an application to pull its images and start.
const START_WAIT: Duration = Duration::from_secs(180);
/// How often the drill says why a probe has not succeeded yet.
const PROGRESS_PERIOD: Duration = Duration::from_secs(15);
/// The time for a new leader to be elected and to take the virtual IP, even on slow disks.
const FAILOVER_WAIT: Duration = Duration::from_secs(30);
/// The time for the probes to recover after the last step, so that their last outage has an end.
const SETTLE_WAIT: Duration = Duration::from_secs(60);
/// Pods' processes that overlap for less than twice this may go unnoticed. Records are ordered exactly.
const SAMPLE_PERIOD: Duration = Duration::from_millis(100);

/// The application of one run.
pub(crate) struct Workload<'a> {
    drill: &'a Drill,
    recorder: &'a Recorder,
    site: &'a dyn Site,
    /// `None` in a controller test, which has no containers.
    cluster: Option<&'a Cluster>,
    /// One for each master, since any of them may be down.
    pod_watches: Vec<Watch>,
    /// One for each `neverTwo`.
    holders: Mutex<Vec<Holders<'a>>>,
}

impl<'a> Workload<'a> {
    pub(crate) fn new(drill: &'a Drill, recorder: &'a Recorder, site: &'a dyn Site) -> Self {
        let mut holders = Vec::new();
        for expectation in &drill.spec.expect {
            if let Expectation::NeverTwo(rule) = expectation {
                holders.push(Holders::new(rule, site.shared_dir()));
            }
        }
        Workload {
            drill,
            recorder,
            site,
            cluster: None,
            pod_watches: Vec::new(),
            holders: Mutex::new(holders),
        }
    }

    /// Probes from the workers of `cluster`, and follows the pods that are created there from now on.
    pub(crate) async fn on(self, cluster: &'a Cluster) -> Result<Self> {
        let since = record::now(&cluster.apis[0]).await?;
        let pod_watches =
            cluster.apis.iter().map(|api| Watch::start(api.clone(), "/api/v1/pods", since)).collect();
        Ok(Workload { cluster: Some(cluster), pod_watches, ..self })
    }

    /// Returns the last version of every pod that has existed, by UID.
    fn pods(&self) -> BTreeMap<String, Value> {
        let mut versions: Vec<Value> = self.pod_watches.iter().flat_map(Watch::objects).collect();
        versions.sort_by_key(resource_version);
        versions.into_iter().map(|pod| (text(&pod["metadata"]["uid"]).to_owned(), pod)).collect()
    }

    /// Applies the initial manifests, and waits until every probe has succeeded.
    pub(crate) async fn deploy(&self) -> Result<()> {
        for manifests in self.drill.initial_manifests() {
            self.apply(manifests).await?;
        }
        self.await_probes().await
    }

    /// Waits until every probe has succeeded.
    pub(crate) async fn await_probes(&self) -> Result<()> {
        try_join_all(self.drill.spec.probes.iter().map(|probe| self.await_start(probe))).await?;
        Ok(())
    }

    async fn await_start(&self, probe: &Probe) -> Result<()> {
        let started = Instant::now();
        while let Err(error) = Checker::of_probe(self, probe).retry(PROGRESS_PERIOD).await {
            if started.elapsed() < START_WAIT {
                self.recorder.note(format!("waiting for probe {}: {error:#}", probe.name));
                continue;
            }
            let pods = self.site.xebec(&["get", "pods", "--all-namespaces"], "").await.unwrap_or_default();
            bail!(
                "probe {} did not succeed within {START_WAIT:?}, before any fault: {error:#}\n{pods}",
                probe.name
            );
        }
        let why =
            "Faults begin only once the application works, so that they can be blamed for what follows.";
        self.recorder.step(format!("probe {} succeeds", probe.name), why);
        Ok(())
    }

    pub(crate) async fn apply(&self, manifests: &Manifests) -> Result<()> {
        let text = manifests.text.replace(SHARED_DIR, &self.site.shared_dir().to_string_lossy());
        let mut args = vec!["apply", "--filename", "-"];
        if text.len() > ANNOTATION_BYTES_MAX {
            args.extend(["--server-side", "--force-conflicts"]);
        }
        match self.site.xebec(&args, &text).await {
            Ok(output) => self.narrate(&output),
            Err(error) => bail!("{}", format!("{error:#}").replace("STDIN", &manifests.source)),
        }
        Ok(())
    }

    /// Lets a failover end before a step that needs the API. If it does not, that step reports the error.
    pub(crate) async fn await_api(&self) {
        let read = ["get", "--raw=/api/v1/namespaces/default", "--request-timeout=2s"];
        wait_until(FAILOVER_WAIT, async || self.site.xebec(&read, "").await.is_ok()).await;
    }

    /// Runs a client command, which must succeed.
    pub(crate) async fn command(&self, args: &[String]) -> Result<()> {
        self.remember_literals(args);
        self.recorder.note(format!("xebec {}", redact::text(&args.join(" "))));
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        self.narrate(&self.site.xebec(&args, "").await?);
        Ok(())
    }

    /// Takes the values of `create secret` from its arguments, because the Secret never appears if the command fails.
    fn remember_literals(&self, args: &[String]) {
        if !args.iter().any(|arg| arg == "secret") {
            return;
        }
        for (previous, arg) in args.iter().zip(args.iter().skip(1)) {
            let literal = if previous == "--from-literal" {
                Some(arg.as_str())
            } else {
                arg.strip_prefix("--from-literal=")
            };
            if let Some((_, value)) = literal.and_then(|literal| literal.split_once('=')) {
                self.recorder.secrets.lock().add_value(value.as_bytes());
            }
        }
    }

    fn narrate(&self, output: &str) {
        for line in redact::text(output).lines() {
            self.recorder.note(line);
        }
    }

    /// Repeats a check until it succeeds. After `limit`, returns its last error.
    pub(crate) async fn retry(&self, check: &Check, limit: Duration) -> Result<()> {
        Checker::new(self, check).retry(limit).await
    }

    /// Returns whether the awaited check succeeded in time. If not, that is a finding.
    pub(crate) async fn wait(&self, wait: &Wait) -> bool {
        let from = self.recorder.now();
        let limit = wait.timeout.0;
        let what = checks::describe(&wait.until);
        let Err(error) = self.retry(&wait.until, limit).await else {
            self.recorder.note(format!("waited until {what}"));
            return true;
        };
        let text = format!("gave up after {limit:?} of waiting until {what}");
        self.recorder.note(format!("{text}: {error:#}"));
        let verdict =
            self.recorder.missed_deadline(from, limit, Verdict::violation(text, format!("{error:#}"))).await;
        self.recorder.finding(&format!("{what} within {limit:?}"), "1 wait", verdict);
        false
    }

    /// Runs `steps` while the application is probed, and then judges the expectations.
    pub(crate) async fn observe<T>(&self, steps: impl Future<Output = Result<T>>) -> Result<T> {
        let probes = join_all(self.drill.spec.probes.iter().map(|probe| self.probe(probe)));
        let observers = async { tokio::join!(probes, self.sample_holders()).1 };
        let work = async {
            self.settle().await;
            let outcome = steps.await?;
            self.settle().await;
            Ok(outcome)
        };
        let outcome = tokio::select! {
            // The observers go first, to see the application before the first step.
            biased;
            never = observers => never,
            outcome = work => outcome,
        };
        let pods = self.pods();
        let mut history = self.recorder.history();
        for holders in self.holders.lock().iter() {
            expectations::judge_holders(&mut history, holders.rule, holders.runs(&pods), self.recorder.now());
        }
        expectations::judge_probes(&mut history, &self.drill.spec.expect);
        outcome
    }

    /// Gives every probe the time to succeed once more.
    async fn settle(&self) {
        let since = self.recorder.now();
        let is_up = |probe: &Probe| {
            checks::latest(self.recorder, &probe.name, since).is_some_and(|last| last.error.is_none())
        };
        let periods = self.drill.spec.probes.iter().map(|probe| Checker::of_probe(self, probe).period);
        let limit = SETTLE_WAIT + periods.max().unwrap_or_default();
        wait_until(limit, async || self.drill.spec.probes.iter().all(is_up)).await;
    }

    async fn probe(&self, probe: &Probe) {
        let mut checker = Checker::of_probe(self, probe);
        let mut ticks = interval(checker.period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let called = self.recorder.now();
            let error = checker.attempt().await.err();
            self.recorder.probe(&probe.name, called, error.map(|error| format!("{error:#}")));
        }
    }

    async fn sample_holders(&self) -> ! {
        loop {
            for holders in self.holders.lock().iter_mut() {
                holders.sample(self.site, self.recorder.now());
            }
            tokio::time::sleep(SAMPLE_PERIOD).await;
        }
    }
}
