//! The administrator's requests to the masters, for `xebec up`, `xebec status`, `xebec token` and similar commands.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use apimachinery::json::is_ready;
use auth::JoinToken;
use client::tls::{ClientTls, Trust};
use endpoints::leader::{LEADER_PATH, Leader};
use endpoints::status::{STATUS_PATH, Status};
use futures::future::BoxFuture;
use http::{Method, StatusCode};
use jiff::Timestamp;
use rest::{Api, Direct, Reply};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::bootstrap::local_cluster::{Cluster, ClusterDir, Master};
use crate::bootstrap::multi_host::{self, SharedConfig};
use crate::files;
use crate::pki::x509;
use crate::succession;

const RESPONSE_BYTES_MAX: usize = 8 << 20;
/// Lets a Node have 32 KiB, with its list of images, within [`RESPONSE_BYTES_MAX`].
const NODES_PER_PAGE: usize = 250;
const POLL: Duration = Duration::from_millis(50);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Longer than a master waits for a write and a read, so that its own error arrives.
const WRITE_TIMEOUT: Duration = Duration::from_secs(15);

/// The masters of a cluster and the location of the admin credentials.
#[derive(Clone, Debug)]
pub struct Masters {
    /// The cluster ID.
    pub cluster: String,
    /// The name and API server URL of each master.
    pub urls: Vec<(String, String)>,
    /// The directory that contains the CAs and the admin certificate.
    pub pki: PathBuf,
    /// The client of the kubeconfig that takes the place of that directory, if there is one.
    pub remote: Option<Api>,
}

impl Masters {
    /// Loads the masters from an `xebec up` cluster directory or from a standalone master's directory.
    pub fn load(dir: &Path) -> Result<Masters> {
        let cluster_dir = ClusterDir::new(dir)?;
        if cluster_dir.cluster().exists() {
            let cluster = Cluster::read(&cluster_dir)?;
            let urls = cluster.masters.iter().map(|master| (master.name.clone(), master.url())).collect();
            return Ok(Masters { cluster: cluster.id, urls, pki: cluster_dir.pki(), remote: None });
        }
        let shared = multi_host::shared_dir(cluster_dir.path());
        let shared_config = SharedConfig::read(&shared).with_context(|| {
            format!(
                "{} is not a cluster or master directory; specify one with --dir",
                cluster_dir.path().display()
            )
        })?;
        Ok(Masters { urls: shared_config.urls(), cluster: shared_config.id, pki: shared, remote: None })
    }

    /// Returns an admin client for these masters.
    pub fn admin(&self) -> Result<Admin> {
        let urls = self.urls.iter().map(|(_, url)| url.clone()).filter(|url| !url.is_empty());
        let Some(api) = &self.remote else { return Admin::new(&self.pki, urls) };
        // The kubeconfig's server comes first, because a load balancer may be the only way in.
        let servers: Vec<String> = std::iter::once(api.server()).chain(urls).collect();
        let clients = servers.iter().map(|url| api.at(url)).collect::<Result<_>>()?;
        Ok(Admin { credentials: Credentials::Clients(clients), servers })
    }
}

/// How far back a cluster's history reaches.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HistoryStart {
    /// The oldest available revision.
    pub revision: String,
    /// The earliest known time of a revision.
    pub time: Option<Timestamp>,
}

/// A master's response with a status other than 2xx.
#[derive(Debug, thiserror::Error)]
#[error("{status}: {message}")]
pub(crate) struct Refusal {
    pub(crate) status: StatusCode,
    message: String,
}

/// Decodes the body of a successful response. Fails with a [`Refusal`] for any other.
fn decode<T: DeserializeOwned>(reply: &Reply) -> Result<T> {
    if !reply.status.is_success() {
        let message = reply.json()["message"].as_str().map_or_else(|| reply.text(), str::to_owned);
        bail!(Refusal { status: reply.status, message });
    }
    Ok(serde_json::from_slice(&reply.body)?)
}

enum Credentials {
    AdminCertificate(ClientTls),
    /// A client for each master.
    Clients(Vec<Api>),
}

