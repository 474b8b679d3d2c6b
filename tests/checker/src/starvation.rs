//! Tells a system that missed a deadline from a host that gave it no chance.
//!
//! Only rules about time use this module. Lost data or a second writer is a violation on any host.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use crate::history::History;
use crate::verdict::Verdict;

/// The share of its time limit that a system must have had on a healthy host to be blamed. It is below 1 because a
/// harness stops waiting at the limit, so that one bad second would otherwise excuse a hang of minutes.
const HEALTHY_SHARE_MIN: f64 = 0.9;

/// Judges something that was allowed to take `limit`, and was awaited throughout `waited`. Returns `violation`, or
/// an unknown verdict if the host was starved for long enough to explain it.
pub fn missed_deadline(
    history: &History,
    waited: Range<u64>,
    limit: Duration,
    violation: Verdict,
) -> Verdict {
    let Verdict::Violation { what, .. } = &violation else { return violation };
    let mut starved = Duration::ZERO;
    let mut resources = BTreeSet::new();
    for starvation in &history.starvation {
        let overlap = starvation.until.min(waited.end).saturating_sub(starvation.from.max(waited.start));
        if overlap > 0 {
            starved += Duration::from_nanos(overlap);
            resources.insert(starvation.resource.as_str());
        }
    }
    let total = Duration::from_nanos(waited.end.saturating_sub(waited.start));
    if starved.is_zero() || total.saturating_sub(starved) > limit.mul_f64(HEALTHY_SHARE_MIN) {
        return violation;
    }
    Verdict::unknown(format!(
        "{what}, but this host was starved of {} for {:.1} of those {:.1} s; run it again on an idle host",
        Vec::from_iter(resources).join(" and "),
        starved.as_secs_f64(),
        total.as_secs_f64(),
    ))
}
