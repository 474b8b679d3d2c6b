//! The `/livez`, `/readyz` and `/healthz` endpoints. The upstream counterpart is
//! `k8s.io/apiserver/pkg/server/healthz`.
//!
//! Each background job is a check named `task/NAME`. One whose failure does not affect readiness is listed with
//! `[!]`, which has no upstream counterpart.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::Body;
use component_base::health::{Health, Impact, Report};
use http::{Response, StatusCode};
use store_api::{Consistency, ReadError, StoreHandle};
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::request::query::Query;
use crate::response;

/// Maximum time for a linearizable read before the server is reported as not ready. It is the default of upstream's
/// `--etcd-readycheck-timeout`.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// That read is abandoned earlier if no master has been seen with the leader lease for this time, or for one election
/// timeout if that is longer. Load balancers then notice a lost quorum early, but keep a master that is only slow.
const LEADERLESS_TIMEOUT: Duration = Duration::from_millis(800);
/// The interval at which a slow read looks at the leader lease.
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time for which the result of a quorum probe is cached.
const QUORUM_MAX_AGE: Duration = Duration::from_millis(800);

/// The reason for which a check fails.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum CheckError {
    #[error(transparent)]
    Store(ReadError),
    #[error("no quorum: a linearizable read timed out, and no master is known to hold the leader lease")]
    NoLeader,
    #[error("no quorum: a majority of the masters does not respond")]
    CutOff,
    #[error("{0}")]
    WriteStall(String),
    #[error("bootstrap objects have not been created yet")]
    NotBootstrapped,
}

/// State of the readiness checks.
pub(crate) struct Readiness {
    store: StoreHandle,
    jobs: Health,
    leaderless_timeout: Duration,
    bootstrapped: AtomicBool,
    /// Time and result of the last quorum probe. The lock makes concurrent callers share one probe.
    quorum: Mutex<Option<(Instant, Result<(), CheckError>)>>,
}

impl Readiness {
    pub(crate) fn new(store: StoreHandle, jobs: Health) -> Readiness {
        let election_timeout = Duration::from_millis(store.status().election_millis.into());
        let leaderless_timeout = election_timeout.max(LEADERLESS_TIMEOUT);
        Readiness {
            store,
            jobs,
            leaderless_timeout,
            bootstrapped: AtomicBool::new(false),
            quorum: Mutex::new(None),
        }
    }

    /// Checks that a linearizable read succeeds. The result is cached for [`QUORUM_MAX_AGE`].
    pub(crate) async fn quorum(&self) -> Result<(), CheckError> {
        if self.store.has_lost_quorum() {
            return Err(CheckError::CutOff);
        }
        let mut cached = self.quorum.lock().await;
        if let Some((at, result)) = cached.as_ref()
            && at.elapsed() < QUORUM_MAX_AGE
        {
            return result.clone();
        }
        let result = tokio::select! {
            biased;
            read = self.store.barrier(Consistency::Linearizable, READ_TIMEOUT) => read.map(drop).map_err(CheckError::Store),
            () = self.until_leaderless() => Err(CheckError::NoLeader),
        };
        *cached = Some((Instant::now(), result.clone()));
        result
    }

    /// Completes once no master has been seen with the leader lease for [`LEADERLESS_TIMEOUT`].
    async fn until_leaderless(&self) {
        let mut seen_at = Instant::now();
        while seen_at.elapsed() < self.leaderless_timeout {
            tokio::time::sleep(LEASE_POLL_INTERVAL).await;
            if self.store.leader_lease().is_some_and(|lease| !lease.remaining.is_zero()) {
                seen_at = Instant::now();
            }
        }
    }

    /// Returns the jobs that `probe` covers, each under the name of its check.
    fn jobs(&self, probe: Probe) -> Vec<(String, Report)> {
        if probe == Probe::Live {
            return Vec::new();
        }
        self.jobs.reports().into_iter().map(|job| (format!("task/{}", job.name), job)).collect()
    }

    /// Records that the bootstrap objects exist.
    pub(crate) fn mark_bootstrapped(&self) {
        self.bootstrapped.store(true, Ordering::Release);
    }

    async fn run(&self, check: Check) -> Result<(), CheckError> {
        match check {
            Check::Ping => Ok(()),
            Check::Quorum => self.quorum().await,
            Check::Writes => match self.store.status().write_stall {
                Some(reason) => Err(CheckError::WriteStall(reason)),
                None => Ok(()),
            },
            Check::Bootstrap => self.bootstrap(),
        }
    }

    fn bootstrap(&self) -> Result<(), CheckError> {
        if self.bootstrapped.load(Ordering::Acquire) {
            return Ok(());
        }
        Err(CheckError::NotBootstrapped)
    }
}

/// A health endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Probe {
    /// `/livez`: fails if the process should be restarted.
    Live,
    /// `/readyz`: fails if the server should not receive traffic.
    Ready,
    /// `/healthz`: the legacy endpoint that combines both.
    Health,
}

/// The condition that a named check reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Check {
    Ping,
    Quorum,
    Writes,
    Bootstrap,
}

