//! What drills ask of a master: recorded requests, which are sent once, and set-up, which is retried. [`rest`] sends both.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use client::ClientTls;
use client::kube::Config;
use client::leader_election::{LEADER_PATH, Leader};
use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt};
use http::{Method, Request, Uri};
use rest::{Direct, Lines};
use serde_json::{Value, json};

const CONNECT_WAIT: Duration = Duration::from_secs(10);
const CONNECT_PAUSE: Duration = Duration::from_millis(200);
const HANDSHAKE_WAIT: Duration = Duration::from_secs(3);
const RESPONSE_WAIT: Duration = Duration::from_secs(10);
/// Pings replace a connection that a fault has silenced. Otherwise TCP's backoff would make the fault look longer.
const PING: Duration = Duration::from_millis(500);
const LEADER_WAIT: Duration = Duration::from_millis(300);
/// For decisions that must not mistake a slow host for a master without a leader.
const PATIENT_LEADER_WAIT: Duration = Duration::from_secs(5);
const GET_WAIT: Duration = Duration::from_secs(30);
const PROBE_WAIT: Duration = Duration::from_secs(1);

/// The path of the ConfigMaps that drills use as keys.
pub const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// The label on every object that a drill creates.
pub(crate) const LABEL: &str = "xebec.io/drill";

/// A client for one master.
pub struct Api {
    client: rest::Api,
}

impl Api {
    /// Creates a client for a master that may not be running yet.
    pub fn new(url: &Uri, tls: &ClientTls) -> Result<Api> {
        let direct = Direct { connect_timeout: Some(HANDSHAKE_WAIT), ping: Some(PING), ..Direct::default() };
        let mut client = rest::Api::direct(&url.to_string(), tls, direct)?;
        client.user_agent = "xebec-drill";
        client.timeout = Some(RESPONSE_WAIT);
        Ok(Api { client })
    }

    /// Connects to the master at `url`, without failover, and waits until it responds.
    pub async fn connect(url: &Uri, tls: &ClientTls) -> Result<Api> {
        let Api { client } = Api::new(url, tls)?;
        let started = std::time::Instant::now();
        while let Err(error) = client.request(Method::GET, LEADER_PATH, None, HANDSHAKE_WAIT).await {
            if started.elapsed() >= CONNECT_WAIT {
                return Err(error.context(format!("{url} is unreachable after {CONNECT_WAIT:?}")));
            }
            tokio::time::sleep(CONNECT_PAUSE).await;
        }
        Ok(Api { client })
    }

    /// Creates a client from a kubeconfig. It does not retry, because each attempt must be in the history.
    pub(crate) fn with_config(config: Config) -> Result<Api> {
        Ok(Api { client: rest::Api::load(config, transport::Route::Cluster)? })
    }

    /// Sends a request and returns the status and body, or `None` if no complete response arrives within
    /// `wait`. The request is sent once, and after `None` it may or may not have taken effect.
    pub async fn request(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
        wait: Duration,
    ) -> Option<(u16, String)> {
        let reply = self.client.request(method, path, body, wait).await.ok()?;
        Some((reply.status.as_u16(), reply.text()))
    }

    /// Repeats an idempotent write until it has taken effect. Like [`Api::get_text`], it is for set-up only.
    pub async fn write(&self, method: Method, path: &str, body: &Value) -> Result<()> {
        let started = std::time::Instant::now();
        loop {
            match self.request(method.clone(), path, Some(body), Duration::from_secs(5)).await {
                Some((200 | 201 | 409, _)) => return Ok(()),
                other if started.elapsed() > GET_WAIT => bail!("{method} {path} failed: {other:?}"),
                _ => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    }

    /// Passes each event of a watch to `each` until the stream ends or fails.
    pub(crate) async fn stream(&self, path: &str, mut each: impl FnMut(Value)) -> Option<()> {
        let request = Request::get(path).body(Bytes::new()).ok()?;
        let mut lines = Lines::new(self.client.send(request).await.ok()?);
        loop {
            // A line without a line feed was cut off, or is not an event.
            let line = lines.next().await.ok()??.strip_suffix(b"\n")?;
            each(serde_json::from_slice(line).ok()?);
        }
    }

    /// Returns the object or list at `path`, which must exist.
    pub async fn get(&self, path: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.get_text(path).await?)?)
    }

