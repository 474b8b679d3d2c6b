//! Requests to one master, over a connection that is kept.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use client::kube::client::Body;
use client::leader_election::{LEADER_PATH, Leader};
use client::{ClientTls, ConnectConfig, Connection};
use futures::future::join_all;
use http::{Method, Request, Uri};
use http_body_util::BodyExt;
use serde_json::{Value, json};

const CONNECT_WAIT: Duration = Duration::from_secs(10);
const LEADER_WAIT: Duration = Duration::from_millis(300);
const GET_WAIT: Duration = Duration::from_secs(30);
const PROBE_WAIT: Duration = Duration::from_secs(1);

/// Where the ConfigMaps are.
pub const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// One master's API.
pub struct Api {
    connection: Connection,
}

impl Api {
    /// Connects to the master at `url`, and to no other.
    pub async fn connect(url: &Uri, tls: &ClientTls) -> Result<Api> {
        let config = ConnectConfig {
            servers: vec![url.clone()],
            tls: tls.clone(),
            bearer_token: None,
            follow_leader: false,
            user_agent: "xebec-drill".to_owned(),
            request_timeout: Duration::from_secs(10),
        };
        Ok(Api { connection: client::transport::connect(config, CONNECT_WAIT).await? })
    }

    /// Asks and waits so long for the whole answer; `None` if none came.
    pub async fn ask(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
        wait: Duration,
    ) -> Option<(u16, String)> {
        let bytes = body.map(|body| body.to_string().into_bytes()).unwrap_or_default();
        let kind = if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("content-type", kind)
            .body(Body::from(bytes))
            .ok()?;
        let answer = async {
            let answer = self.connection.client().send(request).await.ok()?;
            let status = answer.status().as_u16();
            let body = answer.into_body().collect().await.ok()?.to_bytes();
            Some((status, String::from_utf8_lossy(&body).into_owned()))
        };
        tokio::time::timeout(wait, answer).await.ok()?
    }

    /// The object or list at `path`, which must be there.
    pub async fn get(&self, path: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.get_text(path).await?)?)
    }

    /// What is at `path`, which must be there. A master that has no quorum at the moment, or none on a
    /// busy machine, is asked again for a while: this is for what a drill must know, not what it judges.
    pub async fn get_text(&self, path: &str) -> Result<String> {
        let started = std::time::Instant::now();
        loop {
            let answer = self.ask(Method::GET, path, None, Duration::from_secs(10)).await;
            match answer {
                Some((200, body)) => return Ok(body),
                Some((status, body)) if status < 500 => bail!("GET {path}: {status} {body}"),
                other if started.elapsed() > GET_WAIT => match other {
                    Some((status, body)) => bail!("GET {path}: {status} {body}"),
                    None => bail!("no answer to GET {path}"),
                },
                _ => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    }

    /// What it says of the leader lease; `None` if nothing.
    pub async fn leader(&self) -> Option<Leader> {
        let (status, body) = self.ask(Method::GET, LEADER_PATH, None, LEADER_WAIT).await?;
        if status == 200 { serde_json::from_str(&body).ok() } else { None }
    }

    /// Whether it acknowledges a write and a linearizable read now.
    async fn serves(&self, name: &str) -> bool {
        let body = config_map(name, "probe", None);
        let path = format!("{CONFIG_MAPS}/{name}");
        let mut wrote = self.ask(Method::PUT, &path, Some(&body), PROBE_WAIT).await;
        if matches!(wrote, Some((404, _))) {
            wrote = self.ask(Method::POST, CONFIG_MAPS, Some(&body), PROBE_WAIT).await;
        }
        // 409: another probe's write was faster than this one's retries; that is an answer too.
        let wrote = matches!(wrote, Some((200 | 201 | 409, _)));
        wrote && matches!(self.ask(Method::GET, &path, None, PROBE_WAIT).await, Some((200, _)))
    }
}

/// A ConfigMap with one value.
pub fn config_map(name: &str, value: &str, resource_version: Option<u64>) -> Value {
    let mut body = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": name},
        "data": {"value": value},
    });
    if let Some(resource_version) = resource_version {
        body["metadata"]["resourceVersion"] = json!(resource_version.to_string());
    }
    body
}

/// Waits until every master acknowledges a write and a read and all name the same holder. Says how
/// long it took; `None` if it took longer than `within`.
pub async fn converged<A: AsRef<Api>>(apis: &[A], within: Duration) -> Option<Duration> {
    let started = std::time::Instant::now();
    let all = async {
        loop {
            let probes = apis.iter().enumerate().map(|(index, api)| async move {
                let name = format!("probe-{index}");
                if api.as_ref().serves(&name).await { api.as_ref().leader().await } else { None }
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

/// The index of the master that holds the leader lease, and what it says of it.
pub async fn holder<A: AsRef<Api>>(
    apis: &[A],
    within: Duration,
    but: Option<usize>,
) -> Result<(usize, Leader)> {
    let found = async {
        loop {
            let asked = apis.iter().enumerate().filter(|(index, _)| Some(*index) != but);
            let answers =
                join_all(asked.map(|(index, api)| async move { (index, api.as_ref().leader().await) }));
            let holding = |(index, leader): (usize, Option<Leader>)| {
                let leader = leader.filter(|leader| leader.is_self && leader.expires_in_milliseconds > 0)?;
                Some((index, leader))
            };
            if let Some(found) = answers.await.into_iter().find_map(holding) {
                return found;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(within, found).await.context("nobody holds the leader lease")
}
