//! Tables of results, and of measurements with their budgets.

use std::io::Write;

use anyhow::Result;

/// Rows of cells. The first row has the headings.
pub(crate) struct Table {
    pub(crate) rows: Vec<Vec<String>>,
}

impl Table {
    pub(crate) fn new(headings: &[&str]) -> Table {
        Table { rows: vec![headings.iter().map(|heading| (*heading).to_owned()).collect()] }
    }

    /// Adds a row, which has a cell for each heading.
    pub(crate) fn push(&mut self, cells: Vec<String>) {
        self.rows.push(cells);
    }

    /// Formats the table with aligned columns, as kubectl does.
    pub(crate) fn text(&self) -> String {
        let width = |column: usize| self.rows.iter().map(|row| row[column].len()).max().unwrap_or(0);
        let widths: Vec<usize> = (0..self.rows[0].len()).map(width).collect();
        let mut text = String::new();
        for (index, row) in self.rows.iter().enumerate() {
            let mut line: String =
                row.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}   ")).collect();
            if index == 0 {
                line.make_ascii_uppercase();
            }
            text.extend([line.trim_end(), "\n"]);
        }
        text
    }

    pub(crate) fn markdown(&self) -> String {
        let mut lines: Vec<String> =
            self.rows.iter().map(|row| format!("| {} |\n", row.join(" | "))).collect();
        lines.insert(1, format!("{}|\n", "|---".repeat(self.rows[0].len())));
        lines.concat()
    }
}

/// One measurement.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Figure {
    pub(crate) what: String,
    pub(crate) value: f64,
    pub(crate) unit: &'static str,
    /// The maximum allowed value, if any.
    pub(crate) bound: Option<f64>,
}

impl Figure {
    /// Creates a measurement with a budget.
    pub(crate) fn within(what: impl Into<String>, value: f64, unit: &'static str, bound: f64) -> Figure {
        Figure { what: what.into(), value, unit, bound: Some(bound) }
    }

    /// Creates a measurement without a budget.
    pub(crate) fn plain(what: impl Into<String>, value: f64, unit: &'static str) -> Figure {
        Figure { what: what.into(), value, unit, bound: None }
    }

    fn passes(&self) -> bool {
        self.bound.is_none_or(|bound| self.value <= bound)
    }
}

/// Prints the table and returns `false` if any budget is exceeded.
pub(crate) fn print(figures: &[Figure], out: &mut dyn Write) -> Result<bool> {
    writeln!(out, "{:<44} {:>16} {:>12}", "MEASUREMENT", "VALUE", "BUDGET")?;
    for figure in figures {
        let decimals = if figure.unit == "s" || figure.value < 10.0 { 2 } else { 1 };
        let value = format!("{:.decimals$} {}", figure.value, figure.unit);
        let bound = figure.bound.map(|bound| format!("{bound} {}", figure.unit)).unwrap_or_default();
        let verdict = if figure.passes() { "" } else { "  over budget" };
        writeln!(out, "{:<44} {value:>16} {bound:>12}{verdict}", figure.what)?;
    }
    Ok(figures.iter().all(Figure::passes))
}

/// Returns the nearest-rank quantile `share` of `values`, or 0 for an empty slice.
pub(crate) fn percentile(values: &[f64], share: f64) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let last = sorted.len().saturating_sub(1);
    sorted.get((last as f64 * share).round() as usize).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exceeded_budget_is_reported() {
        let mut out = Vec::new();
        let figures = [Figure::within("a", 1.5, "s", 1.0), Figure::plain("b", 12.34, "MiB")];
        assert!(!print(&figures, &mut out).expect("printed"));
        let text = String::from_utf8(out).expect("text");
        let lines: Vec<Vec<&str>> = text.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(lines[1], ["a", "1.50", "s", "1", "s", "over", "budget"]);
        assert_eq!(lines[2], ["b", "12.3", "MiB"]);
        assert!(print(&figures[1..], &mut Vec::new()).expect("printed"));
    }

    #[test]
    fn percentile_uses_nearest_rank() {
        assert_eq!(percentile(&[3.0, 1.0, 2.0], 0.5), 2.0);
        assert_eq!(percentile(&[3.0, 1.0, 2.0], 1.0), 3.0);
        assert_eq!(percentile(&[], 0.5), 0.0);
    }
}
