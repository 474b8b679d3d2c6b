//! Hundreds of pods that are created at once.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use e2e::latency::beside;
use e2e::{Holdings, eventually, is_acceptance, note, rounds};
use serde_json::{Value, json};

use super::disk::OnImage;
use super::{PATIENCE, containers, delete_namespace, pod, run};
use crate::shared;
use crate::walk::in_namespace;

/// Room for what hundreds of pods leave, in memory.
const DISK_BYTES: u64 = 2 << 30;

/// Masters and workers as on machines of their own, as far as one machine can show that: the workers have a disk of
/// their own, which lies in memory, and all processors but one, which is left to the masters and whoever asks them.
/// What is measured then is what hundreds of pods cost the API, and not what they cost the machine.
struct Apart {
    on_image: OnImage,
    /// The workers' processors.
    others: String,
}

impl Apart {
    fn up() -> Result<Apart> {
        let (own, others) = share(&std::fs::read_to_string("/proc/interrupts")?)?;
        let flags = ["--masters", "3", "--workers", "3"];
        let on_image = OnImage::up_with(Path::new("/dev/shm"), "workers", DISK_BYTES, &flags)?;
        let cluster = &on_image.cluster;
        for master in cluster.masters()? {
            keep_on(&own, cluster.pid(&master)?)?;
        }
        for worker in cluster.workers()? {
            let containerd = std::fs::read_to_string(cluster.run_folder(&worker)?.join("containerd.pid"))?;
            for pid in [cluster.pid(&worker)?, containerd.trim().parse()?] {
                keep_on(&others, pid)?;
                give_way(pid)?;
            }
        }
        keep_on(&own, std::process::id())?;
        Ok(Apart { on_image, others })
    }

    /// The programs that the scenario starts from now on run beside the workers. Starting a kubectl takes a processor
    /// for longer than ten answers of the API.
    fn step_aside(&self) -> Result<()> {
        run("taskset", &["--cpu-list", "--pid", &self.others, &std::process::id().to_string()]).map(|_| ())
    }
}

impl Drop for Apart {
    fn drop(&mut self) {
        // Those that the machine does not have do not matter.
        let _ = keep_on("0-1023", std::process::id());
    }
}

/// The masters' processor and the others, out of `/proc/interrupts`. The masters get the one that devices call most:
/// where the workers' processor is told that a write of the masters is on the disk, that waits for the workers.
fn share(interrupts: &str) -> Result<(String, String)> {
    let mut lines = interrupts.lines();
    let mut calls = vec![0_u64; lines.next().unwrap_or_default().split_whitespace().count()];
    for line in lines {
        let mut words = line.split_whitespace();
        // Devices have numbers; timers and the like have names.
        if words.next().is_some_and(|name| name.trim_end_matches(':').parse::<u32>().is_ok()) {
            for (sum, count) in calls.iter_mut().zip(words) {
                *sum += count.parse::<u64>().unwrap_or(0);
            }
        }
    }
    ensure!(calls.len() > 1, "masters and workers need a processor each");
    let own = (0..calls.len()).max_by_key(|processor| calls[*processor]).unwrap_or(0);
    let others: Vec<String> =
        (0..calls.len()).filter(|other| *other != own).map(|other| other.to_string()).collect();
    Ok((own.to_string(), others.join(",")))
}

/// Keeps all threads of a process on these processors, and whatever it starts.
fn keep_on(processors: &str, pid: u32) -> Result<()> {
    run("taskset", &["--all-tasks", "--cpu-list", "--pid", processors, &pid.to_string()]).map(|_| ())
}

/// Has a process, and whatever it starts, give way to all others (`SCHED_IDLE`). Hundreds of pods make work for the
/// kernel's own threads, too: their disk, their networks, their memory. These wake on a processor that is free, which
/// would always be the masters'; one that runs only such processes counts as free as well.
fn give_way(pid: u32) -> Result<()> {
    run("chrt", &["--all-tasks", "--idle", "--pid", "0", &pid.to_string()]).map(|_| ())
}

/// Stated: all pods run in the end, however many more there are than nodes have room for at a time.
pub(super) fn at_once() -> Result<()> {
    let apart = if is_acceptance() { Some(Apart::up()?) } else { None };
    let cluster = apart.as_ref().map_or_else(shared, |apart| Ok(apart.on_image.cluster.clone()))?;
    let image = cluster.registry()?;
    let before = Holdings::of(&cluster, "stress-many")?;
    let kubectl = in_namespace(&cluster.kubectl()?, "stress-many")?;
    // The image is there when they come.
    for worker in cluster.workers()? {
        let first = json!({"restartPolicy": "Never", "nodeName": worker});
        kubectl.apply(&pod(&format!("first-on-{worker}"), &image, "true", &first).to_string())?;
    }
    // Whoever is still asked for, of hundreds, costs the masters less than hundreds that are done.
    let unfinished = ["get", "pods", "--field-selector=status.phase!=Succeeded", "-o", "name"];
    let all_are_done = || {
        let left = kubectl.ok(&unfinished)?.lines().count();
        ensure!(left == 0, "{left} pods have not succeeded");
        Ok(())
    };
    eventually("the image is everywhere", PATIENCE, all_are_done)?;
    let count = rounds(60, 500);
    let one = pod("", &image, "sleep 3", &json!({"restartPolicy": "Never"}));
    let pods = (0..count).map(|number| {
        let mut one = one.clone();
        one["metadata"]["name"] = json!(format!("p-{number}"));
        one
    });
    let list = json!({"apiVersion": "v1", "kind": "List", "items": pods.collect::<Vec<Value>>()});
    let (created, ran) = beside(&cluster, || {
        let started = Instant::now();
        kubectl.run_with_input(&["create", "-f", "-"], &list.to_string())?.ok()?;
        let created = started.elapsed();
        apart.as_ref().map_or(Ok(()), Apart::step_aside)?;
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
    before.nothing_leaked(&cluster)?;
    note(format!(
        "{count} pods created in {:.1} s, all done after {:.1} s",
        created.as_secs_f64(),
        ran.as_secs_f64()
    ));
    Ok(())
}