/// A client that authenticates with the cluster's admin certificate or with a kubeconfig.
pub struct Admin {
    credentials: Credentials,
    servers: Vec<String>,
}

impl Admin {
    /// Creates a client for an `xebec up` cluster.
    pub fn for_cluster(cluster_dir: &ClusterDir, cluster: &Cluster) -> Result<Admin> {
        Admin::new(&cluster_dir.pki(), cluster.masters.iter().map(Master::url))
    }

    /// Creates a client for `urls` with the admin certificate in `pki`.
    pub fn new(pki: &Path, urls: impl Iterator<Item = String>) -> Result<Admin> {
        let admin = x509::read_pair(&pki.join("admin.crt"), &pki.join("admin.key"))?;
        let ca_pem = files::read_to_string(&pki.join("ca.crt"))?;
        let tls = ClientTls { trust: Trust::Ca(ca_pem), identity: Some((admin.cert, admin.key)) };
        Ok(Admin { credentials: Credentials::AdminCertificate(tls), servers: urls.collect() })
    }

    /// Sends all further requests to a master over one connection. Handshakes are the first thing that an overloaded
    /// master delays.
    pub(crate) fn keep_connections(self) -> Result<Admin> {
        let clients = self.servers.iter().map(|url| self.client(url)).collect::<Result<_>>()?;
        Ok(Admin { credentials: Credentials::Clients(clients), ..self })
    }

    /// Returns a client for the master at `url`. With the admin certificate, each request has its own connection.
    fn client(&self, url: &str) -> Result<Api> {
        match &self.credentials {
            Credentials::AdminCertificate(tls) => {
                let mut api = Api::direct(url, tls, Direct { is_urgent: true, ..Direct::default() })?;
                api.response_bytes_max = RESPONSE_BYTES_MAX;
                Ok(api)
            }
            Credentials::Clients(clients) => {
                let client = clients.iter().find(|api| api.server() == url.trim_end_matches('/'));
                client.cloned().context("the master has no known address")
            }
        }
    }

    async fn get(&self, url: &str, path: &str) -> Result<Reply> {
        self.client(url)?.request(Method::GET, path, None, REQUEST_TIMEOUT).await
    }

    async fn get_json<T: DeserializeOwned>(&self, url: &str, path: &str) -> Result<T> {
        decode(&self.get(url, path).await?)
    }

