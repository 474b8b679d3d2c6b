//! Ratios between two systems with their confidence intervals, or the reason why there is none. The counterpart in Go
//! is `benchstat`.

use serde::{Deserialize, Serialize};

/// Two runs give an interval of 12.7 standard errors, which says nothing.
const RUNS_MIN: usize = 3;
/// A shorter window can miss periodic work, such as garbage collection, altogether.
pub(crate) const SECONDS_MIN: f64 = 3.0;
/// The 99th percentile then rests on ten operations.
pub(crate) const OPERATIONS_FOR_P99: u64 = 1_000;
/// The share of time above which a load generator's threads delay the work that they measure.
pub(crate) const GENERATOR_BUSY_MAX: f64 = 0.9;
/// The greatest factor between an interval's bounds. A wider one could hold both a tie and a threefold gain.
const SPREAD_MAX: f64 = 3.0;
/// The two-sided 95 % quantiles of Student's t for three runs and more. Beyond the table, its last one is conservative.
const STUDENT_T: [f64; 9] = [4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262, 2.228];

/// Why a result must not be compared, the gravest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Flaw {
    #[error("no operation completed")]
    NoOperations,
    #[error("operations failed")]
    Errors,
    #[error("limited by --clients")]
    ClientLimited,
    #[error("limited by the load generator")]
    GeneratorLimited,
    #[error("saturated")]
    Saturated,
    #[error("not saturated")]
    NotSaturated,
    #[error("too short")]
    TooShort,
    #[error("too few runs")]
    TooFewRuns,
    #[error("too noisy")]
    TooNoisy,
}

impl Flaw {
    fn remedy(self) -> &'static str {
        match self {
            Flaw::NoOperations => "the server stalled for a whole run; see its log",
            Flaw::Errors => "the JSON report has the first error of each run",
            Flaw::ClientLimited => "so few requests in flight cannot carry this rate; raise --clients",
            Flaw::GeneratorLimited => "it lacked CPU time; use an idle host or more --threads",
            Flaw::Saturated => "a queue built up, so latency depends on the length of the run",
            Flaw::NotSaturated => "the highest rate that was offered is below a system's limit",
            Flaw::TooShort => "a run had too little time or too few operations; make it longer",
            Flaw::TooFewRuns => "an interval needs three runs of each system",
            Flaw::TooNoisy => "the runs disagree; use an idle host, or more and longer runs",
        }
    }

    /// Returns a line of explanation for each distinct flaw.
    pub(crate) fn explain(mut flaws: Vec<Flaw>) -> Vec<String> {
        flaws.sort();
        flaws.dedup();
        flaws.iter().map(|flaw| format!("{flaw}: {}", flaw.remedy())).collect()
    }
}

/// One quantity in one run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sample {
    pub(crate) value: f64,
    pub(crate) flaw: Option<Flaw>,
}

impl Sample {
    /// Returns the median of the values, with the gravest of the flaws.
    pub(crate) fn median(samples: &[Sample]) -> Sample {
        let values: Vec<f64> = samples.iter().map(|sample| sample.value).collect();
        Sample { value: median(&values), flaw: samples.iter().filter_map(|sample| sample.flaw).min() }
    }
}

/// How one system compares with another.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, derive_more::Display)]
#[serde(untagged)]
pub(crate) enum Ratio {
    /// The geometric mean of the runs' ratios, and its 95 % confidence interval.
    #[display("{mean:.2}x ({low:.2} to {high:.2})")]
    Known { mean: f64, low: f64, high: f64 },
    #[display("{withheld}")]
    Withheld { withheld: Flaw },
}

impl Ratio {
    /// Divides `ours` by `peer`. Runs are paired from the latest backward, which cancels a drift of the host if they
    /// alternated.
    pub(crate) fn of(ours: &[Sample], peer: &[Sample]) -> Ratio {
        let pairs = || ours.iter().rev().zip(peer.iter().rev());
        if let Some(withheld) = pairs().flat_map(|(ours, peer)| [ours.flaw, peer.flaw]).flatten().min() {
            return Ratio::Withheld { withheld };
        }
        let logs: Vec<f64> = pairs().map(|(ours, peer)| (ours.value / peer.value).ln()).collect();
        if logs.iter().any(|log| !log.is_finite()) {
            // A zero is below the resolution of its counter.
            return Ratio::Withheld { withheld: Flaw::TooShort };
        }
        if logs.len() < RUNS_MIN {
            return Ratio::Withheld { withheld: Flaw::TooFewRuns };
        }
        let runs = logs.len() as f64;
        let mean = logs.iter().sum::<f64>() / runs;
        let variance = logs.iter().map(|log| (log - mean).powi(2)).sum::<f64>() / (runs - 1.0);
        let margin = STUDENT_T[(logs.len() - RUNS_MIN).min(STUDENT_T.len() - 1)] * (variance / runs).sqrt();
        if (2.0 * margin).exp() > SPREAD_MAX {
            return Ratio::Withheld { withheld: Flaw::TooNoisy };
        }
        Ratio::Known { mean: mean.exp(), low: (mean - margin).exp(), high: (mean + margin).exp() }
    }

    pub(crate) fn flaw(self) -> Option<Flaw> {
        match self {
            Ratio::Known { .. } => None,
            Ratio::Withheld { withheld } => Some(withheld),
        }
    }
}

/// Returns the median, or 0 for an empty slice.
pub(crate) fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    match sorted.len() {
        0 => 0.0,
        len if len.is_multiple_of(2) => (sorted[len / 2 - 1] + sorted[len / 2]) / 2.0,
        len => sorted[len / 2],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples(values: &[f64]) -> Vec<Sample> {
        values.iter().map(|value| Sample { value: *value, flaw: None }).collect()
    }

    #[test]
    fn steady_runs_have_an_interval() {
        // The ratios are 2/1.1, 2 and 2*1.1, so the margin is a factor of 1.1^(4.303/sqrt 3) = 1.267.
        let ratio = Ratio::of(&samples(&[20.0, 40.0, 22.0]), &samples(&[11.0, 20.0, 10.0]));
        assert_eq!(ratio.to_string(), "2.00x (1.58 to 2.53)");
    }

    #[test]
    fn a_reason_replaces_an_unfounded_ratio() {
        let steady = samples(&[10.0; 3]);
        let mut stalled = steady.clone();
        stalled[1].flaw = Some(Flaw::NoOperations);
        for (other, reason) in [
            (stalled, "no operation completed"),
            (samples(&[10.0, 0.0, 10.0]), "too short"),
            (samples(&[10.0, 10.0]), "too few runs"),
            (samples(&[5.0, 10.0, 20.0]), "too noisy"),
        ] {
            assert_eq!(Ratio::of(&other, &steady).to_string(), reason);
            assert_eq!(Ratio::of(&steady, &other).to_string(), reason);
        }
    }

    #[test]
    fn median_of_odd_even_and_empty() {
        assert_eq!(median(&[3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(&[4.0, 1.0, 2.0, 3.0]), 2.5);
        assert_eq!(median(&[]), 0.0);
    }
}
