//! The client commands of `xebec` as a program of their own, for workstations. It needs no system library.

use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser};
use ctl::command_line::{self, completion};

/// The client for Xebec clusters: kubectl's daily verbs, history and undo.
#[derive(Parser, Debug)]
#[command(name = "xebecctl", version)]
enum Cli {
    #[command(flatten)]
    Client(Box<ctl::Command>),
    /// Print the completion script for a shell.
    Completion {
        /// The shell.
        #[arg(value_parser = ["bash", "fish", "zsh"])]
        shell: String,
    },
}

fn main() -> ExitCode {
    let program = || command_line::program(Cli::command());
    completion::answer(program, |_, _| Vec::new());
    let matches = command_line::parse(program(), std::env::args_os().collect());
    match Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit()) {
        Cli::Client(command) => command.run(),
        Cli::Completion { shell } => {
            let script =
                completion::script("xebecctl", &shell).expect("invariant: clap has checked the shell");
            ctl::terminal::write(script).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
        }
    }
}
