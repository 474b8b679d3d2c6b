//! Linearizability by value. Operations on one key are linearizable if each key's subhistory is; those on several keys
//! must also be atomic.
//!
//! [`crate::witness`] trusts the returned revisions to give the order. This check uses only values, and
//! either finds an order or proves that none exists.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{Action, Condition, Operation, Outcome, Write};
use crate::replay::Replay;
use crate::verdict::Verdict;
use crate::wgl::{Call, Model, judge};

/// Checks the subhistory of each key with a budget of `steps_max` steps.
///
/// Given a replay, indeterminate writes whose values never appear in it are discarded, which
/// shortens the search.
pub fn check(operations: &[Operation], replay: Option<&Replay>, steps_max: u64) -> Verdict {
    let values: Option<BTreeSet<&str>> = replay.map(|replay| replay.values().collect());
    let took_effect = |operation: &Operation| match (&operation.action, &operation.outcome, &values) {
        (Action::Txn { writes, .. }, Outcome::Open, Some(values)) => {
            writes.iter().all(|write| write.value.as_deref().is_none_or(|value| values.contains(value)))
        }
        _ => true,
    };
    let operations: Vec<&Operation> = operations.iter().filter(|operation| took_effect(operation)).collect();
    let operations = operations.as_slice();
    let mut verdict = Verdict::Pass;
    for (key, parts) in by_key(operations) {
        verdict = verdict.and(|| check_key(&key, &parts, operations, steps_max));
    }
    verdict
}

/// Checks that operations on several keys took effect at one instant, by a search over the whole keyspace.
///
/// The search is skipped if all such operations are among `witnessed`, whose revisions prove that far more cheaply.
pub fn check_atomicity(operations: &[Operation], witnessed: &[Operation], steps_max: u64) -> Verdict {
    let mut calls: BTreeMap<usize, Call<Vec<(String, RegisterOp)>>> = BTreeMap::new();
    for (key, parts) in by_key(&operations.iter().collect::<Vec<_>>()) {
        for (index, Call { called, returned, op }) in parts {
            calls
                .entry(index)
                .or_insert(Call { called, returned, op: Vec::new() })
                .op
                .push((key.clone(), op));
        }
    }
    let identity = |operation: &Operation| (operation.client, operation.called);
    let witnessed: BTreeSet<(u64, u64)> = witnessed.iter().map(identity).collect();
    if calls
        .iter()
        .all(|(index, call)| call.op.len() == 1 || witnessed.contains(&identity(&operations[*index])))
    {
        return Verdict::Pass;
    }
    let (indexes, calls): (Vec<usize>, Vec<_>) = calls.into_iter().unzip();
    judge(&Keyspace, "the keyspace", &calls, steps_max, |call| operations[indexes[call]].highlight())
}

/// All registers together.
struct Keyspace;

impl Model for Keyspace {
    type State = BTreeMap<String, String>;
    type Op = Vec<(String, RegisterOp)>;

    fn initial(&self) -> Self::State {
        BTreeMap::new()
    }

    fn step(&self, state: &Self::State, op: &Self::Op) -> Option<Self::State> {
        let mut next = state.clone();
        for (key, part) in op {
            if let Some(value) = Register(None).step(&next.remove(key), part)? {
                next.insert(key.clone(), value);
            }
        }
        Some(next)
    }

    fn is_read_only(&self, op: &Self::Op) -> bool {
        op.iter().all(|(_, part)| Register(None).is_read_only(part))
    }
}

/// The projection of an operation onto one key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum RegisterOp {
    /// A write or compare-and-set.
    Write { expected: Option<Option<String>>, value: Option<String> },
    /// Appends to the value. Only imported histories have it.
    Append { suffix: String },
    /// A failed compare-and-set: the value differed from `expected`.
    Differs { expected: Option<String> },
    /// A read that returned `value`.
    Read { value: Option<String> },
}

/// A register that starts with the given value.
pub(crate) struct Register(pub(crate) Option<String>);

impl Model for Register {
    type State = Option<String>;
    type Op = RegisterOp;

    fn initial(&self) -> Option<String> {
        self.0.clone()
    }

    fn step(&self, state: &Option<String>, op: &RegisterOp) -> Option<Option<String>> {
        match op {
            RegisterOp::Write { expected, value } => {
                expected.as_ref().is_none_or(|expected| expected == state).then(|| value.clone())
            }
            RegisterOp::Append { suffix } => {
                Some(Some(format!("{}{suffix}", state.as_deref().unwrap_or(""))))
            }
            RegisterOp::Differs { expected } => (state != expected).then(|| state.clone()),
            RegisterOp::Read { value } => (state == value).then(|| state.clone()),
        }
    }

