//! From figures to ratios, and from ratios to verdicts.

use std::collections::BTreeMap;
use std::io::Write;

use anyhow::Result;
use serde::Serialize;

use super::cluster::System;
use super::compaction::median;
use super::compare::Measured;
use super::figures::Figures;
use super::process::Resident;

/// What a ratio must be.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Bound {
    AtLeast(f64),
    AtMost(f64),
}

impl Bound {
    fn holds(self, ratio: f64) -> bool {
        match self {
            Bound::AtLeast(bound) => ratio >= bound,
            Bound::AtMost(bound) => ratio <= bound,
        }
    }

    pub(crate) fn text(self) -> String {
        match self {
            Bound::AtLeast(bound) => format!(">= {bound:.2}"),
            Bound::AtMost(bound) => format!("<= {bound:.2}"),
        }
    }
}

/// One line of the table.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Ratio {
    pub(crate) what: String,
    pub(crate) unit: &'static str,
    /// Medians of all runs.
    pub(crate) ours: f64,
    pub(crate) peer: f64,
    /// What `peer` is a figure of, if not of etcd.
    pub(crate) peer_is: Option<&'static str>,
    pub(crate) ratio: f64,
    pub(crate) bound: Option<Bound>,
    pub(crate) met: Option<bool>,
}

/// A figure of a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Metric {
    Throughput,
    Median,
    P99,
    P999,
    ServerCpu,
    ClientCpu,
    /// Processors that servers and client kept busy: near the machine's number, it is what bounds them;
    /// far below it, waiting for the disk or for each other is.
    Busy,
    Written,
    Syncs,
    Resident,
}

impl Metric {
    pub(crate) fn of(self, figures: &Figures) -> Option<f64> {
        match self {
            Metric::Throughput => Some(figures.per_second),
            Metric::Median => Some(figures.p50_us),
            Metric::P99 => Some(figures.p99_us),
            Metric::P999 => Some(figures.p999_us),
            Metric::ServerCpu => Some(figures.server_cpu_us),
            Metric::ClientCpu => Some(figures.client_cpu_us),
            Metric::Busy => Some((figures.server_cpu_us + figures.client_cpu_us) * figures.per_second / 1e6),
            Metric::Written => figures.written_per_byte,
            Metric::Syncs => figures.syncs,
            Metric::Resident => Some(figures.largest_resident() as f64 / 1_048_576.0),
        }
    }

    pub(crate) fn title(self) -> (&'static str, &'static str) {
        match self {
            Metric::Throughput => ("throughput", "/s"),
            Metric::Median => ("p50", "us"),
            Metric::P99 => ("p99", "us"),
            Metric::P999 => ("p99.9", "us"),
            Metric::ServerCpu => ("server CPU", "us"),
            Metric::ClientCpu => ("client CPU", "us"),
            Metric::Busy => ("processors busy", ""),
            Metric::Written => ("written per byte", ""),
            Metric::Syncs => ("syncs", ""),
            Metric::Resident => ("RSS, largest member", "MiB"),
        }
    }
}

/// The bounds: workload, what of it, and how the ratio must be.
const BOUNDS: &[(&str, Metric, Bound)] = &[
    ("put-256B-1", Metric::Throughput, Bound::AtLeast(1.5)),
    ("put-256B-64", Metric::Throughput, Bound::AtLeast(3.5)),
    ("put-256B-64", Metric::P99, Bound::AtMost(1.0 / 3.0)),
    ("put-256B-64", Metric::ServerCpu, Bound::AtMost(1.0 / 5.0)),
    ("put-256B-1000", Metric::Throughput, Bound::AtLeast(2.2)),
    ("put-256B-1000", Metric::P99, Bound::AtMost(1.0 / 2.0)),
    ("put-256B-1000", Metric::ServerCpu, Bound::AtMost(1.0 / 3.0)),
    ("txn-256B-64", Metric::Throughput, Bound::AtLeast(3.0)),
    ("txn-256B-64", Metric::ServerCpu, Bound::AtMost(1.0 / 5.0)),
    ("get-linearizable-256B-64", Metric::Throughput, Bound::AtLeast(1.8)),
    ("get-linearizable-256B-64", Metric::ServerCpu, Bound::AtMost(1.0 / 3.0)),
    ("list-10k-1", Metric::Median, Bound::AtMost(3.0 / 4.0)),
    ("list-10k-1", Metric::ServerCpu, Bound::AtMost(1.0 / 4.0)),
    ("watch-100", Metric::Throughput, Bound::AtLeast(2.0)),
    ("watch-100", Metric::P99, Bound::AtMost(1.0 / 2.0)),
    ("watch-100", Metric::ServerCpu, Bound::AtMost(1.0 / 3.0)),
];

