//! The client commands of `xebec` as a program of their own, for workstations. It needs no system library.

use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser};

/// The client for Xebec clusters: kubectl's daily verbs, history and undo.
#[derive(Parser, Debug)]
#[command(name = "xebecctl", version)]
struct Cli {
    #[command(subcommand)]
    command: ctl::Command,
}

fn main() -> ExitCode {
    let matches = ctl::parse(Cli::command(), std::env::args_os().collect());
    Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit()).command.run()
}
