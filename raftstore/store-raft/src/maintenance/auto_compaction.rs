//! The auto-compaction policy: picks the revision to compact to from age, size and count limits. Pure; the
//! caller supplies the time. The etcd counterparts are the periodic and revision compactors in
//! `server/etcdserver/api/v3compactor`.

use std::collections::VecDeque;

use store_api::Revision;
use store_env::BootInstant;
use store_mvcc::View;

use crate::config::Retention;

/// Number of samples per period and per limit. This sets the granularity of compaction.
const STEPS: u32 = 64;
/// Maximum number of samples, above what all limits together need. Beyond it, every second sample is dropped.
const SAMPLES_MAX: usize = 512;

/// The store's position at one point in time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Position {
    pub(crate) revision: Revision,
    /// Cumulative size of superseded values, in bytes.
    pub(crate) superseded_bytes: u64,
}

impl Position {
    pub(crate) fn of(view: &View) -> Position {
        Position { revision: view.revision(), superseded_bytes: view.superseded_bytes() }
    }
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    at: BootInstant,
    newest: Position,
}

/// Samples the store's position over time to find the revision to compact to. After a restart or a snapshot
/// install, all existing revisions count as new, so a leader change can only extend retention.
#[derive(Debug)]
pub(crate) struct AutoCompactor {
    retention: Retention,
    /// Oldest first.
    samples: VecDeque<Sample>,
}

impl AutoCompactor {
    pub(crate) fn new(retention: Retention) -> AutoCompactor {
        AutoCompactor { retention, samples: VecDeque::new() }
    }

    /// Takes a sample and returns the revision to compact to, if any.
    pub(crate) fn update(&mut self, now: BootInstant, newest: Position) -> Option<Revision> {
        self.sample(now, newest);
        let Retention { min_age, max_age, bytes, bytes_hard, revisions } = self.retention.clone();
        let older_than = |max_age| {
            self.samples
                .iter()
                .rev()
                .find(|sample| now.since(sample.at) >= max_age)
                .map(|s| s.newest.revision)
        };
        let held = |sample: &Sample| newest.superseded_bytes - sample.newest.superseded_bytes;
        // Finds the oldest revision from which history fits the limits, or `None` if all of it fits.
        let within = |limit: u64, revisions: u64| {
            let fits = |sample: &&Sample| {
                held(sample) <= limit && newest.revision.0 - sample.newest.revision.0 <= revisions
            };
            let all = self.samples.front().is_none_or(|first| fits(&first));
            if all { None } else { self.samples.iter().find(fits).map(|s| s.newest.revision) }
        };
        let over_soft_limit =
            within(bytes, revisions).zip(older_than(min_age)).map(|(fits, old)| fits.min(old));
        let target = older_than(max_age).max(over_soft_limit).max(within(bytes_hard, u64::MAX))?;
        // Samples before the target are no longer needed.
        while self.samples.get(1).is_some_and(|second| second.newest.revision <= target) {
            self.samples.pop_front();
        }
        (target > Revision(0)).then_some(target)
    }

    fn sample(&mut self, now: BootInstant, newest: Position) {
        let regressed = |last: &Sample| {
            newest.superseded_bytes < last.newest.superseded_bytes || newest.revision < last.newest.revision
        };
        if self.samples.back().is_some_and(regressed) {
            self.samples.clear();
        }
        let Some(last) = self.samples.back() else {
            // Add a zero sample to account for existing history, whose individual revisions were not sampled.
            self.samples.push_back(Sample { at: now, newest: Position::default() });
            self.samples.push_back(Sample { at: now, newest });
            return;
        };
        let steps = u64::from(STEPS);
        let Retention { min_age, bytes, bytes_hard, revisions, .. } = &self.retention;
        let due = now.since(last.at) >= *min_age / STEPS
            || newest.superseded_bytes - last.newest.superseded_bytes >= bytes.min(bytes_hard) / steps
            || newest.revision.0 - last.newest.revision.0 >= (revisions / steps).max(1);
        if due && last.newest != newest {
            self.samples.push_back(Sample { at: now, newest });
        }
        if self.samples.len() > SAMPLES_MAX {
            let mut odd = false;
            self.samples.retain(|_| {
                odd = !odd;
                odd
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn at(seconds: u64) -> BootInstant {
        BootInstant::default().plus(Duration::from_secs(seconds))
    }

    fn retention() -> Retention {
        Retention {
            min_age: Duration::from_secs(100),
            max_age: Duration::from_secs(1000),
            bytes: 50_000,
            bytes_hard: 500_000,
            revisions: 1_000_000,
        }
    }

    /// Writes ten revisions per second, each superseding `bytes`, and returns the compaction target after
    /// `seconds`.
    fn after(retention: Retention, bytes: u64, seconds: u64) -> Option<u64> {
        let mut compactor = AutoCompactor::new(retention);
        let newest =
            |second: u64| Position { revision: Revision(second * 10), superseded_bytes: second * 10 * bytes };
        let mut target = None;
        for second in 1..=seconds {
            target = target.max(compactor.update(at(second), newest(second)));
        }
        target.map(|revision| revision.0)
    }

    #[track_caller]
    fn check_near(found: Option<u64>, expected: u64, off: u64) {
        let near = found.is_some_and(|found| found.abs_diff(expected) <= off);
        assert!(near, "{found:?} is not near {expected}");
    }

    #[test]
    fn compacts_revisions_older_than_max_age() {
        assert_eq!(after(retention(), 1, 90), None);
        assert_eq!(after(retention(), 1, 990), None);
        check_near(after(retention(), 1, 1500), 5_000, 20);
    }

    #[test]
    fn soft_byte_limit_applies_after_min_age() {
        // At 1 kB/s, 50 s fit the soft limit, but the minimum age is 100 s.
        check_near(after(retention(), 100, 400), 3_000, 20);
        // At 100 B/s, 500 s fit.
        check_near(after(retention(), 10, 900), 4_000, 100);
    }

    #[test]
    fn revision_limit_triggers_compaction() {
        let few = Retention { revisions: 2_000, ..retention() };
        check_near(after(few, 0, 400), 2_000, 50);
    }

    #[test]
    fn hard_byte_limit_ignores_min_age() {
        // At 100 kB/s, only the last 5 s fit the hard limit.
        check_near(after(retention(), 10_000, 20), 150, 10);
    }

    #[test]
    fn samples_are_bounded_and_reset_with_the_state() {
        let mut compactor = AutoCompactor::new(retention());
        for second in 0..5_000 {
            let newest = Position { revision: Revision(second * 100), superseded_bytes: second };
            compactor.update(at(second), newest);
        }
        assert!(compactor.samples.len() <= SAMPLES_MAX);
        assert_eq!(
            compactor.update(at(5_001), Position { revision: Revision(600_000), superseded_bytes: 5 }),
            None
        );
    }
}
