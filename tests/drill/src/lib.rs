//! Jepsen-style fault injection against real or simulated processes.
//!
//! A drill is a [`mod@file`]. [`run`] starts its masters and workers in network namespaces and drives them through the Kubernetes API.
//! [`run_at`] does the same in any [`place`], such as the simulator.
//! [`jepsen`] starts store members, Xebec's or etcd's, and drives them through the etcd API. Both inject faults
//! with [`nemesis`], record a history for `checker`, which shares no code with the store, and end in a [`report`].
//! [`controller`] turns the faults on a user's controller instead.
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
pub mod controller;
mod coverage;
mod fencing;
pub mod file;
mod harness;
pub mod jepsen;
pub mod leases;
pub mod live;
mod local;
pub mod manual;
pub mod names;
pub mod nemesis;
mod observer;
mod options;
pub mod place;
mod pressure;
mod processes;
mod readers;
pub mod record;
mod recorder;
mod recording;
pub mod report;
mod restore;
mod split_brain;
pub mod stale_writes;
mod stalled_controllers;
mod steps;
pub mod traffic;
pub mod watch;
mod workload;

use std::rc::Rc;
use std::sync::Arc;

use anyhow::{Result, ensure};
pub use checker::Verdict;
use futures::future::LocalBoxFuture;
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::cluster::Cluster;
pub use crate::file::Drill;
use crate::file::spec::Procedure;
use crate::harness::Harness;
use crate::local::Local;
use crate::nemesis::{RESTART_WAIT, Target};
use crate::observer::Observer;
pub use crate::options::Options;
use crate::place::{Place, Site};
pub use crate::recorder::{Printer, Recorder, interrupted};
pub use crate::recording::Recording;
use crate::report::Run;
use crate::workload::Workload;

/// Runs a drill on this host and narrates it to `print`. A drill that cannot complete has an unknown verdict.
pub fn run(options: &Options, print: &Printer) -> Result<Run> {
    let place = Local { print: print.clone() };
    let recorder = Recorder::new(print.clone());
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let outcome = runtime.block_on(async {
        tokio::select! {
            outcome = run_at(&place, options, &recorder) => outcome,
            () = interrupted() => anyhow::bail!("interrupted"),
        }
    });
    // A thread may still be waiting for Enter.
    runtime.shutdown_background();
    outcome
}

/// Like [`run`], in any place and on the caller's runtime.
pub fn run_at<'a>(
    place: &'a dyn Place,
    options: &'a Options,
    recorder: &'a Arc<Recorder>,
) -> LocalBoxFuture<'a, Result<Run>> {
    Box::pin(async move {
        options.validate()?;
        let Options { drill, seed, .. } = options;
        (recorder.print)(&format!("drill {}: seed {seed}", drill.name()));
        let outcome = run_drill(place, options, recorder).await;
        Run::conclude(drill.name(), "xebec", *seed, options.replay(place.command()), recorder, Some(outcome))
    })
}

async fn run_drill(place: &dyn Place, options: &Options, recorder: &Arc<Recorder>) -> Result<()> {
    let procedure = options.drill.spec.procedure;
    if procedure == Some(Procedure::CarelessRestore) {
        return Box::pin(careless_restore::run(place, options, recorder)).await;
    }
    let (cluster, site) = start_cluster(place, options, recorder).await?;
    // A live drill runs no commands and no application, so it has no reason to read the cluster's Secrets.
    let _secrets = match &site {
        Some(_) => Some(Observer::of_secrets(&cluster.apis, recorder).await?),
        None => None,
    };
    let mut harness =
        Harness { cluster: &cluster, recorder, options, random: StdRng::seed_from_u64(options.seed) };
    let recording = harness.record(place).await?;
    let more = match procedure {
        Some(Procedure::Restore) => return Box::pin(restore::run(&harness, recording)).await,
        Some(Procedure::Conflict) => conflict::run(&harness).await,
        Some(Procedure::Fencing) => Box::pin(fencing::run(&mut harness)).await.map(|()| Vec::new()),
        _ => Box::pin(run_with_application(&mut harness, site.as_deref())).await.map(|()| Vec::new()),
    };
    // The history may show why a drill failed, so it is collected in any case.
    let healed = if more.is_err() { cluster.partition(&[]).await } else { Ok(()) };
    harness.phase("Check the history").await;
    let finished = recording.finish(more.as_ref().cloned().unwrap_or_default()).await;
    if options.live.is_some() {
        cluster.remove_objects().await;
    }
    more.and(healed).and(finished).map(drop)
}

/// Returns the cluster, and the site of an application unless the cluster is live.
async fn start_cluster(
    place: &dyn Place,
    options: &Options,
    recorder: &Recorder,
) -> Result<(Cluster, Option<Rc<dyn Site>>)> {
    let Some(masters) = &options.live else {
        let drill = &options.drill;
        recorder.phase(format!(
            "Start {} masters and {} workers {}",
            drill.masters(),
            drill.workers(),
            place.location()
        ));
        let (nodes, site) = place.start_cluster(options).await?;
        let cluster = Cluster::open(nodes).await?;
        if drill.stalls_links() {
            ensure!(
                cluster.recover(RESTART_WAIT).await?,
                "the masters do not serve through the drill's proxy"
            );
        }
        return Ok((cluster, Some(site)));
    };
    let cluster = Cluster::live(masters)?;
    ensure!(cluster.apis.len() >= 3, "a cluster of fewer than three masters does not survive this drill");
    let is_healthy = cluster.recover(options.converge).await?;
    cluster.remove_objects().await;
    ensure!(is_healthy, "the cluster is not healthy; see `xebec status`");
    Ok((cluster, None))
}

/// Deploys the file's application, and observes it during the faults.
async fn run_with_application(harness: &mut Harness<'_>, site: Option<&dyn Site>) -> Result<()> {
    let Harness { cluster, recorder, options, .. } = *harness;
    let Some(site) = site else { return steps::run(harness, None).await };
    let workload = Workload::new(&options.drill, recorder, site).on(cluster).await?;
    if options.drill.has_application() {
        harness.phase("Deploy the application").await;
        workload.deploy().await?;
    }
    if options.drill.spec.procedure == Some(Procedure::SplitBrain) {
        return workload.observe(Box::pin(split_brain::run(harness))).await;
    }
    workload.observe(Box::pin(steps::run(harness, Some(&workload)))).await
}
