//! The verdict and report of a run.

use std::fmt::{self, Display, Formatter};
use std::time::Duration;

use checker::{History, Outcome, Verdict, WatchItem};

use crate::env::Run;
use crate::nemesis::Faults;

/// The observations from which a run's verdict is computed.
pub(crate) struct Observations {
    pub(crate) history: History,
    pub(crate) faults: Faults,
    /// The reason why the members did not converge, if they did not.
    pub(crate) convergence_error: Option<String>,
    /// The reasons for unexpected stops and failed starts.
    pub(crate) failures: Vec<String>,
}

/// The result of one seed.
#[derive(Clone, Debug)]
pub struct SeedReport {
    /// The seed.
    pub seed: u64,
    /// Whether the store upheld its guarantees.
    pub verdict: Verdict,
    /// The hash of all events; identical in every run of the seed.
    pub trace_hash: u64,
    /// The number of events hashed.
    pub trace_events: u64,
    /// The virtual duration of the run.
    pub simulated: Duration,
    /// The faults injected.
    pub faults: Faults,
    /// The recorded history.
    pub history: History,
    /// The most recent events, if requested.
    pub trace_lines: Vec<String>,
}

pub(crate) fn evaluate(seed: u64, run: Run<Observations>) -> SeedReport {
    let (verdict, faults, history) = match run.outcome {
        Err(stalled) => (
            Verdict::violation("the run did not finish", stalled.to_string()),
            Faults::default(),
            History::default(),
        ),
        Ok(Observations { history, faults, convergence_error, failures }) => {
            // The disks never fail in this scenario, so a member that stops on its own is a bug.
            let failed = || match failures.as_slice() {
                [] => Verdict::Pass,
                [first, ..] => Verdict::violation(first.clone(), failures.join("\n")),
            };
            let unconverged = || match convergence_error {
                None => Verdict::Pass,
                Some(reason) => Verdict::violation("the members did not converge", reason),
            };
            (checker::check(&history).and(failed).and(unconverged), faults, history)
        }
    };
    SeedReport {
        seed,
        verdict,
        trace_hash: run.trace_hash,
        trace_events: run.events,
        simulated: run.time,
        faults,
        history,
        trace_lines: run.trace_lines,
    }
}

impl SeedReport {
    /// Returns the report of a run that panicked.
    pub(crate) fn panicked(seed: u64, reason: String) -> SeedReport {
        SeedReport {
            seed,
            verdict: Verdict::violation("the run panicked", reason),
            trace_hash: 0,
            trace_events: 0,
            simulated: Duration::ZERO,
            faults: Faults::default(),
            history: History::default(),
            trace_lines: Vec::new(),
        }
    }
}

impl Display for SeedReport {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let SeedReport { seed, verdict, trace_hash, simulated, faults, history, .. } = self;
        let verdict = match verdict {
            Verdict::Pass => "pass",
            Verdict::Violation { .. } => "VIOLATION",
            Verdict::Unknown { .. } => "unknown",
        };
        let open = history.operations.iter().filter(|operation| operation.outcome == Outcome::Open).count();
        let rejections =
            history.operations.iter().filter(|operation| operation.outcome == Outcome::Refused).count();
        let delivered = history
            .watches
            .iter()
            .flat_map(|watch| &watch.items)
            .filter(|item| matches!(item, WatchItem::Events { .. }))
            .count();
        let Faults {
            crashes,
            mass_crashes,
            handovers,
            partitions,
            degradations,
            history_faults,
            changes,
            quarantines,
        } = faults;
        write!(
            f,
            "seed {seed}: {verdict}; {:.1} s simulated, {} operations ({open} indeterminate, {rejections} rejected), \
             {delivered} revisions watched, {} leader lease periods, {crashes} crashes, \
             {mass_crashes} mass crashes, {handovers} handovers, {partitions} partitions, \
             {degradations} degradations, {history_faults} history faults, {changes} membership changes, \
             {quarantines} quarantines; trace {trace_hash:016x}",
            simulated.as_secs_f64(),
            history.operations.len(),
            history.lease_claims.len(),
        )
    }
}
