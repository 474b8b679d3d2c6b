//! `xebec completion`: prints a shell's completion script.

use std::io::Write;

use anyhow::Result;
use clap::Args;
use clap_complete::Shell;

/// Print the completion script for a shell.
#[derive(Args, Debug)]
pub(crate) struct Completion {
    /// The shell.
    shell: Shell,
}

/// Runs `xebec completion` for the command line `command`.
pub(crate) fn run(options: &Completion, mut command: clap::Command) -> Result<()> {
    // The generator panics if it cannot write.
    let mut script = Vec::new();
    clap_complete::generate(options.shell, &mut command, "xebec", &mut script);
    Ok(std::io::stdout().write_all(&script)?)
}
