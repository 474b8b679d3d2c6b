//! `xebec history`: lists the changes to an API object and their authors.

use anyhow::{Context, Result};
use clap::Args;
use serde_json::Value;

use crate::kubeconfig::ConnectionArgs;
use crate::printers::Report;
use crate::printers::table::TableWriter;
use crate::selection::OneObject;
use crate::session::Session;
use crate::{feed, terminal};

/// Show who changed an object and when, back to the last compaction (also for deleted objects).
#[derive(Args, Clone, Debug)]
pub struct History {
    #[command(flatten)]
    object: OneObject,
    /// Maximum number of changes to show, keeping the most recent.
    #[arg(long, default_value_t = 500)]
    limit: u64,
    /// Output format.
    #[arg(short, long, value_enum, default_value = "table")]
    output: Report,
    #[command(flatten)]
    connection: ConnectionArgs,
}

impl History {
    pub(super) async fn run(&self) -> Result<()> {
        let session = Session::open(&self.connection).await?;
        let history = feed::history(&session.api, &self.object.target(&session)?.path(), self.limit).await?;
        if !self.output.print(&history)? {
            terminal::write(changes_table(&history)?)?;
        }
        Ok(())
    }
}

/// Formats the changes of an `ObjectHistory` as a table, oldest first.
pub fn changes_table(history: &Value) -> Result<terminal::Text> {
    let mut table = TableWriter::default();
    table.header(["REVISION", "TIME", "VERB", "USER", "FIELD MANAGER", "REQUEST ID"]);
    for change in history["changes"].as_array().context("the response has no list of changes")? {
        let text = |field: &str| change[field].as_str().unwrap_or("-");
        // The author is unknown for a version written before the last compaction.
        let unknown = format!("({})", text("type").to_lowercase());
        let verb = change["verb"].as_str().unwrap_or(&unknown);
        table.row([
            text("revision"),
            text("time"),
            verb,
            text("user"),
            text("fieldManager"),
            text("requestID"),
        ]);
    }
    Ok(table.take())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn history_has_one_row_per_change() {
        let history = json!({"changes": [
            {"revision": "7", "type": "WRITTEN"},
            {"revision": "9", "type": "DELETED", "time": "2026-01-02T03:04:05.678Z", "verb": "delete",
             "user": "ann", "fieldManager": "kubectl", "requestID": "r"},
        ]});
        assert_eq!(
            changes_table(&history).expect("valid history").to_string().lines().collect::<Vec<_>>(),
            [
                "REVISION   TIME                       VERB        USER   FIELD MANAGER   REQUEST ID",
                "7          -                          (written)   -      -               -",
                "9          2026-01-02T03:04:05.678Z   delete      ann    kubectl         r",
            ]
        );
    }
}
