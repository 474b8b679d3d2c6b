//! Decides which findings have lasted long enough to be reported. It reads no clock.

use std::time::Duration;

use tokio::time::Instant;

use crate::finding::{Check, Finding, Outcome, Severity};

/// The reason of a condition whose check has found nothing.
pub(crate) const PASSED: &str = "ChecksPassed";
/// The reason of a condition whose check has not run.
const NOT_CHECKED: &str = "NotChecked";
/// The reason of a condition that is `False`, but whose message `xebec status` shows as a warning.
const WARNINGS_ONLY: &str = "WarningsOnly";
/// The consecutive rounds in which a finding must appear. Time alone would count a pause of the process.
const ROUNDS_MIN: u32 = 3;
/// The time for which the text of a finding stays the same. Every change of a Node is sent to all other nodes.
const REWORD_AFTER: Duration = Duration::from_secs(300);
/// The findings that one message spells out.
const LISTED_MAX: usize = 3;

/// The state of one Node condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    /// Its type.
    pub kind: &'static str,
    /// Whether its status is `True`.
    pub is_problem: bool,
    /// Its reason.
    pub reason: String,
    /// What is wrong, with the remedy.
    pub message: String,
}

impl Condition {
    pub(crate) fn not_checked(check: Check, why: &str) -> Condition {
        Condition {
            kind: check.condition(),
            is_problem: false,
            reason: NOT_CHECKED.to_owned(),
            message: why.to_owned(),
        }
    }
}

/// A finding of the latest round.
#[derive(Debug)]
struct Suspect {
    finding: Finding,
    since: Instant,
    rounds: u32,
    /// When `finding` got the text with which it is reported, or `None` while it is not.
    reported_at: Option<Instant>,
}

/// The history of one check.
#[derive(Debug, Default)]
pub(crate) struct Tracker {
    suspects: Vec<Suspect>,
    skipped: Option<String>,
    /// Whether a round has passed since the worker started.
    has_passed: bool,
}

impl Tracker {
    /// Records a round. A finding that is absent from it is forgotten.
    pub(crate) fn observe(&mut self, outcome: Outcome, now: Instant) {
        let mut earlier = std::mem::take(&mut self.suspects);
        let findings = match outcome {
            Outcome::Checked(findings) => findings,
            Outcome::Skipped(why) => {
                self.skipped = Some(why);
                self.has_passed = false;
                return;
            }
        };
        self.skipped = None;
        self.has_passed |= findings.is_empty();
        for finding in findings {
            let is_same = |old: &Suspect| {
                old.finding.reason == finding.reason && old.finding.subject == finding.subject
            };
            let Some(index) = earlier.iter().position(is_same) else {
                self.suspects.push(Suspect { finding, since: now, rounds: 1, reported_at: None });
                continue;
            };
            let mut suspect = earlier.swap_remove(index);
            suspect.rounds = suspect.rounds.saturating_add(1);
            if suspect.reported_at.is_none_or(|at| now - at >= REWORD_AFTER) {
                suspect.finding = finding;
                suspect.reported_at = None;
            }
            self.suspects.push(suspect);
        }
    }

    /// Marks the findings that have lasted long enough as reported, and returns them so that they can be explained. One
    /// that persists is returned again after [`REWORD_AFTER`].
    pub(crate) fn confirm(&mut self, now: Instant) -> Vec<&mut Finding> {
        let mut confirmed = Vec::new();
        for suspect in &mut self.suspects {
            let has_lasted = suspect.rounds >= ROUNDS_MIN && now - suspect.since >= suspect.finding.patience;
            if suspect.reported_at.is_none() && has_lasted {
                suspect.reported_at = Some(now);
                confirmed.push(&mut suspect.finding);
            }
        }
        confirmed
    }

    /// Returns whether a finding awaits confirmation.
    pub(crate) fn has_doubts(&self) -> bool {
        self.suspects.iter().any(|suspect| suspect.reported_at.is_none())
    }

