//! Reads the tables of `docs/SECURITY.md`.

use anyhow::{Context, Result, bail, ensure};

const DOCUMENT: &str = include_str!("../../../../../docs/SECURITY.md");

pub(super) const ENDPOINTS: &str = "Endpoints of the API server";
pub(super) const ADDITIONS: &str = "Additions to resource requests";
pub(super) const OTHER_SERVERS: &str = "Endpoints of workers and of the store";
pub(super) const COMMANDS: &str = "Commands";

#[derive(Debug)]
pub(super) struct Row {
    /// The code spans of the first column. There is at least one.
    pub(super) names: Vec<&'static str>,
    pub(super) permission: &'static str,
    pub(super) audit: &'static str,
}

/// Returns the text below a heading.
pub(super) fn section(heading: &str) -> Result<&'static str> {
    let found = DOCUMENT.split("\n### ").find_map(|section| section.strip_prefix(heading));
    found.with_context(|| format!("SECURITY.md has no section {heading:?}"))
}

/// Returns the rows of the table below a heading.
pub(super) fn rows(heading: &str) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for line in section(heading)?.lines().filter(|line| line.starts_with('|')).skip(2) {
        let cells: Vec<&str> = line.split('|').map(str::trim).filter(|cell| !cell.is_empty()).collect();
        let [subject, _, permission, audit] = cells[..] else { bail!("expected four cells: {line}") };
        let names = code_spans(subject);
        ensure!(!names.is_empty(), "the row names nothing: {line}");
        rows.push(Row { names, permission, audit });
    }
    ensure!(!rows.is_empty(), "the section {heading:?} has no table");
    Ok(rows)
}

pub(super) fn code_spans(text: &str) -> Vec<&str> {
    text.split('`').skip(1).step_by(2).collect()
}

/// Returns a cell without the remark after its semicolon.
pub(super) fn class(cell: &str) -> &str {
    cell.split_once(';').map_or(cell, |(class, _)| class)
}
