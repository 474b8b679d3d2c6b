//! `xebec check`: runs the linearizability checker on a recorded history.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result};
use checker::{History, Verdict};
use clap::{Args, Subcommand};

use crate::output::exit_code::exit_code;

/// Check a recorded history. Exit code 0: pass, 1: violation, 3: unknown.
#[derive(Subcommand, Clone, Debug)]
pub(crate) enum CheckCommand {
    Lin(Lin),
}

/// Check that reads and writes are linearizable, watches are ordered and gap-free, and leader leases do not
/// overlap.
#[derive(Args, Clone, Debug)]
pub(crate) struct Lin {
    /// History file written by `xebec drill run --history FILE`.
    history: PathBuf,
}

/// Runs `xebec check`.
pub(crate) fn run(command: &CheckCommand) -> ExitCode {
    let CheckCommand::Lin(lin) = command;
    let result = check_file(&lin.history).and_then(|verdict| {
        writeln!(std::io::stdout(), "verdict: {verdict}")?;
        Ok(verdict)
    });
    exit_code(result)
}

fn check_file(path: &Path) -> Result<Verdict> {
    let text = fs::read(path).with_context(|| format!("failed to read {}", path.display()))?;
    let history = History::from_json(&text)
        .with_context(|| format!("{} is not a valid history file", path.display()))?;
    Ok(checker::check(&history))
}
