//! Aggregates the results of all runs into ratios and formats them.

use std::collections::BTreeMap;
use std::io::Write;

use anyhow::Result;
use serde::Serialize;

use super::cluster::System;
use super::compaction::median;
use super::compare::Measured;
use super::figures::Figures;
use crate::process::Resident;

/// One row of the ratio table.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Ratio {
    pub(crate) what: String,
    pub(crate) unit: &'static str,
    /// The median of all runs.
    pub(crate) ours: f64,
    pub(crate) peer: f64,
    /// The name of the peer, if it is not etcd.
    pub(crate) peer_is: Option<&'static str>,
    pub(crate) ratio: f64,
    /// The smallest of the per-run ratios.
    pub(crate) min: f64,
    /// The largest of the per-run ratios.
    pub(crate) max: f64,
}

impl Ratio {
    /// Formats the spread of the per-run ratios.
    pub(crate) fn range(&self) -> String {
        format!("{:.2} to {:.2}", self.min, self.max)
    }
}

/// A quantity measured for each workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Metric {
    Throughput,
    Median,
    P99,
    P999,
    ServerCpu,
    ClientCpu,
    /// The number of CPUs that servers and client kept busy. Close to the host's CPU count means CPU-bound;
    /// far below means latency-bound.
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
            Metric::Busy => ("CPUs busy", ""),
            Metric::Written => ("write amplification", ""),
            Metric::Syncs => ("syncs", ""),
            Metric::Resident => ("RSS, largest member", "MiB"),
        }
    }
}

/// The headline results, which are listed first.
const HEADLINES: &[(&str, Metric)] = &[
    ("put-256B-1", Metric::Throughput),
    ("put-256B-64", Metric::Throughput),
    ("put-256B-64", Metric::P99),
    ("put-256B-64", Metric::ServerCpu),
    ("put-256B-1000", Metric::Throughput),
    ("put-256B-1000", Metric::P99),
    ("put-256B-1000", Metric::ServerCpu),
    ("txn-256B-64", Metric::Throughput),
    ("txn-256B-64", Metric::ServerCpu),
    ("get-linearizable-256B-64", Metric::Throughput),
    ("get-linearizable-256B-64", Metric::ServerCpu),
    ("list-10k-1", Metric::Median),
    ("list-10k-1", Metric::ServerCpu),
    ("watch-100", Metric::Throughput),
    ("watch-100", Metric::P99),
    ("watch-100", Metric::ServerCpu),
];

/// The metrics listed for every workload.
const SHOWN: [Metric; 4] = [Metric::Throughput, Metric::P99, Metric::ServerCpu, Metric::ClientCpu];

/// The results of all runs, by system and workload.
pub(crate) struct Medians<'a> {
    /// For each run, the results of its windows.
    by: BTreeMap<(System, &'a str), Vec<Vec<&'a Figures>>>,
    /// The workloads in execution order.
    pub(crate) workloads: Vec<&'a str>,
}

