//! `xebec controllers`: the hidden command with which a master starts its controller process.

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::Args;

/// Run the scheduler and the controllers for the master that starts this command.
#[derive(Args, Debug)]
pub(crate) struct Controllers {
    /// Directory of the master, which identifies the process in `ps` and in errors.
    dir: PathBuf,
}

/// Runs `xebec controllers`.
pub(crate) fn run(command: &Controllers) -> Result<()> {
    master::run_controllers().with_context(|| format!("controller process of {}", command.dir.display()))
}