    /// Returns whether the latest round found nothing.
    pub(crate) fn is_clean(&self) -> bool {
        self.suspects.is_empty()
    }

    /// Forgets the findings that await confirmation.
    pub(crate) fn drop_doubts(&mut self) {
        self.suspects.retain(|suspect| suspect.reported_at.is_some());
    }

    /// Returns the condition, or `None` until the check has either passed or failed for long enough.
    pub(crate) fn condition(&self, check: Check) -> Option<Condition> {
        if let Some(why) = &self.skipped {
            return Some(Condition::not_checked(check, why));
        }
        let reported = self.suspects.iter().filter(|suspect| suspect.reported_at.is_some());
        let mut findings: Vec<&Finding> = reported.map(|suspect| &suspect.finding).collect();
        findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
        let kind = check.condition();
        let Some(first) = findings.first() else {
            let message = "no problem was found".to_owned();
            return self.has_passed.then(|| Condition {
                kind,
                is_problem: false,
                reason: PASSED.to_owned(),
                message,
            });
        };
        let is_problem = first.severity == Severity::Failure;
        let reason = if is_problem { first.reason } else { WARNINGS_ONLY }.to_owned();
        let mut parts: Vec<String> = findings.iter().take(LISTED_MAX).map(ToString::to_string).collect();
        if findings.len() > LISTED_MAX {
            parts.push(format!("and {} more", findings.len() - LISTED_MAX));
        }
        Some(Condition { kind, is_problem, reason, message: parts.join(" | ") })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays rounds, each given by its second and the subject that fails in it, and returns the last message of a
    /// problem.
    fn play(rounds: &[(u64, Option<&str>)]) -> Option<String> {
        let (start, mut tracker) = (Instant::now(), Tracker::default());
        for (second, subject) in rounds {
            let now = start + Duration::from_secs(*second);
            let finding =
                subject.map(|it| Finding::failure("Broken", format!("at {second}"), "fix").about(it));
            tracker.observe(finding.into(), now);
            tracker.confirm(now);
        }
        tracker.condition(Check::Network).filter(|condition| condition.is_problem).map(|it| it.message)
    }

    #[test]
    fn only_a_lasting_failure_of_one_subject_is_reported() {
        let (a, b) = (Some("a"), Some("b"));
        assert_eq!(play(&[(0, a), (5, a), (15, a)]).as_deref(), Some("at 15; fix"));
        assert_eq!(play(&[(0, a), (5, a), (10, a)]), None, "too short");
        assert_eq!(play(&[(0, a), (600, a)]), None, "the process was paused");
        assert_eq!(play(&[(0, a), (5, a), (10, None), (15, a), (20, a)]), None, "interrupted");
        assert_eq!(play(&[(0, a), (5, a), (10, b), (15, b), (20, a)]), None, "nodes restart in turn");
        assert_eq!(play(&[(0, a), (5, a), (15, a), (25, None)]), None, "recovered");
    }

    #[test]
    fn text_changes_at_most_every_five_minutes() {
        let a = Some("a");
        assert_eq!(play(&[(0, a), (5, a), (15, a), (314, a)]).as_deref(), Some("at 15; fix"));
        assert_eq!(play(&[(0, a), (5, a), (15, a), (315, a)]).as_deref(), Some("at 315; fix"));
    }

    #[test]
    fn check_that_has_never_passed_is_undecided_and_warning_is_no_problem() {
        let (start, mut tracker) = (Instant::now(), Tracker::default());
        for second in [0, 10, 20] {
            assert_eq!(tracker.condition(Check::Tasks), None);
            let now = start + Duration::from_secs(second);
            tracker.observe(Some(Finding::warning("Slow", "slow", "look")).into(), now);
            tracker.confirm(now);
        }
        let condition = tracker.condition(Check::Tasks).expect("decided");
        assert!(!condition.is_problem && condition.reason == WARNINGS_ONLY, "{condition:?}");
    }
}