    /// Returns the body at `path`, which must exist. Retries while the master has no quorum, so it is for
    /// set-up and inspection only, not for recorded operations.
    pub async fn get_text(&self, path: &str) -> Result<String> {
        let started = std::time::Instant::now();
        loop {
            let response = self.request(Method::GET, path, None, Duration::from_secs(10)).await;
            match response {
                Some((200, body)) => return Ok(body),
                Some((status, body)) if status < 500 => bail!("GET {path}: {status} {body}"),
                other if started.elapsed() > GET_WAIT => match other {
                    Some((status, body)) => bail!("GET {path}: {status} {body}"),
                    None => bail!("no response to GET {path}"),
                },
                _ => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    }

    /// Returns the master's view of the leader lease, if it has one.
    pub async fn leader(&self) -> Option<Leader> {
        self.leader_within(LEADER_WAIT).await
    }

    async fn leader_within(&self, wait: Duration) -> Option<Leader> {
        let (status, body) = self.request(Method::GET, LEADER_PATH, None, wait).await?;
        if status == 200 { serde_json::from_str(&body).ok() } else { None }
    }

    /// Returns whether the master currently serves a write and a linearizable read.
    async fn serves(&self, name: &str) -> bool {
        let body = config_map(name, "probe", None);
        let path = format!("{CONFIG_MAPS}/{name}");
        let mut wrote = self.request(Method::PUT, &path, Some(&body), PROBE_WAIT).await;
        if matches!(wrote, Some((404, _))) {
            wrote = self.request(Method::POST, CONFIG_MAPS, Some(&body), PROBE_WAIT).await;
        }
        // A 409 means that a concurrent probe won, which also shows that the master serves.
        let wrote = matches!(wrote, Some((200 | 201 | 409, _)));
        wrote && matches!(self.request(Method::GET, &path, None, PROBE_WAIT).await, Some((200, _)))
    }
}

/// Returns a ConfigMap that holds one value.
pub fn config_map(name: &str, value: &str, resource_version: Option<u64>) -> Value {
    let mut body = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": name, "labels": {LABEL: ""}},
        "data": {"value": value},
    });
    if let Some(resource_version) = resource_version {
        body["metadata"]["resourceVersion"] = json!(resource_version.to_string());
    }
    body
}

/// Waits until every master serves writes and reads and all report the same term. Returns the elapsed time,
/// or `None` after `within`.
pub async fn converged<A: AsRef<Api>>(apis: &[A], within: Duration) -> Option<Duration> {
    let started = std::time::Instant::now();
    let all = async {
        loop {
            let probes = apis.iter().enumerate().map(|(index, api)| async move {
                let name = format!("xebec-probe-{index}");
                if api.as_ref().serves(&name).await {
                    api.as_ref().leader_within(PATIENT_LEADER_WAIT).await
                } else {
                    None
                }
            });
            let leaders = join_all(probes).await;
            let terms: Vec<Option<u64>> =
                leaders.iter().map(|leader| leader.as_ref().map(|leader| leader.term)).collect();
            if terms.iter().all(|term| term.is_some() && *term == terms[0]) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(within, all).await.ok().map(|()| started.elapsed())
}

/// Waits for a lease holder other than master `except`, and returns its index and lease.
pub async fn holder<A: AsRef<Api>>(
    apis: &[A],
    within: Duration,
    except: Option<usize>,
) -> Result<(usize, Leader)> {
    let found = async {
        loop {
            let candidates = apis.iter().enumerate().filter(|(index, _)| Some(*index) != except);
            // A frozen master must not delay the answer of the holder.
            let mut leaders = FuturesUnordered::from_iter(candidates.map(|(index, api)| async move {
                (index, api.as_ref().leader_within(PATIENT_LEADER_WAIT).await)
            }));
            let holding = |(index, leader): (usize, Option<Leader>)| {
                let leader = leader.filter(|leader| leader.is_self && leader.expires_in_milliseconds > 0)?;
                Some((index, leader))
            };
            while let Some(answer) = leaders.next().await {
                if let Some(found) = holding(answer) {
                    return found;
                }
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(within, found).await.context("no master holds the leader lease")
}
