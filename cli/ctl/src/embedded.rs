//! Runs client commands inside another program and on its runtime, as the simulator does for the steps of a drill.

use std::process::ExitCode;

use anyhow::Result;
use clap::{FromArgMatches, Subcommand};
use futures::future::LocalBoxFuture;

use crate::terminal::{self, Streams};
use crate::{Command, command_line, error};

/// Parses a command line that starts with the verb.
pub fn parse(args: &[&str]) -> Result<Command> {
    let program = command_line::program(Command::augment_subcommands(clap::Command::new("xebec")));
    Ok(Command::from_arg_matches(&program.no_binary_name(true).try_get_matches_from(args)?)?)
}

/// Runs a command with `input` as its standard input. Returns its standard output, or fails with its standard error.
pub fn run(command: Command, input: String) -> LocalBoxFuture<'static, Result<String>> {
    Box::pin(async move {
        let (result, Streams { output, errors, .. }) = terminal::redirect(input, command.dispatch()).await;
        match result {
            Ok(code) if code == ExitCode::SUCCESS => Ok(String::from_utf8_lossy(&output).into_owned()),
            Ok(_) if errors.is_empty() => anyhow::bail!("the command failed"),
            Ok(_) => anyhow::bail!("{}", errors.trim_end()),
            Err(error) => anyhow::bail!("{errors}{}", error::message(&error)),
        }
    })
}
