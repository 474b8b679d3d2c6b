//! Column-aligned text tables.

/// Formats rows as lines, with left-aligned columns separated by three spaces. A cell stays on one line.
pub(crate) fn lines<R: AsRef<[String]>>(rows: &[R]) -> Vec<String> {
    let one_line = |cell: &String| ctl::terminal::escape(cell).replace('\n', "\\n");
    let rows: Vec<Vec<String>> = rows.iter().map(|row| row.as_ref().iter().map(one_line).collect()).collect();
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let width =
        |column: usize| rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max();
    let widths: Vec<usize> = (0..columns).map(|column| width(column).unwrap_or(0)).collect();
    let line = |row: &Vec<String>| {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}"));
        cells.collect::<Vec<_>>().join("   ").trim_end().to_owned()
    };
    rows.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_and_rows_may_be_short() {
        let rows = [vec!["A", "LONG"], vec!["größer", "x", "y"], vec!["-"]];
        let rows = rows.map(|row| row.into_iter().map(str::to_owned).collect::<Vec<_>>());
        assert_eq!(lines(&rows), ["A        LONG", "größer   x      y", "-"]);
    }
}
