//! Faults of processes, clocks, CPUs and disks.

use std::time::Duration;

use crate::node::Stop;
use anyhow::Result;
use drill::nemesis::separate;
use futures::future::join_all;
use nix::errno::Errno;
use tokio::time::{Instant, sleep};

use super::injection::{Injection, indexes};
use crate::scenario::plan::{Kind, pick};
use crate::scenario::workload;
use crate::world::Process;
use crate::world::disk::DiskFault;

/// Takes down one node, all masters, or everything.
pub(super) async fn stop(fault: &mut Injection<'_>, kind: Kind) -> Result<()> {
    let cluster = &fault.context.cluster;
    let nodes = match fault.random.u8(..10) {
        0 => cluster.masters(),
        1 => [cluster.masters(), cluster.workers()].concat(),
        _ => vec![fault.node()],
    };
    if !fault.claim(&nodes) {
        return Ok(());
    }
    fault.expect_notice(&nodes);
    if kind == Kind::PowerCut {
        nodes.iter().try_for_each(|node| node.power_off())?;
        fault.last("cut the power of", &nodes).await;
    } else {
        let (how, action) = if kind == Kind::Kill { (Stop::Kill, "kill") } else { (Stop::Terminate, "stop") };
        join_all(nodes.iter().map(|node| node.stop(how))).await;
        fault.last(action, &nodes).await;
    }
    nodes.iter().for_each(|node| node.start());
    Ok(())
}

pub(super) async fn pause(fault: &mut Injection<'_>, kind: Kind) {
    let nodes = [if kind == Kind::PauseWorker { fault.worker() } else { fault.node() }];
    if let (true, Some(process)) = (fault.claim(&nodes), nodes[0].process()) {
        process.pause();
        fault.expect_notice(&nodes);
        fault.last("pause", &nodes).await;
        process.resume();
    }
}

/// Pauses the followers just long enough for the lease to lapse, often without an election.
pub(super) async fn stutter(fault: &mut Injection<'_>) {
    let mut followers = fault.context.cluster.masters();
    followers.remove(fault.context.likely_holder());
    if fault.claim(&followers) {
        let processes: Vec<Process> = followers.iter().filter_map(|node| node.process()).collect();
        processes.iter().for_each(Process::pause);
        fault.duration = fault.milliseconds(200..1_500);
        fault.last("briefly pause", &followers).await;
        processes.iter().for_each(Process::resume);
    }
}

/// Kills a master's controller process or a worker's fence enforcer.
pub(super) async fn kill_child(fault: &mut Injection<'_>) {
    let nodes = [fault.node()];
    let Some(main) = nodes[0].process() else { return };
    let child = nodes[0].host.processes().into_iter().find(|process| process.name() != main.name());
    if let (true, Some(child)) = (fault.claim(&nodes), child) {
        child.kill();
        // The claim leaves time for the restart.
        fault.duration = Duration::from_secs(10);
        fault.last(&format!("kill the {} of", child.name()), &nodes).await;
    }
}

/// Pauses the holder's controllers with work before them, and resumes them after the lease has moved.
pub(super) async fn stale_controllers(fault: &mut Injection<'_>) {
    let nodes = [fault.holder()];
    let (true, Some(controllers)) = (fault.claim(&nodes), nodes[0].controllers()) else { return };
    fault.begin("move the lease while pausing the controllers of", &nodes);
    let delay = fault.milliseconds(0..30);
    let pause = async {
        sleep(delay).await;
        controllers.pause();
    };
    tokio::join!(workload::delete_pods(fault.context, "web"), pause);
    fault.cut(separate(fault.context.apis.len(), &indexes(&nodes)));
    sleep(fault.milliseconds(1_000..2_500)).await;
    fault.cut(Vec::new());
    sleep(fault.milliseconds(0..5_000)).await;
    controllers.resume();
}

/// Pauses the holder's controller process, and each one that replaces it.
pub(super) async fn hung_controllers(fault: &mut Injection<'_>) {
    let nodes = [fault.holder()];
    if !fault.claim(&nodes) {
        return;
    }
    fault.expect_notice(&nodes);
    fault.begin("hang the controllers of", &nodes);
    let end = Instant::now() + fault.duration;
    while Instant::now() < end {
        nodes[0].controllers().iter().for_each(Process::pause);
        sleep(Duration::from_millis(50)).await;
    }
    nodes[0].controllers().iter().for_each(Process::resume);
}

/// Steps a wall clock, sometimes across a reboot, and later corrects it.
pub(super) async fn clock_jump(fault: &mut Injection<'_>) -> Result<()> {
    let nodes = [fault.node()];
    let seconds = pick(&mut fault.random, &[-3600, -3600, -45, 45, 120, 3600, 3600]);
    let mut action = format!("shift the wall clock by {seconds} s on");
    nodes[0].host.shift_wall_clock(seconds);
    if fault.random.bool() && fault.claim(&nodes) {
        nodes[0].power_off()?;
        nodes[0].start();
        action = format!("reboot and {action}");
    }
    fault.last(&action, &nodes).await;
    nodes[0].host.shift_wall_clock(0);
    Ok(())
}

pub(super) async fn slow_cpu(fault: &mut Injection<'_>) {
    let nodes = if fault.random.u8(..4) == 0 { fault.context.cluster.masters() } else { vec![fault.node()] };
    let step_time = fault.milliseconds(10..300);
    nodes.iter().for_each(|node| node.host.set_step_time(step_time));
    fault.last(&format!("make each step of a process take up to {step_time:?} on"), &nodes).await;
    nodes.iter().for_each(|node| node.host.set_step_time(Duration::ZERO));
}

pub(super) async fn break_disk(fault: &mut Injection<'_>, kind: Kind) {
    let delay = fault.milliseconds(20..2_000);
    let (nodes, defect, action) = match kind {
        Kind::SlowDisk => {
            ([fault.master()], DiskFault::Slow(delay), format!("add {delay:?} to the syncs of"))
        }
        Kind::FullDisk => ([fault.master()], DiskFault::Full, "fill the disk of".to_owned()),
        _ => ([fault.node()], DiskFault::SyncFails(Errno::EIO), "fail the syncs of".to_owned()),
    };
    nodes[0].host.disk().add_fault(defect);
    fault.last(&action, &nodes).await;
    nodes[0].host.disk().remove_fault(defect);
}
