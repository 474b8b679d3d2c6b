//! Column-aligned tables. The upstream counterpart is cli-runtime's `printers.HumanReadablePrinter`.

use apimachinery::json::{fields, go_text, items, text};
use serde_json::Value;

use crate::terminal::{Color, Text, escape, state_color};

const PADDING: usize = 3;
const WIDTH_MIN: usize = 6;

/// Aligns rows in batches. Columns never shrink, so that the rows of a watch stay under their headers.
#[derive(Default)]
pub(crate) struct TableWriter {
    widths: Vec<usize>,
    /// The rows of the current batch, and whether each is a header.
    rows: Vec<(bool, Vec<String>)>,
}

impl TableWriter {
    pub(crate) fn header(&mut self, cells: impl IntoIterator<Item = impl AsRef<str>>) {
        self.push(true, cells);
    }

    pub(crate) fn row(&mut self, cells: impl IntoIterator<Item = impl AsRef<str>>) {
        self.push(false, cells);
    }

    fn push(&mut self, is_header: bool, cells: impl IntoIterator<Item = impl AsRef<str>>) {
        let one_line = |cell: &str| match cell.split_once(['\n', '\r', '\x0c']) {
            Some((first, _)) => escape(first) + "...",
            None => escape(cell),
        };
        let cells: Vec<String> = cells.into_iter().map(|cell| one_line(cell.as_ref())).collect();
        self.widths.resize(self.widths.len().max(cells.len()), WIDTH_MIN);
        for (width, cell) in self.widths.iter_mut().zip(&cells) {
            *width = (*width).max(cell.chars().count() + PADDING);
        }
        self.rows.push((is_header, cells));
    }

    /// Returns the text of the rows that were added since the last call.
    pub(crate) fn take(&mut self) -> Text {
        let mut text = Text::default();
        for (is_header, cells) in self.rows.drain(..) {
            for (at, cell) in cells.iter().enumerate() {
                text.push(if is_header { Some(Color::Bold) } else { state_color(cell) }, cell);
                if at + 1 < cells.len() {
                    text.push(None, &" ".repeat(self.widths[at] - cell.chars().count()));
                }
            }
            text.push(None, "\n");
        }
        text
    }
}

/// The columns to show of a server-side Table, and those to add.
#[derive(Default)]
pub(crate) struct Columns {
    /// The Table's `columnDefinitions`.
    pub(crate) definitions: Value,
    pub(crate) is_wide: bool,
    pub(crate) has_namespace: bool,
    /// The text before each name, such as `pod/`.
    pub(crate) name_prefix: String,
    pub(crate) label_columns: Vec<String>,
    pub(crate) has_labels: bool,
}

impl Columns {
    fn is_shown(&self, column: &Value) -> bool {
        self.is_wide || column["priority"].as_i64().unwrap_or(0) == 0
    }

    pub(crate) fn header(&self) -> Vec<String> {
        let shown = items(&self.definitions).iter().filter(|column| self.is_shown(column));
        let labels = self.label_columns.iter().filter_map(|key| key.rsplit('/').next());
        let names = self.has_namespace.then_some("namespace").into_iter();
        let names = names.chain(shown.map(|column| text(&column["name"]))).chain(labels);
        names.chain(self.has_labels.then_some("labels")).map(str::to_uppercase).collect()
    }

    pub(crate) fn cells(&self, row: &Value) -> Vec<String> {
        let metadata = &row["object"]["metadata"];
        let mut cells = Vec::from_iter(self.has_namespace.then(|| text(&metadata["namespace"]).to_owned()));
        let mut prefix = self.name_prefix.as_str();
        for (at, column) in items(&self.definitions).iter().enumerate().filter(|(_, it)| self.is_shown(it)) {
            let prefix = if column["format"] == "name" { std::mem::take(&mut prefix) } else { "" };
            let cell = &row["cells"][at];
            cells.push(if cell.is_null() { String::new() } else { prefix.to_owned() + &go_text(cell) });
        }
        cells.extend(self.label_columns.iter().map(|key| text(&metadata["labels"][key]).to_owned()));
        if self.has_labels {
            let labels: Vec<_> =
                fields(&metadata["labels"]).map(|(key, it)| format!("{key}={}", text(it))).collect();
            cells.push(if labels.is_empty() { "<none>".to_owned() } else { labels.join(",") });
        }
        cells
    }
}

/// Aligns tab-terminated cells with those of adjacent lines, as Go's `tabwriter` does for `describe`.
pub(crate) fn align_tabs(text: &str) -> String {
    let mut lines: Vec<Vec<String>> =
        text.lines().map(|line| line.split('\t').map(escape).collect()).collect();
    for column in 0..lines.iter().map(Vec::len).max().unwrap_or(0) {
        for block in lines.split_mut(|cells| cells.len() <= column + 1) {
            let width = block.iter().map(|cells| cells[column].chars().count()).max().unwrap_or(0) + 2;
            for cells in block {
                let padding = " ".repeat(width - cells[column].chars().count());
                cells[column] += &padding;
            }
        }
    }
    lines.iter().map(|cells| cells.concat() + "\n").collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn low_priority_columns_appear_only_in_wide_output() {
        let definitions =
            json!([{"name": "Name", "priority": 0}, {"name": "IP", "priority": 1}, {"name": "Age"}]);
        let row = json!({"cells": ["web", "10.0.0.1", 3]});
        let narrow = Columns { definitions, ..Columns::default() };
        assert_eq!([narrow.header(), narrow.cells(&row)], [["NAME", "AGE"], ["web", "3"]]);
        let wide = Columns { is_wide: true, ..narrow };
        assert_eq!([wide.header(), wide.cells(&row)], [["NAME", "IP", "AGE"], ["web", "10.0.0.1", "3"]]);
    }

    #[test]
    fn cells_cannot_control_the_terminal() {
        let mut table = TableWriter::default();
        table.row(["\x1b[2J\u{9b}", "a\nb"]);
        assert_eq!(table.take().to_string(), "^[[2J\\u{9b}   a...\n");
    }
}
