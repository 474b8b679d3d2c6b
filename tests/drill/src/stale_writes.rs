//! A simulated controller whose writes arrive after the term in which it decided has ended.
//!
//! A pause rarely catches the real controllers between deciding and proposing. The drill therefore
//! authenticates as the controller manager, sends the same fencing token, and controls when its writes
//! arrive.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use checker::Verdict;
use client::ClientTls;
use client::in_process::FENCE_HEADER;
use futures::future::join_all;
use http::{Method, Request, Uri};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::pki_types::ServerName;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;

use crate::api::{CONFIG_MAPS, config_map};

const CONNECT_WAIT: Duration = Duration::from_secs(10);
/// Generous, because a resumed master responds only after it learns that its proposal was lost.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// The path by which a stale write reaches the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// Sent to the paused holder, which reads it after resuming.
    InFlight,
    /// Sent to the old holder after it has resumed.
    ToResumedHolder,
    /// Sent to the new holder.
    ToNewHolder,
}

/// The verb of a stale write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    /// Creates a ConfigMap.
    Create,
    /// Updates the sentinel ConfigMap.
    Update,
    /// Deletes the sentinel ConfigMap.
    Delete,
}

/// The outcome of a stale write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    /// 412 with reason `Fenced`.
    Fenced,
    /// Acknowledged with this HTTP status.
    Acknowledged(u16),
    /// Rejected for another reason.
    Rejected(u16, String),
    /// Indeterminate: a timeout or a server error.
    Indeterminate,
}

/// A write whose term ended before it could be applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StaleWrite {
    /// The delivery path.
    pub delivery: Delivery,
    /// The verb.
    pub verb: Verb,
    /// The ConfigMap name.
    pub key: String,
    /// The outcome.
    pub outcome: WriteOutcome,
}

impl fmt::Display for StaleWrite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} of {} ({:?}): {:?}", self.verb, self.key, self.delivery, self.outcome)
    }
}

/// The object names used by one run.
#[derive(Clone, Debug)]
pub struct Names {
    /// The common prefix.
    prefix: String,
    /// The sentinel, which is created during the old term and must remain unchanged.
    pub sentinel: String,
}

impl Names {
    /// Returns the names for run number `run`.
    pub fn of(run: u32) -> Names {
        Names { prefix: format!("late-{run}-"), sentinel: format!("late-{run}-kept") }
    }

    /// Returns a unique name for a create.
    fn fresh(&self, delivery: Delivery, number: usize) -> String {
        format!("{}{delivery:?}-{number}", self.prefix).to_lowercase()
    }

    /// Returns the sentinel's resourceVersion in `list`.
    pub fn version(&self, list: &Value) -> Result<String> {
        self.present(list).remove(&self.sentinel).with_context(|| format!("{} not found", self.sentinel))
    }

    /// Returns this run's objects in `list`, with their resourceVersions.
    pub fn present(&self, list: &Value) -> BTreeMap<String, String> {
        let items = list["items"].as_array().into_iter().flatten();
        let named = items.filter_map(|item| {
            let metadata = &item["metadata"];
            Some((metadata["name"].as_str()?.to_owned(), metadata["resourceVersion"].as_str()?.to_owned()))
        });
        named.filter(|(name, _)| name.starts_with(&self.prefix)).collect()
    }
}

/// Checks that no stale write was acknowledged or took effect: only the sentinel exists, at its original
/// resourceVersion.
pub fn judge(
    stale: &[StaleWrite],
    names: &Names,
    sentinel_version: &str,
    present: &BTreeMap<String, String>,
) -> Verdict {
    let details = || {
        let writes = stale.iter().map(StaleWrite::to_string).collect::<Vec<_>>().join("\n");
        format!("{writes}\ncurrent objects: {present:?}; {} was at {sentinel_version}", names.sentinel)
    };
    if stale.iter().any(|stale| matches!(stale.outcome, WriteOutcome::Acknowledged(_))) {
        return Verdict::violation("a write was acknowledged after its term had ended", details());
    }
    let sentinel = present.get(&names.sentinel);
    if sentinel.is_none_or(|version| version != sentinel_version) {
        let what = format!("a write changed {} after its term had ended", names.sentinel);
        return Verdict::violation(what, details());
    }
    if let Some(name) = present.keys().find(|name| **name != names.sentinel) {
        return Verdict::violation(format!("a write created {name} after its term had ended"), details());
    }
    match stale.iter().find(|stale| matches!(stale.outcome, WriteOutcome::Rejected(..))) {
        Some(other) => Verdict::unknown(format!("a write was rejected, but not by the fence: {other}")),
        None => Verdict::Pass,
    }
}

/// The number of fenced writes per delivery path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FencedCounts {
    /// In flight while the holder was paused.
    pub in_flight: usize,
    /// Sent to the old holder after it resumed.
    pub to_resumed_holder: usize,
    /// Sent to the new holder.
    pub to_new_holder: usize,
}

