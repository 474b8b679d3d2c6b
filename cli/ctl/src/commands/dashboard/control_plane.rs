//! The state of the masters, and the choice of the one from which the dashboard reads.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use component_base::health::Impact;
use endpoints::leader::{LEADER_PATH, Leader};
use endpoints::pressure;
use endpoints::status::Status;
use futures::future::join_all;
use rest::Api;
use rest::agreement::{Progress, SUCCESSION_PATH, Sample};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use super::access::is_forbidden;
use crate::kubeconfig::KubeconfigArgs;
use crate::masters::{self, Masters};

/// The time after which a master counts as unreachable.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1500);

/// The masters, as of the latest poll.
pub(super) struct ControlPlane {
    /// The client from the kubeconfig, which may reach a load balancer.
    entry: Api,
    /// The client of each master by name, or `None` while it has no URL. Empty if the user may not read their status.
    masters: RefCell<BTreeMap<String, Option<Api>>>,
    /// The client through which objects are read.
    reader: RefCell<Api>,
    progress: RefCell<Progress>,
    started: Instant,
}

impl ControlPlane {
    /// Finds the masters. A tenant, who may not, reads from the kubeconfig's server.
    pub(super) async fn discover(flags: &KubeconfigArgs) -> Result<ControlPlane> {
        let found = match masters::discover(flags).await {
            Err(error) if is_forbidden(&error) => Masters { api: flags.client()?, urls: Vec::new() },
            found => found?,
        };
        let control_plane = ControlPlane {
            reader: RefCell::new(found.api.clone()),
            entry: found.api,
            masters: RefCell::default(),
            progress: RefCell::default(),
            started: Instant::now(),
        };
        control_plane.set_members(found.urls);
        Ok(control_plane)
    }

    fn set_members(&self, members: Vec<(String, String)>) {
        let mut known = self.masters.take();
        let client = |(name, url): (String, String)| {
            let kept = known.remove(&name).flatten().filter(|api| api.server() == url);
            (name, kept.or_else(|| self.entry.at(&url).ok()))
        };
        self.masters.replace(members.into_iter().map(client).collect());
    }

    /// Returns a client for the master that was most up to date at the latest poll.
    pub(super) fn reader(&self) -> Api {
        self.reader.borrow().clone()
    }

    /// Polls the masters, and returns `{members, problems, shortages, space, lease}`. A tenant gets only the lease.
    pub(super) async fn overview(&self) -> Value {
        let masters = self.masters.borrow().clone();
        if masters.is_empty() {
            return json!({"members": [], "problems": [], "lease": self.entry.get(LEADER_PATH).await.ok()});
        }
        let probes = join_all(masters.values().map(|api| probe(api.as_ref()))).await;
        let mut members = Vec::new();
        let mut reachable = Vec::new();
        let mut pressures = Vec::new();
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
                        state_hash: probe.status.replica.state_hash.clone(),
                    });
                    problems.extend(task_problems(name, &probe.status));
                    pressures.push((name.as_str(), probe.status.pressure.clone()));
                    reachable.push((api, probe));
                    member
                }
                // No master was up at the start, or the right has been withdrawn since.
                Err(error) if is_forbidden(&error) => {
                    self.masters.borrow_mut().clear();
                    continue;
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
        let pressures: Vec<_> = pressures.iter().map(|(name, pressure)| (*name, pressure)).collect();
        json!({
            "members": members,
            "problems": problems,
            "shortages": pressure::findings(&pressures),
            "space": pressure::fullest(&pressures),
            "lease": best.and_then(|(_, probe)| probe.own_lease()),
        })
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

/// Describes the failing background jobs that make `xebec status` degraded.
fn task_problems(master: &str, status: &Status) -> Vec<String> {
    let mut problems = Vec::new();
    for task in &status.tasks {
        if let Some(problem) = &task.problem
            && task.impact != Impact::Warning
        {
            problems.push(format!("task {} on {master} has been {problem}", task.name));
        }
    }
    problems
}
