//! `xebec get`: shows an API object, now or at an earlier point in time.

use anyhow::Result;
use clap::Args;
use serde_json::Value;

use crate::flags::object::{JSON, Object, hide_managed_fields};
use crate::flags::point_in_time::{self, PointInTime};
use crate::output::format::{Output, print_lines, print_value};
use crate::output::table;

const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";

/// Show an object, now or at an earlier point in time.
#[derive(Args, Clone, Debug)]
pub(crate) struct Get {
    #[command(flatten)]
    object: Object,
    /// Show the object at a revision, an RFC 3339 timestamp, or a duration ago (e.g. 5m).
    #[arg(long, value_parser = point_in_time::parse_flag)]
    at: Option<PointInTime>,
    /// Output format.
    #[arg(short, long, value_enum, default_value = "table")]
    output: Output,
    /// Include managedFields in the output.
    #[arg(long)]
    show_managed_fields: bool,
}

/// Runs `xebec get`.
pub(crate) async fn run(options: &Get) -> Result<()> {
    let target = options.object.target().await?;
    match options.output {
        Output::Table | Output::Wide => {
            let table = target.get(options.at, TABLE).await?;
            print_lines(&server_table(&table, options.output == Output::Wide))
        }
        output => {
            let mut object = target.get(options.at, JSON).await?;
            if !options.show_managed_fields {
                hide_managed_fields(&mut object);
            }
            print_value(&object, output)
        }
    }
}

/// Formats a server-side Table as lines of text.
fn server_table(table: &Value, wide: bool) -> Vec<String> {
    let columns = table["columnDefinitions"].as_array().cloned().unwrap_or_default();
    let shown = |priority: &Value| wide || priority.as_i64().unwrap_or(0) == 0;
    let shown: Vec<bool> = columns.iter().map(|column| shown(&column["priority"])).collect();
    let cell = |value: &Value| match value {
        Value::Null => "<none>".to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    let pick = |cells: Vec<String>| -> Vec<String> {
        cells.into_iter().zip(&shown).filter(|(_, shown)| **shown).map(|(cell, _)| cell).collect()
    };
    let mut rows = vec![pick(columns.iter().map(|column| cell(&column["name"]).to_uppercase()).collect())];
    for row in table["rows"].as_array().into_iter().flatten() {
        rows.push(pick(row["cells"].as_array().into_iter().flatten().map(cell).collect()));
    }
    table::lines(&rows)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn low_priority_columns_appear_only_in_wide_output() {
        let table = json!({
            "columnDefinitions": [{"name": "Name", "priority": 0}, {"name": "IP", "priority": 1}, {"name": "Age"}],
            "rows": [{"cells": ["web", "10.0.0.1", null]}],
        });
        assert_eq!(server_table(&table, false), ["NAME   AGE", "web    <none>"]);
        assert_eq!(server_table(&table, true), ["NAME   IP         AGE", "web    10.0.0.1   <none>"]);
    }
}
