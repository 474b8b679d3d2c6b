//! A minimal admin client for the masters, used by `xebec up`, `xebec status`, `xebec token` and `xebec
//! snapshot`. It opens one connection per request.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use auth::JoinToken;
use bytes::Bytes;
use client::tls::{ClientTls, Trust};
use client::transport::{get, request_once};
use endpoints::leader::{LEADER_PATH, Leader};
use endpoints::status::{STATUS_PATH, Status};
use futures::future::BoxFuture;
use http::{Method, Request, StatusCode, Uri};
use jiff::Timestamp;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::bootstrap::local_cluster::{Cluster, ClusterDir, Master};
use crate::bootstrap::multi_host::{self, SharedConfig};
use crate::bootstrap::worker_join::is_ready;
use crate::files;
use crate::pki::x509;
use crate::succession::{self, Announcement};

const RESPONSE_BYTES_MAX: usize = 8 << 20;
/// Lets a Node have 32 KiB, with its list of images, within [`RESPONSE_BYTES_MAX`].
const NODES_PER_PAGE: usize = 250;
const POLL: Duration = Duration::from_millis(50);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Longer than a master waits for a write and a read, so that its own error arrives.
const WRITE_TIMEOUT: Duration = Duration::from_secs(15);

/// The masters of a cluster and the location of the admin credentials.
#[derive(Debug)]
pub struct Masters {
    /// The cluster ID.
    pub cluster: String,
    /// The name and API server URL of each master.
    pub urls: Vec<(String, String)>,
    /// The directory that contains the CAs and the admin certificate.
    pub pki: PathBuf,
    /// The client of the kubeconfig that takes the place of that directory, if there is one.
    pub remote: Option<ctl::Api>,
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
        let clients = std::iter::once(api.server())
            .chain(urls)
            .map(|url| Ok((url.parse()?, api.at(&url)?)))
            .collect::<Result<Vec<(Uri, _)>>>()?;
        let servers = clients.iter().map(|(server, _)| server.clone()).collect();
        Ok(Admin { credentials: Credentials::Kubeconfig(clients), servers })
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

enum Credentials {
    AdminCertificate(ClientTls),
    /// A client for each master.
    Kubeconfig(Vec<(Uri, ctl::Api)>),
}

/// A client that authenticates with the cluster's admin certificate or with a kubeconfig.
pub struct Admin {
    credentials: Credentials,
    servers: Vec<Uri>,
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
        let servers = urls.map(|url| Ok(url.parse()?)).collect::<Result<_>>()?;
        let tls = ClientTls { trust: Trust::Ca(ca_pem), identity: Some((admin.cert, admin.key)) };
        Ok(Admin { credentials: Credentials::AdminCertificate(tls), servers })
    }

    async fn send(&self, request: Request<Bytes>) -> Result<(StatusCode, Bytes)> {
        self.send_within(request, REQUEST_TIMEOUT).await
    }

