//! One run of `xebec sim cluster`: a cluster with changing workloads, under the faults that a seed draws.
//!
//! [`plan`] draws the faults, [`nemesis`] injects them, and [`workload`] keeps the controllers busy. [`evidence`] collects
//! what the rules of `checker::cluster` need. After the faults, [`recovery`] waits for convergence. Some runs then go
//! on to a [`disaster`].

mod context;
mod disaster;
mod evidence;
mod nemesis;
pub(crate) mod plan;
mod recovery;
mod workload;

use std::sync::Arc;

use anyhow::Result;
use drill::report::Run;
use drill::traffic::Load;
use drill::{Printer, Recorder, Recording};
use futures::future::try_join_all;

use self::context::Context;
use self::evidence::Evidence;
use self::nemesis::Nemesis;
use self::plan::{Plan, RandomFaults};

/// Runs `seed`, and narrates it to `print`.
pub(crate) async fn run(seed: u64, options: &RandomFaults, print: Printer) -> Result<Run> {
    let recorder = Recorder::simulated(print);
    let caveat = "Clients send only a few requests a second, so this report does not measure availability.";
    recorder.history().caveats.push(caveat.to_owned());
    let outcome = Box::pin(play(seed, &Plan::draw(seed, options), &recorder)).await;
    Run::conclude("cluster", "xebec", seed, options.replay_command(seed), &recorder, Some(outcome))
}

async fn play(seed: u64, plan: &Plan, recorder: &Arc<Recorder>) -> Result<()> {
    recorder.phase(format!(
        "Start {} masters and {} workers in the simulator",
        plan.cluster.masters, plan.cluster.workers
    ));
    let context = Context::start(plan.cluster.clone(), recorder.clone()).await?;
    let names = context.cluster.masters().iter().map(|master| master.name.clone()).collect();
    let recording =
        Recording::start(&context.apis, names, recorder, Load::Trickle, context.apis.len(), seed).await?;
    let evidence = Evidence::start(&context).await?;
    let outcome = tokio::select! {
        outcome = Box::pin(go_through(seed, plan, &context, recording, &evidence)) => outcome,
        never = Box::pin(evidence.sample(&context)) => never,
    };
    evidence.judge_status(&context);
    outcome
}

async fn go_through(
    seed: u64,
    plan: &Plan,
    context: &Context,
    recording: Recording,
    evidence: &Evidence,
) -> Result<()> {
    context.recorder.phase("Deploy the workloads");
    workload::deploy(context).await?;
    let mut has_converged = recovery::await_convergence(context, "the start").await;
    let saved = match plan.disaster {
        Some(kind) => Some(disaster::prepare(context, kind, seed).await?),
        None => None,
    };
    if has_converged {
        context.recorder.phase(format!("Inject {} faults in {:?}", plan.faults.len(), plan.duration));
        let nemesis = Nemesis::new(context);
        let faults = try_join_all(plan.faults.iter().map(|fault| nemesis.inject(fault)));
        let (injected, ()) = tokio::join!(faults, workload::keep_changing(context, seed, plan.duration));
        injected?;
        context.recorder.phase("Recover");
        has_converged = recovery::recover(context, "the faults").await;
    }
    let caught_up = evidence.catch_up(context).await;
    let recorded = recording.finish(Vec::new()).await;
    evidence.judge_safety(context);
    recorded.and(caught_up)?;
    if let (true, Some(saved)) = (has_converged, saved) {
        Box::pin(disaster::strike(context, saved)).await?;
        recovery::recover(context, "the disaster").await;
    }
    Ok(())
}