impl FencedCounts {
    /// Adds the writes of a run.
    pub fn count(&mut self, stale: &[StaleWrite]) {
        for stale in stale.iter().filter(|stale| stale.outcome == WriteOutcome::Fenced) {
            match stale.delivery {
                Delivery::InFlight => self.in_flight += 1,
                Delivery::ToResumedHolder => self.to_resumed_holder += 1,
                Delivery::ToNewHolder => self.to_new_holder += 1,
            }
        }
    }

    /// Returns an unknown verdict unless every delivery path was fenced at least once.
    pub fn judge(&self) -> Verdict {
        if self.in_flight == 0 || self.to_resumed_holder == 0 || self.to_new_holder == 0 {
            return Verdict::unknown(format!("not every delivery path was fenced: {self}"));
        }
        Verdict::Pass
    }
}

impl fmt::Display for FencedCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let FencedCounts { in_flight, to_resumed_holder, to_new_holder } = self;
        write!(
            f,
            "{in_flight} in flight, {to_resumed_holder} to the resumed holder, {to_new_holder} to the new holder"
        )
    }
}

/// An HTTP/2 connection without keepalive pings, so that requests to a paused master stay queued until it
/// resumes.
pub struct RawConnection {
    sender: SendRequest<Full<Bytes>>,
    url: Uri,
    // Aborts the connection task on drop.
    _connection: JoinSet<()>,
}

impl RawConnection {
    /// Connects to the master at `url`.
    pub async fn connect(url: &Uri, tls: &ClientTls) -> Result<RawConnection> {
        let host = url.host().context("the master URL has no host")?.to_owned();
        let port = url.port_u16().context("the master URL has no port")?;
        let connector = TlsConnector::from(tls.config()?);
        let open = async {
            let tcp = transport::connector::dial(&format!("{host}:{port}")).await?;
            let stream = connector.connect(ServerName::try_from(host.clone())?, tcp).await?;
            anyhow::Ok(handshake(TokioExecutor::new(), TokioIo::new(stream)).await?)
        };
        let (sender, connection) = tokio::time::timeout(CONNECT_WAIT, open)
            .await
            .with_context(|| format!("{url}: no connection within {CONNECT_WAIT:?}"))??;
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            // Connection errors surface through the individual requests.
            let _ = connection.await;
        });
        Ok(RawConnection { sender, url: url.clone(), _connection: tasks })
    }

    /// Sends a write fenced with `term` and waits for its outcome.
    async fn send(&self, term: u64, verb: Verb, key: &str, value: &str) -> WriteOutcome {
        let object = format!("{CONFIG_MAPS}/{key}");
        let (method, path, body) = match verb {
            Verb::Create => (Method::POST, CONFIG_MAPS.to_owned(), Some(config_map(key, value, None))),
            Verb::Update => (Method::PUT, object, Some(config_map(key, value, None))),
            Verb::Delete => (Method::DELETE, object, None),
        };
        let bytes = body.map(|body| body.to_string().into_bytes()).unwrap_or_default();
        let request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.url.to_string().trim_end_matches('/')))
            .header("content-type", "application/json")
            .header(FENCE_HEADER, term)
            .body(Full::new(Bytes::from(bytes)));
        let Ok(request) = request else { return WriteOutcome::Indeterminate };
        let mut sender = self.sender.clone();
        let response = async {
            let response = sender.send_request(request).await.ok()?;
            let status = response.status().as_u16();
            Some((status, response.into_body().collect().await.ok()?.to_bytes()))
        };
        match tokio::time::timeout(REQUEST_TIMEOUT, response).await {
            Ok(Some((status, body))) => outcome(status, &body),
            Ok(None) | Err(_) => WriteOutcome::Indeterminate,
        }
    }

    /// Creates the sentinel in `term`, which also proves that this identity may write. Returns `false` if the
    /// term has already ended.
    pub async fn create_sentinel(&self, term: u64, names: &Names) -> Result<bool> {
        match self.send(term, Verb::Create, &names.sentinel, "in time").await {
            WriteOutcome::Acknowledged(_) => Ok(true),
            WriteOutcome::Fenced => Ok(false),
            other => bail!("unexpected outcome of a write in the current term: {other:?}"),
        }
    }

    /// Sends one write of each verb concurrently and returns their outcomes.
    pub async fn send_stale(&self, delivery: Delivery, term: u64, names: &Names) -> Vec<StaleWrite> {
        let verbs = [Verb::Create, Verb::Update, Verb::Delete];
        join_all(verbs.into_iter().enumerate().map(|(number, verb)| async move {
            let key =
                if verb == Verb::Create { names.fresh(delivery, number) } else { names.sentinel.clone() };
            let outcome = self.send(term, verb, &key, "late").await;
            StaleWrite { delivery, verb, key, outcome }
        }))
        .await
    }
}

/// Classifies the response to a write.
fn outcome(status: u16, body: &[u8]) -> WriteOutcome {
    let response: Value = serde_json::from_slice(body).unwrap_or_default();
    match status {
        200..300 => WriteOutcome::Acknowledged(status),
        412 if response["reason"] == "Fenced" => WriteOutcome::Fenced,
        500.. | 429 => WriteOutcome::Indeterminate,
        _ => WriteOutcome::Rejected(status, String::from_utf8_lossy(body).into_owned()),
    }
}
