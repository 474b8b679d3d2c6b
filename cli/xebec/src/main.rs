//! The `xebec` binary: flags, commands and output.
//!
//! # Layout
//! - [`commands`]: one module per subcommand. [`flags`] and [`output`] hold what several commands share.
//! - [`settings`]: flags from the environment and the configuration file.
//!
//! # Invariants
//! - The work is done by the other crates in `cli/`. This one is compiled last and alone, so it must stay small.
//! - The store is used only through the `store` crate.

mod allocator;
mod commands;
mod flags;
mod output;
mod settings;

use std::io::IsTerminal;
use std::process::ExitCode;

use clap::FromArgMatches;
use cluster::process::raise_open_file_limit;
use tracing_subscriber::EnvFilter;

use crate::commands::{Cli, Command};

fn main() -> ExitCode {
    resources::version::set_commit(env!("XEBEC_COMMIT"));
    ctl::command_line::completion::answer(commands::command, commands::completion::values);
    let matches = match settings::parse(commands::command()) {
        Ok(matches) => matches,
        Err(error) => return fail(&error),
    };
    let mut cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    if let Command::Master(master) = &mut cli.command {
        allocator::purge_immediately();
        master.on_ready = Some(allocator::purge_after_short_delay);
        master.published_flags = settings::publishable(&commands::command(), &matches);
    }
    raise_open_file_limit();
    let default_filter = match cli.command {
        // Simulated faults make the replicas log errors even when the run passes.
        Command::Sim(_) => "off",
        // The log shares a terminal with the output of the tests.
        Command::Envtest(_) => "warn,kube_client=off",
        // The HTTP client would log each error that these commands report themselves.
        Command::Client(_)
        | Command::Status(_)
        | Command::Doctor(_)
        | Command::Member(_)
        | Command::Token(_)
        | Command::Certs(_)
        | Command::SecretsEncrypt(_)
        | Command::Snapshot(_)
        | Command::Upgrade(_)
        | Command::Bench(_)
        | Command::Drill(_)
        | Command::Export(_) => "info,openraft=error,kube_client=off",
        // Without a quorum, openraft logs about a hundred warnings per second, which would fill the disk. The
        // store logs each state change once.
        _ => "info,openraft=error",
    };
    let filter = EnvFilter::try_from_env("XEBEC_LOG").unwrap_or_else(|_| EnvFilter::new(default_filter));
    tracing_subscriber::fmt()
        .fmt_fields(output::log::EscapedFields)
        .with_env_filter(filter)
        .with_writer(output::log::Stderr::detect())
        .with_ansi(std::io::stderr().is_terminal())
        // Drop log lines that cannot be written (full disk). Reporting the failure on stderr would panic.
        .log_internal_errors(false)
        .init();
    commands::run(cli.command).unwrap_or_else(|error| fail(&error))
}

fn fail(error: &anyhow::Error) -> ExitCode {
    // `{:#}` prints the whole chain of causes on one line.
    ctl::terminal::notice(&output::log::Stderr::detect().error_lines(&format!("xebec: {error:#}")));
    ExitCode::FAILURE
}
