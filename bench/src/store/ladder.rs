//! The search for the highest rate that a store sustains: double the rate until it fails, then bisect.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::open_loop::Trial;
use crate::html::chart::{Curve, Point};
use crate::html::shown;
use crate::ratio::{Flaw, Sample, median};
use crate::table::Table;

/// The lowest rate that yields the thousand operations for a p99 in a run of four seconds.
const FIRST_RATE: u32 = 250;
/// A store that fails at this rate is of no use, so the search goes no lower.
const RATE_MIN: u32 = 31;
/// More than one process can generate.
pub(super) const RATE_MAX: u32 = 1_024_000;
/// The search ends when the limit is known to this factor, which is about the variation between runs.
const RESOLUTION: f64 = 1.26;

/// The runs at one rate.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Step {
    pub(crate) rate: u32,
    /// Whether at least half of the runs were sustained.
    pub(crate) is_sustained: bool,
    pub(crate) sustained_runs: usize,
    pub(crate) runs: Vec<Trial>,
}

impl Step {
    /// Returns each run's p99 latency in milliseconds.
    pub(crate) fn p99(&self) -> Vec<Sample> {
        self.runs.iter().map(|run| Sample { value: run.latency.p99_ms, flaw: run.flaw() }).collect()
    }

    pub(crate) fn flaw(&self) -> Option<Flaw> {
        self.runs.iter().filter_map(Trial::flaw).min()
    }

    fn cells(&self) -> Vec<String> {
        let cell = |of: fn(&Trial) -> f64| shown(median(&self.runs.iter().map(of).collect::<Vec<_>>()));
        vec![
            self.rate.to_string(),
            cell(|run| run.achieved),
            cell(|run| run.latency.p50_ms),
            cell(|run| run.latency.p99_ms),
            shown(self.runs.iter().map(|run| run.latency.max_ms).fold(0.0, f64::max)),
            format!("{} of {}", self.sustained_runs, self.runs.len()),
            self.flaw().map(|flaw| flaw.to_string()).unwrap_or_default(),
        ]
    }
}

/// One system's results.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Ladder {
    /// By ascending rate.
    pub(crate) steps: Vec<Step>,
    /// Why the search ended early, if it did.
    pub(crate) stopped: Option<String>,
}

impl Ladder {
    pub(crate) fn record(&mut self, rate: u32, runs: Vec<Trial>, objective: Duration) {
        let sustained_runs = runs.iter().filter(|run| run.is_sustained(objective)).count();
        let is_sustained = 2 * sustained_runs >= runs.len();
        let position = self.steps.partition_point(|step| step.rate < rate);
        self.steps.insert(position, Step { rate, is_sustained, sustained_runs, runs });
    }

    pub(crate) fn at(&self, rate: u32) -> Option<&Step> {
        self.steps.iter().find(|step| step.rate == rate)
    }

    /// Returns the highest rate below the first one that failed.
    pub(crate) fn sustained(&self) -> Option<u32> {
        self.steps.iter().take_while(|step| step.is_sustained).last().map(|step| step.rate)
    }

    fn first_failure(&self) -> Option<&Step> {
        self.steps.iter().find(|step| !step.is_sustained)
    }

    /// Returns the rate to try next, or `None` at the end of the search.
    pub(crate) fn next_rate(&self) -> Option<u32> {
        match (self.sustained(), self.first_failure().map(|step| step.rate)) {
            (None, None) => Some(FIRST_RATE),
            (Some(good), None) if good < RATE_MAX => Some(good * 2),
            (None, Some(bad)) if bad > RATE_MIN => Some(bad / 2),
            (Some(good), Some(bad)) if f64::from(bad) > RESOLUTION * f64::from(good) => {
                Some(good.midpoint(bad))
            }
            _ => None,
        }
    }

    /// Returns why the store may sustain more than [`Ladder::sustained`], if so.
    pub(crate) fn understated(&self) -> Option<Flaw> {
        match self.first_failure().map(Step::flaw) {
            None => Some(Flaw::NotSaturated),
            Some(flaw @ Some(Flaw::ClientLimited | Flaw::GeneratorLimited)) => flaw,
            Some(_) => None,
        }
    }

    pub(crate) fn flaws(&self) -> Vec<Flaw> {
        self.steps.iter().filter_map(Step::flaw).collect()
    }

    pub(crate) fn first_error(&self) -> Option<&str> {
        self.steps.iter().flat_map(|step| &step.runs).find_map(|run| run.first_error.as_deref())
    }

    /// Returns the medians of each step, and the slowest operation of all its runs.
    pub(crate) fn table(&self) -> Table {
        let mut table =
            Table::new(&["offered/s", "achieved/s", "p50 ms", "p99 ms", "max ms", "runs sustained", "note"]);
        self.steps.iter().for_each(|step| table.push(step.cells()));
        table
    }

    pub(crate) fn curve<'a>(&self, system: &'a str, is_peer: bool) -> Curve<'a> {
        let mut points = Vec::new();
        for step in &self.steps {
            let runs: Vec<f64> = step.runs.iter().map(|run| run.latency.p99_ms).collect();
            // A run in which every operation failed has no latency.
            if runs.iter().all(|p99| *p99 > 0.0) {
                points.push(Point { rate: step.rate.into(), runs, is_flawed: step.flaw().is_some() });
            }
        }
        Curve { system, is_peer, points }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn search(capacity: u32) -> Ladder {
        let mut ladder = Ladder::default();
        while let Some(offered) = ladder.next_rate() {
            let achieved = offered.min(capacity).into();
            let run = Trial { offered, achieved, seconds: 4.0, ..Trial::default() };
            ladder.record(offered, vec![run], Duration::from_secs(1));
        }
        ladder
    }

    #[test]
    fn a_stall_in_one_run_is_shown() {
        let mut runs = vec![Trial::default(); 3];
        runs[1].latency.max_ms = 2_277.0;
        assert!(
            Step { rate: 1, is_sustained: true, sustained_runs: 2, runs }
                .cells()
                .contains(&"2277".to_owned())
        );
    }

    #[test]
    fn the_search_finds_the_capacity_from_either_side() {
        for (capacity, found) in [(0, None), (100, Some(93)), (5_200, Some(5_000)), (29_000, Some(28_000))] {
            let ladder = search(capacity);
            assert_eq!((ladder.sustained(), ladder.understated()), (found, None));
        }
        assert_eq!(search(u32::MAX).understated(), Some(Flaw::NotSaturated));
    }
}
