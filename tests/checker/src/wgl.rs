//! The linearizability search of Wing and Gong (1993) with Lowe's memoization (2017), as used by Porcupine.
//!
//! Call and return events form a list in time order. The search picks a call that precedes every remaining
//! return and that the model accepts in the current state, and removes that operation from the list. Reaching
//! a return means that the last choice was wrong, so the search backtracks. Each combination of linearized
//! operations and resulting state is explored only once.
//!
//! Three refinements keep histories with many timeouts tractable:
//! - An indeterminate operation need not be linearized at all, so it is tried only when nothing else fits.
//! - Of two paths to the same completed operations and state, the one that has used a superset of the
//!   indeterminate operations has fewer options left, and is dropped.
//! - Linearizing a read-only operation as early as possible is never wrong, so it has no alternatives.

use std::collections::HashMap;
use std::hash::Hash;

use crate::verdict::{Highlight, Verdict};

/// A sequential specification.
pub trait Model {
    /// The state of the modeled object.
    type State: Clone + Eq + Hash;
    /// An operation together with its response.
    type Op: Eq + Hash;
    /// Returns the initial state.
    fn initial(&self) -> Self::State;
    /// Returns the state after applying `op` to `state`, or `None` if the response is impossible in `state`.
    fn step(&self, state: &Self::State, op: &Self::Op) -> Option<Self::State>;
    /// Returns whether `op` leaves every state unchanged.
    fn is_read_only(&self, op: &Self::Op) -> bool;
}

/// An operation with its timing.
#[derive(Clone, Debug)]
pub struct Call<O> {
    /// The invocation time.
    pub called: u64,
    /// The completion time, or `None` for an indeterminate operation. Such an operation may be linearized at
    /// any time after `called`, or never.
    pub returned: Option<u64>,
    /// The operation.
    pub op: O,
}

/// The result of a search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Search {
    /// A linearization, as indexes into the calls.
    Linearizable(Vec<usize>),
    /// No linearization exists.
    Impossible {
        /// The longest partial linearization found.
        longest: Vec<usize>,
        /// A completed call that could not extend it.
        stuck: usize,
    },
    /// The step budget was exhausted.
    OutOfSteps,
}

const NONE: usize = usize::MAX;

/// The doubly linked list of the completed calls and their returns: node `2 * i` is call `i`, node `2 * i + 1` its return,
/// and the last node is the head.
struct Timeline {
    next: Vec<usize>,
    prev: Vec<usize>,
    head: usize,
}

impl Timeline {
    fn new<O>(calls: &[Call<O>]) -> Timeline {
        let mut order: Vec<usize> =
            (0..calls.len() * 2).filter(|node| calls[node / 2].returned.is_some()).collect();
        // On equal timestamps, order calls before returns so that the operations count as concurrent.
        order.sort_by_key(|node| {
            let Call { called, returned, .. } = &calls[node / 2];
            if node % 2 == 0 { (*called, 0, *node) } else { (returned.unwrap_or(u64::MAX), 1, *node) }
        });
        let head = calls.len() * 2;
        let mut timeline = Timeline { next: vec![NONE; head + 1], prev: vec![NONE; head + 1], head };
        let mut last = head;
        for node in order {
            timeline.next[last] = node;
            timeline.prev[node] = last;
            last = node;
        }
        timeline
    }

    fn unlink(&mut self, node: usize) {
        let (prev, next) = (self.prev[node], self.next[node]);
        self.next[prev] = next;
        if next != NONE {
            self.prev[next] = prev;
        }
    }

    fn relink(&mut self, node: usize) {
        let (prev, next) = (self.prev[node], self.next[node]);
        self.next[prev] = node;
        if next != NONE {
            self.prev[next] = node;
        }
    }

    fn lift(&mut self, call: usize) {
        self.unlink(call * 2);
        self.unlink(call * 2 + 1);
    }

    fn unlift(&mut self, call: usize) {
        self.relink(call * 2 + 1);
        self.relink(call * 2);
    }
}

/// A set of small numbers.
#[derive(Clone)]
struct Bits(Vec<u64>);

impl Bits {
    fn new(len: usize) -> Bits {
        Bits(vec![0; len.div_ceil(64)])
    }

    fn contains(&self, bit: usize) -> bool {
        self.0[bit / 64] & (1 << (bit % 64)) != 0
    }

    fn flip(&mut self, bit: usize) {
        self.0[bit / 64] ^= 1 << (bit % 64);
    }

    fn is_subset(&self, other: &Bits) -> bool {
        self.0.iter().zip(&other.0).all(|(ours, theirs)| ours & !theirs == 0)
    }

    /// Returns the set without its full leading and empty trailing words, which keeps the memo small.
    fn window(&self) -> (usize, Vec<u64>) {
        let full = self.0.iter().take_while(|word| **word == u64::MAX).count();
        let end = self.0.iter().rposition(|word| *word != 0).map_or(0, |last| last + 1);
        (full, self.0[full..end].to_vec())
    }
}

/// The next candidate that the search examines.
#[derive(Clone, Copy)]
enum Cursor {
    /// A node of the timeline.
    Node(usize),
    /// The indeterminate operation at `index`, which must have been invoked before call `stuck` returned.
    Indeterminate { index: usize, stuck: usize },
    /// No candidate is left.
    Exhausted,
}

/// The sets of used indeterminate operations with which each configuration has been reached.
type Memo<S> = HashMap<((usize, Vec<u64>), S), Vec<Bits>>;

