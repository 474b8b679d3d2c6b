//! The throwaway control plane of one run, and its history.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use checker::controllers::{Author, Change, Event, NEMESIS_ANNOTATION, ObjectName};
use client::json::{strings, text};
use client::kube::client::ConfigExt;
use http::header::{AUTHORIZATION, CONTENT_TYPE, HOST};
use http::{Request, Response, Uri};
use http_body_util::BodyExt;
use jiff::Timestamp;
use serde_json::{Value, json};
use transport::client::Incoming;
use transport::{Body, Connector, Route};

use super::processes::{Group, tail};
use crate::recorder::wait_until;

/// The server stores this header with each write, which links the history to the requests.
pub(super) const AUDIT_ID: &str = "audit-id";
/// The start of the audit ID of a controller's request. Its index follows.
pub(super) const CONTROLLER_ID: &str = "controller-";
const NEMESIS_ID: &str = "nemesis";
/// The resource of leader elections.
pub(super) const LEASES: &str = "leases.coordination.k8s.io";
/// Resources that are written when nothing happens. They get no faults, and are not judged.
pub(super) const BOOKKEEPING: [&str; 3] = [LEASES, "events", "events.events.k8s.io"];
/// Far more than a start or a request takes, even on a busy host.
const WAIT: Duration = Duration::from_secs(120);

/// A running `xebec envtest start`.
pub(super) struct ControlPlane {
    pub(super) process: Group,
    pub(super) kubeconfig: PathBuf,
    pub(super) admin: Admin,
}

impl ControlPlane {
    pub(super) async fn start(binary: &Path, dir: &Path, nodes: u8) -> Result<ControlPlane> {
        let (output, log) = (dir.join("control-plane.out"), dir.join("control-plane.log"));
        let mut command = Command::new(binary);
        command.args(["envtest", "start", "--dir"]).arg(dir.join("control-plane"));
        match nodes {
            0 => command.args(["--controllers", "gc"]),
            _ => command.args(["--controllers", "all", "--nodes", &nodes.to_string()]),
        };
        command.stdout(File::create(&output)?).stderr(File::create(&log)?);
        let process = Group::start(command, None).await?;
        let first_line = || Some(PathBuf::from(fs::read_to_string(&output).ok()?.split_once('\n')?.0));
        wait_until(WAIT, async || first_line().is_some() || !process.0.is_running()).await;
        let path =
            first_line().with_context(|| format!("the control plane did not start:\n{}", tail(&log, 10)))?;
        let config = kubeconfig::current_context(kubeconfig::Kubeconfig::read_from(&path)?)?;
        let connector = Connector::new(Route::Cluster).with_tls(Arc::new(config.rustls_client_config()?));
        let client = transport::Client::new(connector, &transport::Client::options());
        Ok(ControlPlane { process, kubeconfig: path, admin: Admin { client, url: config.cluster_url } })
    }
}

/// The administrator's client.
#[derive(Clone)]
pub(super) struct Admin {
    client: transport::Client,
    url: Uri,
}

impl Admin {
    /// Sends a request with the administrator's credentials in place of its own.
    pub(super) async fn send(&self, mut request: Request<Body>) -> Result<Response<Incoming>> {
        let mut url = self.url.clone().into_parts();
        url.path_and_query = request.uri().path_and_query().cloned();
        *request.uri_mut() = Uri::from_parts(url)?;
        request.headers_mut().remove(AUTHORIZATION);
        request.headers_mut().remove(HOST);
        Ok(tokio::time::timeout(WAIT, self.client.request(request)).await??)
    }

    async fn feed(&self, query: &str) -> Result<Value> {
        let request = Request::get(format!("/xebec/v1/changes?{query}")).body(Body::default())?;
        let (head, body) = self.send(request).await?.into_parts();
        let feed: Value = serde_json::from_slice(&body.collect().await?.to_bytes())?;
        ensure!(head.status.is_success(), "failed to read the history: {}", feed["message"]);
        ensure!(feed["truncated"].is_null(), "the history is incomplete: {}", feed["truncated"]);
        Ok(feed)
    }

    pub(super) async fn revision(&self) -> Result<u64> {
        Ok(text(&self.feed("sinceOnly=true").await?["since"]).parse()?)
    }

    /// Returns the changes after `revision`, and advances it. Their times count from `epoch`.
    pub(super) async fn changes(&self, revision: &mut u64, epoch: Timestamp) -> Result<Vec<Change>> {
        // An operator's CRDs can take megabytes.
        let excluded =
            BOOKKEEPING.join("&exclude=") + "&exclude=customresourcedefinitions.apiextensions.k8s.io";
        let mut changes = Vec::new();
        loop {
            let query = format!("since={revision}&objects=true&includeDeleted=true&exclude={excluded}");
            let mut page = self.feed(&query).await?;
            for entry in page["changes"].as_array_mut().into_iter().flatten() {
                changes.push(parse_change(entry, epoch).context("the history has a malformed entry")?);
            }
            *revision = text(&page["revision"]).parse()?;
            if page["more"] != true {
                return Ok(changes);
            }
        }
    }

    /// Gives the object at `path` a new resourceVersion, if it exists. A made-up 409 would be unfair to a controller that
    /// relies on the watch event that comes with every real conflict.
    pub(super) async fn touch(&self, path: &str) -> Result<()> {
        for value in [json!("true"), Value::Null] {
            let patch = json!({"metadata": {"annotations": {NEMESIS_ANNOTATION: value}}});
            let request = Request::patch(path)
                .header(CONTENT_TYPE, "application/merge-patch+json")
                .header(AUDIT_ID, NEMESIS_ID);
            self.send(request.body(Body::full(patch.to_string()))?).await?.into_body().collect().await?;
        }
        Ok(())
    }
}

fn parse_change(entry: &mut Value, epoch: Timestamp) -> Result<Change> {
    let (event, object) = match text(&entry["type"]) {
        "ADDED" => (Event::Created, entry["after"].take()),
        "DELETED" => (Event::Deleted, entry["before"].take()),
        _ => (Event::Modified, entry["after"].take()),
    };
    let field = |name: &str| text(&entry[name]);
    let author = match field("requestID").strip_prefix(CONTROLLER_ID) {
        Some(index) => Author::Controller(index.parse()?),
        None if field("requestID") == NEMESIS_ID => Author::Nemesis,
        None if field("user").is_empty() || field("user").starts_with("system:") => Author::Cluster,
        None => Author::Workload,
    };
    let resource = match field("apiVersion").split_once('/') {
        Some((group, _)) => format!("{}.{group}", field("resource")),
        None => field("resource").to_owned(),
    };
    Ok(Change {
        at: field("time").parse::<Timestamp>()?.duration_since(epoch).as_nanos().max(0).try_into()?,
        revision: field("revision").parse()?,
        name: ObjectName {
            resource,
            namespace: field("namespace").to_owned(),
            name: field("name").to_owned(),
        },
        uid: field("uid").to_owned(),
        event,
        author,
        fields: strings(&entry["fields"]).map(str::to_owned).collect(),
        object,
    })
}
