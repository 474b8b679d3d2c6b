//! Questions about a history that the timeline and the topology both ask.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use checker::{Health, History, LeaseClaim, StateChange, Subject};

/// Returns the time from the first to the last request, probe, tenure or fault.
pub(super) fn span(history: &History) -> Option<Range<u64>> {
    let mut times = Vec::new();
    for request in history.requests() {
        times.extend([request.called, request.returned.unwrap_or(request.called)]);
    }
    times.extend(history.sets.iter().chain(&history.transactions).flat_map(|txn| [txn.called, txn.returned]));
    times.extend(history.probes.values().flatten().flat_map(|sample| [sample.called, sample.returned]));
    times.extend(history.tenures.iter().flat_map(|tenure| [tenure.from, tenure.until]));
    times.extend(history.faults.iter().flat_map(|fault| [fault.from, fault.until]));
    Some(*times.iter().min()?..*times.iter().max()?)
}

/// Returns every member that the history mentions.
pub(super) fn members(history: &History) -> BTreeSet<u64> {
    let leaders = history.lease_claims.iter().chain(&history.leaderships).map(|claim| claim.member);
    history.members.keys().copied().chain(leaders).collect()
}

/// Returns every worker that the history mentions.
pub(super) fn workers(history: &History) -> BTreeSet<&String> {
    let observed = history.states.iter().filter_map(|change| match &change.subject {
        Subject::Worker(worker) | Subject::Pod { worker, .. } => Some(worker),
        Subject::Member(_) | Subject::Link(..) => None,
    });
    observed.chain(history.faults.iter().flat_map(|fault| &fault.workers)).collect()
}

/// Returns the state of everything that exists at `time`.
pub(super) fn at(history: &History, time: u64) -> BTreeMap<&Subject, &StateChange> {
    let mut states = BTreeMap::new();
    for change in history.states.iter().filter(|change| change.at <= time) {
        states.insert(&change.subject, change);
    }
    states.retain(|_, change| change.health != Health::Gone);
    states
}

/// Returns the states of `subject` while it exists, and how long each lasts.
pub(super) fn of<'a>(history: &'a History, subject: &Subject) -> Vec<(&'a StateChange, Range<u64>)> {
    let changes = history.states.iter().filter(|change| change.subject == *subject);
    let ends = changes.clone().skip(1).map(|next| next.at).chain([u64::MAX]);
    let existing = changes.zip(ends).filter(|(change, _)| change.health != Health::Gone);
    existing.map(|(change, until)| (change, change.at..until)).collect()
}

/// Returns the class in `style.css` for a state.
pub(super) fn class(health: Health) -> &'static str {
    match health {
        Health::Ready => "ok",
        Health::Waiting => "waiting",
        Health::Failed => "failed",
        Health::Stopping | Health::Gone => "stopping",
    }
}

/// Returns `lease` and the lease claims, or `leader` and the leaderships if the run recorded no lease. Leaderships may
/// overlap, so they are never drawn as leases, nor beside them.
pub(super) fn leaders(history: &History) -> (&'static str, &[LeaseClaim]) {
    if history.lease_claims.is_empty() {
        ("leader", &history.leaderships)
    } else {
        ("lease", &history.lease_claims)
    }
}

/// Joins a member's claims of one term across gaps of up to `gap_max`, but never across another claim.
pub(super) fn join_claims(claims: &[LeaseClaim], gap_max: u64) -> Vec<LeaseClaim> {
    let mut claims = claims.to_vec();
    claims.sort_by_key(|claim| claim.from);
    let mut joined: Vec<LeaseClaim> = Vec::new();
    for claim in claims {
        if let Some(last) = joined.last_mut()
            && (last.member, last.term) == (claim.member, claim.term)
            && claim.from.saturating_sub(last.until) <= gap_max
        {
            last.until = last.until.max(claim.until);
        } else {
            joined.push(claim);
        }
    }
    joined
}