/// Records a configuration, and returns whether it offers options that no earlier one did.
fn is_new<S: Clone + Eq + Hash>(memo: &mut Memo<S>, done: &Bits, state: &S, used: &Bits) -> bool {
    let earlier = memo.entry((done.window(), state.clone())).or_default();
    if earlier.iter().any(|earlier| earlier.is_subset(used)) {
        return false;
    }
    earlier.retain(|earlier| !used.is_subset(earlier));
    earlier.push(used.clone());
    true
}

/// Searches for a linearization of `calls` in at most `steps_max` steps.
pub fn search<M: Model>(model: &M, calls: &[Call<M::Op>], steps_max: u64) -> Search {
    let mut by_time: Vec<usize> = (0..calls.len()).collect();
    by_time.sort_by_key(|call| calls[*call].called);
    let (completed, open): (Vec<usize>, Vec<usize>) =
        by_time.iter().partition(|call| calls[**call].returned.is_some());
    // Each call's position in `completed` or `open`.
    let mut rank = vec![0; calls.len()];
    for (position, call) in completed.iter().enumerate().chain(open.iter().enumerate()) {
        rank[*call] = position;
    }
    // Equal indeterminate operations are interchangeable, so they are used in order of invocation.
    let mut latest = HashMap::new();
    let twins: Vec<Option<usize>> =
        open.iter().map(|call| latest.insert(&calls[*call].op, rank[*call])).collect();

    let mut timeline = Timeline::new(calls);
    let (mut done, mut used) = (Bits::new(completed.len()), Bits::new(open.len()));
    let mut memo = Memo::new();
    // The linearized calls, each with the state before it and the candidate after it.
    let mut stack: Vec<(usize, M::State, Cursor)> = Vec::new();
    let mut state = model.initial();
    let (mut count, mut best_count, mut longest, mut best_stuck) = (0, None, Vec::new(), 0);
    let mut cursor = Cursor::Node(timeline.next[timeline.head]);
    for _ in 0..steps_max {
        if count == completed.len() {
            return Search::Linearizable(stack.into_iter().map(|(call, ..)| call).collect());
        }
        let (call, mut otherwise) = match cursor {
            Cursor::Node(node) if node.is_multiple_of(2) => (node / 2, Cursor::Node(timeline.next[node])),
            Cursor::Node(node) => {
                // This operation returned before any later call and cannot be linearized yet.
                if Some(count) > best_count {
                    (best_count, best_stuck) = (Some(count), node / 2);
                    longest = stack.iter().map(|(call, ..)| *call).collect();
                }
                cursor = Cursor::Indeterminate { index: 0, stuck: node / 2 };
                continue;
            }
            Cursor::Indeterminate { index, stuck } => {
                let is_invoked = |index: &usize| Some(calls[open[*index]].called) <= calls[stuck].returned;
                let is_free = |index: &usize| {
                    !used.contains(*index) && twins[*index].is_none_or(|twin| used.contains(twin))
                };
                let Some(index) = (index..open.len()).take_while(is_invoked).find(is_free) else {
                    cursor = Cursor::Exhausted;
                    continue;
                };
                (open[index], Cursor::Indeterminate { index: index + 1, stuck })
            }
            Cursor::Exhausted => {
                let Some((wrong, before, next)) = stack.pop() else {
                    return Search::Impossible { longest, stuck: best_stuck };
                };
                if calls[wrong].returned.is_some() {
                    done.flip(rank[wrong]);
                    timeline.unlift(wrong);
                    count -= 1;
                } else {
                    used.flip(rank[wrong]);
                }
                (state, cursor) = (before, next);
                continue;
            }
        };
        let Call { op, returned, .. } = &calls[call];
        let is_completed = returned.is_some();
        cursor = otherwise;
        let Some(after) = model.step(&state, op) else { continue };
        // An indeterminate operation whose effect is overwritten at once is better left unused.
        if let Some((previous, before, _)) = stack.last()
            && calls[*previous].returned.is_none()
            && model.step(before, op).as_ref() == Some(&after)
        {
            continue;
        }
        if is_completed && model.is_read_only(op) {
            otherwise = Cursor::Exhausted;
        }
        let flip = |done: &mut Bits, used: &mut Bits| if is_completed { done } else { used }.flip(rank[call]);
        flip(&mut done, &mut used);
        if !is_new(&mut memo, &done, &after, &used) {
            flip(&mut done, &mut used);
            cursor = otherwise;
            continue;
        }
        stack.push((call, std::mem::replace(&mut state, after), otherwise));
        if is_completed {
            timeline.lift(call);
            count += 1;
        }
        cursor = Cursor::Node(timeline.next[timeline.head]);
    }
    Search::OutOfSteps
}

/// Searches for a linearization of the calls on `key`. A counterexample shows the last linearized operations and
/// the one that cannot follow them.
pub(crate) fn judge<M: Model>(
    model: &M,
    subject: &str,
    calls: &[Call<M::Op>],
    steps_max: u64,
    highlight: impl Fn(usize) -> Highlight,
) -> Verdict {
    match search(model, calls, steps_max) {
        Search::Linearizable(_) => Verdict::Pass,
        Search::OutOfSteps => {
            Verdict::unknown(format!("the search for {subject} exceeded {steps_max} steps"))
        }
        Search::Impossible { longest, stuck } => {
            let last_write = longest.iter().rposition(|call| !model.is_read_only(&calls[*call].op));
            let shown = longest
                .iter()
                .enumerate()
                .filter(|(at, _)| Some(*at) == last_write || at + 3 >= longest.len());
            let shown = shown.map(|(_, call)| *call).chain([stuck]);
            Verdict::violation_by(format!("{subject} is not linearizable"), shown.map(highlight)).with_detail(
                &format!(
                    "no order admits the last of these operations; the longest order has {} operations",
                    longest.len()
                ),
            )
        }
    }
}
