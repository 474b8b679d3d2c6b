//! Proves that the drills' checks can fail, by injecting the symptoms of a faulty store into a valid record.

use std::collections::BTreeMap;

use checker::{LeaseClaim, Verdict};
use drill::record;
use drill::stale_writes::{self, Delivery, FencedCounts, Names, StaleWrite, Verb, WriteOutcome};
use drill::traffic::{Object, Op, Request, Response};
use serde_json::json;

/// The watch events of three masters, the client requests, and the lease claims.
#[derive(Clone)]
struct Record {
    watches: Vec<Vec<String>>,
    requests: Vec<Request>,
    claims: Vec<LeaseClaim>,
}

fn event(kind: &str, key: &str, value: &str, version: u64) -> String {
    let metadata = json!({"name": key, "resourceVersion": version.to_string()});
    json!({"type": kind, "object": {"metadata": metadata, "data": {"value": value}}}).to_string()
}

fn request(client: u64, (called, returned): (u64, u64), op: Op, response: Response) -> Request {
    Request { client, master: client as usize, called, returned, op, response }
}

fn create(key: &str, value: &str) -> Op {
    Op::Create { key: key.to_owned(), value: value.to_owned() }
}

fn object(value: &str, resource_version: u64) -> Object {
    Object { value: value.to_owned(), resource_version }
}

fn put(key: &str, value: &str, expected: Option<Object>) -> Op {
    Op::Put { key: key.to_owned(), value: value.to_owned(), expected }
}

/// Returns a valid record with two objects, four writes, lost races, GETs, a LIST and one lease change. Gaps
/// in the resourceVersions stand for unrelated writes.
fn valid_record() -> Record {
    let events = vec![
        event("ADDED", "d-a", "a1", 110),
        event("ADDED", "d-b", "b1", 120),
        event("ADDED", "other", "x", 125),
        event("MODIFIED", "d-a", "a2", 130),
        event("MODIFIED", "d-b", "b2", 140),
    ];
    let objects = [("d-a".to_owned(), object("a2", 130)), ("d-b".to_owned(), object("b1", 120))];
    let get = |key: &str| Op::Get { key: key.to_owned() };
    let requests = vec![
        request(0, (10, 20), create("d-a", "a1"), Response::Wrote(110)),
        request(1, (12, 30), create("d-b", "b1"), Response::Wrote(120)),
        request(2, (13, 31), create("d-b", "b0"), Response::Conflict),
        request(1, (40, 50), put("d-a", "a2", Some(object("a1", 110))), Response::Wrote(130)),
        request(0, (41, 52), put("d-a", "a3", Some(object("a1", 110))), Response::Conflict),
        request(2, (55, 60), Op::List, Response::Objects(132, BTreeMap::from(objects))),
        request(2, (61, 65), get("d-a"), Response::Object(Some(object("a2", 130)))),
        request(0, (70, 90), put("d-b", "b2", None), Response::Indeterminate),
        request(1, (91, 95), get("d-b"), Response::Object(Some(object("b2", 140)))),
    ];
    let claim = |member, term, from, until| LeaseClaim { member, term, from, until };
    Record {
        watches: vec![events; 3],
        requests,
        claims: vec![claim(1, 1, 0, 45), claim(2, 2, 60, 80), claim(2, 2, 85, 99)],
    }
}

fn judge(record: &Record) -> Verdict {
    let watches: Vec<_> = record
        .watches
        .iter()
        .map(|lines| record::parse_watch(&lines.join("\n"), "d-").expect("a watch"))
        .collect();
    record::judge(&watches, &record.requests, record.claims.clone()).1
}

fn check_caught(what: &str, mutate: impl FnOnce(&mut Record)) {
    let mut mutant = valid_record();
    mutate(&mut mutant);
    let verdict = judge(&mutant);
    assert!(matches!(verdict, Verdict::Violation { .. }), "{what}: {verdict}");
}

#[test]
fn valid_record_passes() {
    assert_eq!(judge(&valid_record()), Verdict::Pass);
}

#[test]
fn lost_write_is_caught() {
    check_caught("lost everywhere", |record| {
        for watch in &mut record.watches {
            watch.remove(1);
        }
        // Drop the reads that observed the lost write.
        record.requests.retain(|request| !matches!(request.response, Response::Objects(..)));
    });
    check_caught("overwritten at the same revision", |record| {
        for watch in &mut record.watches {
            watch[3] = event("MODIFIED", "d-a", "a9", 130);
        }
    });
}

