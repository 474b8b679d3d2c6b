//! Shrinks a failing run to few faults and a short time, by delta debugging its schedule.
//!
//! Leaving out a fault changes the timing of everything after it. The result is therefore small, but not
//! necessarily the smallest.

use std::time::Duration;

use crate::options::SeedOptions;
use crate::schedule::{self, ScheduledFault};

/// The maximum number of runs spent on one failure.
const RUNS_MAX: usize = 60;

/// Returns options with which `seed` still `fails`.
pub(crate) fn minimize(
    seed: u64,
    options: &SeedOptions,
    mut fails: impl FnMut(&SeedOptions) -> bool,
) -> SeedOptions {
    let (mut best, mut runs) = (options.clone(), 0);
    let mut try_smaller = |best: &mut SeedOptions, faults: &[ScheduledFault], fault_duration: Duration| {
        let faults =
            faults.iter().filter(|fault| fault.at < fault_duration).map(|fault| fault.number).collect();
        let candidate = SeedOptions { faults: Some(faults), fault_duration, ..options.clone() };
        runs += 1;
        let is_kept = runs <= RUNS_MAX && fails(&candidate);
        if is_kept {
            *best = candidate;
        }
        is_kept
    };
    // Shorten first: that keeps the timing of what remains, and makes the other runs cheaper.
    let faults = schedule::draw(seed, options);
    let mut passing = 0;
    while best.fault_duration.as_secs() > passing + 1 {
        let middle = passing.midpoint(best.fault_duration.as_secs());
        if !try_smaller(&mut best, &faults, Duration::from_secs(middle)) {
            passing = middle;
        }
    }
    let (faults, duration) = (schedule::draw(seed, &best), best.fault_duration);
    let Ok(_) = fewest(faults, |rest| Ok::<_, !>(try_smaller(&mut best, rest, duration)));
    best
}

/// Leaves out ever smaller groups of `faults`, and returns those without which a run no longer `fails`.
pub fn fewest<T: Clone, E>(
    mut faults: Vec<T>,
    mut fails: impl FnMut(&[T]) -> Result<bool, E>,
) -> Result<Vec<T>, E> {
    let mut size = faults.len();
    while size > 0 {
        let mut end = faults.len();
        while end > 0 {
            let start = end.saturating_sub(size);
            let rest = [&faults[..start], &faults[end..]].concat();
            if fails(&rest)? {
                faults = rest;
            }
            end = start;
        }
        size = size.min(faults.len()) / 2;
    }
    Ok(faults)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_faults_that_cause_the_failure_remain() {
        let options = SeedOptions { fault_duration: Duration::from_secs(60), ..SeedOptions::default() };
        let numbers = |options: &SeedOptions| -> Vec<usize> {
            schedule::draw(1, options).iter().map(|fault| fault.number).collect()
        };
        let smallest =
            minimize(1, &options, |options| [3, 11].iter().all(|cause| numbers(options).contains(cause)));
        assert_eq!(numbers(&smallest), [3, 11]);
        let last = &schedule::draw(1, &options)[10];
        assert_eq!(smallest.fault_duration.as_secs(), last.at.as_secs() + 1);
    }
}
