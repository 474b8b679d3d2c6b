//! `xebec fence-enforcer`: the hidden command with which a worker starts the enforcer of its fenced pods.

use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::Args;
use cluster::process::current_thread_runtime;

/// Kill the fenced pods of the worker that starts this command when their deadlines pass.
#[derive(Args, Debug)]
pub(crate) struct FenceEnforcer {
    /// Directory in which the worker keeps the deadlines.
    dir: PathBuf,
}

/// Runs `xebec fence-enforcer`.
pub(crate) fn run(command: &FenceEnforcer) -> Result<()> {
    current_thread_runtime()?.block_on(worker::run_fence_enforcer(&command.dir)).context("fence enforcer")
}
