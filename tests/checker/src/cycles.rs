//! Strict serializability by cycle detection, after Elle (Kingsbury and Alvaro, 2020). It uses no revisions.
//!
//! Each value is written once, so a read identifies the transaction that it depends on. The order of a list's
//! versions is the order of its elements. That of a register's versions is known only where a transaction reads
//! one and writes the next. Together with real time this gives a dependency graph, and any cycle is an anomaly.
//! Without a cycle, a search decides whether the remaining versions of the registers can be ordered.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::history::{Status, Step, Transaction};
use crate::verdict::Verdict;
use crate::{STEPS_MAX, serial_order};

/// Why one transaction precedes another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Dependency {
    /// The second overwrote or appended after the first.
    WriteWrite,
    /// The second read what the first wrote.
    WriteRead,
    /// The first read a version that the second replaced.
    ReadWrite,
    /// The first completed before the second began.
    RealTime,
}

/// The successors of each transaction.
struct Graph(Vec<BTreeMap<usize, Dependency>>);

/// The writer of each value of each key.
type Writers<'a> = BTreeMap<(&'a str, u64), usize>;

/// Checks that the transactions are strictly serializable.
pub fn check(transactions: &[Transaction]) -> Verdict {
    find_anomaly(transactions).err().unwrap_or(Verdict::Pass)
}

fn find_anomaly(all: &[Transaction]) -> Result<(), Verdict> {
    let mut writers = Writers::new();
    for (index, txn) in all.iter().enumerate() {
        for step in &txn.steps {
            if let Step::Append(key, value) | Step::Write(key, value) = step
                && writers.insert((key, *value), index).is_some()
            {
                return Err(Verdict::unknown(format!(
                    "value {value} of {key} was written twice; values must be unique"
                )));
            }
        }
    }
    let mut graph = Graph(vec![BTreeMap::new(); all.len()]);
    let reads = lists(all, &writers, &mut graph)? + registers(all, &writers, &mut graph)?;
    real_time(all, &mut graph);
    let Some(cycle) = graph.cycle() else {
        if reads == 0 {
            return Err(Verdict::unknown("no committed transaction read anything"));
        }
        let successors: Vec<Vec<usize>> =
            graph.0.iter().map(|later| later.keys().copied().collect()).collect();
        return match serial_order::check(all, &successors, STEPS_MAX) {
            Verdict::Pass => Ok(()),
            other => Err(other),
        };
    };
    let edges: Vec<Dependency> =
        cycle.iter().zip(cycle.iter().cycle().skip(1)).map(|(from, to)| graph.0[*from][to]).collect();
    let count = |wanted| edges.iter().filter(|edge| **edge == wanted).count();
    let anomaly = match (count(Dependency::ReadWrite), count(Dependency::WriteRead)) {
        (0, 0) => "G0",
        (0, _) => "G1c",
        (1, _) => "G-single",
        _ => "G2-item",
    };
    let suffix = if count(Dependency::RealTime) > 0 { "-realtime" } else { "" };
    let what = format!("{} transactions form a dependency cycle ({anomaly}{suffix})", cycle.len());
    Err(Verdict::violation_by(what, cycle.iter().map(|index| all[*index].highlight()))
        .with_detail(&format!("each precedes the next, and the last the first: {edges:?}")))
}

fn committed(all: &[Transaction]) -> impl Iterator<Item = (usize, &Transaction)> {
    all.iter().enumerate().filter(|(_, txn)| txn.status == Status::Committed)
}

/// Returns the writer of a value that transaction `reader` observed. If the value ends what was read, it must be
/// the writer's last write of the key.
fn source(
    all: &[Transaction],
    writers: &Writers<'_>,
    reader: usize,
    key: &str,
    value: u64,
    is_end: bool,
) -> Result<usize, Verdict> {
    let Some(&writer) = writers.get(&(key, value)) else {
        let what = format!("a transaction read value {value} of {key}, which no client wrote");
        return Err(Verdict::violation_by(what, [all[reader].highlight()]));
    };
    let last = all[writer].steps.iter().rev().find_map(|step| match step {
        Step::Append(written, value) | Step::Write(written, value) if written == key => Some(*value),
        _ => None,
    });
    let what = if all[writer].status == Status::Aborted {
        "a transaction read the write of an aborted one (G1a)"
    } else if writer == reader {
        "a transaction read a value before writing it (internal)"
    } else if is_end && last != Some(value) {
        "a transaction read an intermediate write of another (G1b)"
    } else {
        return Ok(writer);
    };
    Err(Verdict::violation_by(what, [all[writer].highlight(), all[reader].highlight()]))
}

