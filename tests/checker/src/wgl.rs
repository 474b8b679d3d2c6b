//! The linearizability search of Wing and Gong (1993) with Lowe's memoization (2017), as used by Porcupine.
//!
//! Call and return events form a list in time order. The search picks a call that precedes every remaining
//! return and that the model accepts in the current state, and removes that operation from the list. Reaching
//! a return means that the last choice was wrong, so the search backtracks. Each combination of linearized
//! operations and resulting state is explored only once.

use std::collections::HashSet;
use std::hash::Hash;

/// A sequential specification.
pub trait Model {
    /// The state of the modeled object.
    type State: Clone + Eq + Hash;
    /// An operation together with its response.
    type Op;
    /// Returns the initial state.
    fn initial(&self) -> Self::State;
    /// Returns the state after applying `op` to `state`, or `None` if the response is impossible in `state`.
    fn step(&self, state: &Self::State, op: &Self::Op) -> Option<Self::State>;
}

/// An operation with its timing.
#[derive(Clone, Debug)]
pub struct Call<O> {
    /// The invocation time.
    pub called: u64,
    /// The completion time, or `None` for an indeterminate operation. Such an operation may be linearized at
    /// any time after `called`, and the model must accept it in every state, because it may never have taken
    /// effect.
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

/// The doubly linked list of calls and returns: node `2 * i` is call `i`, node `2 * i + 1` its return,
/// and the last node is the head.
struct Timeline {
    next: Vec<usize>,
    prev: Vec<usize>,
    head: usize,
}

impl Timeline {
    fn new<O>(calls: &[Call<O>]) -> Timeline {
        let mut order: Vec<usize> = (0..calls.len() * 2).collect();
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

/// Searches for a linearization of `calls` in at most `steps_max` steps.
pub fn search<M: Model>(model: &M, calls: &[Call<M::Op>], steps_max: u64) -> Search {
    let mut timeline = Timeline::new(calls);
    let mut done = vec![0_u64; calls.len().div_ceil(64)];
    let mut seen: HashSet<(Vec<u64>, M::State)> = HashSet::new();
    let mut stack: Vec<(usize, M::State)> = Vec::new();
    let mut state = model.initial();
    let mut longest: Vec<usize> = Vec::new();
    let mut stuck = 0;
    let mut node = timeline.next[timeline.head];
    for _ in 0..steps_max {
        if timeline.next[timeline.head] == NONE {
            return Search::Linearizable(stack.into_iter().map(|(call, _)| call).collect());
        }
        let call = node / 2;
        if node.is_multiple_of(2) {
            if let Some(after) = model.step(&state, &calls[call].op) {
                done[call / 64] |= 1 << (call % 64);
                if seen.insert((done.clone(), after.clone())) {
                    stack.push((call, std::mem::replace(&mut state, after)));
                    timeline.lift(call);
                    node = timeline.next[timeline.head];
                    continue;
                }
                done[call / 64] &= !(1 << (call % 64));
            }
            node = timeline.next[node];
        } else {
            // This operation returned before any later call and could not be linearized, so backtrack.
            if stack.len() >= longest.len() {
                longest = stack.iter().map(|(call, _)| *call).collect();
                stuck = call;
            }
            let Some((wrong, before)) = stack.pop() else { return Search::Impossible { longest, stuck } };
            done[wrong / 64] &= !(1 << (wrong % 64));
            state = before;
            timeline.unlift(wrong);
            node = timeline.next[wrong * 2];
        }
    }
    Search::OutOfSteps
}
