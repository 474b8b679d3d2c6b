//! The checks behind probes and waits. HTTP and exec succeed as the kubelet's probes do, and conditions as
//! `kubectl wait` does.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use checker::ProbeSample;
use client::json::{items, text};
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout};

use super::Workload;
use crate::cluster::Cluster;
use crate::file::spec::{Check, ConditionCheck, HttpCheck, Probe};
use crate::recorder::{Recorder, wait_until};

/// The default period and timeout. The timeout is that of the kubelet's probes.
const DIRECT: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(1));
/// The same for checks that start a client, and must outlast a change of leader.
const THROUGH_API: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(5));

/// Makes the attempts of one probe or wait.
pub(super) struct Checker<'a, 'w> {
    workload: &'a Workload<'w>,
    check: &'a Check,
    pub(super) period: Duration,
    timeout: Duration,
    started: u64,
    /// A Service is looked up once, so that an outage of the API does not count as one of the application.
    address: Option<SocketAddr>,
}

/// Says what holds when a check succeeds.
pub(crate) fn describe(check: &Check) -> String {
    match check {
        Check::Http(http) => format!("service/{} responds", http.service),
        Check::Exec(exec) => format!("`{}` succeeds in {}", redact::text(&exec.command.join(" ")), exec.pod),
        Check::Condition(ConditionCheck { object, name, status, .. }) => {
            format!("{object} has {name}={}", status.as_deref().unwrap_or("True"))
        }
        Check::Run(command) => format!("`{}` succeeds", redact::text(&command.join(" "))),
        Check::Appends(path) => format!("{} grows", path.display()),
        Check::Up(probe) => format!("{probe} is up"),
        Check::Down(probe) => format!("{probe} is down"),
    }
}

/// Returns the last attempt of a probe, unless it began before `since`.
pub(super) fn latest(recorder: &Recorder, probe: &str, since: u64) -> Option<ProbeSample> {
    recorder.history().probes.get(probe)?.last().filter(|last| last.called >= since).cloned()
}

impl<'a, 'w> Checker<'a, 'w> {
    pub(super) fn new(workload: &'a Workload<'w>, check: &'a Check) -> Self {
        let (period, timeout) = match check {
            Check::Exec(_) | Check::Condition(_) | Check::Run(_) => THROUGH_API,
            _ => DIRECT,
        };
        Checker { workload, check, period, timeout, started: workload.recorder.now(), address: None }
    }

    pub(super) fn of_probe(workload: &'a Workload<'w>, probe: &'a Probe) -> Self {
        let mut checker = Checker::new(workload, &probe.check);
        checker.period = probe.period.map_or(checker.period, |period| period.0);
        checker.timeout = probe.timeout.map_or(checker.timeout, |timeout| timeout.0);
        checker
    }

    /// Makes attempts until one succeeds. After `limit`, returns the last error.
    pub(super) async fn retry(mut self, limit: Duration) -> Result<()> {
        let started = Instant::now();
        loop {
            let attempted = Instant::now();
            let outcome = self.attempt().await;
            if outcome.is_ok() || started.elapsed() >= limit {
                return outcome;
            }
            // A slow success counts too, or a busy host would never see one.
            if attempted.elapsed() >= self.timeout {
                self.timeout = (self.timeout + self.period).min(limit.saturating_sub(started.elapsed()));
            }
            sleep(self.period).await;
        }
    }

    pub(super) async fn attempt(&mut self) -> Result<()> {
        let Workload { site, cluster, drill, .. } = self.workload;
        let outcome = match self.check {
            Check::Http(http) => {
                let address = self.address(http).await?;
                // A load balancer in front of the cluster would also choose the healthiest worker.
                let worker = cluster.and_then(Cluster::healthiest_worker).context("there is no worker")?;
                timeout(self.timeout, site.http(worker, http, address)).await
            }
            Check::Exec(exec) => timeout(self.timeout, site.exec(exec)).await,
            Check::Condition(condition) => timeout(self.timeout, self.condition(condition)).await,
            Check::Run(command) => {
                timeout(self.timeout, site.run(command, &drill.resolve(Path::new(".")))).await
            }
            Check::Appends(path) => return self.appends(path).await,
            Check::Up(probe) | Check::Down(probe) => return self.probe_state(probe),
        };
        outcome.unwrap_or_else(|_| bail!("no response within {:?}", self.timeout))
    }

    /// Returns the object `TYPE/NAME`.
    async fn get(&self, object: &str, namespace: Option<&str>) -> Result<Value> {
        let args = ["get", object, "--namespace", namespace.unwrap_or("default"), "--output", "json"];
        Ok(serde_json::from_str(&self.workload.site.xebec(&args, "").await?)?)
    }

    async fn address(&mut self, http: &HttpCheck) -> Result<SocketAddr> {
        if let Some(address) = self.address {
            return Ok(address);
        }
        let name = format!("service/{}", http.service);
        let service = self.get(&name, http.namespace.as_deref()).await?;
        let spec = &service["spec"];
        let port = http.port.map(u64::from).or(spec["ports"][0]["port"].as_u64());
        let (Ok(ip), Some(port)) = (text(&spec["clusterIP"]).parse(), port) else {
            bail!("{name} has no cluster IP; probe a headless Service with exec");
        };
        Ok(*self.address.insert(SocketAddr::new(ip, port.try_into()?)))
    }

    async fn condition(&self, wanted: &ConditionCheck) -> Result<()> {
        let ConditionCheck { object: title, namespace, name, status } = wanted;
        let object = self.get(title, namespace.as_deref()).await?;
        let mut conditions = items(&object["status"]["conditions"]).iter();
        let condition = conditions.find(|condition| text(&condition["type"]).eq_ignore_ascii_case(name));
        let condition = condition.with_context(|| format!("{title} has no condition {name}"))?;
        let observed =
            condition["observedGeneration"].as_u64().or(object["status"]["observedGeneration"].as_u64());
        if let (Some(observed), Some(generation)) = (observed, object["metadata"]["generation"].as_u64()) {
            ensure!(observed >= generation, "the status of {title} is out of date");
        }
        let found = text(&condition["status"]);
        ensure!(
            found.eq_ignore_ascii_case(status.as_deref().unwrap_or("True")),
            "{title} has {name}={found}"
        );
        Ok(())
    }

    async fn appends(&self, path: &Path) -> Result<()> {
        let file = self.workload.site.shared_dir().join(path);
        let length = || fs::metadata(&file).map_or(0, |metadata| metadata.len());
        let before = length();
        let has_grown = wait_until(self.timeout, async || length() > before).await;
        ensure!(has_grown, "nothing was appended within {:?}", self.timeout);
        Ok(())
    }

    fn probe_state(&self, probe: &str) -> Result<()> {
        let last = latest(self.workload.recorder, probe, self.started).context("no attempt has finished")?;
        match (self.check, last.error) {
            (Check::Up(_), Some(error)) => bail!(error),
            (Check::Down(_), None) => bail!("the probe succeeds"),
            _ => Ok(()),
        }
    }
}