    fn send_within(
        &self,
        request: Request<Bytes>,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<(StatusCode, Bytes)>> {
        Box::pin(async move {
            let pending = async {
                match &self.credentials {
                    Credentials::AdminCertificate(tls) => {
                        request_once(tls, None, request, RESPONSE_BYTES_MAX)
                            .await
                            .map_err(|error| anyhow!("{error}"))
                    }
                    Credentials::Kubeconfig(clients) => {
                        let client = clients
                            .iter()
                            .find(|(server, _)| server.authority() == request.uri().authority());
                        client.context("the master has no known address")?.1.exchange(request).await
                    }
                }
            };
            tokio::time::timeout(timeout, Box::pin(pending)).await.context("request timed out")?
        })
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
                let mut request = get(server, path)?;
                *request.method_mut() = method.clone();
                if let Some(body) = body {
                    request
                        .headers_mut()
                        .insert("content-type", http::HeaderValue::from_static("application/json"));
                    *request.body_mut() = serde_json::to_vec(body)?.into();
                }
                match self.send(request).await {
                    Ok((status, bytes)) => {
                        return Ok((status, serde_json::from_slice(&bytes).unwrap_or(Value::Null)));
                    }
                    Err(error) => last = error,
                }
            }
            Err(last)
        })
    }

    /// Polls `/readyz` of the master at `url` until it succeeds or the deadline passes.
    pub async fn wait_ready(&self, url: &str, deadline: Instant) -> Result<()> {
        let server: Uri = url.parse()?;
        loop {
            let response = self.send(get(&server, "/readyz")?).await;
            if matches!(&response, Ok((StatusCode::OK, _))) {
                return Ok(());
            }
            if Instant::now() >= deadline {
                match response {
                    Ok((status, body)) => {
                        bail!("{url} is not ready: {status} {}", String::from_utf8_lossy(&body))
                    }
                    Err(error) => return Err(error.context(format!("{url} is unreachable"))),
                }
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Asks the master at `url` how far back the history reaches.
    pub async fn history_start(&self, url: &str) -> Result<HistoryStart> {
        let (status, body) =
            self.send(get(&url.parse()?, "/xebec/v1/changes?sinceOnly=true&oldest=true")?).await?;
        ensure!(status.is_success(), "{url} responded with {status}");
        Ok(HistoryStart::deserialize(&serde_json::from_slice::<Value>(&body)?["oldest"])?)
    }

    /// Asks the master at `url` whether it is ready, and returns its failed checks if it is not.
    pub async fn failed_checks(&self, url: &str) -> Result<Option<String>> {
        let (status, body) = self.send(get(&url.parse()?, "/readyz")?).await?;
        let body = String::from_utf8_lossy(&body);
        let failed: Vec<&str> = body.lines().filter_map(|line| line.strip_prefix("[-]")).collect();
        let reason = if failed.is_empty() { status.to_string() } else { failed.join("; ") };
        Ok((!status.is_success()).then_some(reason))
    }

    /// Succeeds if the master at `url` completes a linearizable read, which takes a quorum.
    pub async fn confirm_quorum(&self, url: &str) -> Result<()> {
        let server = url.parse()?;
        let (mut status, mut body) = self.send(get(&server, "/api/v1/namespaces/default")?).await?;
        if status == StatusCode::FORBIDDEN {
            // The user may see the status but no object. The master's own latest read is then the best evidence.
            (status, body) = self.send(get(&server, "/readyz/store")?).await?;
        }
        ensure!(status.is_success() || status == StatusCode::NOT_FOUND, "{}", String::from_utf8_lossy(&body));
        Ok(())
    }

    /// Returns the leader lease as seen by the master at `url`.
    pub async fn leader(&self, url: &str) -> Result<Leader> {
        let (status, body) = self.send(get(&url.parse()?, LEADER_PATH)?).await?;
        ensure!(status.is_success(), "{}", String::from_utf8_lossy(&body));
        Ok(serde_json::from_slice(&body)?)
    }

    /// Returns the status of the master at `url` and of its store member.
    pub async fn status(&self, url: &str) -> Result<Status> {
        let (status, body) = self.send(get(&url.parse()?, STATUS_PATH)?).await?;
        ensure!(status.is_success(), "{}", String::from_utf8_lossy(&body));
        Ok(serde_json::from_slice(&body)?)
    }

    /// Returns which cluster the master at `url` belongs to. One that must not serve responds too.
    pub async fn announcement(&self, url: &str) -> Result<Announcement> {
        let (status, body) = self.send(get(&url.parse()?, succession::PATH)?).await?;
        ensure!(status.is_success(), "{}", String::from_utf8_lossy(&body));
        Ok(serde_json::from_slice(&body)?)
    }

    /// Returns the version of the master at `url`, such as `v1.36.0+xebec.0.2.0`.
    pub async fn version(&self, url: &str) -> Result<String> {
        let (_, body) = self.send(get(&url.parse()?, "/version")?).await?;
        let info: Value = serde_json::from_slice(&body)?;
        Ok(info["gitVersion"].as_str().context("the response has no gitVersion")?.to_owned())
    }

    /// Posts `request` to one of Xebec's endpoints on the master at `url`, and decodes a successful response.
    pub async fn post_json<T: DeserializeOwned>(
        &self,
        url: &str,
        path: &str,
        request: &impl Serialize,
    ) -> Result<T> {
        Ok(serde_json::from_slice(&self.post(url, path, serde_json::to_vec(request)?).await?)?)
    }

    fn post<'a>(&'a self, url: &'a str, path: &'a str, body: Vec<u8>) -> BoxFuture<'a, Result<Bytes>> {
        Box::pin(async move {
            let mut request = get(&url.parse()?, path)?;
            *request.method_mut() = Method::POST;
            request.headers_mut().insert("content-type", http::HeaderValue::from_static("application/json"));
            *request.body_mut() = body.into();
            let (status, body) = self.send_within(request, WRITE_TIMEOUT).await?;
            if !status.is_success() {
                let error: Value = serde_json::from_slice(&body).unwrap_or_default();
                bail!("{status}: {}", error["message"].as_str().unwrap_or_default());
            }
            Ok(body)
        })
    }

    /// Lists all Nodes through the master at `url`.
    pub async fn nodes(&self, url: &str) -> Result<Vec<Value>> {
        let (mut nodes, mut token) = (Vec::new(), String::new());
        loop {
            let path = format!("/api/v1/nodes?limit={NODES_PER_PAGE}&continue={token}");
            let (status, body) = self.send(get(&url.parse()?, &path)?).await?;
            let mut page: Value = serde_json::from_slice(&body).unwrap_or_default();
            ensure!(status.is_success(), "failed to list nodes: {}", page["message"]);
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
mod tests {
    use time::OffsetDateTime;

    use super::*;
    use crate::bootstrap::multi_host::{NewCluster, SetupOptions};
    use crate::networking::Networking;

    #[test]
    fn masters_are_loaded_from_a_standalone_master_directory() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let masters = ["b=10.0.0.2", "a=10.0.0.1"].map(|entry| entry.parse().expect("NAME=ADDRESS")).to_vec();
        let new_cluster = Some(NewCluster { masters, networking: Networking::default() });
        let options =
            SetupOptions { name: "a".to_owned(), dir: dir.path().to_owned(), address: None, new_cluster };
        let (config, _) = multi_host::prepare(&options, OffsetDateTime::now_utc())?;

        let masters = Masters::load(dir.path())?;
        let named = |name: &str, url: &str| (name.to_owned(), url.to_owned());
        assert_eq!(masters.cluster, config.cluster_id);
        assert_eq!(masters.urls, [named("a", "https://10.0.0.1:6443"), named("b", "https://10.0.0.2:6443")]);
        Ok(())
    }
}
