//! A linearizability check that uses the returned revisions as a witness, so the order is verified rather
//! than searched for.
//!
//! The order is: the write of revision 2, the reads and no-op transactions that observed revision 2, the
//! write of revision 3, and so on. It is a linearization if every response matches the state at its position,
//! and if no operation precedes one that completed before it was invoked.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use crate::history::{Action, Condition, History, Operation, Outcome, Write};
use crate::matching::Matching;
use crate::replay::{self, Replay, State};
use crate::verdict::Verdict;

/// Checks every response against the replay, and the order against real time.
pub fn check(history: &History, replay: &Replay) -> Verdict {
    match check_responses(history, replay) {
        Ok(placed) => real_time(placed),
        Err(violation) => violation,
    }
}

/// Checks only that the returned revisions agree with real time, for histories without a replay.
pub fn check_order(operations: &[Operation]) -> Verdict {
    let placed = operations.iter().filter_map(|operation| {
        Some(Placed {
            operation,
            revision: replay::revision_of(operation)?,
            made: operation.is_acknowledged_write(),
        })
    });
    let placed: Vec<Placed<'_>> = placed.filter(|p| p.revision > 0).collect();
    let mut authors = BTreeMap::new();
    for p in placed.iter().filter(|p| p.made) {
        if let Some(other) = authors.insert(p.revision, p.operation) {
            let what = format!("revision {} was acknowledged to more than one writer", p.revision);
            return Verdict::violation_by(what, [other.highlight(), p.operation.highlight()]);
        }
    }
    real_time(placed)
}

/// An operation and its position in the order.
struct Placed<'a> {
    operation: &'a Operation,
    revision: u64,
    /// Whether the operation created its revision rather than observing it.
    made: bool,
}

fn check_responses<'a>(history: &'a History, replay: &Replay) -> Result<Vec<Placed<'a>>, Verdict> {
    let mut by_revision: BTreeMap<u64, Vec<&Operation>> = BTreeMap::new();
    let mut open: Vec<(&Operation, &[Condition], &[Write])> = Vec::new();
    for operation in &history.operations {
        match (&operation.outcome, &operation.action) {
            (Outcome::Txn { revision, .. } | Outcome::Read { revision, .. }, _) => {
                by_revision.entry(*revision).or_default().push(operation);
            }
            (Outcome::Open, Action::Txn { conditions, writes }) => open.push((operation, conditions, writes)),
            (Outcome::Open | Outcome::Refused, _) => {}
        }
    }
    if let Some((revision, operations)) =
        by_revision.range((Bound::Excluded(replay.last()), Bound::Unbounded)).next()
    {
        return Err(Verdict::violation_by(
            format!("a response has revision {revision}, but the store ended at revision {}", replay.last()),
            [operations[0].highlight()],
        ));
    }
    // Index indeterminate writes by one of their unique values. Pure deletes have none and are listed
    // separately.
    let mut open_puts: BTreeMap<(&str, &str), usize> = BTreeMap::new();
    let mut open_deletes: Vec<usize> = Vec::new();
    for (index, (_, _, writes)) in open.iter().enumerate() {
        match writes.iter().find_map(|write| Some((write.key.as_str(), write.value.as_deref()?))) {
            Some(value) => {
                open_puts.insert(value, index);
            }
            None => open_deletes.push(index),
        }
    }
    let first_completions = first_completions(&by_revision);
    let mut matching = Matching::default();
    let mut placed = Vec::new();
    let mut state = State::new();
    let revisions: BTreeSet<u64> = replay.revisions().chain(by_revision.keys().copied()).collect();
    for revision in revisions {
        let mut authors: Vec<&Operation> = Vec::new();
        let (mut writers, mut readers) = (Vec::new(), Vec::new());
        for operation in by_revision.remove(&revision).unwrap_or_default() {
            match &operation.action {
                Action::Txn { conditions, writes } => writers.push((operation, conditions, writes)),
                Action::Read { .. } => readers.push(operation),
            }
        }
        // Find the operations that could have created this revision from the previous state.
        let made = replay.writes(revision);
        let mut others = Vec::new();
        for (operation, conditions, writes) in writers {
            let claims = matches!(operation.outcome, Outcome::Txn { succeeded: true, changed: true, .. });
            if claims && !made.is_empty() && hold(&state, conditions) && effect(&state, writes) == made {
                authors.push(operation);
            } else {
                others.push((operation, conditions, writes));
            }
        }
        let before = state.clone_if(!others.is_empty());
        if !made.is_empty() {
            if authors.is_empty() {
                let fits = |index: &usize| {
                    let (_, conditions, writes) = open[*index];
                    hold(&state, conditions) && effect(&state, writes) == made
                };
                // Remove the match, because one request creates at most one revision.
                let by_value = made
                    .iter()
                    .find_map(|write| open_puts.remove(&(write.key.as_str(), write.value.as_deref()?)));
                let fitting: Vec<usize> = match by_value {
                    Some(index) => [index].into_iter().filter(fits).collect(),
                    None => open_deletes.iter().copied().filter(fits).collect(),
                };
                let deadline = first_completions.range(revision..).next().map_or(u64::MAX, |(_, at)| *at);
                let (in_time, too_late): (Vec<usize>, _) =
                    fitting.into_iter().partition(|index| open[*index].0.called <= deadline);
                // A delete can fit several revisions, so a later one may need the delete that an earlier one took.
                if !matching.add(in_time) {
                    let late = too_late.first().ok_or_else(|| {
                        Verdict::violation(
                            format!("revision {revision} does not match any complete client write"),
                            format!(
                                "{made:?}\n{}",
                                show_all(others.iter().map(|(operation, ..)| *operation))
                            ),
                        )
                    })?;
                    // `real_time` reports it together with the operation that it would precede.
                    authors.push(open[*late].0);
                }
            }
            if authors.len() > 1 {
                return Err(Verdict::violation_by(
                    format!("revision {revision} was acknowledged to more than one writer"),
                    authors.iter().map(|operation| operation.highlight()),
                ));
            }
        }
        replay::apply(&mut state, revision, made);
        placed.extend(authors.into_iter().map(|operation| Placed { operation, revision, made: true }));
        for (operation, conditions, writes) in others {
            let right = match operation.outcome {
                Outcome::Txn { changed: true, .. } => false,
                Outcome::Txn { succeeded: true, .. } => {
                    hold(&state, conditions) && effect(&state, writes).is_empty()
                }
                _ => !hold(&state, conditions),
            };
            if !right {
                let what = format!("a transaction response contradicts the contents of revision {revision}");
                return Err(Verdict::violation_by(what, [operation.highlight()])
                    .with_detail(&format!("revision {revision}: {made:?}\nbefore: {before:?}")));
            }
            placed.push(Placed { operation, revision, made: false });
        }
        for operation in readers {
            read(&state, operation)?;
            placed.push(Placed { operation, revision, made: false });
        }
    }
    Ok(placed)
}

