//! One test per rule, with a history that satisfies it and histories that violate it.

use checker::{
    Action, History, KeyChange, KeyHistoryLog, LeaseClaim, Operation, Outcome, ReplicaSample, Span, Verdict,
    WatchItem, registers,
};

use crate::build::*;

#[test]
fn a_correct_history_passes() {
    let reads = vec![
        read((15, 25), Span::key("a"), 1, vec![]),
        read((22, 35), Span::all(), 2, vec![kv("a", "a1", 2, 2, 1)]),
        read((61, 62), Span::all(), 4, vec![kv("b", "b1", 3, 3, 1)]),
        cas(
            (61, 75),
            (3, Some("a2")),
            set("a", "x"),
            Outcome::Txn { succeeded: false, changed: false, revision: 4 },
        ),
    ];
    check_pass(&sample(reads, vec![]));
}

#[test]
fn a_stale_read_is_caught() {
    let stale = read((41, 45), Span::key("a"), 2, vec![kv("a", "a1", 2, 2, 1)]);
    check_violation(&sample(vec![stale], vec![]), "older than");
}

#[test]
fn read_of_a_nonexistent_state_is_caught() {
    let torn = read((41, 45), Span::all(), 3, vec![kv("a", "a2", 2, 3, 2)]);
    check_violation(&sample(vec![torn], vec![]), "does not match the state");
}

#[test]
fn lost_write_is_caught() {
    let lost = put((90, 95), "a", "a4", done(6));
    check_violation(&sample(vec![lost], vec![]), "the store ended at revision 5");
    let overwritten = put((81, 82), "a", "a9", done(5));
    check_violation(&sample(vec![overwritten], vec![]), "contradicts the contents");
}

#[test]
fn partial_write_is_caught() {
    let mut half = sample(vec![], vec![]);
    let mut items = four_revisions();
    items[1] = events(3, vec![event(kv("b", "b1", 3, 3, 1), None)]);
    half.watches[0].items = items;
    check_violation(&half, "any complete client write");
}

#[test]
fn indeterminate_write_cannot_precede_its_invocation() {
    let mut history = sample(vec![put((85, 99), "b", "never", Outcome::Open)], vec![]);
    history.operations[3].outcome = Outcome::Open;
    check_pass(&history);
    history.operations[3].called = 100;
    history.operations.push(read((90, 95), Span::key("a"), 5, vec![kv("a", "a3", 5, 5, 1)]));
    check_violation(&history, "a write was ordered before");
    history.operations[3].outcome = Outcome::Refused;
    check_violation(&history, "any complete client write");
}

#[test]
fn earliest_indeterminate_delete_is_matched() {
    let delete =
        |called| Operation { called, ..cas((0, 0), (3, Some("a2")), delete_write("a"), Outcome::Open) };
    let mut history = sample(vec![delete(90), delete(45)], vec![]);
    history.operations.remove(2);
    check_pass(&history);
}

/// Revision 4 fits both deletes, and revision 6 only the one that was invoked first.
#[test]
fn indeterminate_deletes_may_take_effect_out_of_order() {
    let unconditional = |called| {
        let action = Action::Txn { conditions: vec![], writes: vec![delete_write("a")] };
        operation((called, called + 1), action, Outcome::Open)
    };
    let with_deletes = |deletes: Vec<Operation>| {
        let mut history = sample([deletes, vec![read((90, 95), Span::key("a"), 6, vec![])]].concat(), vec![]);
        history.operations.remove(2);
        history.watches[0].items.push(events(6, vec![deleted(kv("a", "a3", 5, 5, 1))]));
        History { final_revision: Some(6), ..history }
    };
    let conditional = cas((50, 60), (3, Some("a2")), delete_write("a"), Outcome::Open);
    check_pass(&with_deletes(vec![unconditional(45), conditional.clone(), unconditional(100)]));
    check_violation(&with_deletes(vec![unconditional(45)]), "revision 6 does not match");
    check_violation(&with_deletes(vec![conditional, unconditional(100)]), "a write was ordered before");
}

#[test]
fn duplicate_write_is_caught() {
    for outcome in [done(2), Outcome::Open] {
        let first = kv("a", "x", 2, 2, 1);
        let twice = vec![
            events(2, vec![event(first.clone(), None)]),
            events(3, vec![event(kv("a", "x", 2, 3, 2), Some(first))]),
        ];
        let mut history = history(vec![put((10, 20), "a", "x", outcome)], vec![watch(Span::all(), 1, twice)]);
        history.final_revision = Some(3);
        check_violation(&history, "revision 3 does not match any complete client write");
    }
}

#[test]
fn violated_txn_condition_is_caught() {
    let mut history = sample(vec![], vec![]);
    history.operations[2] = cas((50, 60), (2, Some("a1")), delete_write("a"), done(4));
    check_violation(&history, "any complete client write");
}

#[test]
fn nonlinearizable_key_is_caught_without_revisions() {
    let a = |at: u64, value: &str| kv("a", value, 2, at, 1);
    let writes = || vec![put((10, 20), "a", "x", done(2)), put((10, 20), "a", "y", done(3))];
    let and = |reads: Vec<_>| [writes(), reads].concat();
    let pass = and(vec![
        read((11, 12), Span::key("a"), 3, vec![a(3, "y")]),
        read((21, 22), Span::key("a"), 2, vec![a(2, "x")]),
    ]);
    assert_eq!(registers::check(&pass, None, 1000), Verdict::Pass);
    let bad = and(vec![
        read((21, 22), Span::key("a"), 3, vec![a(3, "y")]),
        read((23, 24), Span::key("a"), 2, vec![a(2, "x")]),
    ]);
    assert!(matches!(registers::check(&bad, None, 1000), Verdict::Violation { .. }));
    assert!(matches!(registers::check(&bad, None, 2), Verdict::Unknown { .. }));
}

