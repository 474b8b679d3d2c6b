//! Restores and rollbacks, done rightly and wrongly. They discard writes, so a run is judged only by whether one cluster
//! remains, whether `xebec status` notices, and whether everything converges again.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::node::Stop;
use anyhow::Result;
use checker::Fault;
use checker::cluster::check_succession;
use drill::api::{CONFIG_MAPS, config_map};
use drill::nemesis::separate;
use fastrand::Rng;
use futures::future::join_all;
use http::Method;
use tokio::time::sleep;

use super::context::Context;
use super::nemesis::MASTER_UNNOTICED_MAX;
use super::plan::{Disaster, pick};
use crate::cluster::copy_dir;
use crate::node::Node;
use crate::world::net;

/// The time in which the former masters must stop once they can reach their successor.
const SUPERSEDE_TIME: Duration = Duration::from_secs(10);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// What was saved for a disaster before the faults.
pub(super) struct Saved {
    kind: Disaster,
    master: Arc<Node>,
    backup: Vec<u8>,
    random: Rng,
}

pub(super) async fn prepare(context: &Context, kind: Disaster, seed: u64) -> Result<Saved> {
    let mut random = Rng::with_seed(seed);
    let master = pick(&mut random, &context.cluster.masters());
    if kind == Disaster::Rollback {
        copy_dir(master.host.dir(), &disk_image(context))?;
    }
    Ok(Saved { kind, backup: context.cluster.save_backup(&master).await?, master, random })
}

fn disk_image(context: &Context) -> PathBuf {
    context.cluster.dir().join("disk-image")
}

pub(super) async fn strike(context: &Context, saved: Saved) -> Result<()> {
    let name = &saved.master.name;
    let description = match saved.kind {
        Disaster::Restore => format!("stop all masters, restore a backup on {name}, and start them all"),
        Disaster::CarelessRestore => format!("restore a backup on {name} while it is cut off"),
        Disaster::FalselyLost => {
            format!("restore a backup on {name} while it is cut off, with the others in --lost")
        }
        Disaster::Rollback => format!("roll the disk of {name} back"),
    };
    context.recorder.phase("Disaster");
    let fault = Fault {
        nemesis: format!("{:?}", saved.kind),
        description: format!("#0 {description}"),
        ..Fault::default()
    };
    let index = context.recorder.begin_fault_because(fault, "");
    let outcome = match saved.kind {
        Disaster::Rollback => roll_back(context, &saved.master).await,
        _ => restore(context, saved).await,
    };
    context.recorder.end_fault(index);
    outcome
}

async fn restore(context: &Context, saved: Saved) -> Result<()> {
    let Saved { kind, master, backup, mut random } = saved;
    let Context { cluster, recorder, .. } = context;
    let mut masters = cluster.masters();
    let mut lost = Vec::new();
    if kind == Disaster::Restore {
        join_all(masters.iter().map(|master| master.stop(Stop::Terminate))).await;
    } else {
        // Workers reach both sides, and have to choose.
        net::partition(&separate(masters.len(), &[master.host.index()]));
        master.stop(Stop::Kill).await;
    }
    if kind == Disaster::FalselyLost {
        lost.extend(masters.iter().map(|other| other.name.clone()).filter(|name| *name != master.name));
    }
    cluster.restore_backup(&master, backup, lost).await?;
    cluster.audit_log.lock().clear();
    let restored_at = recorder.now();
    random.shuffle(&mut masters);
    for master in &masters {
        master.start();
        write_to_all(context, Duration::from_secs(random.u64(..3))).await;
    }
    if kind != Disaster::Restore {
        write_to_all(context, 2 * MASTER_UNNOTICED_MAX).await;
        net::partition(&[]);
        recorder.note("the partition heals");
    }
    let not_before =
        if kind == Disaster::FalselyLost { recorder.now() + SUPERSEDE_TIME.as_nanos() as u64 } else { 0 };
    write_to_all(context, SUPERSEDE_TIME + 5 * PROBE_INTERVAL).await;
    context.record_outage("the masters belong to two clusters", restored_at, MASTER_UNNOTICED_MAX);
    let restored = master.host.index() as u64 + 1;
    let verdict = check_succession(&recorder.history(), &cluster.audit_log.lock(), restored, not_before);
    recorder.finding("a restore leaves one cluster", format!("{kind:?}"), verdict);
    recorder.note("the operator erases the other masters and joins them again");
    cluster.rebuild_around(&master).await
}

async fn roll_back(context: &Context, master: &Node) -> Result<()> {
    master.stop(Stop::Kill).await;
    master.power_off()?;
    fs::remove_dir_all(master.host.dir())?;
    fs::rename(disk_image(context), master.host.dir())?;
    master.start();
    write_to_all(context, 2 * MASTER_UNNOTICED_MAX).await;
    // The operator acts only on what `xebec status` says, so a failure that it hides is never repaired.
    if context.cluster.status().await?.reasons.iter().any(|reason| reason.contains(&master.name)) {
        context.recorder.note(format!("the operator deletes the data of {}", master.name));
        context.cluster.wipe(master).await?;
        master.start();
    }
    Ok(())
}

/// Tries to create objects through every master. The audit logs show who served.
async fn write_to_all(context: &Context, duration: Duration) {
    for _ in 0..duration.as_secs() {
        let writes = context.apis.iter().enumerate().map(async |(index, api)| {
            let object = config_map(&format!("probe-{index}-{}", context.recorder.now()), "", None);
            api.request(Method::POST, CONFIG_MAPS, Some(&object), PROBE_INTERVAL).await
        });
        tokio::join!(join_all(writes), sleep(PROBE_INTERVAL));
    }
}
