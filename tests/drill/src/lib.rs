//! Jepsen-style fault injection against real processes.
//!
//! A drill ([`run`]) starts masters and workers in network namespaces and drives them through the Kubernetes API.
//! [`jepsen`] starts store members, Xebec's or etcd's, and drives them through the etcd API. Both inject faults
//! with [`nemesis`], record a history for `checker`, which shares no code with the store, and end in a [`report`].
//!
//! # Invariants
//! - The seed determines all faults and traffic, but not the timing of real processes: a replay repeats the
//!   choices, not the interleaving.
//! - A request without a definite response is recorded as indeterminate.
//! - The verdict is a function of the history alone, so `xebec check` repeats it from the file.
//! - A temporary cluster, its directory and its namespaces are removed however the run ends.
//!
//! # Non-goals
//! Linking any server code.

pub mod api;
mod careless_restore;
mod clock;
mod cluster;
mod conflict;
mod fencing;
mod harness;
mod hosts;
pub mod jepsen;
mod leases;
pub mod live;
pub mod local_cluster;
pub mod names;
pub mod nemesis;
mod options;
pub mod record;
mod recorder;
pub mod report;
mod restore;
mod schedule;
mod split_brain;
pub mod stale_writes;
mod stalled_controllers;
pub mod traffic;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
pub use checker::Verdict;
use http::Method;
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::api::CONFIG_MAPS;
use crate::cluster::Cluster;
use crate::harness::Harness;
use crate::nemesis::Target;
pub use crate::options::{Drill, Options};
pub use crate::recorder::Printer;
use crate::recorder::{Recorder, interrupted};
use crate::report::Run;

/// Runs a drill and narrates it to `print`. A drill that cannot complete has an unknown verdict.
pub fn run(options: &Options, print: &Printer) -> Result<Run> {
    let Options { drill, seed, masters, runs, duration, converge, .. } = options;
    print(&format!("drill {}: seed {seed}", drill.name()));
    let recorder = Recorder::new(print.clone());
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let outcome = runtime.block_on(async {
        tokio::select! {
            outcome = Box::pin(run_drill(options, &recorder)) => Some(outcome),
            () = interrupted() => None,
        }
    });
    // A thread may still be waiting for Enter.
    runtime.shutdown_background();
    let mut replay = format!(
        "xebec drill run {} --seed {seed} --masters {masters} --runs {runs} --seconds {} --converge-seconds {}",
        drill.name(),
        duration.as_secs(),
        converge.as_secs()
    );
    if options.live.is_some() {
        replay = replay.replace(&format!("--masters {masters}"), "--live");
    }
    if *drill == Drill::Failover {
        replay += &format!(" --by {}", options.by.iter().map(|by| by.name()).collect::<Vec<_>>().join(","));
    }
    Run::conclude(drill.name(), "xebec", *seed, replay, &recorder, outcome)
}

async fn run_drill(options: &Options, recorder: &Arc<Recorder>) -> Result<()> {
    if options.drill == Drill::CarelessRestore {
        ensure!(options.live.is_none(), "this drill is not safe on a live cluster");
        return Box::pin(careless_restore::run(options, recorder)).await;
    }
    let cluster = match &options.live {
        Some(masters) => {
            ensure!(options.is_safe(), "this drill is not safe on a live cluster");
            let cluster = Cluster::live(masters)?;
            ensure!(
                cluster.apis.len() >= 3,
                "a cluster of fewer than three masters does not survive this drill"
            );
            let is_healthy = cluster.recover(options.converge).await?;
            remove_objects(&cluster).await;
            ensure!(is_healthy, "the cluster is not healthy; see `xebec status`");
            cluster
        }
        None => {
            recorder.phase(format!(
                "Start {} masters and {} workers in network namespaces",
                options.masters,
                options.drill.workers()
            ));
            Cluster::up(options).await?
        }
    };
    recorder.history().members = (1..).zip(cluster.names()).collect();
    let mut harness =
        Harness { cluster: &cluster, recorder, options, random: StdRng::seed_from_u64(options.seed) };
    let recording = harness.record().await?;
    let more = match options.drill {
        Drill::Restore => return Box::pin(restore::run(&harness, recording)).await,
        Drill::Conflict => conflict::run(&harness).await,
        Drill::SplitBrain => Box::pin(split_brain::run(&mut harness)).await.map(|()| Vec::new()),
        Drill::Fencing => Box::pin(fencing::run(&mut harness)).await.map(|()| Vec::new()),
        _ => Box::pin(schedule::run(&mut harness)).await.map(|()| Vec::new()),
    };
    // The history may show why a drill failed, so it is collected in any case.
    let healed = if more.is_err() { cluster.partition(&[]).await } else { Ok(()) };
    recorder.phase("Check the history");
    let finished = harness.finish(recording, more.as_ref().cloned().unwrap_or_default()).await;
    if options.live.is_some() {
        remove_objects(&cluster).await;
    }
    more.and(healed).and(finished).map(drop)
}

/// Deletes the ConfigMaps that drills have created.
async fn remove_objects(cluster: &Cluster) {
    let path = format!("{CONFIG_MAPS}?labelSelector={}", api::LABEL);
    cluster.apis[0].request(Method::DELETE, &path, None, Duration::from_secs(10)).await;
}
