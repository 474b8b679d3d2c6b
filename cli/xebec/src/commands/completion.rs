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
    if let Some(script) = ctl::command_line::completion::script("xebec", &options.shell.to_string()) {
        return ctl::terminal::write(script);
    }
    // Other shells get only the commands and flags. The generator panics if it cannot write.
    let mut script = Vec::new();
    clap_complete::generate(options.shell, &mut command, "xebec", &mut script);
    Ok(std::io::stdout().write_all(&script)?)
}

/// Returns the values of an argument that clap does not list itself: those of a drill's name.
pub(crate) fn values(command: &clap::Command, argument: &clap::Arg) -> Vec<String> {
    let takes_drill = matches!(command.get_bin_name(), Some("xebec drill run" | "xebec drill show"));
    if takes_drill && argument.is_positional() { drill_names() } else { Vec::new() }
}

fn drill_names() -> Vec<String> {
    drill::file::BUILT_IN.iter().map(|(name, _)| (*name).to_owned()).collect()
}
