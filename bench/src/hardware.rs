//! `xebec bench hardware`: whether disks and the network between them suit masters. The upstream
//! counterparts are etcd's hardware guide with its fio job, and `etcdctl check perf`.
//!
//! The command starts an [`agent`] on each host, as a child process or through SSH ([`remote`]). The agents [`probe`]
//! their hosts, form a temporary store and load it. [`verdict`] judges the results.

mod agent;
mod probe;
mod remote;
mod verdict;

use std::io::Write;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::Args;
use serde::Serialize;
use serde_json::json;

use self::agent::{Identity, Request};
use self::probe::Machine;
use self::remote::{Destination, Remote};
use self::verdict::OBJECTIVE;
use crate::html::shown;
use crate::latency::Distribution;
use crate::report::Report;
use crate::results_dir;
use crate::store::ladder::Ladder;
use crate::store::open_loop::Trial;
use crate::table::Table;

/// The time limit is divided into this many windows: two for the probes, about twelve for runs, and the rest for their
/// warm-up and backlog.
const WINDOWS: u32 = 24;
/// The time besides its window that the last run and the clean-up may need.
const RESERVE: Duration = Duration::from_secs(10);

/// Find out within two minutes whether hardware suits masters.
///
/// It measures fsync, round trips and the rate that a temporary store sustains, which loads the hosts fully. The exit
/// code is 1 if the hardware is unsuitable.
#[derive(Args, Clone, Debug)]
pub struct Hardware {
    /// An existing directory on the disk to measure, on each host. Only a temporary subdirectory is written.
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// Measure these hosts together, through SSH. ADDRESS is the IP address at which the others reach a host
    /// [default: only this host].
    #[arg(long, value_name = "[USER@]HOST[=ADDRESS]", value_delimiter = ',', value_parser = Destination::parse)]
    hosts: Vec<Destination>,
    /// TCP port that the hosts use among themselves.
    #[arg(long, default_value_t = 2380, requires = "hosts", value_parser = clap::value_parser!(u16).range(1..))]
    port: u16,
    /// Command that logs in to a host.
    #[arg(long, value_name = "COMMAND", default_value = "ssh -o ConnectTimeout=10", requires = "hosts")]
    ssh: String,
    /// Command that runs xebec on the hosts, such as "sudo /opt/xebec".
    #[arg(long, value_name = "COMMAND", default_value = "xebec", requires = "hosts")]
    remote_xebec: String,
    /// Time to spend. More time makes each run longer, which exposes disks that are fast only in bursts.
    #[arg(long, default_value = "2m", value_parser = crate::parse_window)]
    duration: Duration,
    /// Directory for the report.
    #[arg(long, value_name = "DIR", default_value = results_dir::DEFAULT_DIR)]
    report_dir: PathBuf,
    /// Serve another `xebec bench hardware` on standard input and output.
    #[arg(long, hide = true)]
    pub agent: bool,
}

/// Everything that was measured.
#[derive(Default, Serialize)]
struct Survey {
    machines: Vec<(String, Machine)>,
    /// By link, such as `a to b`.
    round_trips: Vec<(String, Distribution)>,
    load: Ladder,
}

/// Runs the benchmark and writes the report. Returns `false` if the hardware is unsuitable.
pub fn run(flags: &Hardware, out: &mut dyn Write) -> Result<bool> {
    if flags.agent {
        agent::serve(out)?;
        return Ok(true);
    }
    ensure!(flags.duration >= RESERVE, "--duration must be at least {RESERVE:?}");
    let dir = results_dir::create(&flags.report_dir, "hardware")?;
    let survey = survey(flags)?;
    let verdict = verdict::judge(&survey.machines, &survey.round_trips, &survey.load);

    let mut latencies = Table::new(&["measurement", "samples", "p50 ms", "p90 ms", "p99 ms", "max ms"]);
    for (name, machine) in &survey.machines {
        latencies.push(latency_row(format!("fsync on {name}"), &machine.fsync));
    }
    for (link, round_trip) in &survey.round_trips {
        latencies.push(latency_row(format!("round trip, {link}"), round_trip));
    }
    let mut report = Report::new("Hardware benchmark", OBJECTIVE);
    report.tables.push(("Latency".to_owned(), latencies));
    report
        .tables
        .push((format!("Kubernetes workload on {} member(s)", survey.machines.len()), survey.load.table()));
    report.curves.push(survey.load.curve("xebec", false));
    report.findings = verdict.findings;
    report.about.push(format!("data in {}; runs of {:.1?}", flags.dir.display(), flags.duration / WINDOWS));
    report.write(json!({"suitable": verdict.is_suitable, "measured": survey}), &dir, out)?;
    Ok(verdict.is_suitable)
}

