//! Jepsen-style fault injection against real processes: three masters in separate network namespaces, client
//! traffic, and a verdict.
//!
//! A drill starts a cluster, drives it through its HTTPS API, injects faults, and passes the recorded history
//! and leader lease claims to `checker`, which shares no code with the store. The drills are [`split_brain`],
//! [`failover`] and [`fencing`].
//!
//! # Invariants
//! - The seed determines all faults and traffic, but not the timing of real processes: a replay repeats the
//!   choices, not the interleaving.
//! - A request without a definite response is recorded as indeterminate.
//! - The cluster, its directory and its namespaces are removed however the drill ends.
//!
//! # Non-goals
//! Linking any server code, and running workers.

pub mod api;
mod clock;
pub mod cluster;
pub mod failover;
pub mod fencing;
mod harness;
pub mod leases;
mod options;
pub mod record;
pub mod split_brain;
pub mod stale_writes;
pub mod traffic;

use std::io::Write;
use std::sync::Arc;

use anyhow::{Result, bail};
pub use checker::Verdict;

use crate::api::Api;
pub use crate::clock::Clock;
use crate::cluster::Cluster;
use crate::harness::Harness;
pub use crate::options::{Drill, Options};

/// Runs a drill and reports progress to `out`. A drill that cannot complete has an unknown verdict.
pub fn run(options: &Options, out: &mut (dyn Write + Send)) -> Result<Verdict> {
    let name = options.drill.name();
    writeln!(out, "drill {name}: seed {}", options.seed)?;
    let extent = match options.drill {
        Drill::SplitBrain => format!("--seconds {}", options.seconds),
        Drill::Failover | Drill::Fencing => format!("--runs {}", options.runs),
    };
    let extent = format!("{extent} --converge-seconds {}", options.converge_seconds);
    writeln!(out, "configuration: 3 masters in separate network namespaces, no workers, {extent}")?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let verdict = match runtime.block_on(run_drill(options, out)) {
        Ok(verdict) => verdict,
        Err(error) => Verdict::unknown(format!("the drill did not complete: {error:#}")),
    };
    writeln!(out, "verdict: {verdict}")?;
    writeln!(out, "replay: xebec drill run {name} --seed {} {extent}", options.seed)?;
    Ok(verdict)
}

async fn run_drill(options: &Options, out: &mut (dyn Write + Send)) -> Result<Verdict> {
    let cluster = Cluster::up(&options.binary)?;
    let mut apis = Vec::new();
    for master in &cluster.masters {
        apis.push(Arc::new(Api::connect(&master.url, &cluster.tls).await?));
    }
    let mut harness = Harness { cluster: &cluster, apis, clock: Clock::start(), options, out };
    let drill = async {
        match options.drill {
            Drill::SplitBrain => split_brain::run(&mut harness).await,
            Drill::Failover => failover::run(&mut harness).await,
            Drill::Fencing => fencing::run(&mut harness).await,
        }
    };
    tokio::select! {
        verdict = drill => verdict,
        _ = tokio::signal::ctrl_c() => bail!("interrupted"),
    }
}
