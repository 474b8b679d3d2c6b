//! The reasons that a narration gives for the steps that many runs share.

use std::ops::Range;

use checker::availability::OUTAGE_MIN;
use checker::{Fault, History};

/// How long after its first write a new leader may be noticed by polling, in nanoseconds.
const SAMPLING_LAG: u64 = 200_000_000;

pub(crate) const LEASE: &str = "A majority voted for it in this term (a numbered election) and promised to elect nobody \
    else for a moment. Any two majorities share a member, which rules out a second holder.";
pub(crate) const RECOVERED: &str =
    "Each member follows the leader of the highest term, and copies the log entries that it has missed.";
pub(crate) const PROBE_SUCCEEDS: &str = "The application gives the expected answer, which ends the outage.";
pub(crate) const LEADER: &str =
    "A majority voted for it in this term (a numbered election), and each member votes only once per term.";
pub(super) const POD_READY: &str =
    "Its worker reaches a master that has a quorum, so it learns of the pod and can report on it.";
pub(super) const POD_GONE: &str =
    "A quorum committed the deletion. A worker that cannot reach the quorum does not learn of it.";

/// Explains what a fault means for the quorum and for workers.
pub(crate) fn fault(history: &History, fault: &Fault) -> String {
    let mut sentences = Vec::new();
    let members = history.members.len();
    if members > 0 && (!fault.members.is_empty() || fault.workers.is_empty()) {
        sentences.push(format!("A write needs a quorum: {} of the {members} members.", members / 2 + 1));
        if !fault.minority.is_empty() {
            let names: Vec<String> =
                fault.minority.iter().map(|member| history.member_name(*member)).collect();
            sentences
                .push(format!("{} cannot reach one, and must acknowledge nothing.", names.join(" and ")));
        }
        if fault.must_serve {
            sentences.push("Enough members remain connected, so writes must go on.".to_owned());
        }
    }
    if !fault.workers.is_empty() {
        sentences.push(
            "The masters cannot tell a dead worker from a silent one, whose pods may still run.".to_owned(),
        );
    }
    sentences.join(" ")
}

/// Explains a probe that fails now, while the history is still being recorded.
pub(crate) fn probe_fails(history: &History) -> &'static str {
    let is_in_effect = |fault: &&Fault| fault.until == fault.from;
    if history.faults.iter().filter(is_in_effect).any(|fault| !fault.workers.is_empty()) {
        "Until the masters give up on a silent worker, its pods are neither replaced nor taken out of their Services."
    } else {
        "The application counts as down from this attempt until one succeeds."
    }
}

/// Explains a write outage by what coincided with it.
pub(super) fn outage(history: &History, outage: &Range<u64>) -> &'static str {
    let claims = history.lease_claims.iter().chain(&history.leaderships);
    let term_at = |at: u64| claims.clone().filter(|claim| claim.from <= at).map(|claim| claim.term).max();
    let overlaps = |from: u64, until: u64| from < outage.end && outage.start < until;
    let term = term_at(outage.start);
    // An election does not explain an outage that began long before the former leader was lost.
    let led_on = claims
        .clone()
        .any(|claim| Some(claim.term) == term && claim.until > outage.start.saturating_add(OUTAGE_MIN));
    if !led_on && term_at(outage.end.saturating_add(SAMPLING_LAG)) > term {
        "Only a leader commits writes, and a majority elects one only after its promises to the last one have run out."
    } else if history
        .faults
        .iter()
        .any(|fault| (fault.from..=fault.until).contains(&outage.start.midpoint(outage.end)))
    {
        "A write is acknowledged only once a quorum has it on disk, which a fault can delay or prevent."
    } else if history.starvation.iter().any(|starved| overlaps(starved.from, starved.until)) {
        "The host that ran the test was starved, which slows down members and clients alike."
    } else {
        "A write waits until a quorum has it on disk. A lost message or a slow disk can hold up its client."
    }
}