fn latency_row(what: String, latency: &Distribution) -> Vec<String> {
    let mut cells = vec![what, latency.count.to_string()];
    cells.extend([latency.p50_ms, latency.p90_ms, latency.p99_ms, latency.max_ms].map(shown));
    cells
}

fn survey(flags: &Hardware) -> Result<Survey> {
    let window = flags.duration / WINDOWS;
    let last_start = Instant::now() + flags.duration.saturating_sub(window + RESERVE);
    let mut hosts = Vec::new();
    if flags.hosts.is_empty() {
        hosts.push(Remote::local(window)?);
    }
    for destination in &flags.hosts {
        hosts.push(Remote::log_in(destination, &flags.ssh, &flags.remote_xebec, flags.port, window)?);
    }
    let mut survey = Survey::default();
    tracing::info!("measuring fsync");
    for host in &mut hosts {
        host.send(&Request::Probe { dir: flags.dir.clone(), address: host.address, window })?;
    }
    for host in &hosts {
        survey.machines.push((host.name.clone(), host.receive()?));
    }
    survey.round_trips = round_trips(&mut hosts, window)?;
    let leader = start_store(&mut hosts)?;
    let budget_bytes = survey.machines.iter().map(|(_, machine)| machine.budget_bytes).min().unwrap_or(0);
    leader.call::<()>(&Request::Prepare { budget_bytes, window })?;
    survey.load = search(leader, last_start)?;
    Ok(survey)
}

/// Measures each pair of hosts.
fn round_trips(hosts: &mut [Remote], window: Duration) -> Result<Vec<(String, Distribution)>> {
    let links = hosts.len() * (hosts.len() - 1) / 2;
    let mut measured = Vec::new();
    for from in 0..hosts.len() {
        for to in from + 1..hosts.len() {
            let request = Request::Ping { peer: hosts[to].address, window: window / links as u32 };
            let link = format!("{} to {}", hosts[from].name, hosts[to].name);
            tracing::info!(link, "measuring round trips");
            measured.push((link, hosts[from].call(&request)?));
        }
    }
    Ok(measured)
}

/// Starts a member on each host and returns the leader's, which in a cluster receives the nodes' requests.
fn start_store(hosts: &mut [Remote]) -> Result<&mut Remote> {
    tracing::info!("starting a temporary store");
    let peers: Vec<SocketAddr> = hosts.iter().map(|host| host.address).collect();
    let identity = Identity::generate(&peers)?;
    for host in hosts.iter_mut() {
        host.send(&Request::Start { peers: peers.clone(), identity: identity.clone() })?;
    }
    // During an election no member leads, and any of them will do.
    let mut leader = 0;
    for (index, host) in hosts.iter().enumerate() {
        if host.receive::<bool>()? {
            leader = index;
        }
    }
    Ok(&mut hosts[leader])
}

/// Searches for the sustainable rate. Only the first run may start after `last_start`.
fn search(leader: &mut Remote, last_start: Instant) -> Result<Ladder> {
    let mut ladder = Ladder::default();
    while let Some(rate) = ladder.next_rate() {
        if !ladder.steps.is_empty() && Instant::now() > last_start {
            ladder.stopped = Some("the time ran out".to_owned());
            break;
        }
        tracing::info!(rate, "measuring");
        let Some(first) = leader.call::<Option<Trial>>(&Request::Run { rate })? else {
            ladder.stopped = Some("the disk has too little free space".to_owned());
            break;
        };
        let mut runs = vec![first];
        // One stall of the host must not end the search.
        if !runs[0].is_sustained(OBJECTIVE) && Instant::now() < last_start {
            runs.extend(leader.call::<Option<Trial>>(&Request::Run { rate })?);
        }
        ladder.record(rate, runs, OBJECTIVE);
    }
    ensure!(!ladder.steps.is_empty(), "--dir has too little free space for a single run");
    Ok(ladder)
}