    fn is_read_only(&self, op: &RegisterOp) -> bool {
        matches!(op, RegisterOp::Differs { .. } | RegisterOp::Read { .. })
    }
}

type Parts = Vec<(usize, Call<RegisterOp>)>;

fn by_key(operations: &[&Operation]) -> BTreeMap<String, Parts> {
    // Keys that were only read count too: their values must not come from nowhere.
    let mut keys: BTreeSet<&str> = BTreeSet::new();
    for operation in operations {
        if let Action::Txn { writes, .. } = &operation.action {
            keys.extend(writes.iter().map(|write| write.key.as_str()));
        }
        if let Outcome::Read { kvs, .. } = &operation.outcome {
            keys.extend(kvs.iter().map(|kv| kv.key.as_str()));
        }
    }
    let mut by_key: BTreeMap<String, Parts> = BTreeMap::new();
    for (index, operation) in operations.iter().enumerate() {
        let mut part = |key: &str, op: RegisterOp| {
            let returned = operation.returned.filter(|_| operation.outcome != Outcome::Open);
            let call = Call { called: operation.called, returned, op };
            by_key.entry(key.to_owned()).or_default().push((index, call));
        };
        match (&operation.action, &operation.outcome) {
            (Action::Txn { conditions, writes }, outcome) => txn(conditions, writes, outcome, &mut part),
            (Action::Read { span, at: None, linearizable: true }, Outcome::Read { kvs, .. }) => {
                for key in keys.range(span.start.as_str()..).take_while(|key| span.contains(key)) {
                    let value = kvs.iter().find(|kv| kv.key == *key).map(|kv| kv.value.clone());
                    part(key, RegisterOp::Read { value });
                }
            }
            (Action::Read { .. }, _) => {}
        }
    }
    by_key
}

fn txn(
    conditions: &[Condition],
    writes: &[Write],
    outcome: &Outcome,
    part: &mut impl FnMut(&str, RegisterOp),
) {
    // Translate the revision comparison into a value comparison. A condition with an unknown value is
    // ignored.
    let expected_value = |condition: &Condition| match (&condition.value, condition.mod_revision) {
        (None, 1..) => None,
        (value, _) => Some(value.clone()),
    };
    let expected =
        |key: &str| conditions.iter().find(|condition| condition.key == key).and_then(expected_value);
    match outcome {
        Outcome::Txn { succeeded: true, .. } | Outcome::Open => {
            let certain = *outcome != Outcome::Open;
            for Write { key, value } in writes {
                part(key, RegisterOp::Write { expected: expected(key), value: value.clone() });
            }
            if certain {
                for condition in conditions.iter().filter(|c| writes.iter().all(|write| write.key != c.key)) {
                    if let Some(value) = expected_value(condition) {
                        part(&condition.key, RegisterOp::Read { value });
                    }
                }
            }
        }
        // With several conditions, the response does not identify the one that failed.
        Outcome::Txn { succeeded: false, .. } => {
            if let [condition] = conditions
                && let Some(expected) = expected_value(condition)
            {
                part(&condition.key, RegisterOp::Differs { expected });
            }
        }
        Outcome::Read { .. } | Outcome::Refused => {}
    }
}

fn check_key(key: &str, parts: &Parts, operations: &[&Operation], steps_max: u64) -> Verdict {
    let calls: Vec<Call<RegisterOp>> = parts.iter().map(|(_, call)| call.clone()).collect();
    judge(&Register(None), &format!("key {key}"), &calls, steps_max, |call| {
        operations[parts[call].0].highlight()
    })
}

/// Checks that all reads, linearizable or not, return only values that some client tried to write.
pub fn check_origins(operations: &[Operation]) -> Verdict {
    let mut written = BTreeSet::new();
    for operation in operations {
        if let (Action::Txn { writes, .. }, Outcome::Open | Outcome::Txn { succeeded: true, .. }) =
            (&operation.action, &operation.outcome)
        {
            written.extend(writes.iter().map(|write| (&write.key, write.value.as_ref())));
        }
    }
    for operation in operations {
        if let Outcome::Read { kvs, .. } = &operation.outcome
            && let Some(kv) = kvs.iter().find(|kv| !written.contains(&(&kv.key, Some(&kv.value))))
        {
            let what = format!("a read returned a value of key {} that no client wrote", kv.key);
            return Verdict::violation_by(what, [operation.highlight()]);
        }
    }
    Verdict::Pass
}
