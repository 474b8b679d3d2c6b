//! The commands, one module each.

mod api_resources;
mod apply;
mod changes;
mod config;
mod dashboard;
mod delete;
mod describe;
mod diff;
mod dry_run;
mod exec;
mod get;
pub(crate) mod history;
mod logs;
mod rollout;
mod scale;
mod trace;
mod undo;
mod user;
mod version;

use std::ffi::OsString;
use std::process::ExitCode;

use anyhow::Result;
use clap::error::ErrorKind;
use clap::{ArgAction, ArgMatches, Subcommand};

use crate::{error, terminal};

/// The verbs that implement a subset of the kubectl verb of the same name.
const SHARED_VERBS: &str = "api-resources apply config delete describe exec get logs rollout scale version";
/// The verbs that only kubectl has.
const KUBECTL_VERBS: &str = "annotate api-versions attach auth autoscale certificate cluster-info cordon cp create \
    debug drain edit events explain expose kustomize label patch port-forward proxy replace run set taint top \
    uncordon wait";

/// The client commands. Each variant takes its help text from the type that it wraps.
#[derive(Subcommand, Debug)]
#[allow(missing_docs, reason = "a doc comment would replace the help text")]
pub enum Command {
    Get(get::Get),
    Describe(describe::Describe),
    Apply(apply::Apply),
    Delete(delete::Delete),
    Logs(logs::Logs),
    Exec(exec::Exec),
    Scale(scale::Scale),
    Rollout(rollout::Rollout),
    History(history::History),
    Diff(diff::Diff),
    Changes(changes::Changes),
    Trace(trace::Trace),
    Undo(undo::Undo),
    Dashboard(dashboard::Dashboard),
    User(user::User),
    Config(config::Config),
    ApiResources(api_resources::ApiResources),
    Version(version::Version),
}

impl Command {
    /// Runs the command, reports any error, and returns the exit code.
    pub fn run(&self) -> ExitCode {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let result = runtime.map_err(anyhow::Error::from).and_then(|runtime| {
            let result = runtime.block_on(Box::pin(self.dispatch()));
            // A read of standard input cannot be canceled.
            runtime.shutdown_background();
            result
        });
        result.unwrap_or_else(|error| {
            error::report(&error);
            // For `diff`, 1 means that there are differences.
            ExitCode::from(if matches!(self, Command::Diff(_)) { 2 } else { 1 })
        })
    }

    async fn dispatch(&self) -> Result<ExitCode> {
        match self {
            Command::Get(command) => return command.run().await,
            Command::Describe(command) => return command.run().await,
            Command::Apply(command) => return command.run().await,
            Command::Delete(command) => return command.run().await,
            Command::Logs(command) => command.run().await?,
            Command::Exec(command) => return command.run().await,
            Command::Scale(command) => return command.run().await,
            Command::Rollout(command) => return command.run().await,
            Command::History(command) => command.run().await?,
            Command::Diff(command) => return command.run().await,
            Command::Changes(command) => command.run().await?,
            Command::Trace(command) => command.run().await?,
            Command::Undo(command) => return command.run().await,
            Command::Dashboard(command) => command.run().await?,
            Command::User(command) => command.run().await?,
            Command::Config(command) => command.run()?,
            Command::ApiResources(command) => command.run().await?,
            Command::Version(command) => command.run().await?,
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Parses the arguments of a program that includes these commands, and exits if they are invalid. As with kubectl,
/// flags may precede the verb, and the exit code is then 1.
pub fn parse(program: clap::Command, arguments: Vec<OsString>) -> ArgMatches {
    let arguments = plain_switches(&program, verb_first(arguments));
    let verb = arguments.get(1).and_then(|verb| verb.to_str()).unwrap_or_default();
    program.try_get_matches_from(&arguments).unwrap_or_else(|error| {
        let is_among = |verbs: &str| verbs.split(' ').any(|known| known == verb);
        if is_among(KUBECTL_VERBS) {
            error::report(&anyhow::anyhow!("`xebec {verb}` is not supported; use `kubectl {verb}`"));
            std::process::exit(1);
        }
        if error.use_stderr() && Command::has_subcommand(verb) && verb != "diff" {
            // There is nowhere to report a failure.
            let _ = error.print();
            let is_unknown =
                matches!(error.kind(), ErrorKind::UnknownArgument | ErrorKind::InvalidSubcommand);
            if is_unknown && is_among(SHARED_VERBS) {
                terminal::notice(
                    None,
                    &format!(
                        "`xebec {verb}` supports a subset of `kubectl {verb}`; use kubectl for the rest."
                    ),
                );
            }
            std::process::exit(1);
        }
        error.exit()
    })
}

/// Rewrites `--switch=true` to `--switch` and drops `--switch=false`. kubectl accepts these forms for every switch.
fn plain_switches(program: &clap::Command, arguments: Vec<OsString>) -> Vec<OsString> {
    let verb = arguments.get(1).and_then(|verb| verb.to_str()).filter(|verb| Command::has_subcommand(verb));
    let Some(verb) = verb.and_then(|verb| program.find_subcommand(verb)) else { return arguments };
    let flags = verb.get_subcommands().chain([verb]).flat_map(clap::Command::get_arguments);
    let switches = flags.filter(|flag| matches!(flag.get_action(), ArgAction::SetTrue));
    let switches: Vec<String> = switches.filter_map(|flag| Some(format!("--{}", flag.get_long()?))).collect();
    let end = arguments.iter().position(|argument| argument == "--").unwrap_or(arguments.len());
    let mut plain: Vec<OsString> = Vec::new();
    for argument in &arguments[..end] {
        match argument.to_str().and_then(|argument| argument.split_once('=')) {
            Some((flag, value @ ("true" | "false"))) if switches.iter().any(|switch| switch == flag) => {
                plain.retain(|earlier| earlier != flag);
                plain.extend((value == "true").then(|| OsString::from(flag)));
            }
            _ => plain.push(argument.clone()),
        }
    }
    plain.extend_from_slice(&arguments[end..]);
    plain
}

/// Moves the verb of a command line such as `xebec -n web get pods` ahead of the flags, which belong to it.
fn verb_first(mut arguments: Vec<OsString>) -> Vec<OsString> {
    let mut at = 1;
    while let Some(flag) = arguments.get(at).and_then(|it| it.to_str()).filter(|it| it.starts_with('-')) {
        if matches!(flag, "-h" | "--help" | "-V" | "--version") {
            return arguments;
        }
        let takes_next = flag != "-A" && !flag.contains('=') && (flag.starts_with("--") || flag.len() == 2);
        at += 1 + usize::from(takes_next);
    }
    if let Some(leading) = arguments.get_mut(1..=at) {
        leading.rotate_right(1);
    }
    arguments
}
