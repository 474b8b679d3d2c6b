//! A pattern as a Thompson automaton, and a search that follows all of its paths at once (a Pike VM). A search
//! visits each state at most once for each character, and usually only a few of them.

use std::ops::Range;

use super::class::Class;
use super::syntax::{Assertion, Node, Syntax};
use crate::meter::{Meter, Outcome};

/// The work of compiling one node. One evaluation can therefore create half a million states, or 6 MB.
const NODE_WORK: usize = 128;
/// The work of visiting one state during a search.
const VISIT_WORK: usize = 4;

type StateId = u32;

#[derive(Clone, Copy, Debug)]
enum State {
    Char(char, StateId),
    Class(u32, StateId),
    Assert(Assertion, StateId),
    /// Continues with both states, and prefers the first.
    Split(StateId, StateId),
    Match,
}

#[derive(Debug)]
pub(super) struct Automaton {
    states: Vec<State>,
    classes: Vec<Class>,
    start: StateId,
}

impl Automaton {
    pub(super) fn compile(syntax: Syntax, meter: &mut Meter) -> Outcome<Automaton> {
        let mut automaton = Automaton { states: vec![State::Match], classes: syntax.classes, start: 0 };
        automaton.start = automaton.add_node(&syntax.root, 0, meter)?;
        automaton.states.shrink_to_fit();
        automaton.classes.shrink_to_fit();
        Ok(automaton)
    }

    pub(super) fn bytes(&self) -> usize {
        let classes: usize = self.classes.iter().map(Class::bytes).sum();
        size_of::<Automaton>() + size_of_val(self.states.as_slice()) + classes
    }

    fn add(&mut self, state: State) -> StateId {
        self.states.push(state);
        self.states.len() as StateId - 1
    }

    /// Adds the states that match `node` and continue with `next`. Returns the first of them.
    fn add_node(&mut self, node: &Node, next: StateId, meter: &mut Meter) -> Outcome<StateId> {
        meter.work(NODE_WORK)?;
        let mut first = next;
        match node {
            Node::Char(character) => first = self.add(State::Char(*character, next)),
            Node::Class(class) => first = self.add(State::Class(*class, next)),
            Node::Assert(assertion) => first = self.add(State::Assert(*assertion, next)),
            Node::Sequence(nodes) => {
                for node in nodes.iter().rev() {
                    first = self.add_node(node, first, meter)?;
                }
            }
            Node::Choice(alternatives) => {
                for (index, alternative) in alternatives.iter().rev().enumerate() {
                    let preferred = self.add_node(alternative, next, meter)?;
                    first = if index == 0 { preferred } else { self.add(State::Split(preferred, first)) };
                }
            }
            Node::Repeat { node, min, max, is_greedy } => {
                let optional =
                    |body| if *is_greedy { State::Split(body, next) } else { State::Split(next, body) };
                let mut required = *min;
                if let Some(max) = max {
                    // `x{0,3}` is `(x(x(x)?)?)?`, in which only one copy is active at a time.
                    for _ in *min..*max {
                        meter.work(NODE_WORK)?;
                        let body = self.add_node(node, first, meter)?;
                        first = self.add(optional(body));
                    }
                } else {
                    // `x{3,}` is `xxx+`, and `x*` is `(x+)?`.
                    let repeat = self.add(State::Match);
                    let body = self.add_node(node, repeat, meter)?;
                    self.states[repeat as usize] = optional(body);
                    first = if required == 0 { self.add(optional(body)) } else { body };
                    required = required.saturating_sub(1);
                }
                for _ in 0..required {
                    first = self.add_node(node, first, meter)?;
                }
            }
        }
        Ok(first)
    }
}

/// A path through the automaton that waits for the next character, or has matched.
#[derive(Clone, Copy)]
struct Thread {
    state: State,
    /// The offset at which its match starts.
    start: usize,
}

/// The successive matches of a pattern in one text.
pub(crate) struct Search<'a> {
    automaton: &'a Automaton,
    text: &'a str,
    /// For each state, the last step that visited it.
    visited: Vec<u64>,
    step: u64,
    /// The visits that have not been charged yet.
    visits: usize,
    pending: Vec<StateId>,
    /// Where the next match may start, and where the previous one ended.
    offset: usize,
    previous_end: Option<usize>,
}