fn inconsistent(txn: &Transaction) -> Verdict {
    Verdict::violation_by("a transaction contradicts its own reads or writes (internal)", [txn.highlight()])
}

/// Adds the dependencies between transactions on lists, and returns the number of reads.
fn lists(all: &[Transaction], writers: &Writers<'_>, graph: &mut Graph) -> Result<usize, Verdict> {
    // What each transaction saw of each list, without its own appends.
    let mut reads: BTreeMap<&str, Vec<(usize, &[u64])>> = BTreeMap::new();
    // The longest state of each list that any read returned.
    let mut longest: BTreeMap<&str, (usize, &[u64])> = BTreeMap::new();
    for (index, txn) in committed(all) {
        let mut own: BTreeMap<&str, (Option<&[u64]>, Vec<u64>)> = BTreeMap::new();
        for step in &txn.steps {
            match step {
                Step::Append(key, value) => own.entry(key).or_default().1.push(*value),
                Step::ReadAll(key, values) => {
                    let (earlier, appended) = own.entry(key).or_default();
                    let before = values.strip_suffix(appended.as_slice()).ok_or_else(|| inconsistent(txn))?;
                    if earlier.replace(before).is_some_and(|earlier| earlier != before) {
                        return Err(inconsistent(txn));
                    }
                    reads.entry(key).or_default().push((index, before));
                    let (other, known) = longest.entry(key).or_insert((index, values));
                    if values.starts_with(known) {
                        (*other, *known) = (index, values);
                    } else if !known.starts_with(values) {
                        let what = format!("two reads of {key} disagree on the order of its elements");
                        return Err(Verdict::violation_by(what, [all[*other].highlight(), txn.highlight()]));
                    }
                }
                Step::Write(..) | Step::Read(..) => {}
            }
        }
    }
    for (key, (reader, order)) in &longest {
        let observed: BTreeSet<u64> = order.iter().copied().collect();
        if observed.len() < order.len() {
            return Err(Verdict::violation_by(
                format!("list {key} has a duplicate element"),
                [all[*reader].highlight()],
            ));
        }
        let author = |value: &u64| match writers.get(&(*key, *value)) {
            Some(writer) if writer == reader => Ok(*writer),
            _ => source(all, writers, *reader, key, *value, false),
        };
        let authors: Vec<usize> = order.iter().map(author).collect::<Result<_, _>>()?;
        authors.windows(2).for_each(|pair| graph.add(pair[0], pair[1], Dependency::WriteWrite));
        // Committed appends that no read returned come after all that one did.
        let later =
            writers.range((*key, 0)..=(*key, u64::MAX)).filter(|((_, value), _)| !observed.contains(value));
        let later: Vec<usize> = later
            .map(|(_, writer)| *writer)
            .filter(|writer| all[*writer].status == Status::Committed)
            .collect();
        if let Some(last) = authors.last() {
            later.iter().for_each(|writer| graph.add(*last, *writer, Dependency::WriteWrite));
        }
        for (index, seen) in &reads[key] {
            if let Some(value) = seen.last() {
                graph.add(source(all, writers, *index, key, *value, true)?, *index, Dependency::WriteRead);
            }
            let next = authors.get(seen.len()).map_or(later.as_slice(), std::slice::from_ref);
            next.iter().for_each(|writer| graph.add(*index, *writer, Dependency::ReadWrite));
        }
    }
    Ok(reads.values().map(Vec::len).sum())
}

