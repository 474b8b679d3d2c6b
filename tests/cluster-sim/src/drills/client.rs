//! The product's command-line client, run inside the operator's process.

use std::path::Path;

use anyhow::{Context, Result};
use ctl::{Command, embedded};
use drill::place::COMMAND_TIMEOUT;

/// The beginnings of the flags that name a file or a URL.
const FILE_FLAGS: [&str; 7] =
    ["-f", "--filename", "--from-file", "--from-env-file", "--patch-file", "--cert", "--key"];

/// Separates the client's own arguments from `--` and a container's command.
fn split<'a>(args: &'a [&'a str]) -> (&'a [&'a str], &'a [&'a str]) {
    args.split_at(args.iter().position(|arg| *arg == "--").unwrap_or(args.len()))
}

pub(super) fn parse(kubeconfig: &Path, args: &[&str]) -> Result<Command> {
    let (own, passed_on) = split(args);
    embedded::parse(&[own, &["--kubeconfig", &kubeconfig.to_string_lossy()], passed_on].concat())
}

/// Runs a client command. Returns its standard output, or fails with its standard error.
pub(crate) async fn xebec(kubeconfig: &Path, args: &[&str], input: &str) -> Result<String> {
    let running = embedded::run(parse(kubeconfig, args)?, input.to_owned());
    let result = tokio::time::timeout(COMMAND_TIMEOUT, running).await;
    result.with_context(|| format!("`xebec {}` ran for {COMMAND_TIMEOUT:?}", args[0]))?
}

/// Says why a client command cannot run in the simulator, if it cannot.
pub(super) fn obstacle(args: &[String]) -> Option<String> {
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let (own, _) = split(&args);
    let names_file =
        |arg: &&str| !arg.starts_with("--keys") && FILE_FLAGS.iter().any(|flag| arg.starts_with(flag));
    let reason = match embedded::parse(&args) {
        Err(error) => return Some(error.to_string()),
        Ok(command) if command.needs_containers() => "a simulated container executes nothing",
        Ok(Command::Edit(_) | Command::Dashboard(_)) => "the command is interactive",
        Ok(_) if own.iter().any(names_file) => {
            "only `manifests` and `apply` steps bring files into a simulated run"
        }
        Ok(_) => return None,
    };
    Some(reason.to_owned())
}
