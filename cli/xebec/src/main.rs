//! The binary: parses the command line, and wires the crates to one another.
//!
//! # Invariants
//! - Configuration is read and checked here, once; below it there are plain values.
//! - `xebec up` starts masters and workers as processes of this very binary: what it does, an
//!   operator can do by hand with `xebec master` and `xebec worker`.
//!
//! # Deliberately absent
//! No behaviour of the store, the API server or an agent: only their wiring.
//!
//! Reading order: [`up`] (a cluster on one machine) with [`plan`], [`pki`], [`machine`] and
//! [`supervise`]; [`master`] and [`worker`] (the roles) with [`separate`], [`part`], [`member`] and [`join`];
//! [`store`] (the store alone) and [`replica`]; [`down`], [`status`].

mod api;
mod api_client;
mod audit_log;
mod authorities;
mod backups;
mod check;
mod dns_probe;
mod down;
mod drill;
mod etcd_facade;
mod etcd_flags;
mod files;
mod join;
mod kubeconfig;
mod machine;
mod master;
mod member;
mod moment;
mod node_certificates;
mod node_dialer;
mod objects;
mod part;
mod pki;
mod plan;
mod recover;
mod replica;
mod separate;
mod signer;
mod simulate;
mod snapshot;
mod status;
mod store;
mod store_client;
mod supervise;
mod table;
mod token;
mod up;
mod worker;

use std::io::{IsTerminal, Write};
use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tracing_subscriber::EnvFilter;

// The store's maps and the watch buffers are many small allocations: mimalloc returns their pages
// sooner than glibc's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Files and connections that may be open at once: more than all servers of a process together take.
const FILES_MAX: u64 = 65_536;

/// A Kubernetes control plane in one binary, with its own replicated store.
#[derive(Parser, Debug)]
#[command(
    name = "xebec",
    version,
    after_help = "XEBEC_LOG says how much a command tells of what it does: error, warn, info or debug."
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    Up(up::Up),
    Down(down::Down),
    Status(status::Status),
    Master(master::MasterArgs),
    #[command(subcommand)]
    Member(member::MemberCommand),
    Worker(Box<worker::WorkerArgs>),
    #[command(subcommand)]
    Token(token::TokenCommand),
    Store(Box<store_client::StoreEntry>),
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    Get(objects::Get),
    History(objects::History),
    Diff(objects::Diff),
    Recover(recover::Recover),
    Sim(simulate::Sim),
    #[command(subcommand)]
    Drill(drill::DrillCommand),
    #[command(subcommand)]
    Check(check::CheckCommand),
    /// Measures the product.
    #[command(subcommand)]
    Bench(Bench),
}

#[derive(Subcommand, Debug)]
enum Bench {
    Footprint(bench::footprint::Footprint),
    Pods(bench::pods::Pods),
    Store(Box<bench::store::Store>),
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    if let Some(more) = more_files(getrlimit(Resource::Nofile)) {
        // Refused, it is as it was: enough for a small cluster.
        let _ = setrlimit(Resource::Nofile, more);
    }
    // Without a quorum openraft says so a hundred times a second, which would fill the disk; the store's
    // own words, once a change, are enough.
    let filter =
        EnvFilter::try_from_env("XEBEC_LOG").unwrap_or_else(|_| EnvFilter::new("info,openraft=error"));
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal())
        // A line that cannot be written, as on a full disk, is lost. Saying so in the same place would panic.
        .log_internal_errors(false)
        .init();
    match run(cli.command) {
        Ok(code) => code,
        Err(error) => {
            // What, where and how to mend, in one line per cause.
            let _ = writeln!(std::io::stderr(), "xebec: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// The limit of open files to ask for; `None`: there is no more to be had, or no need. The usual one, 1024, is there
/// for programs that cannot count further, and is less than the connections that a master takes.
fn more_files(now: Rlimit) -> Option<Rlimit> {
    let wanted = now.maximum.map_or(FILES_MAX, |maximum| maximum.min(FILES_MAX));
    (now.current? < wanted).then_some(Rlimit { current: Some(wanted), ..now })
}

/// What runs a command that asks a server something.
fn asking() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

fn run(command: Command) -> Result<ExitCode> {
    match command {
        Command::Up(up) => up::run(&up)?,
        Command::Down(down) => down::run(&down)?,
        Command::Status(status) => status::run(&status)?,
        Command::Master(master) => master::run(&master)?,
        Command::Member(command) => member::run(&command)?,
        Command::Worker(worker) => worker::run(&worker)?,
        Command::Token(command) => token::run(&command)?,
        Command::Snapshot(command) => snapshot::run(&command)?,
        Command::Store(entry) => store_client::run(&entry)?,
        Command::Recover(recover) => recover::run(&recover)?,
        Command::Bench(Bench::Footprint(options)) => {
            let within = bench::footprint::run(&options, &mut std::io::stdout())?;
            return Ok(if within { ExitCode::SUCCESS } else { ExitCode::FAILURE });
        }
        Command::Bench(Bench::Pods(options)) => {
            let within = bench::pods::run(&options, &mut std::io::stdout())?;
            return Ok(if within { ExitCode::SUCCESS } else { ExitCode::FAILURE });
        }
        Command::Bench(Bench::Store(options)) => {
            let within = bench::store::run(&options, replica::start_measured, &mut std::io::stdout())?;
            return Ok(if within { ExitCode::SUCCESS } else { ExitCode::FAILURE });
        }
        Command::Get(options) => asking()?.block_on(objects::get(&options))?,
        Command::History(options) => asking()?.block_on(objects::history(&options))?,
        Command::Diff(options) => return Ok(asking()?.block_on(objects::diff(&options))),
        Command::Sim(options) => return Ok(simulate::run(&options)),
        Command::Drill(command) => return Ok(drill::run(&command)),
        Command::Check(command) => return Ok(check::run(&command)),
    }
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;
    use rustix::process::Rlimit;

    use super::{Cli, FILES_MAX, more_files};

    #[test]
    fn as_many_files_may_be_open_as_the_system_allows_and_servers_need() {
        let check = |current, maximum, expected: Option<u64>| {
            let more = more_files(Rlimit { current, maximum });
            assert_eq!(more, expected.map(|current| Rlimit { current: Some(current), maximum }));
        };
        check(Some(1024), Some(524_288), Some(FILES_MAX));
        check(Some(1024), None, Some(FILES_MAX));
        check(Some(1024), Some(4096), Some(4096));
        check(Some(4096), Some(4096), None);
        check(Some(1_000_000), Some(1_000_000), None);
        check(None, None, None);
    }

    #[test]
    fn the_list_of_commands_has_a_line_for_each() {
        for command in Cli::command().get_subcommands() {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            assert!((1..=100).contains(&about.chars().count()), "{}: {about:?}", command.get_name());
        }
    }
}
