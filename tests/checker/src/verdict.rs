//! The result type of all checks.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The result of a check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// The history is consistent with a correct store.
    Pass,
    /// No correct store could have produced the history.
    Violation {
        /// The violated rule.
        what: String,
        /// The relevant part of the history.
        counterexample: String,
        /// The intervals that form the counterexample, if it consists of timed events.
        #[serde(default)]
        highlights: Vec<Highlight>,
    },
    /// The history or the search budget is insufficient for a decision. Counts as a failure.
    Unknown {
        /// The reason.
        why: String,
    },
}

/// An operation or other interval that is part of a counterexample.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Highlight {
    /// The client or member.
    pub actor: String,
    /// The start.
    pub from: u64,
    /// The end, or `None` if the operation never completed.
    pub until: Option<u64>,
    /// What happened.
    pub text: String,
}

impl fmt::Display for Highlight {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let until = self.until.map_or("…".to_owned(), |at| at.to_string());
        write!(f, "{} [{}, {until}] {}", self.actor, self.from, self.text)
    }
}

/// The verdict on one rule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Finding {
    /// The rule.
    pub rule: String,
    /// How much the verdict rests on.
    pub evidence: String,
    /// The verdict.
    pub verdict: Verdict,
}

impl Finding {
    /// Creates a finding.
    pub fn new(rule: impl Into<String>, evidence: impl Into<String>, verdict: Verdict) -> Finding {
        Finding { rule: rule.into(), evidence: evidence.into(), verdict }
    }
}

impl Verdict {
    /// Returns the first violation among `findings`, or else the first unknown verdict. No findings are no
    /// evidence.
    pub fn of(findings: &[Finding]) -> Verdict {
        if findings.is_empty() {
            return Verdict::unknown("there is nothing to check");
        }
        findings.iter().fold(Verdict::Pass, |verdict, finding| verdict.and(|| finding.verdict.clone()))
    }

    /// Returns `pass`, `violation` or `unknown`.
    pub fn name(&self) -> &'static str {
        match self {
            Verdict::Pass => "pass",
            Verdict::Violation { .. } => "violation",
            Verdict::Unknown { .. } => "unknown",
        }
    }

    /// Creates a violation.
    pub fn violation(what: impl Into<String>, counterexample: impl Into<String>) -> Verdict {
        Verdict::Violation {
            what: what.into(),
            counterexample: counterexample.into(),
            highlights: Vec::new(),
        }
    }

    /// Creates a violation whose counterexample is a list of intervals.
    pub fn violation_by(what: impl Into<String>, highlights: impl IntoIterator<Item = Highlight>) -> Verdict {
        let highlights: Vec<Highlight> = highlights.into_iter().collect();
        let lines: Vec<String> = highlights.iter().map(Highlight::to_string).collect();
        Verdict::Violation { what: what.into(), counterexample: lines.join("\n"), highlights }
    }

    /// Appends lines to the counterexample of a violation.
    #[must_use]
    pub fn with_detail(mut self, detail: &str) -> Verdict {
        if let Verdict::Violation { counterexample, .. } = &mut self {
            counterexample.push('\n');
            counterexample.push_str(detail);
        }
        self
    }

    /// Creates an unknown verdict.
    pub fn unknown(why: impl Into<String>) -> Verdict {
        Verdict::Unknown { why: why.into() }
    }

    /// Returns whether the verdict is a pass.
    pub fn is_pass(&self) -> bool {
        *self == Verdict::Pass
    }

    /// Returns the worse of this verdict and `next`. After a violation, `next` is not evaluated.
    #[must_use]
    pub fn and(self, next: impl FnOnce() -> Verdict) -> Verdict {
        match self {
            Verdict::Pass => next(),
            Verdict::Violation { .. } => self,
            Verdict::Unknown { .. } => match next() {
                worse @ Verdict::Violation { .. } => worse,
                _ => self,
            },
        }
    }

    /// Returns the process exit code for this verdict.
    pub fn exit_code(&self) -> u8 {
        match self {
            Verdict::Pass => 0,
            Verdict::Violation { .. } => 1,
            Verdict::Unknown { .. } => 3,
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Verdict::Pass => f.write_str("pass"),
            Verdict::Violation { what, counterexample, .. } => {
                write!(f, "violation: {what}\n{counterexample}")
            }
            Verdict::Unknown { why } => write!(f, "unknown: {why}"),
        }
    }
}
