//! Which old revisions may go: pure, over given times.

use std::collections::VecDeque;

use store_api::Revision;
use store_env::BootInstant;
use store_mvcc::View;

use crate::config::Retention;

/// How many samples a period, and each limit, is divided into: compaction is that exact.
const STEPS: u32 = 64;
/// More samples than the steps of all limits together come to; beyond it, every other one goes.
const SAMPLES_MAX: usize = 512;

/// Where the store stands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Newest {
    pub(crate) revision: Revision,
    /// Bytes of values that were ever ended.
    pub(crate) superseded_bytes: u64,
}

impl Newest {
    pub(crate) fn of(view: &View) -> Newest {
        Newest { revision: view.revision(), superseded_bytes: view.superseded_bytes() }
    }
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    at: BootInstant,
    newest: Newest,
}

/// Remembers where the store stood when, to find the revision to compact to. A member that starts, or
/// gets a new state, counts what it has as new: so a change of leader prolongs what is kept.
#[derive(Debug)]
pub(crate) struct Keeper {
    retention: Retention,
    /// Oldest first.
    samples: VecDeque<Sample>,
}

impl Keeper {
    pub(crate) fn new(retention: Retention) -> Keeper {
        Keeper { retention, samples: VecDeque::new() }
    }

    /// The revision below which nothing need be kept, if there is one.
    pub(crate) fn update(&mut self, now: BootInstant, newest: Newest) -> Option<Revision> {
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
        // The oldest at which the rest is within a limit; nothing, if all of it is.
        let within = |limit: u64, revisions: u64| {
            let fits = |sample: &&Sample| {
                held(sample) <= limit && newest.revision.0 - sample.newest.revision.0 <= revisions
            };
            let all = self.samples.front().is_none_or(|first| fits(&first));
            if all { None } else { self.samples.iter().find(fits).map(|s| s.newest.revision) }
        };
        let crowded_out = within(bytes, revisions).zip(older_than(min_age)).map(|(fits, old)| fits.min(old));
        let target = older_than(max_age).max(crowded_out).max(within(bytes_hard, u64::MAX))?;
        // What lies before it says nothing more.
        while self.samples.get(1).is_some_and(|second| second.newest.revision <= target) {
            self.samples.pop_front();
        }
        (target > Revision(0)).then_some(target)
    }

    fn sample(&mut self, now: BootInstant, newest: Newest) {
        let went_back = |last: &Sample| {
            newest.superseded_bytes < last.newest.superseded_bytes || newest.revision < last.newest.revision
        };
        if self.samples.back().is_some_and(went_back) {
            self.samples.clear();
        }
        let Some(last) = self.samples.back() else {
            // What was there before: it is held, and belongs to revisions that are not known one by one.
            self.samples.push_back(Sample { at: now, newest: Newest::default() });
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

    /// Ten revisions a second that end `bytes` each; what is compacted to after so many seconds.
    fn after(retention: Retention, bytes: u64, seconds: u64) -> Option<u64> {
        let mut keeper = Keeper::new(retention);
        let newest =
            |second: u64| Newest { revision: Revision(second * 10), superseded_bytes: second * 10 * bytes };
        let mut target = None;
        for second in 1..=seconds {
            target = target.max(keeper.update(at(second), newest(second)));
        }
        target.map(|revision| revision.0)
    }

    #[track_caller]
    fn check_near(found: Option<u64>, expected: u64, off: u64) {
        let near = found.is_some_and(|found| found.abs_diff(expected) <= off);
        assert!(near, "{found:?} is not near {expected}");
    }

    #[test]
    fn what_is_young_is_kept_whole_and_what_is_old_goes() {
        assert_eq!(after(retention(), 1, 90), None);
        assert_eq!(after(retention(), 1, 990), None);
        check_near(after(retention(), 1, 1500), 5_000, 20);
    }

    #[test]
    fn between_the_two_ages_bytes_decide() {
        // 1 kB a second: 50 s fit, and 100 s are kept whole.
        check_near(after(retention(), 100, 400), 3_000, 20);
        // 100 B a second: 500 s fit.
        check_near(after(retention(), 10, 900), 4_000, 100);
    }

    #[test]
    fn revisions_beyond_the_limit_go_too() {
        let few = Retention { revisions: 2_000, ..retention() };
        check_near(after(few, 0, 400), 2_000, 50);
    }

    #[test]
    fn a_burst_does_not_fill_the_store() {
        // 100 kB a second: after 20 s, the last 5 s may stay.
        check_near(after(retention(), 10_000, 20), 150, 10);
    }

    #[test]
    fn samples_are_bounded_and_a_new_state_begins_anew() {
        let mut keeper = Keeper::new(retention());
        for second in 0..5_000 {
            let newest = Newest { revision: Revision(second * 100), superseded_bytes: second };
            keeper.update(at(second), newest);
        }
        assert!(keeper.samples.len() <= SAMPLES_MAX);
        assert_eq!(keeper.update(at(5_001), Newest { revision: Revision(600_000), superseded_bytes: 5 }), None);
    }
}