/// The checks by name. Tools request upstream's names, so a condition appears under each name that it covers.
const CHECKS: [(&str, Check); 13] = [
    ("ping", Check::Ping),
    ("log", Check::Ping),
    // A server that shuts down stops accepting requests at once.
    ("shutdown", Check::Ping),
    ("informer-sync", Check::Bootstrap),
    ("store", Check::Quorum),
    ("store-writes", Check::Writes),
    ("etcd", Check::Quorum),
    ("etcd-readiness", Check::Quorum),
    ("poststarthook/bootstrap", Check::Bootstrap),
    ("poststarthook/bootstrap-controller", Check::Bootstrap),
    ("poststarthook/rbac/bootstrap-roles", Check::Bootstrap),
    ("poststarthook/scheduling/bootstrap-system-priority-classes", Check::Bootstrap),
    ("poststarthook/start-system-namespaces-controller", Check::Bootstrap),
];

impl Probe {
    fn name(self) -> &'static str {
        match self {
            Probe::Live => "livez",
            Probe::Ready => "readyz",
            Probe::Health => "healthz",
        }
    }

    /// Liveness does not depend on the store: restarting a master that lacks a quorum would also stop its member.
    fn checks(self) -> impl Iterator<Item = (&'static str, Check)> {
        CHECKS.into_iter().filter(move |(_, check)| self != Probe::Live || *check == Check::Ping)
    }
}

/// Returns `/metrics/slis`: the current result of every check in the Prometheus text format (KEP-3466).
pub(crate) async fn sli_metrics(readiness: &Readiness) -> String {
    let mut text =
        "# HELP kubernetes_healthcheck 1 if the check passes.\n# TYPE kubernetes_healthcheck gauge\n"
            .to_owned();
    let has_quorum = readiness.quorum().await.is_ok();
    for probe in [Probe::Health, Probe::Live, Probe::Ready] {
        for (name, check) in probe.checks() {
            let passes = if check == Check::Quorum { has_quorum } else { readiness.run(check).await.is_ok() };
            let _ = writeln!(
                text,
                "kubernetes_healthcheck{{name={name:?},type={:?}}} {}",
                probe.name(),
                u8::from(passes)
            );
        }
    }
    text
}

/// Runs the checks of `probe`, or just the check named by `only`, and reports the result.
pub(crate) async fn serve(
    readiness: &Readiness,
    probe: Probe,
    only: Option<&str>,
    query: &str,
) -> Response<Body> {
    let query = Query::parse(query);
    let jobs = readiness.jobs(probe);
    if let Some(only) = only {
        if let Some((_, job)) = jobs.iter().find(|(name, _)| name == only) {
            return match &job.problem {
                None => response::text(StatusCode::OK, "ok"),
                Some(problem) => response::text(
                    StatusCode::INTERNAL_SERVER_ERROR,
                    format!("internal server error: {problem}\n"),
                ),
            };
        }
        return match probe.checks().find(|(name, _)| *name == only) {
            None => response::text(StatusCode::NOT_FOUND, "404 page not found\n"),
            Some((_, check)) => match readiness.run(check).await {
                Ok(()) => response::text(StatusCode::OK, "ok"),
                Err(reason) => response::text(
                    StatusCode::INTERNAL_SERVER_ERROR,
                    format!("internal server error: {reason}\n"),
                ),
            },
        };
    }
    let mut excluded: BTreeSet<&str> = query.all("exclude").collect();
    let name = probe.name();
    let mut report = String::new();
    let mut failed = false;
    // The checks that report the store's state share one probe, so they cannot disagree or add up their timeouts.
    let mut quorum = None;
    for (check, source) in probe.checks() {
        if excluded.remove(check) {
            let _ = writeln!(report, "[+]{check} excluded: ok");
            continue;
        }
        let result = match (source, &quorum) {
            (Check::Quorum, Some(result)) => Result::clone(result),
            (Check::Quorum, None) => quorum.insert(readiness.run(source).await).clone(),
            _ => readiness.run(source).await,
        };
        match result {
            Ok(()) => {
                let _ = writeln!(report, "[+]{check} ok");
            }
            Err(reason) => {
                failed = true;
                let _ = writeln!(report, "[-]{check} failed: {reason}");
            }
        }
    }
    for (check, job) in &jobs {
        if excluded.remove(check.as_str()) {
            let _ = writeln!(report, "[+]{check} excluded: ok");
            continue;
        }
        let Some(problem) = &job.problem else {
            let _ = writeln!(report, "[+]{check} ok");
            continue;
        };
        // Anyone may read this, so the reason, which can name files and objects, is only in the single check.
        let summary = format!("{} for {}s; {}", problem.state, problem.seconds, problem.remedy);
        if job.impact == Impact::Unready {
            failed = true;
            let _ = writeln!(report, "[-]{check} failed: {summary}");
        } else {
            let _ = writeln!(report, "[!]{check} {}: {summary}", job.impact);
        }
    }
    if !excluded.is_empty() {
        let names: Vec<String> = excluded.iter().map(|name| format!("{name:?}")).collect();
        let _ = writeln!(
            report,
            "warn: some health checks cannot be excluded: no matches for {}",
            names.join(",")
        );
    }
    if failed {
        let _ = writeln!(report, "{name} check failed");
        return response::text(StatusCode::INTERNAL_SERVER_ERROR, report);
    }
    if query.get("verbose").is_none() {
        return response::text(StatusCode::OK, "ok");
    }
    let _ = writeln!(report, "{name} check passed");
    response::text(StatusCode::OK, report)
}
