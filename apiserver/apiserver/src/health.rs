//! The `/livez`, `/readyz` and `/healthz` endpoints. The upstream counterpart is
//! `k8s.io/apiserver/pkg/server/healthz`.

use std::fmt::Write as _;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::body::Body;
use http::{Response, StatusCode};
use store_api::{Consistency, StoreHandle};
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::request::query::Query;
use crate::response;

/// Maximum time for a linearizable read before the server is reported as not ready.
const QUORUM_TIMEOUT: Duration = Duration::from_millis(800);
/// Time for which the result of a quorum probe is cached.
const QUORUM_MAX_AGE: Duration = Duration::from_millis(800);

/// State of the readiness checks.
pub(crate) struct Readiness {
    store: StoreHandle,
    bootstrapped: AtomicBool,
    /// Time and result of the last quorum probe. The lock makes concurrent callers share one probe.
    quorum: Mutex<Option<(Instant, Result<(), String>)>>,
}

impl Readiness {
    pub(crate) fn new(store: StoreHandle) -> Readiness {
        Readiness { store, bootstrapped: AtomicBool::new(false), quorum: Mutex::new(None) }
    }

    /// Checks that a linearizable read succeeds. The result is cached for [`QUORUM_MAX_AGE`].
    async fn quorum(&self) -> Result<(), String> {
        let mut cached = self.quorum.lock().await;
        if let Some((at, result)) = cached.as_ref()
            && at.elapsed() < QUORUM_MAX_AGE
        {
            return result.clone();
        }
        let probe = self.store.barrier(Consistency::Linearizable, QUORUM_TIMEOUT);
        let result = match tokio::time::timeout(QUORUM_TIMEOUT, probe).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err("no quorum: linearizable read timed out".to_owned()),
        };
        *cached = Some((Instant::now(), result.clone()));
        result
    }

    /// Records that the bootstrap objects exist.
    pub(crate) fn mark_bootstrapped(&self) {
        self.bootstrapped.store(true, Ordering::Release);
    }

    fn bootstrap(&self) -> Result<(), String> {
        if self.bootstrapped.load(Ordering::Acquire) {
            return Ok(());
        }
        Err("bootstrap objects have not been created yet".to_owned())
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

/// Runs the checks of `probe`, or just the check named by `only`, and reports the result.
pub(crate) async fn serve(
    readiness: &Readiness,
    probe: Probe,
    only: Option<&str>,
    query: &str,
) -> Response<Body> {
    let query = Query::parse(query);
    let mut checks: Vec<(&str, Result<(), String>)> = vec![("ping", Ok(()))];
    if probe != Probe::Live {
        checks.push(("store", readiness.quorum().await));
        checks.push(("poststarthook/bootstrap", readiness.bootstrap()));
    }
    if let Some(only) = only {
        checks.retain(|(name, _)| *name == only);
        if checks.is_empty() {
            return response::text(StatusCode::NOT_FOUND, "404 page not found\n");
        }
    }
    let excluded: Vec<&str> = query.all("exclude").collect();
    let name = match probe {
        Probe::Live => "livez",
        Probe::Ready => "readyz",
        Probe::Health => "healthz",
    };
    let mut report = String::new();
    let mut failed = false;
    for (check, result) in &checks {
        match result {
            _ if excluded.contains(check) => {
                let _ = writeln!(report, "[+]{check} excluded: ok");
            }
            Ok(()) => {
                let _ = writeln!(report, "[+]{check} ok");
            }
            Err(reason) => {
                failed = true;
                let _ = writeln!(report, "[-]{check} failed: {reason}");
            }
        }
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
