//! Checks grow-only sets, like Jepsen's `set-full` checker with `:linearizable? true`.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{Status, Step, Transaction};
use crate::verdict::Verdict;

/// The name of the rule that [`check`] decides.
pub const RULE: &str = "no set element is lost";

/// Checks that a read contains every element that was acknowledged or read before it began, each only once, and
/// no element whose add was rejected or had not begun.
pub fn check(transactions: &[Transaction]) -> Verdict {
    let mut adds: BTreeMap<(&str, u64), &Transaction> = BTreeMap::new();
    let mut reads: Vec<(&str, &[u64], &Transaction)> = Vec::new();
    // For each key and element, the first completed transaction that proves the element's presence.
    let mut known: BTreeMap<&str, BTreeMap<u64, &Transaction>> = BTreeMap::new();
    for txn in transactions {
        for step in &txn.steps {
            let (key, proven) = match step {
                Step::Append(key, element) => {
                    if txn.status != Status::Aborted {
                        adds.entry((key, *element)).or_insert(txn);
                    }
                    (key, std::slice::from_ref(element))
                }
                Step::ReadAll(key, elements) if txn.status == Status::Committed => {
                    reads.push((key, elements, txn));
                    (key, elements.as_slice())
                }
                _ => continue,
            };
            for element in proven.iter().filter(|_| txn.status == Status::Committed) {
                let first = known.entry(key).or_default().entry(*element).or_insert(txn);
                if txn.returned < first.returned {
                    *first = txn;
                }
            }
        }
    }
    reads.sort_by_key(|(.., read)| read.called);
    for (key, elements, read) in &reads {
        let mut seen = BTreeSet::new();
        for element in *elements {
            let problem = match adds.get(&(*key, *element)) {
                _ if !seen.insert(*element) => "twice",
                Some(add) if add.called <= read.returned => continue,
                Some(_) => "before it was added",
                None => "although no add of it succeeded (G1a)",
            };
            return Verdict::violation_by(
                format!("element {element} of {key} was read {problem}"),
                [read.highlight()],
            );
        }
        let mut due = known.get(key).into_iter().flatten().filter(|(_, proof)| proof.returned < read.called);
        if let Some((element, proof)) = due.find(|(element, _)| !seen.contains(element)) {
            let what = format!("element {element} of {key} was lost");
            return Verdict::violation_by(what, [proof.highlight(), read.highlight()]);
        }
    }
    if reads.is_empty() {
        return Verdict::unknown("no set or list was ever read");
    }
    Verdict::Pass
}
