//! The report of `xebec bench overload`, as text, HTML and JSON.

use std::fmt::{self, Write as _};
use std::io::Write;
use std::path::Path;
use std::{fs, slice};

use anyhow::Result;
use serde_json::json;

use super::objectives::{Run, SECOND_TENANT_P99_MS};
use super::timeline::{CAPACITY, DEADLINE, Second, Source, p99_ms};
use crate::html;
use crate::html::chart::{Series, TimeChart};
use crate::table::{Table, percentile};

/// Writes `report.html` and `report.json`.
pub(super) fn save(runs: &[Run], masters: u8, dir: &Path) -> Result<()> {
    let mut about = vec![
        crate::build(),
        format!(
            "{masters} master(s) shared one core. Memory is the anonymous memory of all their processes."
        ),
        format!(
            "The first {} s measure the capacity. The highest load is held in the shaded time.",
            CAPACITY.end
        ),
        format!("An operation is useful if it succeeds within {DEADLINE:?} after it was due."),
        format!("A request of the second tenant that fails counts as taking {DEADLINE:?}."),
    ];
    about.extend(by_mix(runs).take(1).flatten().map(|run| format!("{} is {}.", run.system, run.version)));
    let results: Vec<_> = runs.iter().map(|run| json!({"findings": run.findings(), "run": run})).collect();
    fs::write(dir.join("report.json"), format!("{:#}\n", json!({"about": about, "results": results})))?;

    let mut page = html::start("Overload", &runs.iter().map(verdict).collect::<Vec<_>>())?;
    for runs in by_mix(runs) {
        write!(page, "<h2>{}</h2>", runs[0].mix)?;
        draw(&mut page, runs)?;
        html::table(&mut page, &table(runs))?;
        html::list(&mut page, &errors(runs))?;
    }
    page.push_str("<h2>Notes</h2>");
    html::list(&mut page, &about)?;
    Ok(fs::write(dir.join("report.html"), page + "</html>\n")?)
}

pub(super) fn print(runs: &[Run], dir: &Path, out: &mut dyn Write) -> Result<()> {
    for runs in by_mix(runs) {
        write!(out, "\n{}", table(runs).text())?;
        errors(runs).iter().try_for_each(|error| writeln!(out, "{error}"))?;
    }
    writeln!(out)?;
    runs.iter().try_for_each(|run| writeln!(out, "{}", verdict(run)))?;
    Ok(writeln!(out, "\nReport: {}", dir.join("report.html").display())?)
}

fn by_mix(runs: &[Run]) -> impl Iterator<Item = &[Run]> {
    runs.chunk_by(|one, next| one.mix == next.mix)
}

fn verdict(run: &Run) -> String {
    match run.missed().as_slice() {
        [] => format!("{}: {} met every objective", run.mix, run.system),
        missed => format!("{}: {} missed: {}", run.mix, run.system, missed.join(", ")),
    }
}

fn errors(runs: &[Run]) -> Vec<String> {
    let line = |run: &Run| Some(format!("first failure on {}: {}", run.system, run.first_error.as_ref()?));
    runs.iter().filter_map(line).collect()
}

/// Returns the findings of one mix, with a column for each system.
fn table(runs: &[Run]) -> Table {
    let mut table = Table::new(&[&runs[0].mix, "objective"]);
    for finding in runs[0].findings() {
        table.push(vec![finding.what.to_owned(), finding.objective]);
    }
    for run in runs {
        table.rows[0].push(run.system.to_owned());
        for (row, finding) in table.rows[1..].iter_mut().zip(run.findings()) {
            row.push(finding.value + if finding.is_missed { " (missed)" } else { "" });
        }
    }
    table
}

fn draw(page: &mut String, runs: &[Run]) -> fmt::Result {
    let mut chart = |title, objective, figure: fn(&Second) -> Option<f64>| {
        let series = runs.iter().map(|run| Series {
            system: run.system,
            is_peer: run.is_peer,
            values: run.seconds.iter().map(figure).collect(),
        });
        TimeChart { title, objective, shaded: runs[0].schedule.held(), series: series.collect() }.draw(page)
    };
    chart("operations sent per second", None, |second| Some(second.load.sent() as f64))?;
    chart("useful operations per second", None, |second| Some(second.completed as f64))?;
    chart("p99 of useful operations, ms", None, |second| {
        let latencies = &second.load.useful_ms;
        if latencies.is_empty() { None } else { Some(percentile(latencies, 0.99)) }
    })?;
    chart("p99 of the second tenant, ms", Some(SECOND_TENANT_P99_MS), |second| {
        Some(p99_ms(slice::from_ref(second), Source::SecondTenant))
    })?;
    chart("memory, MiB", None, |second| Some(second.memory_mib))?;
    chart("masters' CPU, % of their core", None, |second| Some(second.server_cpu_seconds * 100.0))
}
