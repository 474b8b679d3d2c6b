//! Compares a real run of a drill with a simulated one: the verdict on each rule, and the order of the main events.
//!
//! The two runs share their seed, but neither their timing nor the winners of their elections. Names and numbers are
//! therefore ignored, and so is the order of events that race in a correct cluster.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use client::json::{items, text};
use serde_json::Value;

const LEASE: &str = "holds the leader lease";
const FAULT: &str = "fault: ";
const HEALED: &str = "healed: ";

/// The main events, each as a part of its narration. Those of one chain must have the same order in both runs, among
/// themselves and relative to the phases and the recoveries.
const CHAINS: [&[&str]; 8] = [
    &["rollout started", LEASE, "follows the new holder", "rollout complete", "took over in term"],
    &[FAULT, "the virtual IP"],
    &[FAULT, "the majority acknowledges writes"],
    &[FAULT, "has no quorum"],
    &[FAULT, "controllers run for a moment", "still act in term"],
    &[FAULT, "probe journal fails", "is fenced", "Marking for deletion", "waited until", "is back"],
    &[FAULT, "flipped a bit"],
    &["backup taken", "have not heard of the restore", "master- serves"],
];

/// Returns the phases of a run, its recoveries and the events of `chain`, in order.
fn events(run: &Value, chain: &[&str]) -> Vec<String> {
    let mut events: Vec<String> = Vec::new();
    let (mut has_holder, mut must_lease_move) = (false, false);
    // The first phase says where the cluster starts.
    for note in items(&run["notes"]).iter().skip(1) {
        let line = text(&note["text"]).replace(|character: char| character.is_ascii_digit(), "");
        if note["is_phase"] == true {
            let is_round = line.contains("the lease holder");
            // A procedure repeats its round until it has provoked a late write, so only the last round counts.
            if is_round && let Some(start) = events.iter().position(|event| *event == line) {
                events.truncate(start);
            }
            must_lease_move = is_round || line == "Fault: kill (the leader)";
            events.push(line);
            continue;
        }
        match chain.iter().copied().chain([HEALED]).find(|event| line.contains(event)) {
            Some(LEASE) if !has_holder => has_holder = true,
            Some(LEASE) if must_lease_move => {
                must_lease_move = false;
                events.push("the lease moves".to_owned());
            }
            // Other elections depend on which master happened to lead, and on the load of the host.
            Some(LEASE) | None => {}
            Some(FAULT) => events.push(line),
            Some(event) => events.push(event.to_owned()),
        }
    }
    events
}

fn verdicts(run: &Value) -> BTreeSet<(&str, &str)> {
    items(&run["rules"]).iter().map(|rule| (text(&rule["rule"]), text(&rule["verdict"]))).collect()
}

/// Fails unless two runs, as `-o json` prints them, agree.
pub(super) fn check(real: &Value, simulated: &Value) -> Result<()> {
    let (expected, found) = (verdicts(real), verdicts(simulated));
    ensure!(
        !expected.is_empty() && expected == found,
        "the verdicts differ:\nreal: {expected:?}\nsimulated: {found:?}"
    );
    for chain in CHAINS {
        let (expected, found) = (events(real, chain), events(simulated, chain));
        ensure!(
            !expected.is_empty() && expected == found,
            "the events differ:\nreal: {expected:?}\nsimulated: {found:?}"
        );
    }
    Ok(())
}

/// Checks that [`check`] notices a changed verdict, a missing event and two swapped events in a run of `split-brain`.
pub(super) fn can_fail(run: &Value) -> Result<()> {
    let position =
        |part: &str| items(&run["notes"]).iter().rposition(|note| text(&note["text"]).contains(part));
    let (Some(start), Some(pod)) = (position("rollout started"), position("follows the new holder")) else {
        anyhow::bail!("the run lacks a main event: {run}");
    };
    let mut changed = [run.clone(), run.clone(), run.clone()];
    changed[0]["rules"][0]["verdict"] = "unknown".into();
    changed[1]["notes"][pod] = Value::Null;
    changed[2]["notes"][start] = run["notes"][pod].clone();
    changed[2]["notes"][pod] = run["notes"][start].clone();
    ensure!(changed.iter().all(|changed| check(run, changed).is_err()), "a difference went unnoticed");
    Ok(())
}
