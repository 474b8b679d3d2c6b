//! The checks behind probes and waits. HTTP and exec succeed as the kubelet's probes do, and conditions as
//! `kubectl wait` does.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use checker::ProbeSample;
use client::json::{items, text};
use http::Request;
use http_body_util::{BodyExt, Limited};
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};
use transport::Body;

use super::{Site, Workload};
use crate::file::spec::{Check, ConditionCheck, ExecCheck, HttpCheck, Probe};
use crate::recorder::{Recorder, wait_until};

/// The default period and timeout. The timeout is that of the kubelet's probes.
const DIRECT: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(1));
/// The same for checks that start a client, and must outlast a change of leader.
const THROUGH_API: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(5));
/// The largest body that is searched for text: more than any page meant for a probe.
const BODY_BYTES_MAX: usize = 4 << 20;

/// Makes the attempts of one probe or wait.
pub(super) struct Checker<'a, 'w, S> {
    workload: &'a Workload<'w, S>,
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

impl<'a, 'w, S: Site> Checker<'a, 'w, S> {
    pub(super) fn new(workload: &'a Workload<'w, S>, check: &'a Check) -> Self {
        let (period, timeout) = match check {
            Check::Exec(_) | Check::Condition(_) | Check::Run(_) => THROUGH_API,
            _ => DIRECT,
        };
        Checker { workload, check, period, timeout, started: workload.recorder.now(), address: None }
    }

    pub(super) fn of_probe(workload: &'a Workload<'w, S>, probe: &'a Probe) -> Self {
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
        let outcome = match self.check {
            Check::Http(http) => {
                let address = self.address(http).await?;
                timeout(self.timeout, self.http(http, address)).await
            }
            Check::Exec(exec) => timeout(self.timeout, self.exec(exec)).await,
            Check::Condition(condition) => timeout(self.timeout, self.condition(condition)).await,
            Check::Run(command) => timeout(self.timeout, self.run(command)).await,
            Check::Appends(path) => return self.appends(path).await,
            Check::Up(probe) | Check::Down(probe) => return self.probe_state(probe),
        };
        outcome.unwrap_or_else(|_| bail!("no response within {:?}", self.timeout))
    }

    async fn address(&mut self, http: &HttpCheck) -> Result<SocketAddr> {
        if let Some(address) = self.address {
            return Ok(address);
        }
        let name = format!("service/{}", http.service);
        let service = self.workload.client.get(&name, http.namespace.as_deref()).await?;
        let spec = &service["spec"];
        let port = http.port.map(u64::from).or(spec["ports"][0]["port"].as_u64());
        let (Ok(ip), Some(port)) = (text(&spec["clusterIP"]).parse(), port) else {
            bail!("{name} has no cluster IP; probe a headless Service with exec");
        };
        Ok(*self.address.insert(SocketAddr::new(ip, port.try_into()?)))
    }

    async fn http(&self, http: &HttpCheck, address: SocketAddr) -> Result<()> {
        let request = Request::get(http.path.as_deref().unwrap_or("/")).header("host", &http.service);
        let stream = self.workload.site.connect(address).await?;
        let response = transport::client::send_over(Box::new(stream), request.body(Body::default())?).await?;
        let status = response.status();
        ensure!(status.is_success() || status.is_redirection(), "HTTP status {status}");
        if !http.contains.is_empty() {
            let body = Limited::new(response.into_body(), BODY_BYTES_MAX).collect().await;
            let body = body.map_err(|error| anyhow!(error))?.to_bytes();
            ensure!(
                String::from_utf8_lossy(&body).contains(&http.contains),
                "the body lacks {:?}",
                http.contains
            );
        }
        Ok(())
    }

    async fn exec(&self, exec: &ExecCheck) -> Result<()> {
        let mut args =
            vec!["exec", &exec.pod, "--quiet", "--namespace", exec.namespace.as_deref().unwrap_or("default")];
        if let Some(container) = &exec.container {
            args.extend(["--container", container]);
        }
        args.push("--");
        args.extend(exec.command.iter().map(String::as_str));
        self.workload.client.run(&args, "").await.map(drop)
    }

    async fn condition(&self, wanted: &ConditionCheck) -> Result<()> {
        let ConditionCheck { object: title, namespace, name, status } = wanted;
        let object = self.workload.client.get(title, namespace.as_deref()).await?;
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

    async fn run(&self, words: &[String]) -> Result<()> {
        let (program, args) = words.split_first().context("the command is empty")?;
        let mut command = Command::new(program);
        command.args(args).current_dir(self.workload.drill.resolve(Path::new(".")));
        command.env("KUBECONFIG", &self.workload.client.kubeconfig).stdin(Stdio::null()).kill_on_drop(true);
        let output = command.output().await.with_context(|| format!("failed to start {program}"))?;
        let printed = [output.stdout, output.stderr].concat();
        ensure!(
            output.status.success(),
            "{} ({})",
            redact::text(String::from_utf8_lossy(&printed).trim()),
            output.status
        );
        Ok(())
    }

    async fn appends(&self, path: &Path) -> Result<()> {
        let file = self.workload.shared_dir.join(path);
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