impl<'a> Search<'a> {
    pub(super) fn new(automaton: &'a Automaton, text: &'a str, meter: &mut Meter) -> Outcome<Search<'a>> {
        meter.work(automaton.states.len())?;
        let (visited, pending) = (vec![0; automaton.states.len()], Vec::new());
        Ok(Search { automaton, text, visited, step: 0, visits: 0, pending, offset: 0, previous_end: None })
    }

    pub(crate) fn is_match(&mut self, meter: &mut Meter) -> Outcome<bool> {
        Ok(self.run(Extent::Any, meter)?.is_some())
    }

    /// Returns the next match. As in Go, an empty match directly after another match is skipped.
    pub(crate) fn next_match(&mut self, meter: &mut Meter) -> Outcome<Option<&'a str>> {
        while self.offset <= self.text.len() {
            let Some(found) = self.run(Extent::Preferred, meter)? else { break };
            self.offset = found.end;
            if found.is_empty() {
                self.offset += self.text[found.end..].chars().next().map_or(1, char::len_utf8);
            }
            if self.previous_end != Some(found.end) {
                self.previous_end = Some(found.end);
                return Ok(Some(&self.text[found]));
            }
        }
        Ok(None)
    }

    fn run(&mut self, extent: Extent, meter: &mut Meter) -> Outcome<Option<Range<usize>>> {
        let (automaton, text) = (self.automaton, self.text);
        let is_anchored =
            matches!(automaton.states[automaton.start as usize], State::Assert(Assertion::TextStart, _));
        // The threads are in the order of preference.
        let (mut threads, mut advanced) = (Vec::new(), Vec::new());
        let (mut offset, mut found) = (self.offset, None);
        let mut characters = text[offset..].chars();
        self.step += 1;
        loop {
            let may_start = found.is_none() && (offset == 0 || !is_anchored);
            if may_start {
                self.follow(automaton.start, offset, offset, &mut threads);
            }
            meter.work((1 + self.visits) * VISIT_WORK)?;
            self.visits = 0;
            self.step += 1;
            let character = characters.next();
            let after = offset + character.map_or(0, char::len_utf8);
            for thread in &threads {
                let next = match (thread.state, character) {
                    (State::Match, _) if extent == Extent::Any => return Ok(Some(thread.start..offset)),
                    (State::Match, _) => {
                        // Only the threads before this one can replace its match.
                        found = Some(thread.start..offset);
                        break;
                    }
                    (State::Char(wanted, next), Some(character)) if wanted == character => next,
                    (State::Class(class, next), Some(character))
                        if automaton.classes[class as usize].contains(character) =>
                    {
                        next
                    }
                    _ => continue,
                };
                self.follow(next, thread.start, after, &mut advanced);
            }
            if character.is_none() || (advanced.is_empty() && !may_start) {
                meter.work(self.visits * VISIT_WORK)?;
                self.visits = 0;
                return Ok(found);
            }
            std::mem::swap(&mut threads, &mut advanced);
            advanced.clear();
            offset = after;
        }
    }

    /// Adds a thread for each state that `first` leads to at `offset` without reading a character.
    fn follow(&mut self, first: StateId, start: usize, offset: usize, threads: &mut Vec<Thread>) {
        let mut current = Some(first);
        while let Some(id) = current {
            self.visits += 1;
            let visited = &mut self.visited[id as usize];
            if *visited == self.step {
                current = self.pending.pop();
                continue;
            }
            *visited = self.step;
            current = match self.automaton.states[id as usize] {
                State::Split(preferred, other) => {
                    self.pending.push(other);
                    Some(preferred)
                }
                State::Assert(assertion, next) if holds(assertion, self.text.as_bytes(), offset) => {
                    Some(next)
                }
                State::Assert(..) => self.pending.pop(),
                state => {
                    threads.push(Thread { state, start });
                    self.pending.pop()
                }
            };
        }
    }
}

/// Which match a search returns.
#[derive(Clone, Copy, PartialEq)]
enum Extent {
    /// The one that ends first.
    Any,
    /// The leftmost one that a backtracking search would find.
    Preferred,
}

fn holds(assertion: Assertion, text: &[u8], offset: usize) -> bool {
    let is_word = |byte: Option<&u8>| byte.is_some_and(|byte| byte.is_ascii_alphanumeric() || *byte == b'_');
    match assertion {
        Assertion::TextStart => offset == 0,
        Assertion::TextEnd => offset == text.len(),
        Assertion::LineStart => offset == 0 || text[offset - 1] == b'\n',
        Assertion::LineEnd => offset == text.len() || text[offset] == b'\n',
        Assertion::WordBoundary => is_word(text[..offset].last()) != is_word(text.get(offset)),
        Assertion::NoWordBoundary => is_word(text[..offset].last()) == is_word(text.get(offset)),
    }
}
