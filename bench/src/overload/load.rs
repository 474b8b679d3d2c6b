//! Generates the load, samples the servers, and shows the progress.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::client::Failure;
use super::cluster::Cluster;
use super::mix::Workload;
use super::objectives::{RECOVERY_SECONDS, STABLE_SECONDS, capacity, recovery};
use super::timeline::{CAPACITY, Source, Timeline};
use crate::{interrupt, process};

/// The closed-loop clients that measure the capacity, and how many of them share a connection.
const CAPACITY_CLIENTS: usize = 48;
const CLIENTS_PER_LANE: usize = 8;
/// The operations that fall due within one tick are sent together, which saves most system calls.
const TICK: Duration = Duration::from_millis(1);
/// The most that are sent together on one connection. It is far below any server's limit of streams.
const BATCH: usize = 32;
/// An operation that the generator cannot start within this time is skipped, and does not count as offered.
const LATENESS_MAX: Duration = Duration::from_millis(200);
/// The masters count as idle when they use less than this share of their core during one poll.
const IDLE_SHARE: f64 = 0.2;
const IDLE_POLL: Duration = Duration::from_millis(500);
const IDLE_POLLS_MAX: usize = 20;

fn cpu_seconds(pids: &[u32]) -> f64 {
    pids.iter().flat_map(|pid| process::cpu_seconds(*pid)).sum()
}

/// Gives the controllers time to process the new objects. Their work would otherwise lower the measured capacity.
pub(super) fn wait_until_idle(processes: &[u32]) -> Result<()> {
    for _ in 0..IDLE_POLLS_MAX {
        let before = cpu_seconds(processes);
        interrupt::sleep(IDLE_POLL)?;
        if cpu_seconds(processes) - before < IDLE_SHARE * IDLE_POLL.as_secs_f64() {
            break;
        }
    }
    Ok(())
}

/// Runs all phases, and returns the number of seconds that they took.
pub(super) async fn run(
    cluster: &Cluster,
    workload: &Arc<Workload>,
    timeline: &Arc<Timeline>,
) -> Result<usize> {
    tokio::select! {
        Err(error) = generate(workload, timeline) => Err(error),
        length = sample(cluster, timeline) => length,
    }
}

async fn generate(workload: &Arc<Workload>, timeline: &Arc<Timeline>) -> Result<!> {
    let mut operations = JoinSet::new();
    for client in 0..CAPACITY_CLIENTS {
        operations.spawn(run_closed_loop(workload.clone(), timeline.clone(), client / CLIENTS_PER_LANE));
    }
    let mut due = timeline.at(CAPACITY.end);
    sleep_until(due).await;
    // The sampler may not have added the last second yet.
    drop(timeline.second(due));
    let capacity = capacity(&timeline.seconds());
    if capacity == 0.0 {
        bail!("no operation succeeded: {}", timeline.first_error().unwrap_or(Failure::TimedOut.to_string()));
    }
    eprintln!("the capacity is {capacity:.0} operations/s");
    let mut lane = 0;
    loop {
        sleep_until(due.max(Instant::now() + TICK)).await;
        while operations.try_join_next().is_some() {}
        let (now, mut started) = (Instant::now(), 0);
        while due <= now {
            if started % BATCH == 0 {
                lane += 1;
            }
            started += 1;
            operations.spawn(run_once(workload.clone(), timeline.clone(), lane, due));
            due += Duration::from_secs(1).div_f64(capacity * timeline.schedule.load_at(due - timeline.start));
        }
    }
}

async fn run_closed_loop(workload: Arc<Workload>, timeline: Arc<Timeline>, lane: usize) {
    while Instant::now() < timeline.at(CAPACITY.end) {
        let operation = async {
            let outcome = workload.operate(lane).await;
            if outcome.is_err() {
                // Immediate retries would take CPU time from the useful operations, and understate the capacity.
                sleep(LATENESS_MAX).await;
            }
            outcome
        };
        timeline.measure(Source::Load, Instant::now(), Box::pin(operation)).await;
    }
}

async fn run_once(workload: Arc<Workload>, timeline: Arc<Timeline>, lane: usize, due: Instant) {
    let operation = async {
        if due.elapsed() > LATENESS_MAX {
            return Err(Failure::Skipped);
        }
        workload.operate(lane).await
    };
    timeline.measure(Source::Load, due, Box::pin(operation)).await;
}

/// Records memory and CPU time each second, until the cluster has recovered or it is too late for that. Returns the
/// number of seconds.
async fn sample(cluster: &Cluster, timeline: &Timeline) -> Result<usize> {
    let own = [std::process::id()];
    let mut before = (cpu_seconds(&cluster.processes()), cpu_seconds(&own));
    let longest = timeline.schedule.held().end + RECOVERY_SECONDS + STABLE_SECONDS + 1;
    let reserve = available_kib()? / 10;
    eprintln!("SECOND   OFFERED    USEFUL   MEMORY MIB   MASTERS' CPU   GENERATOR'S CPU");
    for index in 0..longest {
        sleep_until(timeline.at(index + 1)).await;
        interrupt::check()?;
        ensure!(available_kib()? > reserve, "this host is running out of memory; use a shorter --hold");
        let pids = cluster.processes();
        let memory: u64 =
            pids.iter().flat_map(|pid| process::resident(*pid)).map(|size| size.anonymous).sum();
        let used = (cpu_seconds(&pids), cpu_seconds(&own));
        let mut second = timeline.second(timeline.at(index));
        second.memory_mib = (memory >> 20) as f64;
        // The sum falls when a process ends.
        second.server_cpu_seconds = (used.0 - before.0).max(0.0);
        second.client_cpu_seconds = used.1 - before.1;
        before = used;
        eprintln!(
            "{:6}{:10}{:10}{:13}{:13.0} %{:16.0} %",
            index + 1,
            second.load.offered(),
            second.completed,
            second.memory_mib,
            second.server_cpu_seconds * 100.0,
            second.client_cpu_seconds * 100.0
        );
        drop(second);
        // The latest second is left out, because some of its operations are still in flight.
        if recovery(&timeline.seconds()[..index], timeline.schedule).is_some() {
            return Ok(index);
        }
    }
    Ok(longest - 1)
}

fn available_kib() -> Result<u64> {
    let text = std::fs::read_to_string("/proc/meminfo")?;
    let line = text.lines().find_map(|line| line.strip_prefix("MemAvailable:")).context("no MemAvailable")?;
    Ok(line.trim_end_matches("kB").trim().parse()?)
}
