//! The `--output` formats and their printers.

use std::io::Write;

use anyhow::Result;
use clap::ValueEnum;
use serde::Serialize;
use serde_json::Value;

/// An output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Output {
    Table,
    Wide,
    Json,
    Yaml,
}

/// Prints a value as JSON or YAML.
pub(crate) fn print_value(value: &Value, output: Output) -> Result<()> {
    let text = if output == Output::Yaml {
        yaml_serde::to_string(value)?
    } else {
        let mut bytes = Vec::new();
        let indented = serde_json::ser::PrettyFormatter::with_indent(b"    ");
        value.serialize(&mut serde_json::Serializer::with_formatter(&mut bytes, indented))?;
        String::from_utf8(bytes)? + "\n"
    };
    Ok(std::io::stdout().write_all(text.as_bytes())?)
}

/// Prints lines to stdout.
pub(crate) fn print_lines(lines: &[String]) -> Result<()> {
    Ok(std::io::stdout().write_all((lines.join("\n") + "\n").as_bytes())?)
}
