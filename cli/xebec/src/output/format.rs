//! The `--output` formats and their printers.

use anyhow::Result;
use clap::{Args, ValueEnum};
use ctl::terminal;
use serde_json::Value;

/// An output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Output {
    Table,
    Wide,
    Json,
    Yaml,
}

/// The `--output` flag of a command that prints one result.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct OutputArgs {
    /// Print the result in a machine-readable format.
    #[arg(short, long, global = true)]
    pub(crate) output: Option<Structured>,
}

/// A machine-readable format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Structured {
    Json,
    Yaml,
}

impl OutputArgs {
    /// Prints `value` in the requested format, or else `text`.
    pub(crate) fn print(self, value: &Value, text: &str) -> Result<()> {
        match self.output {
            Some(Structured::Json) => print_value(value, Output::Json),
            Some(Structured::Yaml) => print_value(value, Output::Yaml),
            None if text.is_empty() => Ok(()),
            None => terminal::line(text),
        }
    }
}

/// Prints a value as JSON or YAML.
pub(crate) fn print_value(value: &Value, output: Output) -> Result<()> {
    terminal::write(if output == Output::Yaml { ctl::to_yaml(value) } else { ctl::pretty_json(value) })
}
