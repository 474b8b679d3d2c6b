//! `xebec check`: runs the consistency checker on a recorded history.

use std::fs;
use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, anyhow};
use checker::Verdict;
use checker::import::{self, Imported};
use clap::{Args, Subcommand};

use crate::output::exit_code::exit_code;

/// Check a recorded history. Exit code 0: pass, 1: violation, 3: unknown.
#[derive(Subcommand, Clone, Debug)]
pub(crate) enum CheckCommand {
    Lin(Lin),
}

/// Check that reads and writes are linearizable, and every other rule that the history has evidence for.
#[derive(Args, Clone, Debug)]
pub(crate) struct Lin {
    /// History file: JSON written by `--history FILE`, Jepsen's history.edn, or a Jepsen log as in Porcupine's
    /// test data.
    history: PathBuf,
}

/// Runs `xebec check`.
pub(crate) fn run(command: &CheckCommand) -> ExitCode {
    let CheckCommand::Lin(lin) = command;
    exit_code(check(lin))
}

fn check(lin: &Lin) -> Result<Verdict> {
    let path = lin.history.display();
    let text = fs::read_to_string(&lin.history).with_context(|| format!("failed to read {path}"))?;
    let verdict =
        match import::read(&text).map_err(|error| anyhow!("{path} is not a valid history file: {error}"))? {
            Imported::Native(history) => checker::check(&history),
            Imported::Checked(finding) => finding.verdict,
        };
    writeln!(std::io::stdout(), "verdict: {verdict}")?;
    Ok(verdict)
}
