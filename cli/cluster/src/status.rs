//! Asks all masters for their state at once, for `xebec status`. The JSON form of an [`Assessment`] is the command's
//! machine-readable output.

mod nodes;
pub mod verdict;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use component_base::env;
use component_base::health;
use endpoints::leader::Leader;
use endpoints::pressure::Pressure;
use endpoints::status::Replica;
use futures::StreamExt;
use futures::future::{LocalBoxFuture, join_all};
use futures::stream::FuturesUnordered;
use http::StatusCode;
use jiff::Timestamp;
use rest::agreement::{Progress, STUCK_AFTER, Sample, divergence};
use serde::Serialize;
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout_at};

use crate::bootstrap::endpoint::Endpoint;
use crate::bootstrap::host_certificates::CertificateStatus;
use crate::bootstrap::local_cluster::ClusterDir;
use crate::clients::admin::{Admin, HistoryStart, Masters, Refusal};
use crate::clients::backups::{BACKUP_STATUS_PATH, BackupStatus};
use crate::clients::certificates::{self, CERTIFICATES_PATH};
use crate::files;

pub use self::nodes::Node;
pub use self::verdict::Verdict;

/// The time allowed for all queries together. A host that is powered off never responds.
const QUERY_TIMEOUT: Duration = Duration::from_millis(2500);
/// The time allowed for a second round of queries, if the first has shown that masters are slow.
const SLOW_QUERY_TIMEOUT: Duration = Duration::from_secs(8);
/// The role of a master that did not respond.
pub const UNREACHABLE: &str = "Unreachable";
/// The role of a master that has answered some queries, but not all of them in time.
pub const SLOW: &str = "Slow";
/// The role of a master that responds, but whose cluster has a successor or waits for its predecessor to stop.
pub const STANDBY: &str = "Standby";
/// The pause before the masters are asked again, if they seem to disagree.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The state of a cluster.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// The cluster ID, or the server of the kubeconfig.
    pub cluster: String,
    /// Whether a linearizable read succeeded, or a slow master holds the leader lease.
    pub quorum: bool,
    /// The masters.
    pub members: Vec<MasterReport>,
    /// The leader lease, if its holder responded and there is a quorum.
    pub leader_lease: Option<Lease>,
    /// The nodes, if a master listed them.
    pub nodes: Option<Vec<Node>>,
    /// How far back the history reaches, if a master reported it.
    pub history: Option<HistoryStart>,
    /// Why the masters are not one cluster that follows one leader. The verdict's reasons include these.
    #[serde(skip)]
    pub disagreements: Vec<String>,
}

impl Report {
    /// Returns the name of each master that responded, and what it is short of.
    pub fn pressures(&self) -> Vec<(&str, &Pressure)> {
        self.members
            .iter()
            .filter_map(|member| Some((member.name.as_str(), member.pressure.as_ref()?)))
            .collect()
    }

    /// Returns the membership that the most advanced master knows, if it has a member that was not queried.
    fn newer_membership(&self) -> Option<&Vec<(String, String)>> {
        let ready = self.members.iter().filter(|member| member.ready);
        let newest = ready.max_by_key(|member| member.replica.as_ref().map(|replica| replica.revision))?;
        let was_queried = |name: &String| self.members.iter().any(|member| member.name == *name);
        newest.membership.iter().any(|(name, _)| !was_queried(name)).then_some(&newest.membership)
    }

    /// Returns whether answers are missing that more time would probably bring.
    fn needs_more_time(&self) -> bool {
        let has_role = |role| self.members.iter().any(|member| member.role == role);
        let is_overloaded = self.pressures().iter().any(|(_, pressure)| pressure.overload.is_some());
        // Thousands of nodes take longer to list than the first round allows.
        let lacks_only_nodes = self.nodes.is_none() && self.members.iter().all(|member| member.ready);
        has_role(SLOW)
            || lacks_only_nodes
            || (is_overloaded && (self.nodes.is_none() || has_role(UNREACHABLE)))
    }
}

