//! Builders for test histories.

use checker::{
    Action, Condition, History, Kv, Operation, Outcome, Span, Verdict, WatchEvent, WatchItem, WatchLog, Write,
};

/// Returns an operation with the given invocation and completion times.
pub(crate) fn operation(times: (u64, u64), action: Action, outcome: Outcome) -> Operation {
    Operation { client: times.0, called: times.0, returned: Some(times.1), action, outcome }
}

pub(crate) fn set(key: &str, value: &str) -> Write {
    Write { key: key.into(), value: Some(value.into()) }
}

pub(crate) fn delete_write(key: &str) -> Write {
    Write { key: key.into(), value: None }
}

pub(crate) fn done(revision: u64) -> Outcome {
    Outcome::Txn { succeeded: true, changed: true, revision }
}

pub(crate) fn put(times: (u64, u64), key: &str, value: &str, outcome: Outcome) -> Operation {
    operation(times, Action::Txn { conditions: vec![], writes: vec![set(key, value)] }, outcome)
}

pub(crate) fn cas(
    times: (u64, u64),
    expected: (u64, Option<&str>),
    write: Write,
    outcome: Outcome,
) -> Operation {
    let condition =
        Condition { key: write.key.clone(), mod_revision: expected.0, value: expected.1.map(str::to_owned) };
    operation(times, Action::Txn { conditions: vec![condition], writes: vec![write] }, outcome)
}

pub(crate) fn kv(key: &str, value: &str, create: u64, modified: u64, version: u64) -> Kv {
    Kv { key: key.into(), value: value.into(), create_revision: create, mod_revision: modified, version }
}

pub(crate) fn read(times: (u64, u64), span: Span, revision: u64, kvs: Vec<Kv>) -> Operation {
    let action = Action::Read { span, at: None, linearizable: true };
    operation(times, action, Outcome::Read { revision, kvs })
}

pub(crate) fn event(kv: Kv, prev: Option<Kv>) -> WatchEvent {
    WatchEvent { key: kv.key.clone(), is_create: kv.version == 1, kv: Some(kv), prev }
}

pub(crate) fn deleted(prev: Kv) -> WatchEvent {
    WatchEvent { key: prev.key.clone(), is_create: false, kv: None, prev: Some(prev) }
}

pub(crate) fn events(revision: u64, events: Vec<WatchEvent>) -> WatchItem {
    WatchItem::Events { revision, events }
}

pub(crate) fn watch(span: Span, start: u64, items: Vec<WatchItem>) -> WatchLog {
    WatchLog { client: 0, span, start, items, with_prev: true, complete: true }
}

/// `a=1` in 2, `b=1` and `a=2` in 3, `a` deleted in 4, `a=3` in 5.
pub(crate) fn four_revisions() -> Vec<WatchItem> {
    vec![
        events(2, vec![event(kv("a", "a1", 2, 2, 1), None)]),
        events(
            3,
            vec![
                event(kv("b", "b1", 3, 3, 1), None),
                event(kv("a", "a2", 2, 3, 2), Some(kv("a", "a1", 2, 2, 1))),
            ],
        ),
        events(4, vec![deleted(kv("a", "a2", 2, 3, 2))]),
        events(5, vec![event(kv("a", "a3", 5, 5, 1), None)]),
    ]
}

/// Returns the sequential writes that produce [`four_revisions`].
pub(crate) fn four_writes() -> Vec<Operation> {
    let two = Action::Txn { conditions: vec![], writes: vec![set("b", "b1"), set("a", "a2")] };
    vec![
        put((10, 20), "a", "a1", done(2)),
        operation((30, 40), two, done(3)),
        cas((50, 60), (3, Some("a2")), delete_write("a"), done(4)),
        put((70, 80), "a", "a3", done(5)),
    ]
}

pub(crate) fn history(operations: Vec<Operation>, watches: Vec<WatchLog>) -> History {
    History { operations, watches, final_revision: Some(5), ..History::default() }
}

/// Returns the sample history with additional operations and watches.
pub(crate) fn sample(more: Vec<Operation>, watches: Vec<WatchLog>) -> History {
    let operations = [four_writes(), more].concat();
    history(operations, [vec![watch(Span::all(), 1, four_revisions())], watches].concat())
}

pub(crate) fn check_pass(history: &History) {
    let json = history.to_json().expect("JSON");
    let verdict = checker::check(&History::from_json(&json).expect("JSON"));
    assert_eq!(verdict, Verdict::Pass, "{verdict}");
}

pub(crate) fn check_violation(history: &History, expected: &str) {
    match checker::check(history) {
        Verdict::Violation { what, .. } if what.contains(expected) => {}
        other => panic!("expected violation {expected:?}, got {other}"),
    }
}
