//! Long-running store tests: a member catches up from a snapshot under write load, and memory and disk usage
//! stay flat during a soak test.

use std::fmt::Write as _;
use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::store::StoreCluster;
use e2e::{Scenario, check_interrupt, eventually, is_acceptance, note, report_file};
use etcd_client::{Client, CompactionOptions};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "store_soak::snapshot_catch_up", run: snapshot_catch_up },
    Scenario { name: "store_soak::steady_state", run: steady_state },
];

const MEMBERS: [&str; 3] = ["m1", "m2", "m3"];
const VALUE_BYTES: usize = 256;
const KEYS: usize = 10_000;
/// Number of clients that share one connection.
const CLIENTS_PER_CONNECTION: usize = 50;
const WAIT: Duration = Duration::from_secs(60);

/// Clients that write continuously, either closed-loop or at a fixed rate.
struct PutLoad {
    runtime: Runtime,
    acknowledged: Arc<AtomicU64>,
    // Aborted on drop.
    _tasks: JoinSet<()>,
}

impl PutLoad {
    /// Starts the clients. `period` is the interval between two puts of one client.
    fn start(endpoint: &str, clients: usize, period: Option<Duration>) -> Result<PutLoad> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let acknowledged = Arc::new(AtomicU64::new(0));
        let mut tasks = JoinSet::new();
        for first in (0..clients).step_by(CLIENTS_PER_CONNECTION) {
            let client = runtime.block_on(Client::connect([endpoint], None))?;
            for number in first..clients.min(first + CLIENTS_PER_CONNECTION) {
                let work = put(client.clone(), number, clients, period, acknowledged.clone());
                tasks.spawn_on(work, runtime.handle());
            }
        }
        Ok(PutLoad { runtime, acknowledged, _tasks: tasks })
    }

    fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::Relaxed)
    }
}

