//! The availability of an application, as its probes saw it.

use std::ops::Range;
use std::time::Duration;

use crate::history::{History, ProbeSample};
use crate::starvation;
use crate::verdict::{Finding, Highlight, Verdict};

/// Returns the intervals from the start of a failed attempt to the end of the next successful one, or else of the last
/// one. `samples` are in order.
pub fn outages(samples: &[ProbeSample]) -> Vec<Range<u64>> {
    let mut outages = Vec::new();
    let mut down_since = None;
    for sample in samples {
        if sample.error.is_some() {
            down_since.get_or_insert(sample.called);
        } else if let Some(from) = down_since.take() {
            outages.push(from..sample.returned.max(from));
        }
    }
    if let (Some(from), Some(last)) = (down_since, samples.last()) {
        outages.push(from..last.returned.max(from));
    }
    outages
}

/// Checks that no outage of `probe` lasted longer than `limit`.
pub fn check_downtime(history: &History, probe: &str, limit: Duration) -> Finding {
    let samples = history.probes.get(probe).map_or(&[][..], Vec::as_slice);
    let mut verdict = Verdict::Pass;
    let mut longest = Duration::ZERO;
    for outage in outages(samples) {
        let length = Duration::from_nanos(outage.end - outage.start);
        longest = longest.max(length);
        if length <= limit {
            continue;
        }
        let mut during = samples.iter().filter(|sample| sample.called >= outage.start);
        let text = during.find_map(|sample| sample.error.clone()).unwrap_or_default();
        let violation = Verdict::violation_by(
            format!("{probe} was down for {:.2} s", length.as_secs_f64()),
            [Highlight { actor: probe.to_owned(), from: outage.start, until: Some(outage.end), text }],
        );
        verdict = verdict.and(|| starvation::missed_deadline(history, outage, limit, violation));
    }
    for pair in samples.windows(2) {
        let gap = Duration::from_nanos(pair[1].returned.saturating_sub(pair[0].returned));
        if gap > limit {
            let advice = "shorten its period and timeout";
            verdict =
                verdict.and(|| Verdict::unknown(format!("{probe} had no result for {gap:.2?}; {advice}")));
        }
    }
    verdict = verdict.and(|| match samples.last().map(|last| &last.error) {
        None => Verdict::unknown(format!("{probe} was never probed")),
        Some(Some(error)) => Verdict::unknown(format!("{probe} was still down when the run ended: {error}")),
        Some(None) => Verdict::Pass,
    });
    Finding::new(
        format!("{probe} is down for at most {} s", limit.as_secs_f64()),
        format!("{} probes, longest outage {:.2} s", samples.len(), longest.as_secs_f64()),
        verdict,
    )
}
