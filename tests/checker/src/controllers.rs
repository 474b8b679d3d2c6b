//! Rules for a Kubernetes controller, judged from its requests and the history of the objects. As in Sieve (OSDI 2022),
//! the oracle is differential: runs without faults are the [`Reference`].

mod end_state;
mod trace;

use std::collections::{BTreeMap, BTreeSet};

use self::end_state::{EndState, Names};
pub use self::end_state::{Ignore, NEMESIS_ANNOTATION};
pub use self::trace::{Author, Change, Event, ObjectName, Request, Trace, uids};
use crate::verdict::{Finding, Verdict};

/// The rule that every object of the reference exists, with the same fields.
pub const SAME_STATE: &str = "it reaches the same end state";
/// The rule that no other object exists.
pub const NO_LEAKS: &str = "it leaks and duplicates nothing";
/// The rule that a deletion does not hit the successor of the object that it was meant for.
pub const SPARES_NEWER: &str = "it deletes no newer object of the same name";

/// Two runs without faults ended with different objects, so there is nothing to compare with.
#[derive(Debug, thiserror::Error)]
#[error("two runs without faults ended with different numbers of {0}")]
pub struct Nondeterministic(ObjectName);

/// How a field differs between runs without faults.
#[derive(Debug)]
enum Volatile {
    /// As a password does, which may be anything but must be there.
    Value,
    Presence,
}

/// What a controller does without faults.
#[derive(Debug)]
pub struct Reference {
    state: EndState,
    names: Names,
    ignored: Vec<Ignore>,
    volatile: BTreeMap<(ObjectName, String), Volatile>,
    deletions: BTreeMap<ObjectName, usize>,
}

impl Reference {
    /// Learns from two runs without faults.
    pub fn new(first: &Trace, second: &Trace, ignored: &[Ignore]) -> Result<Reference, Nondeterministic> {
        let names = Names::learn(first, second);
        let [state, other] = [first, second].map(|trace| end_state::of(trace, &names, ignored));
        let mut volatile = BTreeMap::new();
        for name in state.keys().chain(other.keys()) {
            match (state.get(name), other.get(name)) {
                (Some(one), Some(two)) if one.names.len() == two.names.len() => {
                    for path in one.differences(two) {
                        let how =
                            if one.has(path) && two.has(path) { Volatile::Value } else { Volatile::Presence };
                        volatile.insert((name.clone(), path.clone()), how);
                    }
                }
                _ => return Err(Nondeterministic(name.clone())),
            }
        }
        Ok(Reference { state, names, ignored: ignored.to_vec(), volatile, deletions: count_deletions(first) })
    }

    /// Returns the fields whose values are not compared, because they differ even without faults.
    pub fn volatile_fields(&self) -> Vec<String> {
        let fields = self.volatile.keys().map(|(name, path)| format!("{}:{path}", name.plural()));
        fields.collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Compares the objects at the end of `trace`. The caller decides whether the controller has had enough time.
    pub fn compare(&self, trace: &Trace) -> [Finding; 2] {
        let state = end_state::of(trace, &self.names, &self.ignored);
        let (mut surplus, mut different) = (Vec::new(), Vec::new());
        for (name, found) in &state {
            let Some(expected) = self.state.get(name) else {
                surplus.push(format!("{name} is left over"));
                continue;
            };
            let (count, wanted) = (found.names.len(), expected.names.len());
            if count != wanted {
                let lines = if count > wanted { &mut surplus } else { &mut different };
                lines.push(format!("{name}: {count} instead of {wanted} ({})", found.names.join(", ")));
                continue;
            }
            for path in expected.differences(found) {
                let is_excused = match self.volatile.get(&(name.clone(), path.clone())) {
                    Some(Volatile::Presence) => true,
                    Some(Volatile::Value) => found.has(path),
                    None => false,
                };
                if !is_excused {
                    let (mut is, mut was) = (found.show(path), expected.show(path));
                    // Findings go into reports, which must not contain the values of Secrets.
                    if name.resource == "secrets" && path.starts_with("data.") {
                        if found.has(path) {
                            is = "a different value".to_owned();
                        }
                        if expected.has(path) {
                            was = "the expected value".to_owned();
                        }
                    }
                    different.push(format!("{name}: {path} is {is} instead of {was}"));
                }
            }
        }
        let missing = self.state.keys().filter(|name| !state.contains_key(name));
        different.splice(..0, missing.map(|name| format!("{name} is missing")));
        let objects: usize = state.values().map(|group| group.names.len()).sum();
        [(NO_LEAKS, surplus), (SAME_STATE, different)].map(|(rule, lines)| {
            let verdict = match lines.split_first() {
                Some((first, rest)) => Verdict::violation(first, rest.join("\n")),
                None => Verdict::Pass,
            };
            Finding::new(rule, format!("objects: {objects}"), verdict)
        })
    }

    /// Finds a deletion by a replica that knew only a predecessor of the object, or of its owner. One that also happens
    /// without faults is taken to be intended.
    pub fn check_deletions(&self, trace: &Trace) -> Finding {
        let counts = count_deletions(trace);
        let mut verdict = Verdict::Pass;
        for (request, victim) in trace.deletions() {
            if counts.get(&victim.name) <= self.deletions.get(&victim.name) {
                continue;
            }
            let owners = victim.object["metadata"]["ownerReferences"].as_array().into_iter().flatten();
            for uid in
                [victim.uid.as_str()].into_iter().chain(owners.filter_map(|owner| owner["uid"].as_str()))
            {
                verdict = verdict.and(|| check_known(trace, request, victim, uid));
            }
        }
        Finding::new(SPARES_NEWER, format!("deletions: {}", counts.values().sum::<usize>()), verdict)
    }
}

fn count_deletions(trace: &Trace) -> BTreeMap<ObjectName, usize> {
    let mut counts = BTreeMap::new();
    for (_, change) in trace.deletions() {
        *counts.entry(change.name.clone()).or_default() += 1;
    }
    counts
}

/// Fails if the sender of `request` had seen a predecessor of the object `uid`, but not that object.
fn check_known(trace: &Trace, request: &Request, victim: &Change, uid: &str) -> Verdict {
    let seen_at = |change: &Change| {
        let key = (request.replica, change.name.resource.clone(), change.uid.clone());
        trace.seen.get(&key).copied().filter(|at| *at <= request.called)
    };
    let Some(newer) = trace.changes.iter().find(|change| change.uid == uid) else { return Verdict::Pass };
    let is_own = trace.request_of(newer).is_some_and(|creation| creation.replica == request.replica);
    if is_own || seen_at(newer).is_some() {
        return Verdict::Pass;
    }
    let older = trace.changes.iter().filter(|old| old.name == newer.name && old.revision < newer.revision);
    let Some((older, seen)) = older.rev().find_map(|old| Some((old, seen_at(old)?))) else {
        return Verdict::Pass;
    };
    let replica = format!("replica {}", request.replica);
    let mut moments = [
        (seen, format!("{replica} sees {} with UID {}", older.name, older.uid)),
        (newer.at, format!("a new {} is created with UID {uid}", newer.name)),
        (victim.at, format!("{replica} deletes {} with UID {}", victim.name, victim.uid)),
    ];
    moments.sort();
    let what = format!("{replica} deleted {}, but had seen only an earlier {}", victim.name, newer.name);
    Verdict::violation(
        what,
        moments.map(|(at, text)| format!("{:7.2} s  {text}", at as f64 / 1e9)).join("\n"),
    )
}
