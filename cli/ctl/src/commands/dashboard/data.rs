//! The documents that the dashboard polls: the masters, the nodes, the change feed and an object's history.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use endpoints::leader::{LEADER_PATH, Leader};
use endpoints::status::Status;
use futures::future::join_all;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use crate::api::{Api, items};
use crate::discovery::Resource;
use crate::error::status;
use crate::feed::{self, Feed};
use crate::masters::agreement::{Progress, Sample};
use crate::masters::{self, Masters, SUCCESSION_PATH};
use crate::point_in_time::PointInTime;
use crate::printers::{diff, title};

/// The time after which a master counts as unreachable.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1500);
const READ_TIMEOUT: Duration = Duration::from_secs(10);
const CHANGES_MAX: usize = 300;
const VERSIONS_MAX: u64 = 20;

/// The masters, as of the latest poll.
pub(super) struct Cluster {
    /// The client from the kubeconfig, which may reach a load balancer.
    entry: Api,
    /// The client of each master by name, or `None` while it has no URL.
    masters: RefCell<BTreeMap<String, Option<Api>>>,
    /// The client through which objects are read.
    reader: RefCell<Api>,
    progress: RefCell<Progress>,
    started: Instant,
}

impl Cluster {
    pub(super) fn new(found: Masters) -> Cluster {
        let cluster = Cluster {
            reader: RefCell::new(found.api.clone()),
            entry: found.api,
            masters: RefCell::default(),
            progress: RefCell::default(),
            started: Instant::now(),
        };
        cluster.set_members(found.urls);
        cluster
    }

    fn set_members(&self, members: Vec<(String, String)>) {
        let mut known = self.masters.take();
        let client = |(name, url): (String, String)| {
            let kept = known.remove(&name).flatten().filter(|api| api.server() == url);
            (name, kept.or_else(|| self.entry.at(&url).ok()))
        };
        self.masters.replace(members.into_iter().map(client).collect());
    }

    /// Returns the document at `path`, or `None` if there is none.
    pub(super) async fn query(&self, path: &str, query: &HashMap<String, String>) -> Result<Option<Value>> {
        let parameter = |name: &str| query.get(name).map_or("", String::as_str);
        let api = self.reader.borrow().clone();
        let document = async {
            Ok(Some(match path {
                "/api/cluster" => self.overview().await,
                "/api/nodes" => nodes(&api).await?,
                "/api/changes" => changes(&api, parameter("since")).await?,
                "/api/history" => history(&api, parameter).await?,
                _ => return Ok(None),
            }))
        };
        timeout(READ_TIMEOUT, document).await.context("the cluster did not respond in time")?
    }

    async fn overview(&self) -> Value {
        let masters = self.masters.borrow().clone();
        let probes = join_all(masters.values().map(|api| probe(api.as_ref()))).await;
        let mut members = Vec::new();
        let mut reachable = Vec::new();
        let (mut samples, mut problems) = (Vec::new(), Vec::new());
        for ((name, api), outcome) in masters.iter().zip(probes) {
            let mut member = match outcome {
                Ok(probe) => {
                    let member = json!(probe);
                    samples.push(Sample {
                        name: name.clone(),
                        cluster: probe.cluster.clone(),
                        is_leader: probe.status.role == "Leader",
                        applied_index: probe.status.replica.applied_index,
                    });
                    // After a restore, the former masters are not members, so only this task sees them.
                    let succession = probe.status.tasks.iter().filter(|task| task.name == "succession");
                    problems
                        .extend(succession.filter_map(|task| Some(task.problem.as_ref()?.reason.clone())));
                    reachable.push((api, probe));
                    member
                }
                Err(error) => json!({"error": format!("{error:#}")}),
            };
            member["name"] = json!(name);
            member["url"] = json!(api.as_ref().map(Api::server));
            members.push(member);
        }
        let best = reachable.iter().max_by_key(|(_, probe)| {
            (probe.own_lease().is_some(), probe.status.replica.term, probe.status.replica.revision)
        });
        let reader = best.and_then(|(api, _)| api.as_ref());
        self.reader.replace(reader.unwrap_or(&self.entry).clone());
        let disagreements = self.progress.borrow_mut().observe(&samples, self.started.elapsed());
        // The membership of one side would hide the other.
        if let Some((_, probe)) = best
            && disagreements.is_empty()
            && !probe.status.members.is_empty()
        {
            self.set_members(masters::members(&probe.status));
        }
        problems.extend(disagreements);
        json!({"members": members, "problems": problems, "lease": best.and_then(|(_, probe)| probe.own_lease())})
    }
}