#[test]
fn rejected_write_that_took_effect_is_caught() {
    check_caught("the loser of a race", |record| {
        for watch in &mut record.watches {
            watch.insert(4, event("MODIFIED", "d-a", "a3", 135));
        }
    });
}

#[test]
fn two_winners_of_one_race_are_caught() {
    check_caught("both", |record| {
        record.requests[4].response = Response::Wrote(135);
        for watch in &mut record.watches {
            watch.insert(4, event("MODIFIED", "d-a", "a3", 135));
        }
    });
}

#[test]
fn a_stale_read_is_caught() {
    check_caught("GET", |record| {
        record.requests[6].response = Response::Object(Some(object("a1", 110)));
    });
    check_caught("LIST", |record| {
        let objects = [("d-a".to_owned(), object("a1", 110)), ("d-b".to_owned(), object("b1", 120))];
        record.requests[5].response = Response::Objects(121, BTreeMap::from(objects));
    });
}

#[test]
fn a_watch_with_a_gap_or_a_duplicate_is_caught() {
    check_caught("a gap", |record| {
        record.watches[1].remove(3);
    });
    check_caught("a duplicate", |record| {
        let again = record.watches[2][3].clone();
        record.watches[2].insert(4, again);
    });
    check_caught("the wrong order", |record| record.watches[0].swap(0, 1));
}

#[test]
fn overlapping_claims_of_the_leader_lease_are_caught() {
    check_caught("at the same time", |record| record.claims[0].until = 61);
    check_caught("in the same term", |record| record.claims[1].term = 1);
}

/// Returns the outcomes of the stale writes in a valid run.
fn fenced() -> Vec<StaleWrite> {
    let deliveries = [Delivery::InFlight, Delivery::ToResumedHolder, Delivery::ToNewHolder];
    let stale = |delivery, verb, key: &str| StaleWrite {
        delivery,
        verb,
        key: key.to_owned(),
        outcome: WriteOutcome::Fenced,
    };
    deliveries
        .into_iter()
        .flat_map(|delivery| {
            [stale(delivery, Verb::Create, "late-0-new"), stale(delivery, Verb::Delete, "late-0-kept")]
        })
        .collect()
}

fn check_stale(mutate: impl FnOnce(&mut Vec<StaleWrite>, &mut BTreeMap<String, String>)) -> Verdict {
    let mut writes = fenced();
    let mut present = BTreeMap::from([("late-0-kept".to_owned(), "7".to_owned())]);
    mutate(&mut writes, &mut present);
    stale_writes::judge(&writes, &Names::of(0), "7", &present)
}

#[test]
fn stale_write_that_took_effect_is_caught() {
    let is_violation = |verdict| matches!(verdict, Verdict::Violation { .. });
    assert_eq!(check_stale(|_, _| ()), Verdict::Pass);
    // An indeterminate write is judged only by the resulting state.
    assert_eq!(check_stale(|writes, _| writes[0].outcome = WriteOutcome::Indeterminate), Verdict::Pass);
    assert!(is_violation(check_stale(|writes, _| writes[0].outcome = WriteOutcome::Acknowledged(201))));
    assert!(is_violation(check_stale(|_, present| {
        present.insert("late-0-new".to_owned(), "9".to_owned());
    })));
    assert!(is_violation(check_stale(|_, present| {
        present.insert("late-0-kept".to_owned(), "9".to_owned());
    })));
    assert!(is_violation(check_stale(|_, present| present.clear())));
    let other = check_stale(|writes, _| writes[0].outcome = WriteOutcome::Rejected(403, String::new()));
    assert!(matches!(other, Verdict::Unknown { .. }));
}

#[test]
fn drill_without_fenced_writes_is_unknown() {
    let count = |writes: &[StaleWrite]| {
        let mut fenced = FencedCounts::default();
        fenced.count(writes);
        fenced.judge()
    };
    assert_eq!(count(&fenced()), Verdict::Pass);
    assert!(!count(&[]).is_pass());
    let without: Vec<StaleWrite> =
        fenced().into_iter().filter(|stale| stale.delivery != Delivery::InFlight).collect();
    assert!(!count(&without).is_pass());
}
