//! The `--dry-run` and `--output` flags of the verbs that write.

use anyhow::Result;
use clap::{Args, ValueEnum};
use serde_json::Value;

use crate::printers::{Printer, title};
use crate::terminal;

/// How far a write goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum DryRun {
    None,
    Client,
    Server,
}

impl DryRun {
    /// Returns the query parameter of a write.
    pub(super) fn parameter(self) -> (&'static str, &'static str) {
        ("dryRun", if self == DryRun::Server { "All" } else { "" })
    }

    pub(super) fn suffix(self) -> &'static str {
        match self {
            DryRun::None => "",
            DryRun::Client => " (dry run)",
            DryRun::Server => " (server dry run)",
        }
    }
}

#[derive(Args, Clone, Debug)]
pub(super) struct WriteArgs {
    /// Only show the result; with `server`, the request passes validation and admission first.
    #[arg(long, value_enum, default_value = "none", require_equals = true, num_args = 0..=1, default_missing_value = "client")]
    pub(super) dry_run: DryRun,
    /// Output format: name, json, yaml or jsonpath=TEMPLATE.
    #[arg(short, long)]
    pub(super) output: Option<String>,
}

/// Reports the objects that a command has written.
pub(super) struct Outcomes {
    dry_run: DryRun,
    printer: Option<Printer>,
    objects: Vec<Value>,
}

impl WriteArgs {
    pub(super) fn outcomes(&self) -> Result<Outcomes> {
        let printer = self.output.as_deref().map(Printer::new).transpose()?;
        Ok(Outcomes { dry_run: self.dry_run, printer, objects: Vec::new() })
    }
}

impl Outcomes {
    pub(super) fn add(&mut self, object: Value, outcome: &str) -> Result<()> {
        if self.printer.is_none() {
            return terminal::write(terminal::highlight(&format!(
                "{} {outcome}{}\n",
                title(&object),
                self.dry_run.suffix()
            )));
        }
        self.objects.push(object);
        Ok(())
    }

    pub(super) fn finish(self) -> Result<()> {
        let count = self.objects.len();
        self.printer.filter(|_| count > 0).map_or(Ok(()), |mut it| it.print_all(self.objects, count == 1))
    }
}
