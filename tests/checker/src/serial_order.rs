//! Searches for a serial order of transactions on registers, after Biswas and Enea (2019).
//!
//! A blind write does not reveal which version it replaced, so a dependency graph without a cycle proves nothing about
//! registers. The search extends a prefix of the order by a transaction whose predecessors in the graph are in the
//! prefix, and that overwrites no version which a remaining transaction reads. What can follow then depends only on the
//! set of transactions in the prefix, so each set is explored once.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use crate::history::{Status, Step, Transaction};
use crate::verdict::Verdict;

/// The number of readers that a counterexample shows for each version.
const READERS_SHOWN: usize = 3;

/// A register and one of its values. `None` is the initial value.
type Version<'a> = (&'a str, Option<u64>);

/// The versions that a transaction reads from others, and those that it leaves behind.
#[derive(Default)]
struct Effects<'a> {
    reads: Vec<Version<'a>>,
    writes: Vec<Version<'a>>,
}

impl<'a> Effects<'a> {
    fn of(txn: &'a Transaction, is_observed: bool) -> Effects<'a> {
        let is_committed = txn.status == Status::Committed;
        let (mut reads, mut writes) = (BTreeMap::new(), BTreeMap::new());
        for step in &txn.steps {
            match step {
                Step::Read(key, value) if is_committed && !writes.contains_key(key.as_str()) => {
                    reads.insert(key.as_str(), *value);
                }
                // An indeterminate transaction that nobody observed need not have happened.
                Step::Write(key, value) if is_committed || is_observed => {
                    writes.insert(key.as_str(), Some(*value));
                }
                _ => {}
            }
        }
        Effects { reads: reads.into_iter().collect(), writes: writes.into_iter().collect() }
    }
}

/// A prefix of a serial order.
struct Prefix<'a> {
    effects: Vec<Effects<'a>>,
    successors: &'a [Vec<usize>],
    /// The number of each transaction's predecessors that are outside the prefix.
    awaited: Vec<usize>,
    /// The transactions outside the prefix that await none.
    ready: BTreeSet<usize>,
    /// The readers of each version that are outside the prefix.
    readers: BTreeMap<Version<'a>, BTreeSet<usize>>,
    /// The writers of each register within the prefix, in order, with their values.
    writers: BTreeMap<&'a str, Vec<(usize, Option<u64>)>>,
    order: Vec<usize>,
    /// Identifies the set of transactions in the prefix.
    fingerprint: u128,
}

fn fingerprint(txn: usize) -> u128 {
    let half = |salt: u8| {
        let mut hasher = DefaultHasher::new();
        (salt, txn).hash(&mut hasher);
        u128::from(hasher.finish())
    };
    (half(0) << 64) | half(1)
}

