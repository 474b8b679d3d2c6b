//! `xebec status`: reports the state of the masters, the leader lease and the nodes, with a verdict.

mod verdict;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use cluster::bootstrap::local_cluster::{Cluster, ClusterDir};
use cluster::bootstrap::worker_join::is_ready;
use cluster::clients::admin::{Admin, Masters};
use cluster::clients::backups::BACKUP_STATUS_PATH;
use cluster::files;
use cluster::process::current_thread_runtime;
use ctl::terminal;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use jiff::Timestamp;
use local::host_network;
use serde_json::{Value, json};
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout_at};

use crate::flags::cluster::ClusterArgs;
use crate::output::table;

/// The time allowed for all queries together. A host that is powered off never responds.
const QUERY_TIMEOUT: Duration = Duration::from_millis(2500);

/// The fields of a master's status that are copied into the report.
const FIELDS: [&str; 15] = [
    "role",
    "term",
    "revision",
    "stateHash",
    "compactedRevision",
    "lastLogIndex",
    "appliedIndex",
    "keys",
    "storedBytes",
    "leaderChanges",
    "electionMilliseconds",
    "recommendedElectionMilliseconds",
    "fsyncs",
    "fsyncMicroseconds",
    "tasks",
];

/// Show the status of a cluster's masters, leader lease and nodes.
///
/// Exits with 0 if the cluster is healthy, 1 if it is degraded, and 2 if it has no quorum.
#[derive(Args, Clone, Debug)]
pub(crate) struct Status {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Output format.
    #[arg(short, long)]
    output: Option<Output>,
    /// Print only the address at which workers reach the local image registry.
    #[arg(long, hide = true)]
    registry_address: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Output {
    Json,
    Wide,
}

/// Runs `xebec status`.
pub(crate) fn run(status: &Status) -> Result<ExitCode> {
    let cluster_dir = status.cluster.local_dir().as_deref().map(ClusterDir::new).transpose()?;
    if status.registry_address {
        let cluster = Cluster::read(&cluster_dir.context("--registry-address requires --dir")?)?;
        terminal::line(host_network::registry_address(&cluster))?;
        return Ok(ExitCode::SUCCESS);
    }
    let runtime = current_thread_runtime()?;
    let masters = runtime.block_on(status.cluster.masters())?;
    let mut report = runtime.block_on(report(cluster_dir.as_ref(), &masters))?;
    let (verdict, reasons) = verdict::judge(&report);
    report["verdict"] = json!(verdict.name());
    report["reasons"] = json!(reasons);
    report["warnings"] = json!(verdict::warnings(&report));
    match status.output {
        Some(Output::Json) => terminal::write(ctl::pretty_json(&report))?,
        output => terminal::write(terminal::highlight(&render(&report, output == Some(Output::Wide))))?,
    }
    Ok(ExitCode::from(verdict as u8))
}

async fn report(cluster_dir: Option<&ClusterDir>, masters: &Masters) -> Result<Value> {
    let admin = masters.admin()?;
    let queried_at = Timestamp::now();
    let deadline = Instant::now() + QUERY_TIMEOUT;
    let nodes = OnceCell::new();
    let queries = masters.urls.iter().map(async |(name, url)| {
        let (member, lease) = query_master(cluster_dir, &admin, name, url, deadline).await;
        if member["ready"] == true {
            // The verdict reports it if no master lists the nodes.
            let _ = timeout_at(deadline, nodes.get_or_try_init(|| admin.nodes(url))).await;
        }
        (member, lease)
    });
    // Readiness is cached and a lease outlasts its quorum, so only a read that starts now proves a quorum.
    let reads: FuturesUnordered<_> = masters.urls.iter().map(|(_, url)| admin.confirm_quorum(url)).collect();
    let confirmed = timeout_at(deadline, reads.any(|read| std::future::ready(read.is_ok())));
    let (responses, confirmed): (Vec<(Value, Value)>, _) = tokio::join!(join_all(queries), confirmed);
    let has_quorum = confirmed == Ok(true) || nodes.initialized();
    let newest = responses.iter().filter_map(|(member, _)| member["revision"].as_u64()).max().unwrap_or(0);
    let members: Vec<Value> = responses
        .iter()
        .map(|(member, _)| {
            let mut member = member.clone();
            if let Some(revision) = member["revision"].as_u64() {
                member["lag"] = json!(newest - revision);
            }
            member
        })
        .collect();
    // Only the holder's own word counts: other masters keep naming a leader after it has died.
    let lease = responses
        .into_iter()
        .map(|(_, lease)| lease)
        .filter(|lease| has_quorum && lease["self"] == true)
        .max_by_key(|lease| lease["term"].as_u64());
    let summary = |node: &Value| {
        let version = &node["status"]["nodeInfo"]["kubeletVersion"];
        json!({"name": node["metadata"]["name"], "ready": is_ready(node), "version": version})
    };
    let nodes: Option<Vec<Value>> = nodes.get().map(|nodes| nodes.iter().map(summary).collect());
    Ok(json!({
        "cluster": masters.cluster,
        "quorum": has_quorum,
        "members": members,
        "leaderLease": lease.map(|lease| json!({
            "holder": lease["holder"],
            "term": lease["term"],
            "expiry": expiry(&lease, queried_at),
            "expiresInMilliseconds": lease["expiresInMilliseconds"],
        })),
        "nodes": nodes,
    }))
}

/// Returns a lower bound on the leader lease's expiry time, by the local clock.
fn expiry(lease: &Value, queried_at: Timestamp) -> Option<Timestamp> {
    let remaining = Duration::from_millis(lease["expiresInMilliseconds"].as_u64()?);
    queried_at.checked_add(remaining).ok()
}

async fn query_master(
    cluster_dir: Option<&ClusterDir>,
    admin: &Admin,
    name: &str,
    url: &str,
    deadline: Instant,
) -> (Value, Value) {
    // `xebec up` writes a PID file; standalone masters report their PID in the status.
    let pid = cluster_dir.and_then(|dir| files::read_to_string(&dir.master(name).join("pid")).ok());
    let pid = pid.and_then(|pid| pid.trim().parse::<u32>().ok());
    let mut member = json!({"name": name, "address": url, "pid": pid, "ready": false});
    let query = async {
        // Readiness comes first because it waits for an election in progress.
        let failed_checks = admin.failed_checks(url).await?;
        let backups = admin.post(url, BACKUP_STATUS_PATH, Vec::new());
        let (status, leader, version, backups) =
            tokio::join!(admin.status(url), admin.leader(url), admin.version(url), backups);
        member["version"] = version.unwrap_or_default();
        member["backups"] = serde_json::from_slice(&backups.unwrap_or_default()).unwrap_or_default();
        anyhow::Ok((failed_checks, status?, leader.ok()))
    };
    let mut lease = Value::Null;
    match timeout_at(deadline, query).await.context("no response in time").flatten() {
        Ok((failed_checks, status, leader)) => {
            lease = json!(leader);
            member["ready"] = json!(failed_checks.is_none());
            if let Some(failed) = failed_checks {
                member["error"] = json!(failed);
            }
            if pid.is_none() {
                member["pid"] = status["pid"].clone();
            }
            for field in FIELDS {
                member[field] = status[field].clone();
            }
            member["disk"] = status["diskBytes"].clone();
        }
        Err(error) => {
            member["role"] = json!("Unreachable");
            member["error"] = json!(format!("{error:#}"));
        }
    }
    (member, lease)
}

/// Renders the report as text. `wide` adds diagnostic columns.
fn render(report: &Value, wide: bool) -> String {
    let text = |value: &Value| match value {
        Value::Null => "-".to_owned(),
        // A line feed would let a server's message forge a line of the report.
        Value::String(text) => text.replace('\n', " "),
        other => other.to_string(),
    };
    let mut lines = vec![format!("cluster {}", text(&report["cluster"])), String::new()];
    let mut head = vec!["MEMBER", "ADDRESS", "PID", "ROLE", "TERM", "REVISION", "LAG", "DISK", "VERSION"];
    if wide {
        head.extend([
            "KEYS",
            "STORED",
            "COMPACTED",
            "LOG",
            "APPLIED",
            "LEADER CHANGES",
            "FSYNC",
            "ELECTION",
            "RECOMMENDED",
            "STATE HASH",
        ]);
    }
    let mut rows = vec![head.into_iter().map(str::to_owned).collect::<Vec<String>>()];
    for member in report["members"].as_array().into_iter().flatten() {
        let mut row: Vec<String> = ["name", "address", "pid", "role", "term", "revision", "lag"]
            .map(|field| text(&member[field]))
            .into();
        row.extend([mebibytes(&member["disk"]), text(&member["version"])]);
        if wide {
            row.extend([
                text(&member["keys"]),
                mebibytes(&member["storedBytes"]),
                text(&member["compactedRevision"]),
                text(&member["lastLogIndex"]),
                text(&member["appliedIndex"]),
                text(&member["leaderChanges"]),
                mean_sync(member),
                milliseconds(&member["electionMilliseconds"]),
                milliseconds(&member["recommendedElectionMilliseconds"]),
                text(&member["stateHash"]),
            ]);
        }
        rows.push(row);
    }
    lines.extend(table::lines(&rows));
    lines.push(String::new());
    let lease = &report["leaderLease"];
    lines.push(if lease.is_null() {
        "leader lease: no known holder".to_owned()
    } else {
        format!("leader lease: {} in term {}", text(&lease["holder"]), text(&lease["term"]))
    });
    let newest = report["members"].as_array().into_iter().flatten();
    if let Some(backup) = newest.filter_map(|member| member["backups"]["newest"].as_str()).max() {
        lines.push(format!("newest backup: {backup}"));
    }
    for node in report["nodes"].as_array().into_iter().flatten() {
        let state = if node["ready"] == true { "Ready" } else { "NotReady" };
        lines.push(format!("node {}: {state}, {}", text(&node["name"]), text(&node["version"])));
    }
    let mut members = report["members"].as_array().into_iter().flatten();
    if members.all(|member| member["role"] == "Unreachable") {
        lines.push(
            "no master is reachable; restart the masters to resume with their existing data".to_owned(),
        );
    }
    lines.extend([String::new(), format!("verdict: {}", text(&report["verdict"]))]);
    let reasons = report["reasons"].as_array().into_iter().flatten();
    lines.extend(reasons.map(|reason| format!("  {}", text(reason))));
    let warnings = report["warnings"].as_array().into_iter().flatten();
    lines.extend(warnings.map(|warning| format!("warning: {}", text(warning))));
    lines.join("\n") + "\n"
}

fn mebibytes(bytes: &Value) -> String {
    bytes.as_u64().map_or_else(|| "-".to_owned(), |bytes| format!("{:.1} MiB", bytes as f64 / 1_048_576.0))
}

fn milliseconds(time: &Value) -> String {
    time.as_u64().map_or_else(|| "-".to_owned(), |time| format!("{time} ms"))
}

/// Formats the mean WAL fsync latency since the member started.
fn mean_sync(member: &Value) -> String {
    match (member["fsyncMicroseconds"].as_u64(), member["fsyncs"].as_u64()) {
        (Some(total), Some(count)) if count > 0 => format!("{:.1} ms", total as f64 / count as f64 / 1000.0),
        _ => "-".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use cluster::bootstrap::multi_host::{self, NewCluster, SetupOptions};
    use cluster::networking::Networking;

    use super::*;

    /// A listener that never accepts looks like a host that is powered off: nothing ever comes back.
    #[tokio::test(start_paused = true)]
    async fn silent_masters_mean_no_quorum_within_three_seconds() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let new_cluster = Some(NewCluster {
            masters: vec!["a=10.0.0.1".parse().expect("NAME=ADDRESS")],
            networking: Networking::default(),
        });
        let options =
            SetupOptions { name: "a".to_owned(), dir: dir.path().to_owned(), address: None, new_cluster };
        multi_host::prepare(&options, time::OffsetDateTime::now_utc())?;
        let silent = std::net::TcpListener::bind("127.0.0.1:0")?;
        let url = format!("https://{}", silent.local_addr()?);
        let urls = ["a", "b", "c"].map(|name| (name.to_owned(), url.clone())).to_vec();
        let masters = Masters { urls, ..Masters::load(dir.path())? };

        let started = Instant::now();
        let report = report(Some(&ClusterDir::new(dir.path())?), &masters).await?;
        assert!(started.elapsed() < Duration::from_secs(3));
        assert_eq!(verdict::judge(&report).0, verdict::Verdict::NoQuorum, "{report}");
        Ok(())
    }

    #[test]
    fn wide_output_adds_columns_that_are_blank_for_unreachable_masters() {
        let report = json!({"cluster": "c", "members": [
            {"name": "master-1", "role": "Leader", "revision": 7, "lag": 0, "disk": 1_048_576, "keys": 3,
             "electionMilliseconds": 330, "fsyncs": 2, "fsyncMicroseconds": 3000, "storedBytes": 524_288,
             "stateHash": "ab"},
            {"name": "master-2", "role": "Unreachable"},
        ]});
        let narrow = render(&report, false);
        assert!(narrow.contains("1.0 MiB") && !narrow.contains("FSYNC"), "{narrow}");
        let wide = render(&report, true);
        assert!(wide.contains("1.5 ms") && wide.contains("330 ms") && wide.contains("0.5 MiB"), "{wide}");
        let second = wide.lines().find(|line| line.starts_with("master-2")).unwrap_or_default();
        assert_eq!(second.split_whitespace().filter(|cell| *cell == "-").count(), 17, "{wide}");
        assert!(!narrow.contains("no master is reachable"), "{narrow}");
        let stopped = json!({"cluster": "c", "members": [{"name": "master-1", "role": "Unreachable"}]});
        assert!(render(&stopped, false).contains("no master is reachable"));
    }
}
