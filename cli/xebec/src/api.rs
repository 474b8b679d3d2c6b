//! The few questions that the supervisor and `xebec status` ask masters, one request at a time.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use auth::JoinToken;
use bytes::Bytes;
use client::leader_election::{LEADER_PATH, Leader};
use client::tls::{ClientTls, Trust};
use client::transport::{get, request_once};
use http::{Method, Request, StatusCode, Uri};
use jiff::Timestamp;
use serde_json::Value;

use crate::backups::SNAPSHOT_PATH;
use crate::plan::{Cluster, Folder, Master};
use crate::separate::{self, SharedPlan};
use crate::{files, pki, up};

const ANSWER_BYTES_MAX: usize = 8 << 20;
const POLL: Duration = Duration::from_millis(50);
const QUESTION_TIMEOUT: Duration = Duration::from_secs(5);

/// The masters of a cluster, and what the administrator asks them with.
#[derive(Debug)]
pub(crate) struct Masters {
    /// The cluster's id.
    pub(crate) cluster: String,
    /// Names and URLs.
    pub(crate) urls: Vec<(String, String)>,
    /// Holds the authorities and the administrator's certificate.
    pub(crate) pki: PathBuf,
}

impl Masters {
    /// As the folder of a cluster of `xebec up` tells, or that of a master on a host of its own.
    pub(crate) fn of(dir: &Path) -> Result<Masters> {
        let folder = Folder::new(dir)?;
        if folder.cluster().exists() {
            let cluster = Cluster::read(&folder)?;
            let urls = cluster.masters.iter().map(|master| (master.name.clone(), master.url())).collect();
            return Ok(Masters { cluster: cluster.id, urls, pki: folder.pki() });
        }
        let shared = separate::shared_folder(folder.path());
        let plan = SharedPlan::read(&shared).with_context(|| {
            format!(
                "{} is the folder of no cluster and of no master: say which one is with --dir (unless they were \
                 told otherwise, `xebec up` has {} where it was started, `xebec master` has /var/lib/xebec)",
                folder.path().display(),
                up::DEFAULT_DIR
            )
        })?;
        Ok(Masters { urls: plan.urls(), cluster: plan.id, pki: shared })
    }

    /// The administrator's way to them.
    pub(crate) fn admin(&self) -> Result<Admin> {
        Admin::new(&self.pki, self.urls.iter().map(|(_, url)| url.clone()))
    }
}

/// Asks in the name of the cluster's administrator.
pub(crate) struct Admin {
    tls: ClientTls,
    servers: Vec<Uri>,
}

impl Admin {
    /// With the certificate in the folder of a cluster of `xebec up`.
    pub(crate) fn of(folder: &Folder, cluster: &Cluster) -> Result<Admin> {
        Admin::new(&folder.pki(), cluster.masters.iter().map(Master::url))
    }

    /// With the certificate in `pki`, at these URLs.
    fn new(pki: &Path, urls: impl Iterator<Item = String>) -> Result<Admin> {
        let admin = pki::read_pair(&pki.join("admin.crt"), &pki.join("admin.key"))?;
        let ca_pem = files::read_to_string(&pki.join("ca.crt"))?;
        let servers = urls.map(|url| Ok(url.parse()?)).collect::<Result<_>>()?;
        Ok(Admin {
            tls: ClientTls { trust: Trust::Ca(ca_pem), identity: Some((admin.cert, admin.key)) },
            servers,
        })
    }

    async fn ask(&self, request: Request<Bytes>) -> Result<(StatusCode, Bytes)> {
        let asked = request_once(&self.tls, None, request, ANSWER_BYTES_MAX);
        let answer = tokio::time::timeout(QUESTION_TIMEOUT, asked).await.context("no answer in time")?;
        answer.map_err(|error| anyhow!("{error}"))
    }

    /// Asks the masters in turn until one answers.
    async fn ask_any(&self, method: Method, path: &str, body: Option<&Value>) -> Result<(StatusCode, Value)> {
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
            match self.ask(request).await {
                Ok((status, bytes)) => {
                    return Ok((status, serde_json::from_slice(&bytes).unwrap_or(Value::Null)));
                }
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    /// Waits until the master at `url` says it is ready.
    pub(crate) async fn wait_ready(&self, url: &str, deadline: Instant) -> Result<()> {
        let server: Uri = url.parse()?;
        loop {
            let answer = self.ask(get(&server, "/readyz")?).await;
            if matches!(&answer, Ok((StatusCode::OK, _))) {
                return Ok(());
            }
            if Instant::now() >= deadline {
                match answer {
                    Ok((status, body)) => {
                        bail!("{url} is not ready: {status} {}", String::from_utf8_lossy(&body))
                    }
                    Err(error) => return Err(error.context(format!("{url} does not answer"))),
                }
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// What the master at `url` says of the leader lease.
    pub(crate) async fn leader(&self, url: &str) -> Result<Leader> {
        let (status, body) = self.ask(get(&url.parse()?, LEADER_PATH)?).await?;
        ensure!(status.is_success(), "{}", String::from_utf8_lossy(&body));
        Ok(serde_json::from_slice(&body)?)
    }

    /// What the master at `url` says of itself and its store.
    pub(crate) async fn status(&self, url: &str) -> Result<Value> {
        let (status, body) = self.ask(get(&url.parse()?, "/xebec/v1/status")?).await?;
        ensure!(status.is_success(), "{}", String::from_utf8_lossy(&body));
        Ok(serde_json::from_slice(&body)?)
    }

    /// Has one master write a snapshot, and returns the log index that it will cover.
    pub(crate) async fn request_snapshot(&self, master: &Master) -> Result<u64> {
        let mut request = get(&master.url().parse()?, SNAPSHOT_PATH)?;
        *request.method_mut() = Method::POST;
        let (status, body) = self.ask(request).await?;
        ensure!(status.is_success(), "{}", String::from_utf8_lossy(&body));
        let answer: Value = serde_json::from_slice(&body)?;
        answer["covers"].as_u64().context("the master did not say what its snapshot covers")
    }

    /// All Node objects.
    pub(crate) async fn nodes(&self) -> Result<Vec<Value>> {
        let (status, body) = self.ask_any(Method::GET, "/api/v1/nodes", None).await?;
        ensure!(status.is_success(), "listing nodes: {}", body["message"]);
        Ok(body["items"].as_array().cloned().unwrap_or_default())
    }

    /// Whether the Node exists and its Ready condition holds.
    pub(crate) async fn node_is_ready(&self, name: &str) -> Result<bool> {
        let (status, node) = self.ask_any(Method::GET, &format!("/api/v1/nodes/{name}"), None).await?;
        Ok(status.is_success() && is_ready(&node))
    }

    /// Makes a join token usable: the Secret that upstream calls a bootstrap token.
    ///
    /// It works until `expiration`; without one, for ever.
    pub(crate) async fn store_join_token(&self, token: &str, expiration: Option<Timestamp>) -> Result<()> {
        let token: JoinToken = token.parse()?;
        let body = token.token.to_secret(expiration, "Lets workers join.");
        let (status, answer) =
            self.ask_any(Method::POST, "/api/v1/namespaces/kube-system/secrets", Some(&body)).await?;
        ensure!(status.is_success() || status == StatusCode::CONFLICT, "{status}: {}", answer["message"]);
        Ok(())
    }
}

/// Whether a Node's Ready condition holds.
pub(crate) fn is_ready(node: &Value) -> bool {
    let conditions = node["status"]["conditions"].as_array();
    conditions.is_some_and(|all| all.iter().any(|c| c["type"] == "Ready" && c["status"] == "True"))
}