/// The state of one master. What it did not report is left out.
#[derive(Clone, Debug, Default, Serialize)]
pub struct MasterReport {
    /// Its name.
    pub name: String,
    /// The URL of its API server.
    pub address: String,
    /// The ID of its cluster.
    #[serde(rename = "clusterID", skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
    /// The shared settings with which it started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<Endpoint>,
    /// Its limits on history, as flags.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history: Option<String>,
    /// Its process ID on its host.
    pub pid: Option<u32>,
    /// Whether `/readyz` succeeded.
    pub ready: bool,
    /// Its Raft role, [`STANDBY`], [`SLOW`] or [`UNREACHABLE`].
    pub role: String,
    /// Why it is unreachable or not ready.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Its version, such as `v1.36.0+xebec.0.2.0`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The progress of its replica.
    #[serde(flatten)]
    pub replica: Option<Replica>,
    /// The number of revisions by which it is behind the most advanced master.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lag: Option<u64>,
    /// The size of its data directory in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk: Option<u64>,
    /// The state of its scheduled backups.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backups: Option<BackupStatus>,
    /// Its certificates that are invalid or expire within 30 days.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub certificates: Vec<CertificateStatus>,
    /// Why its `backups`, `certificates`, `settings` or `version` could not be checked.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub unchecked: BTreeMap<&'static str, String>,
    /// The health of its background jobs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tasks: Vec<health::Report>,
    /// What it is short of.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pressure: Option<Pressure>,
    /// The name and URL of each member that it knows.
    #[serde(skip)]
    pub membership: Vec<(String, String)>,
}

impl MasterReport {
    /// Returns the answer to a query about `subject`, or records why there is none. It is no fault if the user is not an
    /// administrator, or if the master lacks the endpoint, as an older release may.
    fn check<T>(&mut self, subject: &'static str, answer: Result<T>) -> Option<T> {
        let is_expected =
            |error: &Refusal| matches!(error.status, StatusCode::FORBIDDEN | StatusCode::NOT_FOUND);
        if let Err(error) = &answer
            && !error.downcast_ref().is_some_and(is_expected)
        {
            self.unchecked.insert(subject, format!("{error:#}"));
        }
        answer.ok()
    }
}

/// The leader lease, as its holder reports it.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Lease {
    /// The holder's name.
    pub holder: String,
    /// Its Raft term.
    pub term: u64,
    /// A lower bound on the expiry time, by the local clock.
    pub expiry: Option<Timestamp>,
    /// The remaining time when the holder responded.
    pub expires_in_milliseconds: u64,
}

/// Everything that `xebec status` prints.
#[derive(Clone, Debug, Serialize)]
pub struct Assessment {
    /// What the masters reported.
    #[serde(flatten)]
    pub report: Report,
    /// The health of the cluster.
    pub verdict: Verdict,
    /// The problems that keep the cluster from being healthy.
    pub reasons: Vec<String>,
    /// Advice that does not change the verdict.
    pub warnings: Vec<String>,
}

impl Assessment {
    /// Judges a report.
    pub fn of(report: Report) -> Assessment {
        let (verdict, reasons) = verdict::judge(&report);
        Assessment { warnings: verdict::warnings(&report), report, verdict, reasons }
    }
}

/// Returns what `xebec status --dir` prints for the directory of a master or of `xebec up`.
pub fn assess_dir(dir: &Path) -> LocalBoxFuture<'_, Result<Assessment>> {
    Box::pin(async move {
        let report = collect(Some(&ClusterDir::new(dir)?), &Masters::load(dir)?).await?;
        Ok(Assessment::of(report))
    })
}

/// Queries the masters, and returns within three seconds whether or not they respond. Confirming that a follower is
/// stuck takes [`STUCK_AFTER`] more, and masters that respond slowly get another eight seconds. All of that is repeated once
/// if `masters` turns out to lack a member.
///
/// `cluster_dir` is the directory of the cluster on this host, if it has one.
pub fn collect<'a>(
    cluster_dir: Option<&'a ClusterDir>,
    masters: &'a Masters,
) -> LocalBoxFuture<'a, Result<Report>> {
    Box::pin(async move {
        let report = collect_from(cluster_dir, masters).await?;
        // The list in a master's directory follows the membership with a delay, and not at all while that master is down.
        // Masters that disagree may belong to two clusters, and the membership of one would hide the other.
        match report.newer_membership().filter(|_| report.disagreements.is_empty()) {
            Some(urls) => collect_from(cluster_dir, &Masters { urls: urls.clone(), ..masters.clone() }).await,
            None => Ok(report),
        }
    })
}

