//! One history per anomaly of transactions and sets.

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