impl<'a> Prefix<'a> {
    fn empty(all: &'a [Transaction], successors: &'a [Vec<usize>]) -> Prefix<'a> {
        let effects: Vec<Effects<'a>> =
            all.iter().zip(successors).map(|(txn, later)| Effects::of(txn, !later.is_empty())).collect();
        let mut readers: BTreeMap<Version<'a>, BTreeSet<usize>> = BTreeMap::new();
        let mut awaited = vec![0; all.len()];
        for (txn, effects) in effects.iter().enumerate() {
            for version in &effects.reads {
                readers.entry(*version).or_default().insert(txn);
            }
            for later in &successors[txn] {
                awaited[*later] += 1;
            }
        }
        let ready = (0..all.len()).filter(|txn| awaited[*txn] == 0).collect();
        let (writers, order) = (BTreeMap::new(), Vec::new());
        Prefix { effects, successors, awaited, ready, readers, writers, order, fingerprint: 0 }
    }

    fn last_write(&self, key: &str) -> Option<(usize, Option<u64>)> {
        self.writers.get(key)?.last().copied()
    }

    /// Returns the other transactions that have yet to read the current version of `key`.
    fn other_readers(&self, key: &'a str, txn: usize) -> impl Iterator<Item = usize> {
        let current = (key, self.last_write(key).and_then(|(_, value)| value));
        self.readers.get(&current).into_iter().flatten().copied().filter(move |reader| *reader != txn)
    }

    /// Returns the transactions that can come next, last choice first.
    fn choices(&self) -> Vec<usize> {
        let mut choices = Vec::new();
        for txn in self.ready.iter().copied() {
            let writes = &self.effects[txn].writes;
            if writes.iter().any(|(key, _)| self.other_readers(key, txn).next().is_some()) {
                continue;
            }
            // A transaction whose writes nobody reads holds up no other, so taking it now is never wrong.
            if writes.iter().all(|version| !self.readers.contains_key(version)) {
                return vec![txn];
            }
            choices.push(txn);
        }
        choices.reverse();
        choices
    }

    fn push(&mut self, txn: usize) {
        self.order.push(txn);
        self.fingerprint ^= fingerprint(txn);
        self.ready.remove(&txn);
        for version in &self.effects[txn].reads {
            self.readers.entry(*version).or_default().remove(&txn);
        }
        for (key, value) in &self.effects[txn].writes {
            self.writers.entry(key).or_default().push((txn, *value));
        }
        for later in &self.successors[txn] {
            self.awaited[*later] -= 1;
            if self.awaited[*later] == 0 {
                self.ready.insert(*later);
            }
        }
    }

    fn pop(&mut self) {
        let Some(txn) = self.order.pop() else { return };
        self.fingerprint ^= fingerprint(txn);
        self.ready.insert(txn);
        for version in &self.effects[txn].reads {
            self.readers.entry(*version).or_default().insert(txn);
        }
        for (key, _) in &self.effects[txn].writes {
            self.writers.entry(key).or_default().pop();
        }
        for later in &self.successors[txn] {
            self.awaited[*later] += 1;
            self.ready.remove(later);
        }
    }

    /// Explains a dead end: the transactions that would overwrite a version, and its writer and readers.
    fn obstacles(&self) -> BTreeSet<usize> {
        let mut involved = self.ready.clone();
        for txn in &self.ready {
            for (key, _) in &self.effects[*txn].writes {
                involved.extend(self.last_write(key).map(|(writer, _)| writer));
                involved.extend(self.other_readers(key, *txn).take(READERS_SHOWN));
            }
        }
        involved
    }
}

/// Checks that some order of `all` explains every read of a register, within a budget of `steps_max` steps.
///
/// `successors` lists, for each transaction, those that must follow it. It has no cycle, and includes real time and
/// the readers of each write.
pub(crate) fn check(all: &[Transaction], successors: &[Vec<usize>], steps_max: u64) -> Verdict {
    let mut prefix = Prefix::empty(all, successors);
    let mut explored = HashSet::new();
    let (mut longest, mut obstacles) = (0, prefix.obstacles());
    // The choices that remain after each length of the prefix.
    let mut untried = vec![prefix.choices()];
    let mut steps = 0;
    while let Some(choices) = untried.last_mut() {
        if prefix.order.len() == all.len() {
            return Verdict::Pass;
        }
        steps += 1 + prefix.ready.len() as u64;
        if steps > steps_max {
            return Verdict::unknown(format!(
                "no serial order of the transactions was found in {steps_max} steps"
            ));
        }
        let Some(txn) = choices.pop() else {
            untried.pop();
            prefix.pop();
            continue;
        };
        prefix.push(txn);
        if !explored.insert(prefix.fingerprint) {
            prefix.pop();
            continue;
        }
        let next = prefix.choices();
        if next.is_empty() && prefix.order.len() > longest {
            (longest, obstacles) = (prefix.order.len(), prefix.obstacles());
        }
        untried.push(next);
    }
    Verdict::violation_by(
        "no order of the writes explains what the transactions read",
        obstacles.into_iter().map(|txn| all[txn].highlight()),
    )
}