/// Returns, for each revision, the earliest time at which a client knew that the store had reached it.
fn first_completions(by_revision: &BTreeMap<u64, Vec<&Operation>>) -> BTreeMap<u64, u64> {
    let mut earliest = u64::MAX;
    let completion = |(revision, operations): (&u64, &Vec<&Operation>)| {
        let ordered = operations.iter().filter(|operation| is_ordered_in_real_time(operation));
        earliest = ordered.filter_map(|operation| operation.returned).fold(earliest, u64::min);
        (*revision, earliest)
    };
    by_revision.iter().rev().map(completion).collect()
}

fn is_ordered_in_real_time(operation: &Operation) -> bool {
    !matches!(operation.action, Action::Read { linearizable: false, .. } | Action::Read { at: Some(_), .. })
}

/// Clones the state only if a counterexample may need it, since cloning at every revision is too expensive.
trait CloneIf {
    fn clone_if(&self, wanted: bool) -> Option<State>;
}

impl CloneIf for State {
    fn clone_if(&self, wanted: bool) -> Option<State> {
        (wanted && self.len() <= 20).then(|| self.clone())
    }
}

fn hold(state: &State, conditions: &[Condition]) -> bool {
    conditions
        .iter()
        .all(|condition| state.get(&condition.key).map_or(0, |kv| kv.mod_revision) == condition.mod_revision)
}

/// Returns the writes that modify the state, which excludes deletes of absent keys.
fn effect(state: &State, writes: &[Write]) -> Vec<Write> {
    writes.iter().filter(|write| write.value.is_some() || state.contains_key(&write.key)).cloned().collect()
}

fn read(state: &State, operation: &Operation) -> Result<(), Verdict> {
    let (Action::Read { span, .. }, Outcome::Read { revision, kvs }) =
        (&operation.action, &operation.outcome)
    else {
        return Ok(());
    };
    let upper = span.end.as_deref().filter(|end| *end > span.start.as_str());
    let empty = span.end.is_some() && upper.is_none();
    let present_keys: Vec<_> = state
        .range::<str, _>((Bound::Included(span.start.as_str()), Bound::Unbounded))
        .take_while(|(key, _)| !empty && upper.is_none_or(|end| key.as_str() < end))
        .map(|(_, kv)| kv)
        .collect();
    if kvs.iter().ne(present_keys.iter().copied()) {
        let what = format!("a read does not match the state at revision {revision}");
        return Err(Verdict::violation_by(what, [operation.highlight()])
            .with_detail(&format!("expected {present_keys:?}")));
    }
    Ok(())
}

fn real_time(mut placed: Vec<Placed<'_>>) -> Verdict {
    placed.retain(|p| is_ordered_in_real_time(p.operation));
    // An indeterminate write may take effect after its client has timed out.
    let mut returns: Vec<(u64, u64, &Operation)> = placed
        .iter()
        .filter(|p| p.operation.outcome != Outcome::Open)
        .filter_map(|p| Some((p.operation.returned?, p.revision, p.operation)))
        .collect();
    returns.sort_by_key(|(returned, revision, _)| (*returned, *revision));
    placed.sort_by_key(|p| p.operation.called);
    let mut returns = returns.into_iter().peekable();
    // The highest revision among the operations completed so far, and its operation.
    let mut newest: Option<(u64, &Operation)> = None;
    for p in placed {
        while let Some((_, revision, operation)) = returns.next_if(|(at, ..)| *at < p.operation.called) {
            if newest.is_none_or(|(known, _)| revision > known) {
                newest = Some((revision, operation));
            }
        }
        let Some((known, operation)) = newest else { continue };
        if p.revision < known || (p.made && p.revision == known) {
            let what = if p.made { "a write was ordered before" } else { "a response was older than" };
            return Verdict::violation_by(
                format!(
                    "{what} an operation that completed before it was invoked: revision {} after {known}",
                    p.revision
                ),
                [operation.highlight(), p.operation.highlight()],
            );
        }
    }
    Verdict::Pass
}

fn show_all<'a>(operations: impl Iterator<Item = &'a Operation>) -> String {
    operations.take(8).map(|operation| operation.highlight().to_string()).collect::<Vec<_>>().join("\n")
}