#[test]
fn two_winners_of_one_compare_and_set_are_caught() {
    let race = |second: Outcome| {
        vec![
            cas((10, 20), (0, None), set("a", "x"), done(2)),
            cas((10, 20), (0, None), set("a", "y"), second),
        ]
    };
    let lost = Outcome::Txn { succeeded: false, changed: false, revision: 2 };
    assert_eq!(registers::check(&race(lost), None, 1000), Verdict::Pass);
    assert!(matches!(registers::check(&race(done(3)), None, 1000), Verdict::Violation { .. }));
}

fn check_watch(items: Vec<WatchItem>, expected: &str) {
    let whole = watch(Span::key("a"), 2, items);
    check_violation(&sample(vec![], vec![whole]), expected);
}

fn of_a() -> Vec<WatchItem> {
    let mut items = four_revisions();
    items[1] = events(3, vec![event(kv("a", "a2", 2, 3, 2), Some(kv("a", "a1", 2, 2, 1)))]);
    items
}

#[test]
fn watch_guarantees_are_enforced() {
    let mut with_progress = of_a();
    with_progress.insert(2, WatchItem::Progress(3));
    check_pass(&sample(vec![], vec![watch(Span::key("a"), 2, with_progress)]));
    check_pass(&sample(vec![], vec![watch(Span::key("a"), 9, vec![])]));

    let gap = [&of_a()[..1], &of_a()[2..]].concat();
    check_watch(gap, "skipped revision 3");
    check_watch(of_a()[..3].to_vec(), "skipped revision 5");
    let twice = [&of_a()[..2], &of_a()[1..]].concat();
    check_watch(twice, "delivered revision 3 after 3");
    let mut early = of_a();
    early.insert(0, WatchItem::Progress(2));
    check_watch(early, "skipped revision 2");
    let mut other_keys = of_a();
    other_keys[1] = four_revisions()[1].clone();
    check_watch(other_keys, "wrong events for revision 3");
    let mut wrong_prev = of_a();
    wrong_prev[2] = events(4, vec![deleted(kv("a", "a1", 2, 2, 1))]);
    check_watch(wrong_prev, "wrong events for revision 4");
    let mut no_create = of_a();
    let WatchItem::Events { events: last, .. } = &mut no_create[3] else { panic!("events") };
    last[0].is_create = false;
    check_watch(no_create, "wrong events for revision 5");
    check_watch(vec![WatchItem::Compacted { requested: 4, compacted: 4 }], "invalid compaction");
    check_watch(vec![WatchItem::Compacted { requested: 4, compacted: 5 }], "skipped revision 2");
}

#[test]
fn incomplete_watch_coverage_is_unknown() {
    let mut history = sample(vec![], vec![]);
    let items = four_revisions();
    history.watches = vec![
        checker::WatchLog { complete: false, ..watch(Span::all(), 1, items[..1].to_vec()) },
        watch(Span::all(), 4, items[2..].to_vec()),
    ];
    assert!(matches!(checker::check(&history), Verdict::Unknown { .. }));
}

#[test]
fn acknowledged_revision_that_every_watch_skips_is_caught() {
    let mut history = sample(vec![], vec![]);
    history.watches[0].items.remove(1);
    check_violation(&history, "every watch skipped revision 3");
}

#[test]
fn members_with_different_states_are_caught() {
    let sample_of = |member, applied, hash| ReplicaSample { member, applied, revision: 5, hash };
    let mut history = sample(vec![], vec![]);
    history.replicas = vec![sample_of(1, 7, 70), sample_of(2, 7, 70), sample_of(3, 8, 80)];
    check_pass(&history);
    history.replicas.push(sample_of(1, 8, 81));
    check_violation(&history, "diverge at applied index 8");
}

#[test]
fn two_holders_of_the_leader_lease_are_caught() {
    let claim = |member, term, from, until| LeaseClaim { member, term, from, until };
    let mut history = sample(vec![], vec![]);
    history.lease_claims =
        vec![claim(1, 1, 0, 10), claim(1, 1, 5, 20), claim(2, 2, 21, 30), claim(1, 3, 31, 40)];
    check_pass(&history);
    history.lease_claims.push(claim(3, 4, 15, 16));
    check_violation(&history, "at the same time");
    history.lease_claims.pop();
    history.lease_claims.push(claim(3, 3, 50, 60));
    check_violation(&history, "in term 3");
}

#[test]
fn wrong_key_history_is_caught() {
    // `a` was written at revisions 2, 3 and 5, and deleted at revision 4.
    let version =
        |(revision, author): (u64, Option<u64>)| KeyChange { revision, deleted: revision == 4, author };
    let reported = |oldest, versions: &[(u64, Option<u64>)]| {
        let versions = versions.iter().copied().map(version).collect();
        let key_history = KeyHistoryLog { key: "a".into(), oldest, revision: 5, versions };
        checker::History { key_histories: vec![key_history], ..sample(vec![], vec![]) }
    };
    // Client IDs equal invocation times here, so client 70 wrote revision 5.
    check_pass(&reported(1, &[(2, None), (3, None), (4, None), (5, Some(70))]));
    check_pass(&reported(3, &[(3, None), (4, None), (5, None)]));
    check_pass(&reported(4, &[(4, None), (5, None)]));
    check_violation(&reported(3, &[(2, None), (3, None), (4, None), (5, None)]), "does not match the replay");
    check_violation(&reported(1, &[(2, None), (4, None), (5, None)]), "does not match the replay");
    check_violation(&reported(4, &[(4, None), (5, Some(50))]), "wrong author");
}
