//! One history per anomaly of transactions and sets.

use std::collections::BTreeMap;

use checker::{Status, Step, Transaction};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::import::{check, edn};

/// Returns transactions that all overlap in time.
fn concurrent(txns: &[&str]) -> String {
    let events = |kind: &str| -> Vec<String> {
        txns.iter().enumerate().map(|(n, txn)| format!("{n} {kind} txn [{txn}]")).collect()
    };
    edn(&[events("invoke"), events("ok")].concat().iter().map(String::as_str).collect::<Vec<_>>())
}

fn sequential(txns: &[&str]) -> String {
    txns.iter().map(|txn| concurrent(&[txn])).collect()
}

#[test]
fn serializable_histories_pass() {
    check(
        &concurrent(&["[:r :x [2 1]]", "[:append :x 1] [:r :x [2 1]]", "[:r :x nil] [:append :x 2]"]),
        "pass",
    );
    check(&sequential(&["[:w :x 1]", "[:r :x 1] [:w :x 2] [:r :x 2]", "[:r :x 2] [:r :y nil]"]), "pass");
    let open = edn(&["9 invoke txn [[:append :x 1]]", "9 info txn [[:append :x 1]]"]);
    check(&(open + &sequential(&["[:r :x nil]", "[:r :x [1]]"])), "pass");
    check(&sequential(&["[:append :x 1]"]), "unknown");
}

#[test]
fn cycles_are_caught() {
    let both = ["[:append :x 1] [:append :y 1]", "[:append :x 2] [:append :y 2]"];
    check(&concurrent(&[both[0], both[1], "[:r :x [1 2]]", "[:r :y [2 1]]"]), "(G0)");
    check(&concurrent(&["[:append :x 1] [:r :y [1]]", "[:append :y 1] [:r :x [1]]"]), "(G1c)");
    check(&concurrent(&[both[0], "[:r :x [1]] [:r :y nil]"]), "(G-single)");
    check(&concurrent(&["[:r :x nil] [:append :y 1]", "[:r :y nil] [:append :x 1]"]), "(G2-item)");
    check(&concurrent(&["[:w :x 1]", "[:r :x 1] [:w :x 2]", "[:r :x 1] [:w :x 3]"]), "(G2-item)");
    check(&sequential(&["[:append :x 1]", "[:r :x nil]"]), "(G-single-realtime)");
    check(&sequential(&["[:w :x 1]", "[:w :x 2]", "[:r :x 1]"]), "(G-single-realtime)");
}

#[test]
fn blind_writes_must_have_one_order() {
    let both = ["[:w :x 1] [:w :y 1]", "[:w :x 2] [:w :y 2]"];
    let then = |reads: &[&str]| concurrent(&both) + &sequential(reads);
    check(&then(&["[:r :x 1] [:r :y 1]", "[:r :x 1]"]), "pass");
    check(&then(&["[:r :x 1] [:r :y 2]"]), "no order of the writes");
    check(&then(&["[:r :x 1]", "[:r :x 2]", "[:r :x 1]"]), "no order of the writes");
    check(&concurrent(&[both[0], both[1], "[:r :x 1] [:r :y 2]"]), "no order of the writes");
    let open = edn(&["9 invoke txn [[:w :x 3] [:w :y 3]]", "9 info txn [[:w :x 3] [:w :y 3]]"]);
    check(&(open.clone() + &then(&["[:r :x 1]", "[:r :x 3]"])), "pass");
    check(&(open + &then(&["[:r :x 3]", "[:r :y 1]", "[:r :y 3]", "[:r :x 1]"])), "violation");
}

/// Tries every order of the transactions, and every subset of the indeterminate ones.
fn has_serial_order(left: &[&Transaction], state: &BTreeMap<String, u64>) -> bool {
    let committed = || left.iter().filter(|txn| txn.status == Status::Committed);
    let can_be_next = |index: usize| {
        let (txn, mut state) = (left[index], state.clone());
        for step in &txn.steps {
            match step {
                Step::Write(key, value) => drop(state.insert(key.clone(), *value)),
                Step::Read(key, value)
                    if txn.status == Status::Committed && state.get(key) != value.as_ref() =>
                {
                    return false;
                }
                _ => {}
            }
        }
        committed().all(|other| other.returned >= txn.called)
            && has_serial_order(&[&left[..index], &left[index + 1..]].concat(), &state)
    };
    committed().next().is_none() || (0..left.len()).any(can_be_next)
}

#[test]
fn verdict_on_registers_equals_that_of_brute_force() {
    let mut random = StdRng::seed_from_u64(1);
    let mut verdicts = BTreeMap::new();
    for _ in 0..20_000 {
        let mut all = Vec::new();
        for client in 0..5 {
            // The first three write both registers or one, and the others read what those may have written.
            let mut steps = Vec::new();
            for key in ["x", "y"] {
                if client >= 3 || random.random_ratio(1, 8) {
                    let writer = random.random_range(0..10) / 3;
                    steps.push(Step::Read(key.to_owned(), (writer < 3).then_some(writer)));
                }
                if client < 3 && random.random_ratio(5, 6) {
                    steps.push(Step::Write(key.to_owned(), client));
                }
            }
            let called = random.random_range(0..6) + client;
            let status = if client < 3 && random.random_ratio(1, 5) {
                Status::Indeterminate
            } else {
                Status::Committed
            };
            all.push(Transaction {
                client,
                called,
                returned: called + random.random_range(0..8),
                status,
                steps,
            });
        }
        let is_valid = has_serial_order(&all.iter().collect::<Vec<_>>(), &BTreeMap::new());
        let verdict = checker::cycles::check(&all);
        assert_eq!(verdict.name(), if is_valid { "pass" } else { "violation" }, "{verdict}\n{all:#?}");
        *verdicts.entry(verdict.name()).or_insert(0) += 1;
    }
    assert!(verdicts["pass"] > 100 && verdicts["violation"] > 100, "{verdicts:?}");
}

#[test]
fn anomalies_without_a_cycle_are_caught() {
    let aborted = edn(&["9 invoke txn [[:append :x 1]]", "9 fail txn [[:append :x 1]]"]);
    check(&(aborted + &sequential(&["[:r :x [1]]"])), "(G1a)");
    check(&concurrent(&["[:w :x 1] [:w :x 2]", "[:r :x 1]"]), "(G1b)");
    check(&concurrent(&["[:append :x 1] [:r :x nil]"]), "(internal)");
    check(&concurrent(&["[:append :x 1]", "[:r :x [1 1]]"]), "duplicate element");
    check(&concurrent(&["[:append :x 1]", "[:append :x 2]", "[:r :x [1]]", "[:r :x [2]]"]), "disagree");
    check(&concurrent(&["[:r :x 7]"]), "no client wrote");
}

#[test]
fn lost_and_invented_set_elements_are_caught() {
    let adds =
        ["0 invoke add 1", "0 ok add 1", "1 invoke add 2", "1 info add 2", "2 invoke add 3", "2 fail add 3"];
    let read = |set: &str| edn(&["3 invoke read nil", &format!("3 ok read #{{{set}}}")]);
    check(&(edn(&adds) + &read("1") + &read("2 1")), "pass");
    check(&(edn(&adds) + &read("2")), "element 1 of the set was lost");
    check(&(edn(&adds) + &read("1 2") + &read("1")), "element 2 of the set was lost");
    check(&(edn(&adds) + &read("1 3")), "no add of it succeeded");
    check(&edn(&adds), "unknown");
}
