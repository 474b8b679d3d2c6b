//! Verdicts need evidence, and the rules about faults, store leases and pods.

use checker::{Action, Fault, History, Outcome, PodChange, PodEvent, Span, StoreLease, Verdict};

use crate::build::*;

#[track_caller]
fn check_unknown(history: &History, expected: &str) {
    let verdict = checker::check(history);
    assert!(matches!(&verdict, Verdict::Unknown { why } if why.contains(expected)), "{verdict}");
}

#[test]
fn history_without_a_response_is_unknown() {
    check_unknown(&History::default(), "no acknowledged operation");
    let operations = vec![put((1, 2), "a", "x", Outcome::Open)];
    check_unknown(&History { operations, ..History::default() }, "no acknowledged operation");
}

#[test]
fn missing_watches_neither_pass_nor_hide_a_violation() {
    let mut history = History { operations: four_writes(), ..History::default() };
    check_unknown(&history, "watches reached only 1");
    history.operations.push(read((41, 45), Span::key("a"), 2, vec![kv("a", "a1", 2, 2, 1)]));
    check_violation(&history, "older than");
}

#[test]
fn read_needs_a_writer() {
    let mut history = History::default();
    history.by_value.push(read((4, 5), Span::key("a"), 0, vec![kv("a", "x", 0, 0, 0)]));
    check_violation(&history, "not linearizable");
    history.by_value.push(put((1, 2), "a", "x", Outcome::Open));
    check_pass(&history);
}

#[test]
fn shared_store_may_skip_revisions() {
    let items = vec![events(12, vec![event(kv("a", "x", 12, 12, 1), None)])];
    let operations = vec![put((1, 2), "a", "x", done(12)), read((0, 1), Span::all(), 11, vec![])];
    let mut history =
        History { final_revision: Some(12), ..history(operations, vec![watch(Span::all(), 10, items)]) };
    check_unknown(&history, "revision 2");
    history.shared_since = Some(9);
    check_pass(&history);
    history.shared_since = Some(8);
    check_unknown(&history, "revision 9");
}

#[test]
fn minority_must_be_silent() {
    // Client IDs equal invocation times. The write of client 70 takes from 70 to 80.
    let partitioned = |from, until, minority: u64| {
        let mut history = sample(vec![put((71, 75), "b", "lost", Outcome::Refused)], vec![]);
        history.clients = [(70, 1), (71, 2)].into();
        history.faults = vec![Fault { from, until, minority: vec![minority], ..Fault::default() }];
        history
    };
    check_pass(&partitioned(65, 85, 2));
    check_violation(&partitioned(65, 85, 1), "member 1 acknowledged a request");
    check_unknown(&partitioned(65, 85, 3), "member 3 got no request");
    for (from, until) in [(70, 79), (71, 85)] {
        let mut history = partitioned(from, until, 1);
        history.clients.insert(71, 1);
        check_pass(&history);
    }
}

#[test]
fn majority_must_serve_steadily() {
    // A fault of `ticks` tenths of a second, with a write in each.
    let during = |ticks: u64, is_served: fn(u64) -> bool| {
        const TICK: u64 = 100_000_000;
        let write = |tick: u64| {
            let outcome = if is_served(tick) { done(0) } else { Outcome::Refused };
            put((tick * TICK + 2, tick * TICK + 3), "a", &tick.to_string(), outcome)
        };
        let by_value = (0..ticks).map(write).chain([read((0, 1), Span::key("a"), 0, vec![])]).collect();
        let faults = vec![Fault { until: ticks * TICK, must_serve: true, ..Fault::default() }];
        History { by_value, faults, ..History::default() }
    };
    check_pass(&during(40, |tick| tick > 15));
    check_pass(&during(300, |tick| !(100..150).contains(&tick)));
    check_violation(&during(40, |_| false), "acknowledged no write");
    check_violation(&during(300, |tick| tick == 299), "acknowledged 1 of 300");
    check_violation(&during(300, |tick| tick % 30 < 12), "never served steadily");
    check_violation(&during(300, |tick| tick < 50), "stopped acknowledging writes for 25 s");
    check_unknown(&during(40, |tick| tick == 20), "too few writes");
    check_unknown(&during(0, |_| true), "the majority got no write");
    let starvation = vec![checker::Starvation { resource: "CPU".into(), from: 0, until: 30_000_000_000 }];
    check_unknown(&History { starvation, ..during(300, |tick| tick < 50) }, "starved of CPU");
}

#[test]
fn history_without_a_read_is_unknown() {
    check_unknown(&History { by_value: four_writes(), ..History::default() }, "no acknowledged read");
}

#[test]
fn fractured_read_is_caught_without_revisions() {
    let seen = |kvs| {
        let both = Action::Txn { conditions: vec![], writes: vec![set("a", "1"), set("b", "1")] };
        let by_value = vec![operation((1, 4), both, done(0)), read((2, 3), Span::all(), 0, kvs)];
        History { by_value, ..History::default() }
    };
    check_pass(&seen(vec![]));
    check_pass(&seen(vec![kv("a", "1", 0, 0, 0), kv("b", "1", 0, 0, 0)]));
    check_violation(&seen(vec![kv("a", "1", 0, 0, 0)]), "keyspace is not linearizable");
}

#[test]
fn store_leases_expire_neither_early_nor_late() {
    const SECOND: u64 = 1_000_000_000;
    let observed = |present: u64, absent: Option<u64>| {
        let (present, absent) = (present * SECOND, absent.map(|absent| absent * SECOND));
        let lease =
            StoreLease { client: 1, ttl: 2 * SECOND, renewed: SECOND, abandoned: SECOND, present, absent };
        History { store_leases: vec![lease], ..sample(vec![], vec![]) }
    };
    check_pass(&observed(2, Some(3)));
    check_violation(&observed(1, Some(2)), "1000 ms early");
    check_unknown(&observed(2, None), "no lease was seen to expire");
    let mut late = observed(9, Some(10));
    check_violation(&late, "outlived its TTL");
    late.faults.push(Fault { from: SECOND, recovered: Some(4 * SECOND), ..Fault::default() });
    check_pass(&late);
}

#[test]
fn duplicate_and_rebound_pods_are_caught() {
    use PodChange::{Bound, Created, Deleted, Scaled};
    let with = |changes: &[PodChange]| {
        let start = [Scaled(2), Created("a".into()), Created("b".into()), Bound("a".into(), "n1".into())];
        let events = (1..).zip(start.iter().chain(changes).cloned());
        let pod_events =
            events.map(|(revision, change)| PodEvent { revision, owner: "web".into(), change }).collect();
        History { pod_events, ..sample(vec![], vec![]) }
    };
    check_pass(&with(&[Deleted("a".into()), Created("c".into()), Scaled(3), Created("d".into())]));
    check_violation(&with(&[Created("c".into())]), "duplicate pod");
    check_violation(&with(&[Scaled(1), Deleted("a".into()), Created("c".into())]), "duplicate pod");
    check_violation(&with(&[Bound("a".into(), "n2".into())]), "two nodes");
}
