//! The parts that all HTML reports share: a self-contained page, tables and SVG plots.

pub(crate) mod chart;

use std::fmt::{self, Write};

use crate::table::{Table, percentile};

const WIDTH: f64 = 720.0;
const LABEL: f64 = 210.0;
const BAR: f64 = 11.0;
const GROUP_GAP: f64 = 8.0;
/// Space for the value after the longest bar, and for each character of the name that follows it.
const FIGURE: f64 = 60.0;
const CHARACTER: f64 = 6.0;
const STYLE: &str = "body{font:14px sans-serif;max-width:60em;margin:2em auto;color:#222}\
table{border-collapse:collapse;margin:1em 0}td,th{padding:2px 10px;text-align:right;border-bottom:1px solid #ddd}\
td:first-child,th:first-child{text-align:left}\
svg{display:block;margin:1em 0}";

/// One system's results for one workload.
pub(crate) struct Bar<'a> {
    pub(crate) system: &'a str,
    /// Whether this is the system that the others are compared with.
    pub(crate) is_peer: bool,
    pub(crate) median: f64,
    /// The result of each run.
    pub(crate) runs: Vec<f64>,
}

/// Starts a page with its title and the lines that describe the host, the versions and the method.
pub(crate) fn start(title: &str, about: &[String]) -> Result<String, fmt::Error> {
    let (mut html, title) = (String::new(), escape(title));
    write!(
        html,
        "<!doctype html><html lang=en><meta charset=utf-8><title>{title}</title><style>{STYLE}</style>"
    )?;
    write!(html, "<h1>{title}</h1>")?;
    list(&mut html, about)?;
    Ok(html)
}

pub(crate) fn list(html: &mut String, lines: &[String]) -> fmt::Result {
    html.push_str("<ul>");
    lines.iter().try_for_each(|line| write!(html, "<li>{}</li>", escape(line)))?;
    html.write_str("</ul>")
}

pub(crate) fn table(html: &mut String, table: &Table) -> fmt::Result {
    html.push_str("<table>");
    for (index, cells) in table.rows.iter().enumerate() {
        let tag = if index == 0 { "th" } else { "td" };
        html.push_str("<tr>");
        cells.iter().try_for_each(|cell| write!(html, "<{tag}>{}", escape(cell)))?;
    }
    html.write_str("</table>")
}

fn color(is_peer: bool) -> &'static str {
    if is_peer { "#80868b" } else { "#1f6feb" }
}

/// Draws a group of bars for each workload. A group that compares systems has its own scale. Single bars share one, so
/// that they compare the workloads.
pub(crate) fn plot(html: &mut String, title: &str, groups: &[(&str, Vec<Bar<'_>>)]) -> fmt::Result {
    if groups.is_empty() {
        return Ok(());
    }
    let height = 30.0 + groups.iter().map(|(_, bars)| BAR * bars.len() as f64 + GROUP_GAP).sum::<f64>();
    write!(html, "<svg width={WIDTH} height={height} font-size=11 role=img aria-label='{title}'>")?;
    write!(html, "<text x=0 y=14 font-size=14>{title}</text>")?;
    let mut y = 24.0;
    let largest = |bars: &[Bar<'_>]| bars.iter().flat_map(|bar| &bar.runs).fold(1e-9, |a, b| b.max(a));
    let singles = groups.iter().filter(|(_, bars)| bars.len() == 1);
    let largest_single = singles.map(|(_, bars)| largest(bars)).fold(0.0, f64::max);
    let names = groups.iter().flat_map(|(_, bars)| bars).map(|bar| bar.system.len().min(50));
    let room = WIDTH - LABEL - FIGURE - CHARACTER * names.max().unwrap_or(0) as f64;
    for (workload, bars) in groups {
        let scale = room / if bars.len() == 1 { largest_single } else { largest(bars) };
        write!(html, "<text x=0 y={}>{}</text>", y + BAR, escape(workload))?;
        for bar in bars {
            let [least, most] = [0.0, 1.0].map(|share| LABEL + percentile(&bar.runs, share) * scale);
            let (width, color) = (bar.median * scale, color(bar.is_peer));
            write!(html, "<rect x={LABEL} y={y} width={width:.1} height={} fill='{color}'/>", BAR - 1.0)?;
            write!(html, "<line x1={least:.1} x2={most:.1} y1={0} y2={0} stroke='#222'/>", y + BAR / 2.0)?;
            let text = format!("{} {}", shown(bar.median), escape(bar.system));
            write!(html, "<text x={:.1} y={}>{text}</text>", most + 4.0, y + BAR - 2.0)?;
            y += BAR;
        }
        y += GROUP_GAP;
    }
    html.push_str("</svg>");
    Ok(())
}

/// Formats a figure with about three significant digits.
pub(crate) fn shown(figure: f64) -> String {
    if figure >= 100.0 { format!("{figure:.0}") } else { format!("{figure:.2}") }
}

pub(crate) fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn widths(groups: [&[f64]; 2]) -> Vec<f64> {
        let bar = |value: &f64| Bar { system: "xebec", is_peer: false, median: *value, runs: vec![*value] };
        let mut html = String::new();
        plot(&mut html, "title", &groups.map(|values| ("workload", values.iter().map(bar).collect())))
            .expect("a plot");
        let width = |rect: &str| rect.split_once("width=")?.1.split(' ').next()?.parse().ok();
        html.split("<rect").skip(1).filter_map(width).collect()
    }

    #[test]
    fn bars_compare_systems_or_else_workloads() {
        assert_eq!(widths([&[100.0], &[25.0]]), [420.0, 105.0]);
        assert_eq!(widths([&[100.0, 50.0], &[1.0, 4.0]]), [420.0, 210.0, 105.0, 420.0]);
    }
}
