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
    },
    /// The history or the search budget is insufficient for a decision. Counts as a failure.
    Unknown {
        /// The reason.
        why: String,
    },
}

impl Verdict {
    /// Creates a violation.
    pub fn violation(what: impl Into<String>, counterexample: impl Into<String>) -> Verdict {
        Verdict::Violation { what: what.into(), counterexample: counterexample.into() }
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
            Verdict::Violation { what, counterexample } => write!(f, "violation: {what}\n{counterexample}"),
            Verdict::Unknown { why } => write!(f, "unknown: {why}"),
        }
    }
}
