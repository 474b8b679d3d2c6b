//! The phases and steps of a run: its narration, completed with what the history shows.

use std::collections::BTreeSet;
use std::ops::Range;

use checker::availability::Availability;
use checker::{Fault, Health, History, Note, Subject};

use super::text::{length, seconds};
use super::why;

/// A phase that was observed for less than this, in nanoseconds, only sets up or tears down.
const OBSERVED_MIN: u64 = 300_000_000;

/// A titled part of a run.
pub(super) struct Phase {
    /// The position, from 1.
    pub(super) number: usize,
    pub(super) title: String,
    pub(super) time: Range<u64>,
    pub(super) steps: Vec<Note>,
}

/// Divides a run into its phases.
pub(super) fn phases(history: &History) -> Vec<Phase> {
    let mut phases: Vec<Phase> = Vec::new();
    for note in notes(history) {
        if note.is_phase || phases.is_empty() {
            if let Some(last) = phases.last_mut() {
                last.time.end = note.at;
            }
            let title = if note.is_phase { note.text.clone() } else { "The run".to_owned() };
            phases.push(Phase {
                number: phases.len() + 1,
                title,
                time: note.at..u64::MAX,
                steps: Vec::new(),
            });
        }
        if let Some(phase) = phases.last_mut()
            && !note.is_phase
        {
            phase.steps.push(note);
        }
    }
    phases
}

/// Returns the narration in order, with every fault, lease holder and write outage in it.
fn notes(history: &History) -> Vec<Note> {
    let narrated: BTreeSet<&str> = history.notes.iter().map(|note| note.text.as_str()).collect();
    let mut notes = history.notes.clone();
    let mut add = |at: u64, text: String, why: &str| {
        if !narrated.contains(text.as_str()) {
            notes.push(Note { at, text, why: why.to_owned(), is_phase: false });
        }
    };
    for fault in &history.faults {
        add(fault.from, format!("fault: {}", fault.description), &why::fault(history, fault));
    }
    let mut terms = BTreeSet::new();
    for claim in &history.lease_claims {
        if terms.insert((claim.member, claim.term)) {
            let holder = history.member_name(claim.member);
            add(claim.from, format!("{holder} holds the leader lease in term {}", claim.term), why::LEASE);
        }
    }
    for outage in Availability::of(history).outages() {
        let text = format!("no write is acknowledged for {}", seconds(length(outage)));
        add(outage.start, text, why::outage(history, outage));
    }
    // Outside of faults, the lanes say enough about pods.
    let is_during_fault =
        |at: u64| history.faults.iter().any(|fault| (fault.from..fault.until).contains(&at));
    for change in history.states.iter().filter(|change| is_during_fault(change.at)) {
        let Subject::Pod { name, worker, .. } = &change.subject else { continue };
        match change.health {
            Health::Ready => add(change.at, format!("pod {name} is ready on {worker}"), why::POD_READY),
            Health::Gone => add(change.at, format!("pod {name} of {worker} is deleted"), why::POD_GONE),
            Health::Waiting | Health::Failed | Health::Stopping => {}
        }
    }
    notes.sort_by_key(|note| note.at);
    notes
}

impl Phase {
    /// Returns the moments to picture, with their captions: one late in each fault that no longer one overlaps, when
    /// the cluster has reacted, or else the end of the phase.
    pub(super) fn moments<'a>(&'a self, history: &'a History, span: &Range<u64>) -> Vec<(u64, &'a str)> {
        let observed = self.time.start.max(span.start)..self.time.end.min(span.end);
        let time = |fault: &Fault| fault.from..fault.until.min(observed.end);
        let mut faults: Vec<&Fault> =
            history.faults.iter().filter(|fault| self.time.contains(&fault.from)).collect();
        faults.sort_by_key(|fault| (!fault.cut.is_empty(), length(&time(fault))));
        let mut chosen: Vec<&Fault> = Vec::new();
        for fault in faults.into_iter().rev() {
            if chosen.iter().all(|other| other.until < fault.from || fault.until < other.from) {
                chosen.push(fault);
            }
        }
        chosen.sort_by_key(|fault| fault.from);
        let late = |fault: &Fault| fault.from + length(&time(fault)) / 50 * 49;
        match chosen[..] {
            [] if length(&observed) < OBSERVED_MIN => Vec::new(),
            [] => vec![(observed.end - 1, &self.title)],
            [only] => vec![(late(only), &self.title)],
            _ => chosen.into_iter().map(|fault| (late(fault), fault.description.as_str())).collect(),
        }
    }
}
