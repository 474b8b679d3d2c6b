//! The verdict and report of a run.

use std::fmt::{self, Display, Formatter};
use std::time::Duration;

use checker::{Finding, History, Outcome, Verdict};

use crate::coverage::Coverage;
use crate::env::Run;
use crate::rules;

/// The result of one seed.
#[derive(Clone, Debug)]
pub struct SeedReport {
    /// The seed.
    pub seed: u64,
    /// Whether the store upheld its guarantees.
    pub verdict: Verdict,
    /// The verdict on each rule.
    pub findings: Vec<Finding>,
    /// The hash of all events; identical in every run of the seed.
    pub trace_hash: u64,
    /// The number of events hashed.
    pub trace_events: u64,
    /// The virtual duration of the run.
    pub simulated: Duration,
    /// What the run exercised.
    pub coverage: Coverage,
    /// The recorded history.
    pub history: History,
    /// The most recent events, if requested.
    pub trace_lines: Vec<String>,
}

impl SeedReport {
    /// Checks the history of a run that has just ended on this thread.
    pub(crate) fn of(seed: u64, run: Run<History>) -> SeedReport {
        let history = run.outcome.unwrap_or_else(|stalled| unfinished(stalled.to_string()));
        let findings = checker::findings(&history);
        SeedReport {
            seed,
            verdict: Verdict::of(&findings),
            findings,
            trace_hash: run.trace_hash,
            trace_events: run.events,
            simulated: run.time,
            coverage: Coverage::of_this_thread(),
            history,
            trace_lines: run.trace_lines,
        }
    }

    /// Returns the report of a run that panicked.
    pub(crate) fn panicked(seed: u64, reason: &str) -> SeedReport {
        let outcome = Ok(unfinished(format!("the run panicked: {reason}")));
        SeedReport::of(
            seed,
            Run { outcome, trace_hash: 0, events: 0, time: Duration::ZERO, trace_lines: Vec::new() },
        )
    }

    /// Returns the finding that decided a verdict other than a pass.
    pub fn failure(&self) -> Option<&Finding> {
        self.findings.iter().find(|finding| !self.verdict.is_pass() && finding.verdict == self.verdict)
    }
}

fn unfinished(reason: String) -> History {
    History { findings: vec![rules::violation(rules::FINISHES, reason, "")], ..History::default() }
}

/// Returns a verdict in one line, without its counterexample.
pub(crate) fn headline(verdict: &Verdict) -> &str {
    match verdict {
        Verdict::Pass => "pass",
        Verdict::Violation { what, .. } => what,
        Verdict::Unknown { why } => why,
    }
}

impl Display for SeedReport {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let SeedReport { seed, verdict, trace_hash, simulated, history, .. } = self;
        let open = history.operations.iter().filter(|operation| operation.outcome == Outcome::Open).count();
        write!(
            f,
            "seed {seed}: {}; {:.1} s simulated, {} faults, {} operations ({open} indeterminate); trace {trace_hash:016x}",
            verdict.name(),
            simulated.as_secs_f64(),
            history.faults.len(),
            history.operations.len(),
        )?;
        self.failure().map_or(Ok(()), |failure| write!(f, "\n  {}: {}", failure.rule, headline(verdict)))
    }
}
