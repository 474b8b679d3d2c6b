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
    Hardware(bench::hardware::Hardware),
    Outages(outages::Outages),
    Overload(bench::overload::Overload),
    Pods(bench::pods::Pods),
    Scale(bench::control_plane::Scale),
    Store(Box<bench::store::sweep::Store>),
    StoreSuite(bench::store::suite::Suite),
}

/// Runs `xebec bench`. The exit code is 1 if a result is outside its budget.
pub(crate) fn run(command: &BenchCommand) -> Result<ExitCode> {
    let out = &mut ctl::terminal::Escaping(std::io::stdout());
    if !matches!(command, BenchCommand::Hardware(options) if options.agent) {
        eprintln!("{}", bench::build());
    }
    let passed = match command {
        BenchCommand::Api(options) => bench::control_plane::run_api(options, out)?,
        BenchCommand::Scale(options) => bench::control_plane::run_scale(options, out)?,
        BenchCommand::Footprint(options) => bench::footprint::run(options, out)?,
        BenchCommand::Outages(options) => outages::run(options, out)?,
        BenchCommand::Overload(options) => bench::overload::run(options, out)?,
        BenchCommand::Pods(options) => bench::pods::run(options, out)?,
        BenchCommand::Hardware(options) => bench::hardware::run(options, out)?,
        BenchCommand::Store(options) => bench::store::sweep::run(options, out)?,
        BenchCommand::StoreSuite(options) => bench::store::suite::run(options, out)?,
    };
    Ok(if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
