//! `xebec bench`: runs the benchmarks.

mod outages;

use std::process::ExitCode;

use anyhow::Result;
use clap::Subcommand;

/// Run benchmarks.
#[derive(Subcommand, Debug)]
pub(crate) enum BenchCommand {
    Api(bench::control_plane::Api),
    Footprint(bench::footprint::Footprint),
    Outages(outages::Outages),
    Pods(bench::pods::Pods),
    Scale(bench::control_plane::Scale),
    Store(Box<bench::store::Store>),
}

/// Runs `xebec bench`. The exit code is 1 if a result is outside its budget.
pub(crate) fn run(command: &BenchCommand) -> Result<ExitCode> {
    let out = &mut ctl::terminal::Escaping(std::io::stdout());
    eprintln!("{}", bench::build());
    let passed = match command {
        BenchCommand::Api(options) => bench::control_plane::run_api(options, out)?,
        BenchCommand::Scale(options) => bench::control_plane::run_scale(options, out)?,
        BenchCommand::Footprint(options) => bench::footprint::run(options, out)?,
        BenchCommand::Outages(options) => outages::run(options, out)?,
        BenchCommand::Pods(options) => bench::pods::run(options, out)?,
        BenchCommand::Store(options) => {
            // Measure the same compiled replica that `xebec store` runs.
            let start: bench::store::Start = |disk, net, config| {
                Box::pin(async {
                    let replica = store::start_bare_replica(disk, net, config).await?;
                    let store = replica.handle();
                    Ok(bench::store::Started {
                        store,
                        stop: Box::pin(async move { replica.shutdown().await }),
                    })
                })
            };
            bench::store::run(options, start, out)?
        }
    };
    Ok(if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
