//! Creates hundreds of pods at once.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use e2e::latency::with_latency_probe;
use e2e::{PodResources, eventually, is_acceptance, note, rounds};
use serde_json::{Value, json};

use super::disk::OnImage;
use super::{TIMEOUT, containers, delete_namespace, pod, run};
use crate::fixtures::{create_namespace, shared};

/// Size of the workers' memory-backed disk.
const DISK_BYTES: u64 = 2 << 30;

/// A cluster that approximates separate machines on one host. The workers get a memory-backed disk and all
/// CPUs but one, which is reserved for the masters and the latency probe. The measurement then reflects the
/// load on the API server rather than on the host.
struct IsolatedCluster {
    on_image: OnImage,
    /// The workers' CPU list.
    others: String,
}

impl IsolatedCluster {
    fn up() -> Result<IsolatedCluster> {
        let (own, others) = share(&std::fs::read_to_string("/proc/interrupts")?)?;
        let flags = ["--masters", "3", "--workers", "3"];
        let on_image = OnImage::up_with(Path::new("/dev/shm"), "workers", DISK_BYTES, &flags)?;
        let cluster = &on_image.cluster;
        for master in cluster.masters()? {
            pin(&own, cluster.pid(&master)?)?;
        }
        for worker in cluster.workers()? {
            let containerd = std::fs::read_to_string(cluster.run_dir(&worker)?.join("containerd.pid"))?;
            for pid in [cluster.pid(&worker)?, containerd.trim().parse()?] {
                pin(&others, pid)?;
                set_idle_priority(pid)?;
            }
        }
        pin(&own, std::process::id())?;
        Ok(IsolatedCluster { on_image, others })
    }

    /// Moves processes that the scenario starts from now on to the workers' CPUs. Starting kubectl costs more
    /// CPU time than ten API requests.
    fn move_to_worker_cpus(&self) -> Result<()> {
        run("taskset", &["--cpu-list", "--pid", &self.others, &std::process::id().to_string()]).map(|_| ())
    }
}

impl Drop for IsolatedCluster {
    fn drop(&mut self) {
        // taskset ignores CPUs that do not exist.
        let _ = pin("0-1023", std::process::id());
    }
}

/// Splits the CPUs between masters and workers using `/proc/interrupts`. The masters get the CPU that handles
/// the most device interrupts, so that their I/O completions do not queue behind the workers.
fn share(interrupts: &str) -> Result<(String, String)> {
    let mut lines = interrupts.lines();
    let mut calls = vec![0_u64; lines.next().unwrap_or_default().split_whitespace().count()];
    for line in lines {
        let mut words = line.split_whitespace();
        // Device interrupts are numbered; timers and IPIs are named.
        if words.next().is_some_and(|name| name.trim_end_matches(':').parse::<u32>().is_ok()) {
            for (sum, count) in calls.iter_mut().zip(words) {
                *sum += count.parse::<u64>().unwrap_or(0);
            }
        }
    }
    ensure!(calls.len() > 1, "this scenario requires at least two CPUs");
    let own = (0..calls.len()).max_by_key(|cpu| calls[*cpu]).unwrap_or(0);
    let others: Vec<String> =
        (0..calls.len()).filter(|other| *other != own).map(|other| other.to_string()).collect();
    Ok((own.to_string(), others.join(",")))
}

/// Pins all threads of a process, and its future children, to `cpus`.
fn pin(cpus: &str, pid: u32) -> Result<()> {
    run("taskset", &["--all-tasks", "--cpu-list", "--pid", cpus, &pid.to_string()]).map(|_| ())
}

/// Puts a process and its future children under `SCHED_IDLE`. Starting hundreds of pods also wakes many
/// kernel threads, which prefer an idle CPU and would otherwise always pick the masters'. A CPU that runs
/// only `SCHED_IDLE` tasks counts as idle too.
fn set_idle_priority(pid: u32) -> Result<()> {
    run("chrt", &["--all-tasks", "--idle", "--pid", "0", &pid.to_string()]).map(|_| ())
}

/// All pods eventually run, even if they exceed the nodes' combined capacity.
pub(super) fn at_once() -> Result<()> {
    let isolated = if is_acceptance() { Some(IsolatedCluster::up()?) } else { None };
    let cluster = isolated.as_ref().map_or_else(shared, |isolated| Ok(isolated.on_image.cluster.clone()))?;
    let image = cluster.registry()?;
    let before = PodResources::of(&cluster, "stress-many")?;
    let kubectl = create_namespace(&cluster.kubectl()?, "stress-many")?;
    // Pull the image on every node first.
    for worker in cluster.workers()? {
        let first = json!({"restartPolicy": "Never", "nodeName": worker});
        kubectl.apply(&pod(&format!("first-on-{worker}"), &image, "true", &first).to_string())?;
    }
    // List only unfinished pods, which keeps polling cheap for the masters.
    let unfinished = ["get", "pods", "--field-selector=status.phase!=Succeeded", "-o", "name"];
    let all_are_done = || {
        let left = kubectl.ok(&unfinished)?.lines().count();
        ensure!(left == 0, "{left} pods have not succeeded");
        Ok(())
    };
    eventually("every node has the image", TIMEOUT, all_are_done)?;
    let count = rounds(60, 500);
    let one = pod("", &image, "sleep 3", &json!({"restartPolicy": "Never"}));
    let pods = (0..count).map(|number| {
        let mut one = one.clone();
        one["metadata"]["name"] = json!(format!("p-{number}"));
        one
    });
    let list = json!({"apiVersion": "v1", "kind": "List", "items": pods.collect::<Vec<Value>>()});
    let (created, ran) = with_latency_probe(&cluster, || {
        let started = Instant::now();
        kubectl.run_with_input(&["create", "-f", "-"], &list.to_string())?.ok()?;
        let created = started.elapsed();
        isolated.as_ref().map_or(Ok(()), IsolatedCluster::move_to_worker_cpus)?;
        let (bound, pause) = if is_acceptance() { (900, 10) } else { (180, 1) };
        eventually("all pods succeed", Duration::from_secs(bound), || {
            std::thread::sleep(Duration::from_secs(pause));
            all_are_done()
        })?;
        Ok((created, started.elapsed()))
    })?;
    let restarted = containers(&kubectl)?.values().filter(|(_, restarts)| *restarts > 0).count();
    ensure!(restarted == 0, "{restarted} containers restarted");
    delete_namespace(&kubectl, "stress-many")?;
    before.assert_no_leaks(&cluster)?;
    note(format!(
        "{count} pods created in {:.1} s, all done after {:.1} s",
        created.as_secs_f64(),
        ran.as_secs_f64()
    ));
    Ok(())
}
