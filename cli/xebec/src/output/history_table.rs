//! The table that `xebec history` and `xebec store history` print.

use anyhow::{Context, Result};
use serde_json::Value;

use crate::output::table;

/// Formats the changes of an `ObjectHistory` as table lines, oldest first.
pub(crate) fn changes_table(history: &Value) -> Result<Vec<String>> {
    let head = ["REVISION", "TIME", "VERB", "USER", "FIELD MANAGER", "REQUEST ID"].map(str::to_owned);
    let mut rows = vec![head];
    for change in history["changes"].as_array().context("the response has no list of changes")? {
        let text = |field: &str| change[field].as_str().unwrap_or("-").to_owned();
        // The author is unknown for a version written before the last compaction.
        let verb = match (&change["verb"], &change["type"]) {
            (Value::String(verb), _) => verb.clone(),
            (_, Value::String(kind)) => format!("({})", kind.to_lowercase()),
            _ => "-".to_owned(),
        };
        rows.push([
            text("revision"),
            text("time"),
            verb,
            text("user"),
            text("fieldManager"),
            text("requestID"),
        ]);
    }
    Ok(table::lines(&rows))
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
            changes_table(&history).expect("valid history"),
            [
                "REVISION   TIME                       VERB        USER   FIELD MANAGER   REQUEST ID",
                "7          -                          (written)   -      -               -",
                "9          2026-01-02T03:04:05.678Z   delete      ann    kubectl         r",
            ]
        );
    }
}
