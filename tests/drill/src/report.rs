//! The result of a run as text, JSON or one self-contained HTML page.

mod html;
mod svg;

use std::time::Duration;

use anyhow::{Context, Result};
use checker::{Fault, Finding, History, Verdict};
use serde_json::{Value, json};

pub use self::html::html;
use crate::clock::p50_and_max;
use crate::recorder::Recorder;

/// A pause between acknowledged writes counts as downtime from this length, in nanoseconds.
const DOWNTIME_MIN: u64 = 500_000_000;

/// A checked history.
#[derive(Clone, Debug)]
pub struct Run {
    /// The drill or workload.
    pub name: String,
    /// The servers under test.
    pub system: String,
    /// The seed.
    pub seed: u64,
    /// The command that repeats the run.
    pub replay: String,
    /// The history.
    pub history: History,
    /// The verdict on each rule.
    pub findings: Vec<Finding>,
}

impl Run {
    /// Checks a history.
    pub fn new(name: &str, system: &str, seed: u64, replay: String, history: History) -> Run {
        let findings = checker::findings(&history);
        Run { name: name.to_owned(), system: system.to_owned(), seed, replay, history, findings }
    }

    /// Checks what was recorded. `outcome` is `None` if the run was interrupted.
    pub(crate) fn conclude(
        name: &str,
        system: &str,
        seed: u64,
        replay: String,
        recorder: &Recorder,
        outcome: Option<Result<()>>,
    ) -> Result<Run> {
        let error = outcome.context("interrupted")?.err();
        let mut run = std::mem::take(&mut *recorder.history());
        let incomplete = error.map(|error| {
            Finding::new(
                "the run completes",
                "",
                Verdict::unknown(format!("the run did not complete: {error:#}")),
            )
        });
        run.findings.extend(incomplete.clone());
        let mut run = Run::new(name, system, seed, replay, run);
        // The error explains the other unknown verdicts, so it is the one to report.
        run.findings.sort_by_key(|finding| Some(finding) != incomplete.as_ref());
        Ok(run)
    }

    /// Returns the verdict on all rules.
    pub fn verdict(&self) -> Verdict {
        Verdict::of(&self.findings)
    }

    /// Returns the intervals between consecutive acknowledged writes.
    fn write_gaps(&self) -> Vec<(u64, u64)> {
        let writes = self.history.requests().iter().filter(|operation| operation.is_acknowledged_write());
        let mut times: Vec<u64> = writes.filter_map(|write| write.returned).collect();
        times.sort_unstable();
        times.windows(2).map(|pair| (pair[0], pair[1])).collect()
    }

    /// Returns the percentage of the time in which some member acknowledged writes.
    pub fn availability(&self) -> f64 {
        let lengths: Vec<u64> = self.write_gaps().iter().map(|(from, until)| until - from).collect();
        let up: u64 = lengths.iter().filter(|length| **length < DOWNTIME_MIN).sum();
        100.0 * up as f64 / lengths.iter().sum::<u64>().max(1) as f64
    }

    /// Returns the longest time without an acknowledged write during each fault.
    pub fn outages(&self) -> Vec<Duration> {
        let gaps = self.write_gaps();
        let longest = |fault: &Fault| {
            let during = gaps.iter().filter(|(from, until)| *until > fault.from && *from < fault.until);
            Duration::from_nanos(during.map(|(from, until)| until - from).max().unwrap_or(0))
        };
        self.history.faults.iter().map(longest).collect()
    }

    /// Returns the time from healing each fault until every member served.
    pub fn recoveries(&self) -> Vec<Duration> {
        let recovery =
            |fault: &Fault| Some(Duration::from_nanos(fault.recovered?.saturating_sub(fault.until)));
        self.history.faults.iter().filter_map(recovery).collect()
    }

    /// Returns the verdict on each rule and the measurements, for a terminal.
    pub fn lines(&self) -> Vec<String> {
        let rule = |finding: &Finding| {
            format!("{:9}  {} ({})", finding.verdict.name(), finding.rule, finding.evidence)
        };
        let mut lines: Vec<String> = self.findings.iter().map(rule).collect();
        if !self.history.faults.is_empty() {
            lines.push(format!("write outage: {}", p50_and_max(&self.outages())));
            lines.push(format!("recovery after healing: {}", p50_and_max(&self.recoveries())));
        }
        lines
    }

    /// Returns the row of this run in a table with the header [`COLUMNS`].
    pub fn row(&self) -> Vec<String> {
        let longest = |times: Vec<Duration>| {
            times.iter().max().map_or("-".to_owned(), |time| format!("{:.2} s", time.as_secs_f64()))
        };
        vec![
            self.name.clone(),
            self.system.clone(),
            self.seed.to_string(),
            self.verdict().name().to_owned(),
            self.history.requests().len().to_string(),
            self.history.faults.len().to_string(),
            format!("{:.1}%", self.availability()),
            longest(self.outages()),
            longest(self.recoveries()),
        ]
    }

    /// Returns everything but the operations as JSON.
    pub fn to_json(&self) -> Value {
        let seconds = |times: Vec<Duration>| times.iter().map(Duration::as_secs_f64).collect::<Vec<_>>();
        let rule = |Finding { rule, evidence, verdict }: &Finding| json!({"rule": rule, "evidence": evidence, "verdict": verdict.name(), "message": verdict.to_string()});
        json!({
            "name": self.name,
            "system": self.system,
            "seed": self.seed,
            "verdict": self.verdict().name(),
            "replay": self.replay,
            "rules": self.findings.iter().map(rule).collect::<Vec<_>>(),
            "operations": self.history.requests().len(),
            "availability_percent": self.availability(),
            "outage_seconds": seconds(self.outages()),
            "recovery_seconds": seconds(self.recoveries()),
            "members": self.history.members,
            "faults": self.history.faults,
            "notes": self.history.notes,
        })
    }
}

/// The header of a table of [`Run::row`]s.
pub const COLUMNS: [&str; 9] =
    ["NAME", "SYSTEM", "SEED", "VERDICT", "OPERATIONS", "FAULTS", "AVAILABLE", "MAX OUTAGE", "MAX RECOVERY"];