impl<'a> Medians<'a> {
    pub(crate) fn of(measured: &'a Measured) -> Medians<'a> {
        let mut by: BTreeMap<(System, &str), Vec<Vec<&Figures>>> = BTreeMap::new();
        let mut workloads = Vec::new();
        for part in &measured.parts {
            let mut windows: BTreeMap<&str, Vec<&Figures>> = BTreeMap::new();
            for figures in &part.figures {
                let workload = figures.workload.as_str();
                if !workloads.contains(&workload) {
                    workloads.push(workload);
                }
                windows.entry(workload).or_default().push(figures);
            }
            for (workload, figures) in windows {
                by.entry((part.system, workload)).or_default().push(figures);
            }
        }
        Medians { by, workloads }
    }

    /// Returns the value of each run, which is the median of its windows.
    pub(crate) fn all(&self, system: System, workload: &str, metric: Metric) -> Vec<f64> {
        let runs = self.by.get(&(system, workload)).into_iter().flatten();
        let runs =
            runs.map(|windows| windows.iter().filter_map(|figures| metric.of(figures)).collect::<Vec<_>>());
        runs.filter(|values| !values.is_empty()).map(|values| median(&values)).collect()
    }

    pub(crate) fn get(&self, system: System, workload: &str, metric: Metric) -> Option<f64> {
        let all = self.all(system, workload, metric);
        (!all.is_empty()).then(|| median(&all))
    }
}

/// Returns the ratio table, starting with the headline results.
pub(crate) fn ratios(measured: &Measured) -> Vec<Ratio> {
    let medians = Medians::of(measured);
    let mut table = Vec::new();
    for (workload, metric) in HEADLINES {
        table.extend(against_etcd(&medians, workload, *metric));
    }
    table.extend(memory(measured));
    table.extend(compaction(measured));
    table.extend(snapshot(&medians));
    table.extend(reference_ratios(measured, &medians));
    for workload in &medians.workloads {
        for metric in SHOWN {
            let is_headline = HEADLINES.iter().any(|(name, what)| name == workload && *what == metric);
            if !is_headline {
                table.extend(against_etcd(&medians, workload, metric));
            }
        }
    }
    table
}

fn against_etcd(medians: &Medians<'_>, workload: &str, metric: Metric) -> Option<Ratio> {
    let [ours, peer] = [System::Xebec, System::Etcd].map(|system| medians.all(system, workload, metric));
    let (title, unit) = metric.title();
    ratio(format!("{workload}: {title}"), unit, &ours, &peer, None)
}

/// Compares the values of each run. If the peer has fewer runs, they are reused. Returns `None` if either has none,
/// or if the peer's value is zero, as that of a window in which no operation completed.
fn ratio(
    what: String,
    unit: &'static str,
    ours: &[f64],
    peer: &[f64],
    peer_is: Option<&'static str>,
) -> Option<Ratio> {
    let pairs = ours.iter().zip(peer.iter().cycle()).filter(|(_, peer)| **peer > 0.0);
    let per_run = pairs.map(|(ours, peer)| ours / peer);
    let (min, max) = (per_run.clone().reduce(f64::min)?, per_run.reduce(f64::max)?);
    let (ours, peer) = (median(ours), median(peer));
    (peer > 0.0).then(|| Ratio { what, unit, ours, peer, peer_is, ratio: ours / peer, min, max })
}

/// Selects a kind of resident memory.
type Pages = fn(&Resident) -> u64;

/// Returns the memory usage of the largest member after the fill workload.
fn memory(measured: &Measured) -> Vec<Ratio> {
    let kinds: [(&str, Pages); 3] = [
        ("RSS of the filled store", |resident| resident.total()),
        ("  anonymous", |resident| resident.anonymous),
        ("  file-backed", |resident| resident.file),
    ];
    let largest = |system: System, kind: Pages| {
        let parts = measured.parts.iter().filter(|part| part.system == system && !part.filled.is_empty());
        let largest = parts.filter_map(|part| part.filled.iter().max_by_key(|resident| resident.total()));
        largest.map(|resident| kind(resident) as f64 / 1_048_576.0).collect::<Vec<_>>()
    };
    let rows = kinds.into_iter().filter_map(|(what, kind)| {
        ratio(what.to_owned(), "MiB", &largest(System::Xebec, kind), &largest(System::Etcd, kind), None)
    });
    rows.collect()
}

/// Compares each system's write latency during compaction with its own baseline.
fn compaction(measured: &Measured) -> Vec<Ratio> {
    let systems = [System::Xebec, System::Etcd];
    let rows = systems.into_iter().filter_map(|system| {
        let parts = measured.parts.iter().filter(|part| part.system == system);
        let all: Vec<_> = parts.filter_map(|part| part.compaction.as_ref()).collect();
        let (with, without): (Vec<_>, Vec<_>) =
            all.iter().map(|one| (one.p99_us_with, one.p99_us_without)).unzip();
        let what = format!("{} while compacting: put p99", system.name());
        ratio(what, "us", &with, &without, Some("no compaction"))
    });
    rows.collect()
}

/// Compares each system's puts during a snapshot with its own baseline.
fn snapshot(medians: &Medians<'_>) -> Vec<Ratio> {
    let mut rows = Vec::new();
    for system in [System::Xebec, System::Etcd] {
        for metric in [Metric::Throughput, Metric::P99] {
            let [with, without] =
                ["snapshot-with", "snapshot-without"].map(|name| medians.all(system, name, metric));
            let (title, unit) = metric.title();
            let what = format!("{} during a snapshot: put {title}", system.name());
            rows.extend(ratio(what, unit, &with, &without, Some("no snapshot")));
        }
    }
    rows
}

fn reference_ratios(measured: &Measured, medians: &Medians<'_>) -> Vec<Ratio> {
    let mut rows = Vec::new();
    let in_process: Vec<f64> = measured
        .references
        .iter()
        .filter_map(|one| one.in_process.as_ref())
        .map(|one| one.per_second)
        .collect();
    let etcd = medians.all(System::Etcd, "put-256B-1000", Metric::Throughput);
    rows.extend(ratio("in process, 1,000 writers: throughput".to_owned(), "/s", &in_process, &etcd, None));
    for workload in ["put-256B-64", "put-256B-1000"] {
        let all =
            measured.references.iter().flat_map(|one| &one.limit).filter(|one| one.workload == workload);
        let limit: Vec<f64> = all.map(|one| one.per_second).collect();
        let ours = medians.all(System::Xebec, workload, Metric::Throughput);
        rows.extend(ratio(format!("{workload}: throughput"), "/s", &ours, &limit, Some("no-op server")));
    }
    rows
}

/// Prints the table as text.
pub(crate) fn print(table: &[Ratio], out: &mut dyn Write) -> Result<()> {
    writeln!(out, "{:<48} {:>12} {:>12} {:>5} {:>8}  RANGE", "MEASUREMENT", "XEBEC", "PEER", "", "RATIO")?;
    for row in table {
        let peer_is = row.peer_is.map_or_else(String::new, |name| format!("  ({name})"));
        writeln!(
            out,
            "{:<48} {:>12.1} {:>12.1} {:>5} {:>8.3}  {}{peer_is}",
            row.what,
            row.ours,
            row.peer,
            row.unit,
            row.ratio,
            row.range()
        )?;
    }
    Ok(())
}

/// Formats the table as Markdown.
pub(crate) fn markdown(about: &[String], table: &[Ratio]) -> String {
    let mut page = String::from("# Xebec store compared with etcd\n\n");
    for line in about {
        page.push_str(&format!("- {line}\n"));
    }
    page.push_str("\n| measurement | xebec | peer | unit | ratio | range |\n|---|---|---|---|---|---|\n");
    for row in table {
        let peer_is = row.peer_is.map_or_else(String::new, |name| format!(" ({name})"));
        page.push_str(&format!(
            "| {} | {:.1} | {:.1}{peer_is} | {} | {:.3} | {} |\n",
            row.what,
            row.ours,
            row.peer,
            row.unit,
            row.ratio,
            row.range()
        ));
    }
    page
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markdown_shows_the_ratio_and_its_peer() {
        let row = ratio("put".into(), "/s", &[30.0, 20.0, 60.0], &[10.0, 10.0, 15.0], Some("no-op server"))
            .expect("a ratio");
        assert!(
            markdown(&[], &[row])
                .ends_with("| put | 30.0 | 10.0 (no-op server) | /s | 3.000 | 2.00 to 4.00 |\n")
        );
    }
}
