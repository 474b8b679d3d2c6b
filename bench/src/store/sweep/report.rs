//! The report of `xebec bench store`.

use std::io::Write;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use serde::Serialize;
use serde_json::json;

use super::flags::Store;
use crate::html::shown;
use crate::ratio::{Flaw, Ratio, SECONDS_MIN, Sample};
use crate::report::Report;
use crate::store::ladder::Ladder;
use crate::store::open_loop::Trial;
use crate::table::Table;

/// One system's results.
#[derive(Serialize)]
pub(super) struct Outcome {
    pub(super) system: &'static str,
    /// Where and how it ran.
    setup: String,
    #[serde(flatten)]
    pub(super) ladder: Ladder,
}

impl Outcome {
    pub(super) fn new(system: &'static str, setup: String) -> Outcome {
        Outcome { system, setup, ladder: Ladder::default() }
    }

    fn findings(&self, objective: Duration) -> Vec<String> {
        let Outcome { system, ladder, .. } = self;
        let rate = match (ladder.sustained(), ladder.understated()) {
            (Some(rate), None) => format!("{rate} operations/s"),
            (Some(rate), Some(flaw)) => format!("at least {rate} operations/s ({flaw})"),
            (None, Some(flaw)) => format!("an unknown rate ({flaw})"),
            (None, None) => "less than the lowest rate offered".to_owned(),
        };
        let mut lines = vec![format!("With a p99 within {objective:?}, {system} sustains {rate}.")];
        if let Some(reason) = &ladder.stopped {
            lines.push(format!("{system}: {reason}"));
        }
        if let Some(error) = ladder.first_error() {
            lines.push(format!("{system}: operations failed, the first with: {error}"));
        }
        lines
    }
}

/// One quantity of both systems.
#[derive(Serialize)]
struct Comparison {
    what: String,
    xebec: f64,
    peer: f64,
    ratio: Ratio,
}

fn compare(ours: &Ladder, peer: &Ladder) -> Vec<Comparison> {
    let row = |what: String, ours: &[Sample], peer: &[Sample]| Comparison {
        what,
        xebec: Sample::median(ours).value,
        peer: Sample::median(peer).value,
        ratio: Ratio::of(ours, peer),
    };
    let mut rows = Vec::new();
    for step in &ours.steps {
        if let Some(other) = peer.at(step.rate) {
            rows.push(row(format!("p99 ms at {}/s", step.rate), &step.p99(), &other.p99()));
        }
    }
    rows.push(row("peak operations/s".to_owned(), &throughput(ours), &throughput(peer)));
    rows
}

/// Returns what each run achieved of the highest rate.
fn throughput(ladder: &Ladder) -> Vec<Sample> {
    let Some(step) = ladder.steps.last() else { return Vec::new() };
    let is_saturated = 2 * step.runs.iter().filter(|run| !run.keeps_up()).count() > step.runs.len();
    let sample = |run: &Trial| {
        let flaw = match run.flaw() {
            _ if !is_saturated => Some(Flaw::NotSaturated),
            Some(Flaw::Saturated) if run.seconds < SECONDS_MIN => Some(Flaw::TooShort),
            Some(Flaw::Saturated) => None,
            other => other,
        };
        Sample { value: run.achieved, flaw }
    };
    step.runs.iter().map(sample).collect()
}

/// Prints the report and saves it in `dir`.
pub(super) fn write(outcomes: &[Outcome], flags: &Store, dir: &Path, out: &mut dyn Write) -> Result<()> {
    let mut report = Report::new("Store benchmark", flags.load.max_p99);
    report.about.extend([flags.shape.describe(), flags.load.describe()]);
    for outcome in outcomes {
        report.findings.extend(outcome.findings(flags.load.max_p99));
        report.curves.push(outcome.ladder.curve(outcome.system, outcome.system != "xebec"));
        report.tables.push((format!("{}: {}", outcome.system, outcome.setup), outcome.ladder.table()));
        report.flaws.extend(outcome.ladder.flaws());
    }
    let mut ratios = Vec::new();
    if let [peer, ours] = outcomes {
        ratios = compare(&ours.ladder, &peer.ladder);
        let mut table = Table::new(&["measurement", ours.system, peer.system, "ratio (95 % interval)"]);
        for row in &ratios {
            table.push(vec![row.what.clone(), shown(row.xebec), shown(row.peer), row.ratio.to_string()]);
            report.flaws.extend(row.ratio.flaw());
        }
        report.tables.push((format!("{} relative to {}", ours.system, peer.system), table));
    }
    if flags.load.generator().duration.as_secs_f64() < SECONDS_MIN {
        report.findings.push("The runs were too short to rely on. Raise --duration.".to_owned());
    }
    if flags.running.compare_with == ["local"] {
        report
            .findings
            .push("The ratios include any difference in hardware, network, members and TLS.".to_owned());
    }
    report.write(json!({"systems": outcomes, "ratios": ratios}), dir, out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::latency::Distribution;

    fn ladder(capacity: u32, p99_ms: f64) -> Ladder {
        let mut ladder = Ladder::default();
        for offered in [500, 4_000] {
            let latency = Distribution { count: 2_500, p99_ms, ..Distribution::default() };
            let achieved = offered.min(capacity).into();
            let run = Trial { offered, achieved, seconds: 5.0, latency, ..Trial::default() };
            ladder.record(offered, vec![run; 3], Duration::from_secs(1));
        }
        ladder
    }

    #[test]
    fn latency_is_compared_below_saturation_and_throughput_above() {
        let ratios = |capacity: u32| -> Vec<String> {
            let rows = compare(&ladder(capacity, 2.0), &ladder(1_000, 4.0));
            rows.iter().map(|row| row.ratio.to_string()).collect()
        };
        assert_eq!(ratios(3_000), ["0.50x (0.50 to 0.50)", "saturated", "3.00x (3.00 to 3.00)"]);
        assert_eq!(ratios(9_000)[2], "not saturated");
        assert_eq!(ratios(0), ["no operation completed"; 3]);
    }
}
