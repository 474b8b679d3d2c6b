//! Jepsen-style fault injection against real processes.
//!
//! A drill is a [`mod@file`]. [`run`] starts its masters and workers in network namespaces and drives them through the Kubernetes API.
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
mod hosts;
mod images;
pub mod jepsen;
mod leases;
pub mod live;
pub mod local_cluster;
pub mod manual;
pub mod names;
pub mod nemesis;
mod observer;
mod options;
mod peer_links;
mod pressure;
mod readers;
pub mod record;
mod recorder;
pub mod report;
mod restore;
mod site;
mod split_brain;
pub mod stale_writes;
mod stalled_controllers;
mod steps;
pub mod traffic;
mod watch;
mod workload;

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
pub use checker::Verdict;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Child;

use crate::cluster::Cluster;
pub use crate::file::Drill;
use crate::file::spec::Procedure;
use crate::harness::Harness;
use crate::nemesis::Target;
use crate::observer::Observer;
pub use crate::options::Options;
pub use crate::recorder::Printer;
use crate::recorder::{Recorder, interrupted};
use crate::report::Run;
use crate::site::LocalSite;
use crate::workload::{Client, Workload};

/// Runs a drill and narrates it to `print`. A drill that cannot complete has an unknown verdict.
pub fn run(options: &Options, print: &Printer) -> Result<Run> {
    options.validate()?;
    let Options { drill, seed, .. } = options;
    print(&format!("drill {}: seed {seed}", drill.name()));
    let recorder = Recorder::new(print.clone());
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let outcome = runtime.block_on(async {
        tokio::select! {
            outcome = Box::pin(run_drill(options, &recorder, print)) => Some(outcome),
            () = interrupted() => None,
        }
    });
    // A thread may still be waiting for Enter.
    runtime.shutdown_background();
    Run::conclude(drill.name(), "xebec", *seed, options.replay(), &recorder, outcome)
}

async fn run_drill(options: &Options, recorder: &Arc<Recorder>, print: &Printer) -> Result<()> {
    let procedure = options.drill.spec.procedure;
    if procedure == Some(Procedure::CarelessRestore) {
        return Box::pin(careless_restore::run(options, recorder)).await;
    }
    let cluster = start_cluster(options, recorder).await?;
    let _dashboard = match &cluster.temporary {
        Some(temporary) if options.step => Some(show_access(&temporary.client(), print).await?),
        _ => None,
    };
    // A live drill runs no commands and no application, so it has no reason to read the cluster's Secrets.
    let _secrets = match &cluster.temporary {
        Some(_) => Some(Observer::of_secrets(&cluster.apis, recorder).await?),
        None => None,
    };
    let mut harness =
        Harness { cluster: &cluster, recorder, options, random: StdRng::seed_from_u64(options.seed) };
    let recording = harness.record().await?;
    let more = match procedure {
        Some(Procedure::Restore) => return Box::pin(restore::run(&harness, recording)).await,
        Some(Procedure::Conflict) => conflict::run(&harness).await,
        Some(Procedure::Fencing) => Box::pin(fencing::run(&mut harness)).await.map(|()| Vec::new()),
        _ => Box::pin(run_with_application(&mut harness)).await.map(|()| Vec::new()),
    };
    // The history may show why a drill failed, so it is collected in any case.
    let healed = if more.is_err() { cluster.partition(&[]).await } else { Ok(()) };
    harness.phase("Check the history").await;
    let finished = recording.finish(&cluster, recorder, more.as_ref().cloned().unwrap_or_default()).await;
    if options.live.is_some() {
        cluster.remove_objects().await;
    }
    more.and(healed).and(finished).map(drop)
}

async fn start_cluster(options: &Options, recorder: &Recorder) -> Result<Cluster> {
    let Some(masters) = &options.live else {
        let topology = &options.drill.spec.topology;
        recorder.phase(format!(
            "Start {} masters and {} workers in network namespaces",
            topology.masters, topology.workers
        ));
        return Cluster::up(options).await;
    };
    let cluster = Cluster::live(masters)?;
    ensure!(cluster.apis.len() >= 3, "a cluster of fewer than three masters does not survive this drill");
    let is_healthy = cluster.recover(options.converge).await?;
    cluster.remove_objects().await;
    ensure!(is_healthy, "the cluster is not healthy; see `xebec status`");
    Ok(cluster)
}

/// Starts a dashboard, which runs until the result is dropped. Its address is a credential, and so is not recorded.
async fn show_access(client: &Client, print: &Printer) -> Result<Child> {
    let mut dashboard = client.command(&["dashboard"]).stderr(std::process::Stdio::null()).spawn()?;
    let output = dashboard.stdout.as_mut().context("the dashboard has no output")?;
    let address = BufReader::new(output).lines().next_line().await?;
    print(&format!("look around with: export KUBECONFIG={}", client.kubeconfig.display()));
    print(&format!("dashboard: {}", address.as_deref().unwrap_or("failed to start; try `xebec dashboard`")));
    Ok(dashboard)
}

/// Deploys the file's application, and observes it during the faults.
async fn run_with_application(harness: &mut Harness<'_>) -> Result<()> {
    let Harness { cluster, recorder, options, .. } = *harness;
    let Some(temporary) = &cluster.temporary else { return steps::run(harness, None).await };
    let site = LocalSite::start(cluster).await?;
    let workload =
        Workload::new(&options.drill, recorder, &site, temporary.client(), temporary.shared_dir()?);
    if options.drill.has_application() {
        harness.phase("Deploy the application").await;
        workload.deploy().await?;
    }
    if options.drill.spec.procedure == Some(Procedure::SplitBrain) {
        return workload.observe(Box::pin(split_brain::run(harness))).await;
    }
    workload.observe(Box::pin(steps::run(harness, Some(&workload)))).await
}
