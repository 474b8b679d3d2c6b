//! Checks on member state: state machine safety and mutual exclusion of the leader lease.

use std::collections::BTreeMap;

use crate::history::{LeaseClaim, ReplicaSample};
use crate::verdict::{Highlight, Verdict};

/// Checks that members at the same applied index have the same revision and hash.
pub fn check_replicas(samples: &[ReplicaSample]) -> Verdict {
    let mut by_index: BTreeMap<u64, &ReplicaSample> = BTreeMap::new();
    for sample in samples {
        let known = by_index.entry(sample.applied).or_insert(sample);
        if (known.hash, known.revision) != (sample.hash, sample.revision) {
            return Verdict::violation(
                format!("members diverge at applied index {}", sample.applied),
                format!("{known:?}\n{sample:?}"),
            );
        }
    }
    Verdict::Pass
}

/// Checks that no two members claim the leader lease at the same time or in the same term.
pub fn check_leases(claims: &[LeaseClaim]) -> Verdict {
    let mut sorted: Vec<&LeaseClaim> = claims.iter().collect();
    sorted.sort_by_key(|claim| (claim.from, claim.until, claim.member));
    // For each member, the claim with the latest end so far.
    let mut longest: BTreeMap<u64, &LeaseClaim> = BTreeMap::new();
    for claim in sorted {
        if let Some(other) =
            longest.values().find(|other| other.member != claim.member && other.until >= claim.from)
        {
            return Verdict::violation_by(
                "two members held the leader lease at the same time",
                [highlight(other), highlight(claim)],
            );
        }
        let known = longest.entry(claim.member).or_insert(claim);
        if claim.until > known.until {
            *known = claim;
        }
    }
    check_terms(claims)
}

/// Checks that each term has at most one leader.
pub fn check_terms(claims: &[LeaseClaim]) -> Verdict {
    let mut leader_of_term: BTreeMap<u64, &LeaseClaim> = BTreeMap::new();
    for claim in claims {
        let first = leader_of_term.entry(claim.term).or_insert(claim);
        if first.member != claim.member {
            let what = format!("two members were the leader in term {}", claim.term);
            return Verdict::violation_by(what, [highlight(first), highlight(claim)]);
        }
    }
    Verdict::Pass
}

fn highlight(claim: &LeaseClaim) -> Highlight {
    let LeaseClaim { member, term, from, until } = *claim;
    Highlight {
        actor: format!("member {member}"),
        from,
        until: Some(until),
        text: format!("leads in term {term}"),
    }
}