/// What is shown of every workload that has no bound.
const SHOWN: [Metric; 4] = [Metric::Throughput, Metric::P99, Metric::ServerCpu, Metric::ClientCpu];

/// Medians of all runs, by system and workload.
pub(crate) struct Medians<'a> {
    by: BTreeMap<(System, &'a str), Vec<&'a Figures>>,
    /// Workloads in the order in which they ran.
    pub(crate) workloads: Vec<&'a str>,
}

impl<'a> Medians<'a> {
    pub(crate) fn of(measured: &'a Measured) -> Medians<'a> {
        let mut by: BTreeMap<(System, &str), Vec<&Figures>> = BTreeMap::new();
        let mut workloads = Vec::new();
        for part in &measured.parts {
            for figures in &part.figures {
                let workload = figures.workload.as_str();
                if !workloads.contains(&workload) {
                    workloads.push(workload);
                }
                by.entry((part.system, workload)).or_default().push(figures);
            }
        }
        Medians { by, workloads }
    }

    /// Every run's figure.
    pub(crate) fn all(&self, system: System, workload: &str, metric: Metric) -> Vec<f64> {
        let figures = self.by.get(&(system, workload)).into_iter().flatten();
        figures.filter_map(|figures| metric.of(figures)).collect()
    }

    pub(crate) fn get(&self, system: System, workload: &str, metric: Metric) -> Option<f64> {
        let all = self.all(system, workload, metric);
        (!all.is_empty()).then(|| median(&all))
    }
}

/// The whole table: the bounds first, then every other figure.
pub(crate) fn ratios(measured: &Measured) -> Vec<Ratio> {
    let medians = Medians::of(measured);
    let mut table = Vec::new();
    for (workload, metric, bound) in BOUNDS {
        table.extend(against_etcd(&medians, workload, *metric, Some(*bound)));
    }
    table.extend(memory(measured));
    table.extend(compaction(measured));
    table.extend(beside(measured, &medians));
    for workload in &medians.workloads {
        for metric in SHOWN {
            let bounded = BOUNDS.iter().any(|(name, what, _)| name == workload && *what == metric);
            if !bounded {
                table.extend(against_etcd(&medians, workload, metric, None));
            }
        }
    }
    table
}

fn against_etcd(
    medians: &Medians<'_>,
    workload: &str,
    metric: Metric,
    bound: Option<Bound>,
) -> Option<Ratio> {
    let ours = medians.get(System::Xebec, workload, metric)?;
    let peer = medians.get(System::Etcd, workload, metric)?;
    let (title, unit) = metric.title();
    Some(ratio(format!("{workload}: {title}"), unit, ours, peer, None, bound))
}

fn ratio(
    what: String,
    unit: &'static str,
    ours: f64,
    peer: f64,
    peer_is: Option<&'static str>,
    bound: Option<Bound>,
) -> Ratio {
    let ratio = ours / peer.max(1e-9);
    // A system that did nothing in the time has no latency either, which meets no bound.
    let met = bound.map(|bound| ours > 0.0 && peer > 0.0 && bound.holds(ratio));
    Ratio { what, unit, ours, peer, peer_is, ratio, bound, met }
}

/// Which pages of a process are looked at.
type Pages = fn(&Resident) -> u64;

/// Memory of the filled store: of the largest member, all pages, and anonymous and file pages apart.
fn memory(measured: &Measured) -> Vec<Ratio> {
    let kinds: [(&str, Pages, Option<Bound>); 3] = [
        ("RSS of the filled store", |resident| resident.total(), Some(Bound::AtMost(0.5))),
        ("of it anonymous pages", |resident| resident.anonymous, None),
        ("of it file pages", |resident| resident.file, None),
    ];
    let largest = |system: System, kind: Pages| {
        let parts = measured.parts.iter().filter(|part| part.system == system && !part.filled.is_empty());
        let largest = parts.filter_map(|part| part.filled.iter().max_by_key(|resident| resident.total()));
        let all: Vec<f64> = largest.map(|resident| kind(resident) as f64 / 1_048_576.0).collect();
        (!all.is_empty()).then(|| median(&all))
    };
    let rows = kinds.into_iter().filter_map(|(what, kind, bound)| {
        let (ours, peer) = (largest(System::Xebec, kind)?, largest(System::Etcd, kind)?);
        Some(ratio(what.to_owned(), "MiB", ours, peer, None, bound))
    });
    rows.collect()
}

/// Each system against itself without compaction.
fn compaction(measured: &Measured) -> Vec<Ratio> {
    let systems = [(System::Xebec, Some(Bound::AtMost(1.3))), (System::Etcd, None)];
    let rows = systems.into_iter().filter_map(|(system, bound)| {
        let parts = measured.parts.iter().filter(|part| part.system == system);
        let all: Vec<_> = parts.filter_map(|part| part.compaction.as_ref()).collect();
        if all.is_empty() {
            return None;
        }
        let with = median(&all.iter().map(|one| one.p99_us_with).collect::<Vec<_>>());
        let without = median(&all.iter().map(|one| one.p99_us_without).collect::<Vec<_>>());
        let what = format!("{} while compacting: put p99", system.name());
        Some(ratio(what, "us", with, without, Some("itself without"), bound))
    });
    rows.collect()
}

fn beside(measured: &Measured, medians: &Medians<'_>) -> Vec<Ratio> {
    let mut rows = Vec::new();
    let in_process: Vec<f64> =
        measured.beside.iter().filter_map(|one| one.in_process.as_ref()).map(|one| one.per_second).collect();
    let etcd = medians.get(System::Etcd, "put-256B-1000", Metric::Throughput);
    if let Some(etcd) = etcd.filter(|_| !in_process.is_empty()) {
        let bound = Some(Bound::AtLeast(4.0));
        let what = "in process, 1,000 writers: throughput".to_owned();
        rows.push(ratio(what, "/s", median(&in_process), etcd, None, bound));
    }
    for workload in ["put-256B-64", "put-256B-1000"] {
        let all = measured.beside.iter().flat_map(|one| &one.limit).filter(|one| one.workload == workload);
        let limit: Vec<f64> = all.map(|one| one.per_second).collect();
        let ours = medians.get(System::Xebec, workload, Metric::Throughput);
        if let Some(ours) = ours.filter(|_| !limit.is_empty()) {
            let bound = Some(Bound::AtLeast(0.5));
            let what = format!("{workload}: throughput");
            rows.push(ratio(what, "/s", ours, median(&limit), Some("the limit"), bound));
        }
    }
    rows
}

/// Prints the table.
pub(crate) fn print(table: &[Ratio], out: &mut dyn Write) -> Result<()> {
    writeln!(out, "{:<48} {:>12} {:>12} {:>5} {:>8} {:>9}", "FIGURE", "XEBEC", "PEER", "", "RATIO", "BOUND")?;
    for row in table {
        let bound = row.bound.map_or_else(String::new, Bound::text);
        let verdict = match row.met {
            Some(true) => "  met",
            Some(false) => "  MISSED",
            None => "",
        };
        let peer_is = row.peer_is.map_or_else(String::new, |name| format!("  ({name})"));
        writeln!(
            out,
            "{:<48} {:>12.1} {:>12.1} {:>5} {:>8.3} {bound:>9}{verdict}{peer_is}",
            row.what, row.ours, row.peer, row.unit, row.ratio
        )?;
    }
    Ok(())
}

/// The table in Markdown, for the reports that are kept.
pub(crate) fn markdown(about: &[String], table: &[Ratio]) -> String {
    let mut page = String::from("# The store beside etcd\n\n");
    for line in about {
        page.push_str(&format!("- {line}\n"));
    }
    page.push_str("\n| figure | xebec | peer | unit | ratio | bound | |\n|---|---|---|---|---|---|---|\n");
    for row in table {
        let peer_is = row.peer_is.map_or_else(String::new, |name| format!(" ({name})"));
        let bound = row.bound.map_or_else(String::new, Bound::text);
        let verdict = row.met.map_or("", |met| if met { "met" } else { "**missed**" });
        page.push_str(&format!(
            "| {} | {:.1} | {:.1}{peer_is} | {} | {:.3} | {bound} | {verdict} |\n",
            row.what, row.ours, row.peer, row.unit, row.ratio
        ));
    }
    page
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_holds_on_its_own_side() {
        assert!(Bound::AtLeast(2.0).holds(2.0) && !Bound::AtLeast(2.0).holds(1.9));
        assert!(Bound::AtMost(0.5).holds(0.5) && !Bound::AtMost(0.5).holds(0.6));
        let row = ratio("x".into(), "/s", 30.0, 10.0, None, Some(Bound::AtLeast(3.5)));
        assert_eq!((row.ratio, row.met), (3.0, Some(false)));
    }
}