/// What one master reports.
#[derive(Serialize)]
struct Probe {
    #[serde(flatten)]
    status: Status,
    lease: Option<Leader>,
    /// Its cluster ID, if it has the endpoint and the user may read that.
    cluster: Option<String>,
}

impl Probe {
    /// Only the holder's own word counts: other masters keep naming a leader after it has died.
    fn own_lease(&self) -> Option<&Leader> {
        self.lease.as_ref().filter(|lease| lease.is_self)
    }
}

async fn probe(api: Option<&Api>) -> Result<Probe> {
    let api = api.context("it is still joining")?;
    let both = async {
        let status = masters::get_status(api).await?;
        let lease = api.get(LEADER_PATH).await.ok().map(serde_json::from_value).transpose()?;
        let announcement = api.get(SUCCESSION_PATH).await.unwrap_or_default();
        let cluster = announcement["cluster"]["id"].as_str().map(str::to_owned);
        anyhow::Ok(Probe { status, lease, cluster })
    };
    timeout(PROBE_TIMEOUT, both).await.map_err(|_| anyhow!("no response in time"))?
}

async fn nodes(api: &Api) -> Result<Value> {
    let summary = |node: &Value| {
        let status = &node["status"];
        let is_ready =
            items(&status["conditions"]).iter().any(|it| it["type"] == "Ready" && it["status"] == "True");
        json!({"name": node["metadata"]["name"], "ready": is_ready, "address": status["addresses"][0]["address"]})
    };
    Ok(items(&api.get("/api/v1/nodes?resourceVersion=0").await?["items"]).iter().map(summary).collect())
}

async fn changes(api: &Api, since: &str) -> Result<Value> {
    let mut feed = Feed { since: since.to_owned(), ..Feed::default() };
    let page = feed.next_page(api).await?;
    let all = items(&page["changes"]);
    let entries = all[all.len().saturating_sub(CHANGES_MAX)..].iter().map(|change| {
        let mut entry = change.clone();
        entry["title"] = title(change).into();
        entry["summary"] = feed::summary(change, false).into();
        entry["isRequest"] = feed::is_request(change).into();
        entry
    });
    Ok(json!({"changes": entries.collect::<Value>(), "revision": feed.since, "more": page["more"]}))
}

/// Returns the latest changes of an object, newest first, each with its diff.
async fn history<'a>(api: &Api, parameter: impl Fn(&str) -> &'a str) -> Result<Value> {
    let (group, version) = parameter("apiVersion").split_once('/').unwrap_or(("", parameter("apiVersion")));
    let is_name = |text: &str| text.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'.' || it == b'-');
    anyhow::ensure!(
        [group, version, parameter("resource")].into_iter().all(is_name),
        "invalid resource type"
    );
    let [group, version, plural] = [group, version, parameter("resource")].map(str::to_owned);
    let resource = Resource { group, version, plural, namespaced: true, ..Resource::default() };
    let path = resource.path(parameter("namespace"), parameter("name"));
    let history = feed::history(api, &path, VERSIONS_MAX).await?;
    let read = async |revision| match feed::version(api, &path, PointInTime::Revision(revision)).await {
        Err(error) if status(&error)["code"] == 410 => Ok(Value::Null),
        version => version,
    };
    let mut changes = items(&history["changes"]).to_vec();
    let mut before = read(changes.first().map_or(1, feed::revision).saturating_sub(1)).await?;
    for change in &mut changes {
        let after = read(feed::revision(change)).await?;
        change["diff"] = diff::preview(&before, &after).into();
        before = after;
    }
    changes.reverse();
    Ok(changes.into())
}
