//! `xebec history`: lists the changes to an API object and their authors.

use anyhow::Result;
use clap::Args;

use crate::flags::object::{JSON, Object};
use crate::output::format::{Output, print_lines, print_value};
use crate::output::history_table::changes_table;

/// Show who changed an object and when, back to the last compaction (also for deleted objects).
#[derive(Args, Clone, Debug)]
pub(crate) struct History {
    #[command(flatten)]
    object: Object,
    /// Maximum number of changes to show, keeping the most recent.
    #[arg(long, default_value_t = 500)]
    limit: u64,
    /// Output format.
    #[arg(short, long, value_enum, default_value = "table")]
    output: Output,
}

/// Runs `xebec history`.
pub(crate) async fn run(options: &History) -> Result<()> {
    let target = options.object.target().await?;
    let path = format!("{}?history=true&limit={}", target.path, options.limit);
    let history = target.client.get(&path, JSON).await?;
    match options.output {
        Output::Table | Output::Wide => print_lines(&changes_table(&history)?),
        output => print_value(&history, output),
    }
}