    /// Tries each master in order and returns the first response.
    pub fn request_any<'a>(
        &'a self,
        method: Method,
        path: &'a str,
        body: Option<&'a Value>,
    ) -> BoxFuture<'a, Result<(StatusCode, Value)>> {
        Box::pin(async move {
            let mut last = anyhow!("the cluster has no masters");
            for server in &self.servers {
                match self.client(server)?.request(method.clone(), path, body, REQUEST_TIMEOUT).await {
                    Ok(reply) => return Ok((reply.status, reply.json())),
                    Err(error) => last = error,
                }
            }
            Err(last)
        })
    }

    /// Polls `/readyz` of the master at `url` until it succeeds or the deadline passes.
    pub async fn wait_ready(&self, url: &str, deadline: Instant) -> Result<()> {
        loop {
            let response = self.get(url, "/readyz").await;
            if matches!(&response, Ok(Reply { status: StatusCode::OK, .. })) {
                return Ok(());
            }
            if Instant::now() >= deadline {
                match response {
                    Ok(reply) => {
                        bail!("{url} is not ready: {} {}", reply.status, reply.text())
                    }
                    Err(error) => return Err(error.context(format!("{url} is unreachable"))),
                }
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Asks the master at `url` how far back the history reaches.
    pub async fn history_start(&self, url: &str) -> Result<HistoryStart> {
        let feed: Value = self.get_json(url, "/xebec/v1/changes?sinceOnly=true&oldest=true").await?;
        Ok(HistoryStart::deserialize(&feed["oldest"])?)
    }

    /// Asks the master at `url` whether it is ready, and returns its failed checks if it is not.
    pub async fn failed_checks(&self, url: &str) -> Result<Option<String>> {
        let reply = self.get(url, "/readyz").await?;
        let body = reply.text();
        let failed: Vec<&str> = body.lines().filter_map(|line| line.strip_prefix("[-]")).collect();
        let reason = if failed.is_empty() { reply.status.to_string() } else { failed.join("; ") };
        Ok((!reply.status.is_success()).then_some(reason))
    }

    /// Succeeds if the master at `url` completes a linearizable read, which takes a quorum.
    pub async fn confirm_quorum(&self, url: &str) -> Result<()> {
        let mut reply = self.get(url, "/api/v1/namespaces/default").await?;
        if matches!(reply.status, StatusCode::FORBIDDEN | StatusCode::TOO_MANY_REQUESTS) {
            // The user gets the status but no object. The master's own latest read is then the best evidence.
            reply = self.get(url, "/readyz/store").await?;
        }
        ensure!(reply.status.is_success() || reply.status == StatusCode::NOT_FOUND, "{}", reply.text());
        Ok(())
    }

    /// Returns the leader lease as seen by the master at `url`.
    pub async fn leader(&self, url: &str) -> Result<Leader> {
        self.get_json(url, LEADER_PATH).await
    }

    /// Returns the status of the master at `url` and of its store member.
    pub async fn status(&self, url: &str) -> Result<Status> {
        self.get_json(url, STATUS_PATH).await
    }

    /// Returns which cluster the master at `url` belongs to. One that must not serve responds too.
    pub async fn announcement(&self, url: &str) -> Result<succession::Response> {
        self.get_json(url, succession::PATH).await
    }

    /// Returns the version of the master at `url`, such as `v1.36.0+xebec.0.2.0`.
    pub async fn version(&self, url: &str) -> Result<String> {
        let info: Value = self.get_json(url, "/version").await?;
        Ok(info["gitVersion"].as_str().context("the response has no gitVersion")?.to_owned())
    }

    /// Posts `request` to one of Xebec's endpoints on the master at `url`.
    pub(crate) async fn post(&self, url: &str, path: &str, request: &impl Serialize) -> Result<Reply> {
        let body = serde_json::to_value(request)?;
        self.client(url)?.request(Method::POST, path, Some(&body), WRITE_TIMEOUT).await
    }

    /// Posts `request` to one of Xebec's endpoints on the master at `url`, and decodes a successful response.
    pub async fn post_json<T: DeserializeOwned>(
        &self,
        url: &str,
        path: &str,
        request: &impl Serialize,
    ) -> Result<T> {
        decode(&self.post(url, path, request).await?)
    }

    /// Lists all Nodes through the master at `url`.
    pub async fn nodes(&self, url: &str) -> Result<Vec<Value>> {
        let (mut nodes, mut token) = (Vec::new(), String::new());
        loop {
            let path = format!("/api/v1/nodes?limit={NODES_PER_PAGE}&continue={token}");
            let mut page: Value = self.get_json(url, &path).await.context("failed to list nodes")?;
            if let Some(items) = page.get_mut("items").and_then(Value::as_array_mut) {
                nodes.append(items);
            }
            match page["metadata"]["continue"].as_str() {
                None | Some("") => return Ok(nodes),
                Some(next) => token = client::path_segment(next).to_string(),
            }
        }
    }

    /// Returns true if the Node exists and is Ready.
    pub async fn node_is_ready(&self, name: &str) -> Result<bool> {
        let (status, node) = self.request_any(Method::GET, &format!("/api/v1/nodes/{name}"), None).await?;
        Ok(status.is_success() && is_ready(&node))
    }

    /// Creates the bootstrap token Secret that activates a join token.
    ///
    /// The token never expires if `expiration` is `None`.
    pub async fn store_join_token(&self, token: &str, expiration: Option<Timestamp>) -> Result<()> {
        let token: JoinToken = token.parse()?;
        let body = token.token.to_secret(expiration, "Bootstrap token for joining workers.");
        let (status, response) =
            self.request_any(Method::POST, "/api/v1/namespaces/kube-system/secrets", Some(&body)).await?;
        ensure!(status.is_success() || status == StatusCode::CONFLICT, "{status}: {}", response["message"]);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