/// Writes this client's share of the keys in an endless loop.
async fn put(
    mut client: Client,
    number: usize,
    clients: usize,
    period: Option<Duration>,
    acknowledged: Arc<AtomicU64>,
) {
    let mut ticks = period.map(tokio::time::interval);
    for round in 0..u64::MAX {
        for key in (number..KEYS).step_by(clients) {
            if let Some(ticks) = &mut ticks {
                ticks.tick().await;
            }
            let value = format!("{round:0VALUE_BYTES$}");
            if client.put(format!("key/{key:06}"), value, None).await.is_ok() {
                acknowledged.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
}

/// Returns one member's endpoint status.
fn status(stores: &StoreCluster, name: &str) -> Result<serde_json::Value> {
    let output = stores.ctl_with(stores.endpoint(name)?, &["endpoint", "status", "-w", "json"], "")?.ok()?;
    let output: serde_json::Value = serde_json::from_str(&output)?;
    Ok(output[0]["Status"].clone())
}

/// Returns one member's current revision.
fn revision(stores: &StoreCluster, name: &str) -> Result<u64> {
    status(stores, name)?["header"]["revision"].as_u64().context("a revision")
}

fn snapshot_catch_up() -> Result<()> {
    let (clients, snapshot_count) = if is_acceptance() { (1000, 50_000_u64) } else { (100, 2000) };
    let dir = tempfile::Builder::new().prefix("xebec-away-").tempdir()?;
    let count = snapshot_count.to_string();
    // Each Raft entry batches many writes, so even a few entries cover a long time.
    let flags = ["--snapshot-count", &count, "--snapshot-catchup-entries", "10"];
    let mut stores = StoreCluster::start_plain(dir.path(), MEMBERS.len(), &flags)?;
    let leader = status(&stores, "m1")?["leader"].clone();
    let is_leader = |name: &str| anyhow::Ok(status(&stores, name)?["header"]["member_id"] == leader);
    let mut followers = Vec::new();
    for name in MEMBERS {
        if !is_leader(name)? {
            followers.push(name);
        }
    }
    let [stays, leaves] = followers[..] else { anyhow::bail!("expected two followers, found {followers:?}") };
    let load = PutLoad::start(stores.endpoint(stays)?, clients, None)?;
    eventually("the clients write", WAIT, || {
        ensure!(load.acknowledged() > 0, "no put was acknowledged");
        Ok(())
    })?;
    stores.kill(leaves)?;
    let mut seconds = Seconds::new(&load);
    // The log is purged 64 entries at a time, and on a busy host each entry has a write of every client.
    let entries = || status(&stores, stays)?["raftIndex"].as_u64().context("a Raft index");
    let first_missed = entries()?;
    while entries()? < first_missed + 128 {
        seconds.next();
    }
    let last = revision(&stores, stays)?;
    while revision(&stores, stays)? < last + 3 * snapshot_count {
        seconds.next();
    }
    stores.restart(leaves)?;
    let started = Instant::now();
    let (endpoint, log_path) =
        (stores.endpoint(leaves)?.to_owned(), dir.path().join(format!("{leaves}.log")));
    while stores.ctl_with(&endpoint, &["endpoint", "health"], "")?.code != 0
        || revision(&stores, stays)? > revision(&stores, leaves)? + snapshot_count / 10
    {
        ensure!(started.elapsed() < 10 * WAIT, "{leaves} has not caught up within {:?}", 10 * WAIT);
        seconds.next();
    }
    let took = started.elapsed();
    let counts = seconds.counts;
    drop(load);
    let log = fs::read_to_string(log_path)?;
    ensure!(
        log.contains("installed snapshot from the leader"),
        "{leaves} caught up without a snapshot:\n{log}"
    );
    eventually("all members agree", WAIT, || {
        let revision = revision(&stores, stays)?.to_string();
        let mut hashes = Vec::new();
        for name in MEMBERS {
            let output = stores
                .ctl_with(
                    stores.endpoint(name)?,
                    &["endpoint", "hashkv", "--rev", &revision, "-w", "json"],
                    "",
                )?
                .ok()?;
            let output: serde_json::Value = serde_json::from_str(&output)?;
            hashes.push(output[0]["HashKV"]["hash"].as_u64().context("a hash")?);
        }
        ensure!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?} at revision {revision}");
        Ok(())
    })?;
    let (least, most) = (counts.iter().min(), counts.iter().max());
    note(format!(
        "{clients} clients for {} s, between {} and {} puts/s; caught up after {:.1} s",
        counts.len(),
        least.copied().unwrap_or_default(),
        most.copied().unwrap_or_default(),
        took.as_secs_f64()
    ));
    // Acceptance runs only, because a shared CI host can stall for seconds.
    ensure!(
        !is_acceptance() || least.is_some_and(|least| *least > 0),
        "no put succeeded in some seconds: {counts:?}"
    );
    Ok(())
}

/// Counts acknowledged puts per second.
struct Seconds<'a> {
    load: &'a PutLoad,
    started_at: Instant,
    before: u64,
    counts: Vec<u64>,
}

impl<'a> Seconds<'a> {
    fn new(load: &'a PutLoad) -> Seconds<'a> {
        Seconds { load, started_at: Instant::now(), before: load.acknowledged(), counts: Vec::new() }
    }

    /// Waits for the current second to end and records its count.
    fn next(&mut self) {
        self.started_at += Duration::from_secs(1);
        std::thread::sleep(self.started_at.saturating_duration_since(Instant::now()));
        let now = self.load.acknowledged();
        self.counts.push(now - self.before);
        self.before = now;
    }
}

/// One sample: elapsed seconds, the largest member RSS in MiB, and total disk usage in MiB.
#[derive(Clone, Copy, Debug)]
struct Sample {
    seconds: f64,
    rss: f64,
    disk: f64,
}

/// Selects one value from a sample.
type Reading = fn(&Sample) -> f64;

const SOAK_RATE: u32 = 2000;
const SOAK_CLIENTS: u32 = 40;

fn steady_state() -> Result<()> {
    let (long, compact_every, sample_every) = if is_acceptance() {
        (Duration::from_secs(55 * 60), Duration::from_secs(60), Duration::from_secs(10))
    } else {
        (Duration::from_secs(12), Duration::from_secs(4), Duration::from_secs(1))
    };
    let dir = tempfile::Builder::new().prefix("xebec-soak-").tempdir()?;
    let flags = ["--auto-compaction-retention", "0"];
    let stores = StoreCluster::start_plain(dir.path(), MEMBERS.len(), &flags)?;
    let period = Duration::from_secs(1) * SOAK_CLIENTS / SOAK_RATE;
    let load = PutLoad::start(stores.endpoint("m1")?, usize::try_from(SOAK_CLIENTS)?, Some(period))?;
    let mut client = load.runtime.block_on(Client::connect([stores.endpoint("m2")?], None))?;
    let started = Instant::now();
    let (mut samples, mut compacted) = (Vec::new(), Duration::ZERO);
    while started.elapsed() < long {
        std::thread::sleep(sample_every);
        check_interrupt()?;
        let mut rss: f64 = 0.0;
        for member in MEMBERS {
            rss = rss.max(resident_mib(stores.process(member)?)?);
        }
        samples.push(Sample { seconds: started.elapsed().as_secs_f64(), rss, disk: disk_mib(dir.path())? });
        if started.elapsed() - compacted >= compact_every {
            compacted = started.elapsed();
            let revision = i64::try_from(revision(&stores, "m1")?)?;
            let options = CompactionOptions::new().with_physical();
            load.runtime.block_on(client.compact(revision, Some(options)))?;
        }
    }
    let rate = f64::from(u32::try_from(load.acknowledged())?) / started.elapsed().as_secs_f64();
    if let Some(file) = report_file("soak.svg") {
        fs::write(file, plot(&samples))?;
    }
    let third = samples.len() / 3;
    let peak = |samples: &[Sample], of: Reading| samples.iter().map(of).fold(0.0, f64::max);
    let [middle, end] = [&samples[third..2 * third], &samples[2 * third..]];
    let [rss, disk] = [|sample: &Sample| sample.rss, |sample: &Sample| sample.disk];
    note(format!(
        "{rate:.0} puts/s for {:.0} s; peaks in the second and the last third: RSS {:.0} and {:.0} MiB, disk {:.0} and {:.0} MiB",
        started.elapsed().as_secs_f64(),
        peak(middle, rss),
        peak(end, rss),
        peak(middle, disk),
        peak(end, disk),
    ));
    if is_acceptance() {
        ensure!(rate > 0.95 * f64::from(SOAK_RATE), "only {rate:.0} puts/s");
        ensure!(peak(end, rss) <= 1.1 * peak(middle, rss), "memory usage keeps growing");
        ensure!(peak(end, disk) <= 1.1 * peak(middle, disk), "disk usage keeps growing");
    }
    Ok(())
}

fn resident_mib(pid: u32) -> Result<f64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).context("VmRSS")?;
    let kib: f64 = line.trim().trim_end_matches("kB").trim().parse()?;
    Ok(kib / 1024.0)
}

