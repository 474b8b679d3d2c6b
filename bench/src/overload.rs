//! `xebec bench overload`: what a control plane does under many times the load that it can serve, and afterwards.
//!
//! Each mix gets a new cluster, whose processes share one core that the load generator does not use.

mod bystanders;
mod client;
mod cluster;
mod load;
mod mix;
mod objectives;
mod report;
mod timeline;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use clap::{Args, ValueEnum};

use self::bystanders::Bystanders;
use self::cluster::{Cluster, Cores, System};
use self::mix::{Mix, Workload};
use self::objectives::Run;
use self::timeline::{Schedule, Timeline};
use crate::interrupt;
use crate::results_dir::{self, DEFAULT_DIR};

/// Overload a local cluster tenfold, and check that it keeps serving and recovers.
#[derive(Args, Clone, Debug)]
pub struct Overload {
    /// Kinds of load, each of which gets a new cluster [default: all].
    #[arg(long, value_delimiter = ',')]
    mix: Vec<Mix>,
    /// Highest load, as a multiple of the measured capacity.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u8).range(1..=100))]
    multiple: u8,
    /// Time over which the load rises.
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_seconds)]
    ramp: usize,
    /// Time for which the highest load is held.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_seconds)]
    hold: usize,
    /// Number of masters.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=7))]
    masters: u8,
    /// HTTP/2 connections of the overloading tenant to each master. Returning nodes open their own.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..))]
    connections: u16,
    /// Xebec binary that the masters run [default: this one].
    #[arg(long, value_name = "FILE", value_parser = parse_program)]
    binary: Option<PathBuf>,
    /// Also measure this kube-apiserver. Its results do not affect the exit code.
    #[arg(long, value_name = "FILE", requires = "etcd", value_parser = parse_program)]
    kube_apiserver: Option<PathBuf>,
    /// etcd binary for --kube-apiserver.
    #[arg(long, value_name = "FILE", requires = "kube_apiserver", value_parser = parse_program)]
    etcd: Option<PathBuf>,
    /// Directory for the report and the servers' logs.
    #[arg(long, default_value = DEFAULT_DIR)]
    dir: PathBuf,
}

fn parse_program(text: &str) -> Result<PathBuf> {
    ensure!(Path::new(text).is_file(), "there is no such file");
    Ok(std::path::absolute(text)?)
}

fn parse_seconds(text: &str) -> Result<usize> {
    let duration = ::client::duration::parse(text)?;
    let is_in_range = (Duration::from_secs(1)..=Duration::from_secs(3600)).contains(&duration);
    ensure!(is_in_range && duration.subsec_nanos() == 0, "it must be whole seconds, from 1s to 1h");
    Ok(duration.as_secs() as usize)
}

/// Runs `xebec bench overload`. Returns `false` if Xebec missed an objective.
pub fn run(options: &Overload, out: &mut dyn Write) -> Result<bool> {
    let mut systems = vec![System::Xebec(options.binary.clone().unwrap_or(std::env::current_exe()?))];
    if let (Some(api_server), Some(etcd)) = (options.kube_apiserver.clone(), options.etcd.clone()) {
        systems.push(System::Upstream { api_server, etcd });
    }
    let mixes = if options.mix.is_empty() { Mix::value_variants() } else { &options.mix };
    let schedule = Schedule { multiple: options.multiple.into(), ramp: options.ramp, hold: options.hold };
    let cores = Cores::divide()?;
    let dir = results_dir::create(&options.dir, "overload")?;
    interrupt::catch_signals()?;
    let mut runs = Vec::new();
    for mix in mixes {
        for system in &systems {
            eprintln!("\n{} on {}: starting {} master(s)", mix.name(), system.name(), options.masters);
            let logs = dir.join(format!("logs/{}-{}", mix.name(), system.name()));
            let run = measure(options, schedule, *mix, system, &cores, &logs);
            interrupt::check()?;
            runs.push(run.with_context(|| format!("the run failed; its logs are in {}", logs.display()))?);
            // A later failure or Ctrl-C must not lose this run.
            report::save(&runs, options.masters, &dir)?;
        }
    }
    report::print(&runs, &dir, out)?;
    Ok(runs.iter().all(|run| run.is_peer || run.missed().is_empty()))
}

/// Runs one mix on a new cluster.
fn measure(
    options: &Overload,
    schedule: Schedule,
    mix: Mix,
    system: &System,
    cores: &Cores,
    logs: &Path,
) -> Result<Run> {
    let cluster = Cluster::start(system, options.masters, cores, logs)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let version = runtime.block_on(cluster.wait_until_ready())?;
    let workload =
        Arc::new(runtime.block_on(Workload::prepare(&cluster, mix, options.connections.into()))?);
    let bystanders = runtime.block_on(Bystanders::prepare(&cluster))?;
    load::wait_until_idle(&cluster.processes())?;
    let (leadership, processes) = (cluster.leadership()?, cluster.processes());

    let timeline = Arc::new(Timeline::new(schedule));
    // The bystanders have their own thread, so that their latency does not include the load generator's backlog.
    let (length, silences) = std::thread::scope(|scope| {
        let observer = scope.spawn(|| testbed::block_on(async { Ok(bystanders.run(&timeline).await) }));
        let length = runtime.block_on(load::run(&cluster, &workload, &timeline));
        timeline.end();
        anyhow::Ok((length?, observer.join().map_err(|_| anyhow!("the bystanders panicked"))??))
    })?;

    let lost_nodes = runtime.block_on(bystanders::count_lost(&cluster, &silences)).ok();
    let had_election = cluster.leadership().ok().map(|now| now != leadership);
    let survivors = cluster.processes();
    Ok(Run {
        mix: mix.name(),
        system: system.name(),
        is_peer: matches!(system, System::Upstream { .. }),
        version,
        schedule,
        had_election,
        lost_nodes,
        ended_processes: processes.iter().filter(|pid| !survivors.contains(pid)).count(),
        first_error: timeline.first_error(),
        seconds: timeline.seconds()[..length].to_vec(),
    })
}
