//! A campaign: runs a range of seeds to its end, minimizes the failures, and prints a summary.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::ops::{ControlFlow, Range};
use std::time::Duration;

use checker::Verdict;

use crate::coverage::Coverage;
use crate::minimize::minimize;
use crate::options::{SeedOptions, SimOptions};
use crate::runner::{run_seed, run_seeds};
use crate::schedule;
use crate::verdict::{SeedReport, headline};

/// The number of seeds, and the time of fault injection for each, from which no counter may stay at zero.
const COVERAGE_SEEDS_MIN: u64 = 500;
const COVERAGE_DURATION_MIN: Duration = Duration::from_secs(15);
/// The number of seeds up to which each gets a line. Longer campaigns print failures and their progress.
const LISTED_SEEDS_MAX: u64 = 50;
const PROGRESS_EVERY: u64 = 100;
/// The number of failing seeds that the summary names per rule.
const NAMED_SEEDS_MAX: usize = 10;

/// The result of `xebec sim`.
#[derive(Clone, Debug)]
pub struct Summary {
    /// The overall verdict.
    pub verdict: Verdict,
    /// The seed and options of the run that is most worth a report: the replayed one, or a failure.
    pub example: Option<(u64, SeedOptions)>,
}

impl From<Verdict> for Summary {
    fn from(verdict: Verdict) -> Summary {
        Summary { verdict, example: None }
    }
}

/// What a campaign has seen so far.
#[derive(Default)]
struct Tally {
    seeds: u64,
    simulated: Duration,
    coverage: Coverage,
    /// The failing seeds, by whether they are merely undecided and by rule.
    failures: BTreeMap<(bool, String), Vec<u64>>,
}

impl Tally {
    fn add(&mut self, report: &SeedReport) {
        self.seeds += 1;
        self.simulated += report.simulated;
        self.coverage.add(&report.coverage);
        if let Some(failure) = failure_of(report) {
            self.failures.entry(failure).or_default().push(report.seed);
        }
    }

    fn failed(&self) -> usize {
        self.failures.values().map(Vec::len).sum()
    }

    /// Returns an unknown verdict if the campaign was long enough to reach every counter, but did not.
    fn coverage_verdict(&self, fault_duration: Duration) -> Verdict {
        let missing = self.coverage.missing();
        match self.seeds {
            0 => Verdict::unknown("no seed was run"),
            COVERAGE_SEEDS_MIN.. if fault_duration >= COVERAGE_DURATION_MIN && !missing.is_empty() => {
                Verdict::unknown(format!("coverage counters stayed at zero: {}", missing.join(", ")))
            }
            _ => Verdict::Pass,
        }
    }
}

fn failure_of(report: &SeedReport) -> Option<(bool, String)> {
    report.failure().map(|finding| (matches!(finding.verdict, Verdict::Unknown { .. }), finding.rule.clone()))
}

fn seeds(options: &SimOptions) -> Range<u64> {
    options.first_seed..options.first_seed.saturating_add(options.seeds)
}

/// Runs all seeds. The first failure of each rule is minimized.
pub(crate) fn run(options: &SimOptions, out: &mut dyn Write) -> io::Result<Summary> {
    let (mut tally, is_long) = (Tally::default(), options.seeds > LISTED_SEEDS_MAX);
    run_seeds(seeds(options), options.jobs, &options.seed, |report| {
        tally.add(&report);
        if !is_long || !report.verdict.is_pass() {
            writeln!(out, "{report}")?;
        }
        if is_long && tally.seeds.is_multiple_of(PROGRESS_EVERY) {
            writeln!(out, "{} of {} seeds run, {} failed", tally.seeds, options.seeds, tally.failed())?;
        }
        Ok(ControlFlow::Continue(()))
    })?;
    if is_long {
        write!(out, "\ncoverage:\n{}", tally.coverage)?;
    }
    let (simulated, missing) = (tally.simulated.as_secs(), tally.coverage.missing().len());
    let (count, failed) = (tally.seeds, tally.failed());
    writeln!(
        out,
        "\n{count} seeds, {failed} failed; {simulated} s simulated; {missing} coverage counters at zero"
    )?;
    let mut summary = Summary::from(Verdict::Pass);
    for (failure, failing) in &tally.failures {
        let named: Vec<String> = failing.iter().take(NAMED_SEEDS_MAX).map(u64::to_string).collect();
        writeln!(out, "{}: {} failed, seeds {}", failure.1, failing.len(), named.join(", "))?;
        let seed = failing[0];
        let fails = |options: &SeedOptions| failure_of(&run_seed(seed, options)).as_ref() == Some(failure);
        let smallest = minimize(seed, &options.seed, fails);
        let verdict = run_seed(seed, &smallest).verdict;
        writeln!(out, "  {}", headline(&verdict))?;
        for fault in schedule::draw(seed, &smallest) {
            writeln!(out, "  {fault}")?;
        }
        writeln!(out, "  replay: {}", smallest.replay_command(seed))?;
        summary.verdict = summary.verdict.and(|| verdict);
        summary.example.get_or_insert((seed, smallest));
    }
    summary.verdict = summary.verdict.and(|| tally.coverage_verdict(options.seed.fault_duration));
    Ok(summary)
}

/// Runs seeds until one catches the disk mutant.
pub(crate) fn catch_mutant(options: &SimOptions, out: &mut dyn Write) -> io::Result<Summary> {
    let mut summary = Summary::from(match options.seeds {
        0 => Verdict::unknown("no seed was run"),
        seeds => Verdict::violation("the mutant was not caught", format!("in {seeds} seeds")),
    });
    run_seeds(seeds(options), options.jobs, &options.seed, |report| {
        writeln!(out, "{report}")?;
        if !matches!(report.verdict, Verdict::Violation { .. }) {
            return Ok(ControlFlow::Continue(()));
        }
        writeln!(out, "mutant caught; replay: {}", options.seed.replay_command(report.seed))?;
        summary = Summary { verdict: Verdict::Pass, example: Some((report.seed, options.seed.clone())) };
        Ok(ControlFlow::Break(()))
    })?;
    Ok(summary)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::DiskMutant;

    #[test]
    fn counter_at_zero_fails_only_a_long_campaign() {
        let verdict = |seeds, seconds| {
            let tally = Tally { seeds, coverage: Coverage::of_this_thread(), ..Tally::default() };
            tally.coverage_verdict(Duration::from_secs(seconds)).name()
        };
        assert_eq!(
            [verdict(0, 60), verdict(4, 60), verdict(500, 1), verdict(500, 15)],
            ["unknown", "pass", "pass", "unknown"]
        );
    }

    #[test]
    fn campaign_continues_after_a_failure_and_minimizes_it() {
        let mutant = Some(DiskMutant::WipeOnPowerLoss);
        let seed = SeedOptions { fault_duration: Duration::from_secs(2), mutant, ..SeedOptions::default() };
        let mut out = Vec::new();
        let summary = run(&SimOptions { first_seed: 3, seeds: 2, seed, ..SimOptions::default() }, &mut out)
            .expect("writing to a Vec succeeds");
        let out = String::from_utf8_lossy(&out);
        assert!(out.contains("\n2 seeds, ") && out.contains(" --faults"), "{out}");
        let (seed, smallest) = summary.example.expect("a seed fails");
        assert_eq!(run_seed(seed, &smallest).verdict, summary.verdict, "{out}");
    }
}
