//! The command line: one module per subcommand, named after it, with its flags and its output. The servers
//! (`master`, `worker`, `store`) and the client commands (`ctl`) declare their flags in their own crates. The hidden
//! commands that start a server's child processes need no module.

mod bench;
mod certs;
mod check;
pub(crate) mod completion;
mod doctor;
mod down;
mod drill;
mod envtest;
mod examples;
mod export;
mod import;
mod jepsen;
mod member;
mod recover;
mod secrets_encrypt;
mod sim;
mod snapshot;
mod status;
mod store;
mod token;
mod up;
mod upgrade;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::{CommandFactory, Parser, Subcommand};
use cluster::process::current_thread_runtime;

/// A Kubernetes control plane in one binary, with its own replicated store.
#[derive(Parser, Debug)]
#[command(name = "xebec", version, after_help = "XEBEC_LOG sets the log level: error, warn, info or debug.")]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The top-level subcommands. Each variant takes its help text from the type that it wraps.
#[derive(Subcommand, Debug)]
pub(crate) enum Command {
    Up(up::Up),
    Down(down::Down),
    Status(status::Status),
    Doctor(doctor::Doctor),
    Master(Box<master::MasterArgs>),
    /// Run the scheduler and the controllers for the master that starts this command.
    #[command(hide = true)]
    Controllers {
        /// Directory of the master, which identifies the process in `ps` and in errors.
        dir: PathBuf,
    },
    #[command(subcommand)]
    Member(member::MemberCommand),
    Worker(Box<worker::WorkerArgs>),
    /// Kill the fenced pods of the worker that starts this command when their deadlines pass.
    #[command(hide = true)]
    FenceEnforcer {
        /// Directory in which the worker keeps the deadlines.
        dir: PathBuf,
    },
    /// Answer DNS queries, ARP requests and health checks for the worker that starts this command.
    #[command(hide = true)]
    Responder,
    #[command(subcommand)]
    Token(token::TokenCommand),
    #[command(subcommand)]
    Certs(certs::CertsCommand),
    Store(Box<store::StoreCommandArgs>),
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    Import(Box<import::Import>),
    Export(Box<export::Export>),
    SecretsEncrypt(secrets_encrypt::SecretsEncrypt),
    #[command(flatten)]
    Client(Box<ctl::Command>),
    Completion(completion::Completion),
    Recover(recover::Recover),
    Upgrade(Box<upgrade::Upgrade>),
    #[command(subcommand)]
    Envtest(envtest::EnvtestCommand),
    Sim(sim::Sim),
    #[command(subcommand)]
    Drill(drill::DrillCommand),
    Jepsen(Box<jepsen::Jepsen>),
    #[command(subcommand)]
    Check(check::CheckCommand),
    #[command(subcommand)]
    Bench(bench::BenchCommand),
}

/// Returns the command line, with the examples in its help texts.
pub(crate) fn command() -> clap::Command {
    examples::add(ctl::command_line::program(Cli::command()))
}

/// Runs a subcommand and returns its exit code.
pub(crate) fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Up(up) => up::run(&up)?,
        Command::Down(down) => down::run(&down)?,
        Command::Status(status) => return status::run(&status),
        Command::Doctor(options) => return doctor::run(&options),
        Command::Master(master) => master::run(&master)?,
        Command::Controllers { dir } => {
            master::run_controllers().with_context(|| format!("controller process of {}", dir.display()))?
        }
        Command::Member(command) => member::run(&command)?,
        Command::Worker(worker) => worker::run(&worker)?,
        Command::FenceEnforcer { dir } => {
            current_thread_runtime()?.block_on(worker::run_fence_enforcer(&dir)).context("fence enforcer")?
        }
        Command::Responder => worker::run_responder()?,
        Command::Token(command) => token::run(&command)?,
        Command::Certs(command) => return current_thread_runtime()?.block_on(certs::run(&command)),
        Command::Snapshot(command) => snapshot::run(&command)?,
        Command::Import(command) => current_thread_runtime()?.block_on(import::run(&command))?,
        Command::Export(command) => current_thread_runtime()?.block_on(export::run(&command))?,
        Command::Store(entry) => store::run(&entry)?,
        Command::Recover(recover) => recover::run(&recover)?,
        Command::Upgrade(command) => current_thread_runtime()?.block_on(upgrade::run(&command))?,
        Command::Bench(command) => return bench::run(&command),
        Command::SecretsEncrypt(command) => {
            current_thread_runtime()?.block_on(secrets_encrypt::run(&command))?
        }
        Command::Client(command) => return Ok(command.run()),
        Command::Completion(options) => completion::run(&options, self::command())?,
        Command::Envtest(command) => return envtest::run(&command),
        Command::Sim(options) => return Ok(sim::run(&options)),
        Command::Drill(command) => return drill::run(&command),
        Command::Jepsen(options) => return Ok(jepsen::run(&options)),
        Command::Check(command) => return Ok(check::run(&command)),
    }
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// clap checks this only in debug builds.
    #[test]
    fn no_two_flags_of_a_command_share_a_name() {
        let mut program = command();
        program.build();
        let mut pending = vec![&program];
        while let Some(command) = pending.pop() {
            let mut names = std::collections::BTreeSet::new();
            for flag in command.get_arguments() {
                let long = flag.get_long().map(|long| format!("--{long}"));
                let short = flag.get_short().map(|short| format!("-{short}"));
                for name in [Some(flag.get_id().to_string()), long, short].into_iter().flatten() {
                    assert!(names.insert(name.clone()), "{:?} has {name} twice", command.get_bin_name());
                }
            }
            pending.extend(command.get_subcommands());
        }
    }

    #[test]
    fn every_subcommand_has_a_one_line_summary() {
        for command in Cli::command().get_subcommands() {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            assert!((1..=100).contains(&about.chars().count()), "{}: {about:?}", command.get_name());
        }
    }
}
