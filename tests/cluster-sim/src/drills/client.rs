//! The product's command-line client, run inside the operator's process.

use std::path::Path;

use anyhow::{Context, Result};
use ctl::{Command, embedded};
use drill::place::COMMAND_TIMEOUT;

/// The commands that use nothing but the API, unless a flag names a file.
const VERBS: &str = "annotate api-resources api-versions auth autoscale certificate changes cordon create delete describe \
    diff drain events explain expose get history label patch rollout run scale set taint trace uncordon undo version wait";
/// The flags that name a file, a directory or a URL, apart from those that end in `-file`.
const FILE_FLAGS: [&str; 6] = ["--filename", "--kustomize", "--cert", "--key", "--kubeconfig", "--dir"];
/// The short flags that take no value, and so can precede `f` or `k` in one argument.
const SWITCHES: [char; 6] = ['A', 'R', 'i', 'q', 't', 'w'];

fn names_file(arg: &str) -> bool {
    let flag = arg.split('=').next().unwrap_or_default();
    let short_flags = flag.strip_prefix('-').unwrap_or_default();
    FILE_FLAGS.contains(&flag)
        || short_flags.trim_start_matches(SWITCHES).starts_with(['f', 'k'])
        || (flag.starts_with('-') && flag.ends_with("-file"))
        || ["template-file", "jsonpath-file", "columns-file"].iter().any(|format| arg.contains(format))
}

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
    let reason = match embedded::parse(&args) {
        Err(error) => return Some(error.to_string()),
        Ok(command) if command.needs_containers() => "a simulated container executes nothing",
        Ok(Command::Edit(_) | Command::Dashboard(_)) => "the command is interactive",
        Ok(_) if own.iter().any(|arg| names_file(arg)) => {
            "only `manifests` and `apply` steps bring files into a simulated run"
        }
        Ok(_) if VERBS.split(' ').any(|verb| own.first() == Some(&verb)) => return None,
        Ok(_) => "the command needs more than the simulated API",
    };
    Some(reason.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_that_reach_the_real_host_are_rejected() {
        let is_rejected =
            |command: &str| obstacle(&Vec::from_iter(command.split(' ').map(str::to_owned))).is_some();
        for command in [
            "user create bob --out /file",
            "delete -Rf /file",
            "get pods -o jsonpath-file=/file",
            "create configmap a --from-file=/file",
            "config view",
        ] {
            assert!(is_rejected(command), "{command}");
        }
        for command in ["delete pod my-file --force", "get pods -A", "rollout restart deployment/web -nfoo"] {
            assert!(!is_rejected(command), "{command}");
        }
    }
}
