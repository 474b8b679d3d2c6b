//! The report as a self-contained HTML page with tables and SVG plots.

use std::fmt::{self, Write};

use super::cluster::System;
use super::compare::Measured;
use super::ratios::{Medians, Metric, Ratio};

const WIDTH: f64 = 720.0;
const LABEL: f64 = 210.0;
const BAR: f64 = 11.0;
const GROUP: f64 = 30.0;
/// Space for the value label after the longest bar.
const FIGURE: f64 = 90.0;
const PLOTS: [Metric; 6] =
    [Metric::Throughput, Metric::P99, Metric::ServerCpu, Metric::ClientCpu, Metric::Busy, Metric::Syncs];
const COLUMNS: [Metric; 10] = [
    Metric::Throughput,
    Metric::Median,
    Metric::P99,
    Metric::P999,
    Metric::ServerCpu,
    Metric::ClientCpu,
    Metric::Busy,
    Metric::Written,
    Metric::Syncs,
    Metric::Resident,
];
const STYLE: &str = "body{font:14px sans-serif;max-width:60em;margin:2em auto;color:#222}\
table{border-collapse:collapse;margin:1em 0}td,th{padding:2px 10px;text-align:right;border-bottom:1px solid #ddd}\
td:first-child,th:first-child{text-align:left}\
svg{display:block;margin:1em 0}";

/// The report's title and description.
pub(crate) struct About<'a> {
    pub(crate) title: &'a str,
    /// Lines that describe the host, the versions and the method.
    pub(crate) lines: &'a [String],
}

/// Renders the page.
pub(crate) fn page(about: &About<'_>, measured: &Measured, table: &[Ratio]) -> Result<String, fmt::Error> {
    let medians = Medians::of(measured);
    let mut html = String::new();
    let title = escape(about.title);
    write!(
        html,
        "<!doctype html><html lang=en><meta charset=utf-8><title>{title}</title><style>{STYLE}</style>"
    )?;
    write!(html, "<h1>{title}</h1><ul>")?;
    for line in about.lines {
        write!(html, "<li>{}</li>", escape(line))?;
    }
    html.push_str("</ul><h2>Ratios</h2>");
    ratio_table(&mut html, table)?;
    html.push_str("<h2>Plots</h2><p>Bars show the median of all runs; lines show the range.</p>");
    for metric in PLOTS {
        plot(&mut html, &medians, metric)?;
    }
    html.push_str("<h2>All results</h2>");
    for system in [System::Etcd, System::Xebec] {
        figure_table(&mut html, &medians, system)?;
    }
    html.push_str("</html>\n");
    Ok(html)
}

fn ratio_table(html: &mut String, table: &[Ratio]) -> fmt::Result {
    html.push_str("<table><tr><th>measurement<th>xebec<th>peer<th>unit<th>ratio</tr>");
    for row in table {
        let what = match row.peer_is {
            Some(peer) => format!("{} (peer: {peer})", row.what),
            None => row.what.clone(),
        };
        write!(
            html,
            "<tr><td>{}<td>{:.1}<td>{:.1}<td>{}<td>{:.3}</tr>",
            escape(&what),
            row.ours,
            row.peer,
            row.unit,
            row.ratio
        )?;
    }
    html.push_str("</table>");
    Ok(())
}

/// Draws a pair of bars for each workload that has `metric`. Each pair has its own scale.
fn plot(html: &mut String, medians: &Medians<'_>, metric: Metric) -> fmt::Result {
    let has = |workload: &&&str| !medians.all(System::Xebec, workload, metric).is_empty();
    let workloads: Vec<&&str> = medians.workloads.iter().filter(has).collect();
    if workloads.is_empty() {
        return Ok(());
    }
    let (title, unit) = metric.title();
    let height = GROUP * workloads.len() as f64 + 30.0;
    write!(html, "<svg width={WIDTH} height={height} font-size=11 role=img aria-label='{title}'>")?;
    write!(html, "<text x=0 y=14 font-size=14>{title} {unit}</text>")?;
    for (row, workload) in workloads.into_iter().enumerate() {
        let top = 24.0 + GROUP * row as f64;
        let both = [(System::Etcd, "#9aa0a6"), (System::Xebec, "#1f6feb")];
        let most = both
            .iter()
            .flat_map(|(system, _)| medians.all(*system, workload, metric))
            .fold(1e-9_f64, f64::max);
        let scale = (WIDTH - LABEL - FIGURE) / most;
        write!(html, "<text x=0 y={}>{}</text>", top + BAR, escape(workload))?;
        for (place, (system, color)) in both.into_iter().enumerate() {
            let all = medians.all(system, workload, metric);
            let Some(middle) = medians.get(system, workload, metric) else { continue };
            let y = top + place as f64 * BAR;
            let (least, most) =
                all.iter().fold((f64::MAX, 0.0_f64), |(least, most), one| (least.min(*one), most.max(*one)));
            write!(
                html,
                "<rect x={LABEL} y={y} width={:.1} height={} fill='{color}'/>",
                middle * scale,
                BAR - 1.0
            )?;
            write!(
                html,
                "<line x1={:.1} x2={:.1} y1={line} y2={line} stroke='#222'/>",
                LABEL + least * scale,
                LABEL + most * scale,
                line = y + BAR / 2.0
            )?;
            write!(
                html,
                "<text x={:.1} y={}>{} {}</text>",
                LABEL + most * scale + 4.0,
                y + BAR - 2.0,
                shown(middle),
                system.name()
            )?;
        }
    }
    html.push_str("</svg>");
    Ok(())
}

fn figure_table(html: &mut String, medians: &Medians<'_>, system: System) -> fmt::Result {
    write!(html, "<h3>{}</h3><table><tr><th>workload", system.name())?;
    for metric in COLUMNS {
        let (title, unit) = metric.title();
        write!(html, "<th>{title} {unit}")?;
    }
    html.push_str("</tr>");
    for workload in &medians.workloads {
        write!(html, "<tr><td>{}", escape(workload))?;
        for metric in COLUMNS {
            match medians.get(system, workload, metric) {
                Some(figure) => write!(html, "<td>{}", shown(figure))?,
                None => html.push_str("<td>-"),
            }
        }
        html.push_str("</tr>");
    }
    html.push_str("</table>");
    Ok(())
}

fn shown(figure: f64) -> String {
    if figure >= 100.0 { format!("{figure:.0}") } else { format!("{figure:.2}") }
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}