fn disk_mib(dir: &std::path::Path) -> Result<f64> {
    let output = std::process::Command::new("du").arg("-sk").arg(dir).output()?;
    // Ignore the exit code: du fails if a file is deleted during the scan.
    let text = String::from_utf8_lossy(&output.stdout);
    let kib: f64 = text.split_whitespace().next().context("du printed no size")?.parse()?;
    Ok(kib / 1024.0)
}

/// Plots memory and disk usage over time as an SVG.
fn plot(samples: &[Sample]) -> String {
    let mut svg = String::from(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 800 420\" font-family=\"sans-serif\" \
         font-size=\"12\"><rect width=\"800\" height=\"420\" fill=\"white\"/>\n",
    );
    let end = samples.last().map_or(1.0, |sample| sample.seconds);
    let curves: [(&str, Reading, f64); 2] = [
        ("RSS of the largest member, MiB", |sample| sample.rss, 190.0),
        ("disk of all members, MiB", |sample| sample.disk, 390.0),
    ];
    for (title, of, floor) in curves {
        let most = samples.iter().map(of).fold(1.0, f64::max);
        let points: Vec<String> = samples
            .iter()
            .map(|sample| {
                format!("{:.1},{:.1}", 60.0 + 720.0 * sample.seconds / end, floor - 150.0 * of(sample) / most)
            })
            .collect();
        let _ = writeln!(
            svg,
            "<text x=\"60\" y=\"{}\">{title} (0 to {most:.0}) over {:.0} minutes</text>\n\
             <path d=\"M60,{floor} H780 M60,{floor} V{}\" stroke=\"gray\" fill=\"none\"/>\n\
             <polyline points=\"{}\" stroke=\"steelblue\" fill=\"none\"/>",
            floor - 160.0,
            end / 60.0,
            floor - 150.0,
            points.join(" ")
        );
    }
    svg.push_str("</svg>\n");
    svg
}
