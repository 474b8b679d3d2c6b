//! The cluster under test: its endpoints, its processes and their resource usage.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

use super::grpc::Connection;
use super::message::{HeaderOnly, MoveLeaderRequest, StatusRequest, StatusResponse, path};
use crate::process::{self, Resident};

/// etcd's counters of WAL fsyncs and backend commits. Each commit also syncs.
const SYNC_COUNTERS: [&str; 2] =
    ["etcd_disk_wal_fsync_duration_seconds_count", "etcd_disk_backend_commit_duration_seconds_count"];
/// Maximum wait for a leader election or transfer.
const LEADER_WAIT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(100);
const HTTP_TIMEOUT: Duration = Duration::from_secs(5);

/// A running cluster.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    /// The `host:port` of each member. Load is sent to the first.
    pub(crate) endpoints: Vec<String>,
    /// The members' PIDs, if they are local and known.
    pub(crate) pids: Vec<u32>,
}

/// Cumulative resource usage at one point in time.
#[derive(Clone, Debug)]
pub(crate) struct Used {
    pub(crate) server_cpu_seconds: Vec<f64>,
    pub(crate) client_cpu_seconds: f64,
    pub(crate) written_bytes: Vec<u64>,
    /// `None` if no member reports fsyncs.
    pub(crate) syncs: Option<u64>,
}

impl Target {
    /// Returns the endpoint that receives the load.
    pub(crate) fn first(&self) -> &str {
        self.endpoints.first().map_or("", String::as_str)
    }

    /// Samples all counters. Metrics are scraped first at the start of an interval and last at its `end`,
    /// which keeps the cost of the scrape outside the interval.
    pub(crate) fn used(&self, end: bool) -> Result<Used> {
        let before = if end { None } else { self.syncs() };
        let servers: Result<Vec<f64>> = self.pids.iter().map(|pid| process::cpu_seconds(*pid)).collect();
        let client_cpu_seconds = process::cpu_seconds(std::process::id())?;
        let written: Result<Vec<u64>> = self.pids.iter().map(|pid| process::written_bytes(*pid)).collect();
        Ok(Used {
            server_cpu_seconds: servers?,
            client_cpu_seconds,
            written_bytes: written?,
            syncs: if end { self.syncs() } else { before },
        })
    }

    /// Returns each member's resident memory.
    pub(crate) fn resident(&self) -> Result<Vec<Resident>> {
        self.pids.iter().map(|pid| process::resident(*pid)).collect()
    }

    /// Returns the total fsync count of all members, or `None` if they expose no such metric.
    fn syncs(&self) -> Option<u64> {
        let mut total = 0.0;
        let mut found = false;
        for endpoint in &self.endpoints {
            let text = http_get(endpoint, "/metrics").ok()?;
            for line in text.lines() {
                let (name, value) = line.rsplit_once(' ').unwrap_or_default();
                if SYNC_COUNTERS.contains(&name) {
                    total += value.parse::<f64>().ok()?;
                    found = true;
                }
            }
        }
        found.then_some(total as u64)
    }

    /// Waits for a leader and transfers leadership to the first member. Returns the server version.
    pub(crate) fn lead_first(&self) -> Result<String> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            tracing::info!(endpoint = self.first(), timeout = ?LEADER_WAIT, "waiting for the member to lead");
            let until = Instant::now() + LEADER_WAIT;
            loop {
                let error = match self.try_lead_first().await {
                    Ok(Some(version)) => return Ok(version),
                    Ok(None) => None,
                    Err(error) => Some(error),
                };
                if Instant::now() > until {
                    let error = error.map_or_else(String::new, |error| format!(": {error:#}"));
                    bail!("{} did not become leader within {LEADER_WAIT:?}{error}", self.first());
                }
                tokio::time::sleep(POLL).await;
            }
        })
    }

    async fn try_lead_first(&self) -> Result<Option<String>> {
        let mut members = Vec::new();
        for endpoint in &self.endpoints {
            let connection = Connection::open(endpoint).await?;
            let status: StatusResponse = connection.unary(path::STATUS, &StatusRequest {}).await?;
            let id = status
                .header
                .as_ref()
                .map(|header| header.member_id)
                .context("the status response has no header")?;
            members.push((id, status, connection));
        }
        let Some((first, status, _)) = members.first() else { bail!("no endpoints") };
        let leader = status.leader;
        if members.iter().any(|(_, status, _)| status.leader != leader) || leader == 0 {
            return Ok(None);
        }
        if leader == *first {
            return Ok(Some(status.version.clone()));
        }
        let leading = members.iter().find(|(id, ..)| *id == leader);
        let (_, _, connection) = leading.with_context(|| format!("no endpoint for leader {leader:x}"))?;
        let _: HeaderOnly =
            connection.unary(path::MOVE_LEADER, &MoveLeaderRequest { target_id: *first }).await?;
        // The next poll confirms the transfer.
        Ok(None)
    }
}

/// Performs a plain HTTP/1.1 GET against `host:port`.
pub(crate) fn http_get(address: &str, page: &str) -> Result<String> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(HTTP_TIMEOUT))?;
    write!(stream, "GET {page} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let (head, body) = response.split_once("\r\n\r\n").context("malformed HTTP response")?;
    let ok = head.split_whitespace().nth(1) == Some("200");
    if !ok {
        bail!("{page}: {}", head.lines().next().unwrap_or_default());
    }
    Ok(body.to_owned())
}
