//! The result of a run as text, JSON or one self-contained HTML page.
//!
//! Pictures and figures come from the history and the functions that the checker uses, so they agree with the verdict.

mod chart;
pub mod controller;
mod html;
mod states;
mod story;
#[cfg(test)]
mod tests;
mod text;
mod timeline;
mod topology;
pub(crate) mod why;

use std::time::Duration;

use anyhow::{Context, Result};
use checker::availability::Availability;
use checker::{Fault, Finding, History, Verdict};
use redact::SecretValues;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub use self::html::html;
use self::text::length;
use crate::clock::p50_and_max;
use crate::coverage::{State, deposed_reads};
use crate::recorder::Recorder;

/// A checked history.
#[derive(Clone, Debug, Serialize, Deserialize)]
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
    pub fn conclude(
        name: &str,
        system: &str,
        seed: u64,
        replay: String,
        recorder: &Recorder,
        outcome: Option<Result<()>>,
    ) -> Result<Run> {
        let error = outcome.context("interrupted")?.err();
        let mut run = std::mem::take(&mut *recorder.history());
        if run.faults.iter().any(|fault| !fault.members.is_empty()) {
            let reads = deposed_reads(&run);
            State::DeposedRead.add(&mut run, reads);
        }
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
        run.mask(&recorder.secrets.lock());
        Ok(run)
    }

    /// Masks `secrets` in every text that can quote a command, its output or an object.
    pub(crate) fn mask(&mut self, secrets: &SecretValues) {
        let History { notes, probes, findings, expected_violations, .. } = &mut self.history;
        let mut texts: Vec<&mut String> = notes.iter_mut().map(|note| &mut note.text).collect();
        texts.extend(probes.values_mut().flatten().filter_map(|sample| sample.error.as_mut()));
        for Finding { rule, evidence, verdict } in findings.iter_mut().chain(&mut self.findings) {
            texts.extend([rule, evidence]);
            match verdict {
                Verdict::Pass => {}
                Verdict::Violation { what, counterexample, highlights } => {
                    texts.extend([what, counterexample]);
                    texts.extend(highlights.iter_mut().map(|highlight| &mut highlight.text));
                }
                Verdict::Unknown { why } => texts.push(why),
            }
        }
        for text in texts {
            secrets.mask(text);
        }
        // These keys must stay equal to the rules of the findings.
        for (mut rule, reason) in std::mem::take(expected_violations) {
            secrets.mask(&mut rule);
            expected_violations.insert(rule, reason);
        }
    }

    /// Returns the verdict on all rules.
    pub fn verdict(&self) -> Verdict {
        Verdict::of(&self.findings)
    }

    /// Returns why `finding` is a violation by design, if it is one.
    fn design_reason(&self, finding: &Finding) -> Option<&String> {
        match finding.verdict {
            Verdict::Violation { .. } => self.history.expected_violations.get(&finding.rule),
            Verdict::Pass | Verdict::Unknown { .. } => None,
        }
    }

    /// Returns whether the run has violations, and only those that it is designed to show.
    pub fn fails_by_design(&self) -> bool {
        let is_violation = |finding: &&Finding| matches!(finding.verdict, Verdict::Violation { .. });
        let mut violations = self.findings.iter().filter(is_violation).peekable();
        violations.peek().is_some() && violations.all(|finding| self.design_reason(finding).is_some())
    }

    /// Returns the percentage of the time in which some member acknowledged writes, of that in which clients tried.
    pub fn availability(&self) -> Option<f64> {
        Availability::of(&self.history).percent()
    }

    /// Returns the longest wait for a write during each fault of members.
    pub fn outages(&self) -> Vec<Duration> {
        if self.history.has_few_writes {
            return Vec::new();
        }
        let waits = Availability::of(&self.history).waits;
        let longest = |fault: &Fault| {
            let during = waits.iter().filter(|wait| wait.end > fault.from && wait.start < fault.until);
            Duration::from_nanos(during.map(length).max().unwrap_or(0))
        };
        self.history.faults.iter().filter(|fault| !fault.members.is_empty()).map(longest).collect()
    }

    /// Returns the time from healing each fault until every member served.
    pub fn recoveries(&self) -> Vec<Duration> {
        let recovery = |fault: &Fault| checker::faults::recovery(&self.history, fault);
        self.history
            .faults
            .iter()
            .filter_map(recovery)
            .map(|time| Duration::from_nanos(length(&time)))
            .collect()
    }

    /// Returns the verdict on each rule and the measurements, for a terminal.
    pub fn lines(&self) -> Vec<String> {
        let rule = |finding: &Finding| {
            format!("{:9}  {} ({})", finding.verdict.name(), finding.rule, finding.evidence)
        };
        let mut lines: Vec<String> = self.findings.iter().map(rule).collect();
        for why in self.findings.iter().filter_map(|finding| self.design_reason(finding)) {
            lines.push(format!("This run fails by design. {why}"));
        }
        if !self.outages().is_empty() {
            lines.push(format!("write outage: {}", p50_and_max(&self.outages())));
            lines.push(format!("recovery after healing: {}", p50_and_max(&self.recoveries())));
        }
        if !self.history.coverage.is_empty() {
            let counters = self.history.coverage.iter().map(|(state, count)| format!("{state} {count}"));
            lines.push(format!("coverage: {}", Vec::from_iter(counters).join(", ")));
        }
        lines.extend(self.history.caveats.iter().cloned());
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
            self.availability().map_or("-".to_owned(), |percent| format!("{percent:.1}%")),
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
            "fails_by_design": self.fails_by_design(),
            "replay": self.replay,
            "rules": self.findings.iter().map(rule).collect::<Vec<_>>(),
            "operations": self.history.requests().len(),
            "availability_percent": self.availability(),
            "outage_seconds": seconds(self.outages()),
            "recovery_seconds": seconds(self.recoveries()),
            "coverage": self.history.coverage,
            "caveats": self.history.caveats,
            "members": self.history.members,
            "faults": self.history.faults,
            "starvation": self.history.starvation,
            "notes": self.history.notes,
        })
    }
}

/// The header of a table of [`Run::row`]s.
pub const COLUMNS: [&str; 9] =
    ["NAME", "SYSTEM", "SEED", "VERDICT", "OPERATIONS", "FAULTS", "AVAILABLE", "MAX OUTAGE", "MAX RECOVERY"];
