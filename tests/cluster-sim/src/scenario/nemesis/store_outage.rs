//! Keeps the store from accepting writes while its masters run, and collects the evidence for `checker::store_outage`.

use std::sync::Arc;
use std::time::Duration;

use checker::store_outage::{self, Episode, FENCING_SECONDS};
use tokio::time::sleep;

use super::injection::{Injection, MASTER_UNNOTICED_MAX};
use super::network::{links_among_masters, links_around};
use crate::node::{Node, Stop};
use crate::scenario::plan::pick;
use crate::world::disk::DiskFault;

/// The longest time for which a worker stays down. `docs/guide/fencing.md` promises that its pods outlast that.
const DOWNTIME_MILLISECONDS_MAX: u64 = 5_000;

/// Takes away the quorum, or the disk space of a majority. Meanwhile one worker may restart, and another fall silent.
pub(super) async fn stop_writes(fault: &mut Injection<'_>) {
    let context = fault.context;
    let (mut masters, mut workers) = (context.cluster.masters(), context.cluster.workers());
    fault.random.shuffle(&mut masters);
    fault.random.shuffle(&mut workers);
    let silent = if fault.random.bool() { workers.split_off(workers.len() - 1) } else { Vec::new() };
    let silent_links = links_around(fault, &silent);
    let has_full_disks = fault.random.bool();
    let mut action = if has_full_disks {
        masters.truncate(fault.random.usize(masters.len() / 2 + 1..=masters.len()));
        masters.iter().for_each(|master| master.host.disk().add_fault(DiskFault::Full));
        fault.cut(silent_links.clone());
        "fill the disks of".to_owned()
    } else {
        fault.cut([links_among_masters(fault), silent_links.clone()].concat());
        "cut all links between".to_owned()
    };
    if let [worker] = &silent[..] {
        action = format!("cut off {}, and {action}", worker.name);
    }
    fault.begin(&action, &masters);
    let (from, outage) = (context.recorder.now(), sleep(fault.duration));
    if fault.random.bool() {
        restart(fault, &workers[0]).await;
    }
    outage.await;
    context.record_outage("an outage of the store", from, MASTER_UNNOTICED_MAX);

    if has_full_disks {
        masters.iter().for_each(|master| master.host.disk().remove_fault(DiskFault::Full));
    }
    fault.cut(silent_links);
    context.recorder.note("the masters are repaired".to_owned());
    let until = context.recorder.now();
    sleep(Duration::from_secs(FENCING_SECONDS)).await;

    // Beside another fault, only the rules of every run apply.
    if context.recorder.history().faults.len() == 1 {
        let killed = context.cluster.container_runs().into_iter().filter(|run| run.was_killed_by_fence);
        let episode = Episode {
            until,
            silent_worker: silent.first().map(|worker| worker.name.clone()),
            self_fenced_workers: killed.map(|run| run.host).collect(),
        };
        let evidence = format!("{} fenced containers were killed", episode.self_fenced_workers.len());
        let verdict = store_outage::check(&episode, &context.cluster.audit_log.lock());
        context.recorder.finding(
            "only a silent worker loses fenced pods in a store outage",
            evidence,
            verdict,
        );
    }
}

/// Restarts a worker's process in the first half of the outage, so that its permits would expire before the end.
async fn restart(fault: &mut Injection<'_>, worker: &Arc<Node>) {
    sleep(fault.duration.mul_f64(fault.random.f64() / 2.0)).await;
    if fault.claim(std::slice::from_ref(worker)) {
        let downtime = fault.milliseconds(0..DOWNTIME_MILLISECONDS_MAX);
        fault.context.recorder.note(format!("stop {} for {downtime:?}", worker.name));
        tokio::join!(worker.stop(pick(&mut fault.random, &[Stop::Kill, Stop::Terminate])), sleep(downtime));
        worker.start();
    }
}