/// Adds the dependencies between transactions on registers, and returns the number of reads.
fn registers(all: &[Transaction], writers: &Writers<'_>, graph: &mut Graph) -> Result<usize, Verdict> {
    // The readers of each version, and the writers that are known to have replaced it.
    type Version<'a> = (&'a str, Option<u64>);
    let mut readers: BTreeMap<Version<'_>, Vec<usize>> = BTreeMap::new();
    let mut replacers: BTreeMap<Version<'_>, BTreeSet<usize>> = BTreeMap::new();
    for (index, txn) in committed(all) {
        let (mut first_read, mut current) = (BTreeMap::new(), BTreeMap::new());
        for step in &txn.steps {
            match step {
                Step::Write(key, value) => {
                    current.insert(key, Some(*value));
                    replacers.entry((key, None)).or_default().insert(index);
                    if let Some(read) = first_read.get(key) {
                        replacers.entry((key, *read)).or_default().insert(index);
                    }
                }
                Step::Read(key, value) => match current.insert(key, *value) {
                    Some(known) if known == *value => {}
                    Some(_) => return Err(inconsistent(txn)),
                    None => {
                        first_read.insert(key, *value);
                        readers.entry((key, *value)).or_default().push(index);
                        if let Some(value) = value {
                            graph.add(
                                source(all, writers, index, key, *value, true)?,
                                index,
                                Dependency::WriteRead,
                            );
                        }
                    }
                },
                Step::Append(..) | Step::ReadAll(..) => {}
            }
        }
    }
    for (version @ (key, value), indexes) in &readers {
        let mut later = replacers.get(version).cloned().unwrap_or_default();
        // A write that began after this version's writer completed is a later version. The first to complete
        // constrains the most.
        let writer = value.map(|value| &all[writers[&(*key, value)]]);
        if let Some(writer) = writer.filter(|writer| writer.status == Status::Committed) {
            let after = replacers[&(*key, None)].iter().filter(|other| all[**other].called > writer.returned);
            later.extend(after.min_by_key(|other| all[**other].returned));
        }
        for reader in indexes {
            later.iter().for_each(|replacer| graph.add(*reader, *replacer, Dependency::ReadWrite));
        }
    }
    Ok(readers.values().map(Vec::len).sum())
}

/// Adds enough edges for real-time order to follow from their transitive closure.
fn real_time(all: &[Transaction], graph: &mut Graph) {
    let calls = all.iter().enumerate().filter(|(_, txn)| txn.status != Status::Aborted);
    let mut events: Vec<(u64, bool, usize)> = calls.map(|(index, txn)| (txn.called, false, index)).collect();
    events.extend(committed(all).map(|(index, txn)| (txn.returned, true, index)));
    events.sort_unstable();
    // The completed transactions that precede no other completed one.
    let mut frontier: Vec<usize> = Vec::new();
    for (_, is_return, index) in events {
        if is_return {
            frontier.retain(|earlier| all[*earlier].returned >= all[index].called);
            frontier.push(index);
        } else {
            frontier.iter().for_each(|earlier| graph.add(*earlier, index, Dependency::RealTime));
        }
    }
}

impl Graph {
    fn add(&mut self, from: usize, to: usize, dependency: Dependency) {
        if from != to {
            let known = self.0[from].entry(to).or_insert(dependency);
            *known = dependency.min(*known);
        }
    }

    /// Returns a short cycle, if there is any.
    fn cycle(&self) -> Option<Vec<usize>> {
        let mut predecessors = vec![0_usize; self.0.len()];
        self.0.iter().flat_map(BTreeMap::keys).for_each(|to| predecessors[*to] += 1);
        let mut free: Vec<usize> = (0..self.0.len()).filter(|node| predecessors[*node] == 0).collect();
        while let Some(node) = free.pop() {
            for to in self.0[node].keys() {
                predecessors[*to] -= 1;
                if predecessors[*to] == 0 {
                    free.push(*to);
                }
            }
        }
        // Every remaining node has a remaining predecessor, so walking backwards ends up on a cycle.
        let mut previous = BTreeMap::new();
        for from in (0..self.0.len()).filter(|node| predecessors[*node] > 0) {
            for to in self.0[from].keys() {
                previous.entry(*to).or_insert(from);
            }
        }
        let mut node = *previous.keys().next()?;
        let mut visited = BTreeSet::new();
        while visited.insert(node) {
            node = *previous.get(&node)?;
        }
        let cycle = self.shortest_cycle_through(node)?;
        cycle.iter().take(16).filter_map(|node| self.shortest_cycle_through(*node)).min_by_key(Vec::len)
    }

    fn shortest_cycle_through(&self, start: usize) -> Option<Vec<usize>> {
        let mut parents = BTreeMap::new();
        let mut queue = VecDeque::from([start]);
        while let Some(node) = queue.pop_front() {
            for to in self.0[node].keys() {
                if *to == start {
                    let mut cycle: Vec<usize> =
                        std::iter::successors(Some(node), |at| parents.get(at).copied()).collect();
                    cycle.reverse();
                    return Some(cycle);
                }
                parents.entry(*to).or_insert_with(|| {
                    queue.push_back(*to);
                    node
                });
            }
        }
        None
    }
}