async fn collect_from(cluster_dir: Option<&ClusterDir>, masters: &Masters) -> Result<Report> {
    let admin = masters.admin()?.keep_connections()?;
    let mut report = survey(cluster_dir, masters, &admin, Round::First).await;
    if report.needs_more_time() {
        report = survey(cluster_dir, masters, &admin, Round::Slow).await;
    }
    report.disagreements = find_disagreements(&admin, &report.members).await;
    Ok(report)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Round {
    First,
    Slow,
}

/// Sends all queries once.
async fn survey(cluster_dir: Option<&ClusterDir>, masters: &Masters, admin: &Admin, round: Round) -> Report {
    let queried_at = env::now();
    let deadline = Instant::now() + if round == Round::First { QUERY_TIMEOUT } else { SLOW_QUERY_TIMEOUT };
    let nodes = OnceCell::new();
    let history = OnceCell::new();
    let query = async |name: &str, url: &str| {
        let (member, lease) = Box::pin(query_master(cluster_dir, admin, name, url, deadline)).await;
        if member.ready {
            // The verdict reports it if no master lists the nodes.
            let _ = timeout_at(deadline, nodes.get_or_try_init(|| admin.nodes(url))).await;
            let _ =
                timeout_at(deadline, history.get_or_try_init(|| Box::pin(admin.history_start(url)))).await;
        }
        (member, lease)
    };
    let queries = masters.urls.iter().map(async |(name, url)| {
        // The check of the certificates reads files that may hang, so no other query waits for it.
        let request = &certificates::Request::Status;
        let check =
            timeout_at(deadline, admin.post_json::<certificates::Report>(url, CERTIFICATES_PATH, request));
        let ((mut member, lease), checked) = tokio::join!(query(name, url), check);
        if member.replica.is_some()
            && let Some(report) =
                member.check("certificates", checked.context("no response in time").flatten())
        {
            member.certificates = report.certificates;
            member.certificates.retain(|certificate| certificate.problem.is_some());
        }
        (member, lease)
    });
    // Readiness is cached and a lease outlasts its quorum, so only a read that starts now proves a quorum.
    let reads: FuturesUnordered<_> = masters.urls.iter().map(|(_, url)| admin.confirm_quorum(url)).collect();
    let confirmed = timeout_at(deadline, reads.any(|read| std::future::ready(read.is_ok())));
    let (responses, confirmed) = tokio::join!(join_all(queries), confirmed);
    // A lease that is still held after the first round has been renewed by a quorum, even if reads are too slow.
    let is_held = responses.iter().filter_map(|(_, lease)| lease.as_ref()).any(|lease| lease.is_self);
    let quorum = confirmed == Ok(true) || nodes.initialized() || (round == Round::Slow && is_held);

    let (mut members, leases): (Vec<MasterReport>, Vec<Option<Leader>>) = responses.into_iter().unzip();
    let newest =
        members.iter().filter_map(|member| Some(member.replica.as_ref()?.revision)).max().unwrap_or(0);
    for member in &mut members {
        member.lag = member.replica.as_ref().map(|replica| newest - replica.revision);
    }
    // Only the holder's own word counts: other masters keep naming a leader after it has died.
    let held = leases.into_iter().flatten().filter(|lease| quorum && lease.is_self);
    let leader_lease = held.max_by_key(|lease| lease.term).map(|lease| Lease {
        expiry: queried_at.checked_add(Duration::from_millis(lease.expires_in_milliseconds)).ok(),
        holder: lease.holder,
        term: lease.term,
        expires_in_milliseconds: lease.expires_in_milliseconds,
    });
    let nodes = nodes.get().map(|nodes| nodes.iter().map(Node::of).collect());
    let history = history.get().cloned();
    let cluster = masters.cluster.clone();
    Report { cluster, quorum, members, leader_lease, nodes, history, disagreements: Vec::new() }
}

/// The masters respond at different instants, so a change of leader or a write can look like a disagreement. They are
/// asked again until that is settled.
async fn find_disagreements(admin: &Admin, members: &[MasterReport]) -> Vec<String> {
    let sample = |member: &MasterReport, role: &str, replica: &Replica| Sample {
        name: member.name.clone(),
        cluster: member.cluster_id.clone(),
        is_leader: role == "Leader",
        applied_index: replica.applied_index,
        state_hash: replica.state_hash.clone(),
    };
    let responding = || members.iter().filter(|member| member.replica.is_some());
    let samples: Vec<Sample> = responding()
        .filter_map(|member| Some(sample(member, &member.role, member.replica.as_ref()?)))
        .collect();
    let (started, mut progress) = (Instant::now(), Progress::default());
    let mut problems = progress.observe(&samples, Duration::ZERO);
    let mut is_unsettled = !problems.is_empty() || progress.has_stood_still_since(Duration::ZERO);
    // Divergence is final, and might be missed if the masters were asked again at different indexes.
    while is_unsettled && divergence(&samples).is_none() {
        tokio::time::sleep(RECHECK_INTERVAL).await;
        let (elapsed, deadline) = (started.elapsed(), Instant::now() + QUERY_TIMEOUT);
        let queries = responding().map(async |member| {
            let status = timeout_at(deadline, admin.status(&member.address)).await.ok()?.ok()?;
            Some(sample(member, &status.role, &status.replica))
        });
        let samples: Vec<Sample> = join_all(queries).await.into_iter().flatten().collect();
        problems = progress.observe(&samples, elapsed);
        is_unsettled = elapsed < STUCK_AFTER && progress.has_stood_still_since(Duration::ZERO);
    }
    problems
}

async fn query_master(
    cluster_dir: Option<&ClusterDir>,
    admin: &Admin,
    name: &str,
    url: &str,
    deadline: Instant,
) -> (MasterReport, Option<Leader>) {
    // `xebec up` writes a PID file; standalone masters report their PID in the status.
    let pid = cluster_dir.and_then(|dir| files::read_to_string(&dir.master(name).join("pid")).ok());
    let pid = pid.and_then(|pid| pid.trim().parse().ok());
    let mut member =
        MasterReport { name: name.to_owned(), address: url.to_owned(), pid, ..MasterReport::default() };
    let mut has_responded = false;
    let query = async {
        // The version needs neither the store nor a disk, so it tells a slow master from one that is gone.
        let version = admin.version(url).await;
        has_responded = version.is_ok();
        // Readiness precedes the status because it waits for an election in progress.
        let failed_checks = admin.failed_checks(url).await?;
        has_responded = true;
        let backups = admin.post_json(url, BACKUP_STATUS_PATH, &());
        let (status, leader, backups, announcement) =
            tokio::join!(admin.status(url), admin.leader(url), backups, admin.announcement(url));
        if let Some(response) = member.check("settings", announcement) {
            member.cluster_id = Some(response.announcement.cluster.id);
            member.endpoint = response.endpoint;
            member.history = response.history;
        }
        if status.is_err() && failed_checks.is_some() && member.cluster_id.is_some() {
            // A standby master answers only the query for its announcement.
            return Ok((failed_checks, None, None));
        }
        let status = Some(status?);
        member.version = member.check("version", version);
        member.backups = member.check("backups", backups);
        anyhow::Ok((failed_checks, status, leader.ok()))
    };
    let outcome = timeout_at(deadline, query).await;
    if outcome.is_err() && has_responded {
        member.role = SLOW.to_owned();
        return (member, None);
    }
    match outcome.context("no response in time").flatten() {
        Ok((failed_checks, None, _)) => {
            member.role = STANDBY.to_owned();
            member.error = failed_checks;
            (member, None)
        }
        Ok((failed_checks, Some(status), leader)) => {
            member.ready = failed_checks.is_none();
            member.error = failed_checks;
            member.pid = pid.or(Some(status.pid));
            member.role = status.role;
            member.replica = Some(status.replica);
            member.disk = Some(status.disk_bytes);
            member.tasks = status.tasks;
            member.membership = status.members.into_iter().map(|it| (it.name, it.client_url)).collect();
            member.pressure = Some(status.pressure);
            (member, leader)
        }
        Err(error) => {
            member.role = UNREACHABLE.to_owned();
            member.error = Some(format!("{error:#}"));
            (member, None)
        }
    }
}

#[cfg(test)]
mod tests;
