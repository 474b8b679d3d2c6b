//! Mutual exclusion: a lock or a pod's identity has one holder at a time.

use crate::history::Tenure;
use crate::verdict::{Highlight, Verdict};

/// Returns the pairs in which two holders had one identity at once, with the earlier holder first.
pub fn overlaps(tenures: &[Tenure]) -> Vec<(&Tenure, &Tenure)> {
    let mut sorted: Vec<&Tenure> = tenures.iter().collect();
    sorted.sort_by_key(|tenure| tenure.from);
    let mut pairs = Vec::new();
    for (index, first) in sorted.iter().enumerate() {
        for second in sorted[index + 1..].iter().take_while(|second| second.from < first.until) {
            if second.identity == first.identity && second.holder != first.holder {
                pairs.push((*first, *second));
            }
        }
    }
    pairs
}

/// Checks that no identity had two holders at once. [`crate::findings`] does not apply this rule, because a fenced
/// lock is safe without it.
pub fn check(tenures: &[Tenure]) -> Verdict {
    if tenures.is_empty() {
        return Verdict::unknown("no holder was ever seen");
    }
    let Some((first, second)) = overlaps(tenures).first().copied() else { return Verdict::Pass };
    let seconds = first.until.min(second.until).saturating_sub(second.from) as f64 / 1e9;
    Verdict::violation_by(
        format!("{} and {} both held {} for {seconds:.2} s", first.holder, second.holder, first.identity),
        [first, second].map(|tenure| Highlight {
            actor: tenure.holder.clone(),
            from: tenure.from,
            until: Some(tenure.until),
            text: format!("holds {}", tenure.identity),
        }),
    )
}
