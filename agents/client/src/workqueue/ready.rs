//! The order in which a work queue hands out its ready keys (ADR 34).
//!
//! A higher priority always comes first. Within one priority, keys leave in their order of arrival until the queue is
//! behind. Then two kinds of turns alternate. One takes the oldest key of each namespace in rotation, so nothing starves.
//! The other takes the key with the latest cause, so a new change does not wait for the backlog of its own namespace.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

/// The wait of the next key from which a queue is behind.
const BEHIND_AFTER: Duration = Duration::from_secs(1);

/// Sorts the highest priority first.
type Priority = Reverse<i32>;
/// The number of a key in the order of arrival.
type Sequence = u64;

/// What decides the turn of a ready key.
pub(super) struct Ticket {
    pub(super) priority: Priority,
    pub(super) namespace: String,
    /// The revision of the recent change by a user that has led to this work, if there is one.
    pub(super) cause: Option<u64>,
    pub(super) since: Instant,
}

pub(super) struct Ready<T> {
    tickets: BTreeMap<T, (Sequence, Ticket)>,
    by_arrival: BTreeMap<(Priority, Sequence), T>,
    by_namespace: BTreeSet<(Priority, String, Sequence)>,
    by_cause: BTreeSet<(Priority, Reverse<Option<u64>>, Sequence)>,
    last_sequence: Sequence,
    last_namespace: String,
    is_turn_of_latest: bool,
}

impl<T: Clone + Ord> Ready<T> {
    pub(super) fn new() -> Ready<T> {
        Ready {
            tickets: BTreeMap::new(),
            by_arrival: BTreeMap::new(),
            by_namespace: BTreeSet::new(),
            by_cause: BTreeSet::new(),
            last_sequence: 0,
            last_namespace: String::new(),
            is_turn_of_latest: false,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.tickets.len()
    }

    pub(super) fn tickets(&self) -> impl Iterator<Item = &Ticket> {
        self.tickets.values().map(|(_, ticket)| ticket)
    }

    /// Adds a key. One that is ready already keeps its place, and only takes on a later cause.
    pub(super) fn push(&mut self, key: T, ticket: Ticket) {
        if let Some((sequence, known)) = self.tickets.get_mut(&key) {
            if ticket.cause > known.cause {
                self.by_cause.remove(&(known.priority, Reverse(known.cause), *sequence));
                known.cause = ticket.cause;
                self.by_cause.insert((known.priority, Reverse(known.cause), *sequence));
            }
            return;
        }
        self.last_sequence += 1;
        let sequence = self.last_sequence;
        self.by_arrival.insert((ticket.priority, sequence), key.clone());
        self.by_namespace.insert((ticket.priority, ticket.namespace.clone(), sequence));
        self.by_cause.insert((ticket.priority, Reverse(ticket.cause), sequence));
        self.tickets.insert(key, (sequence, ticket));
    }

    /// Removes the key whose turn it is.
    pub(super) fn pop(&mut self, now: Instant) -> Option<T> {
        let (&(priority, first), oldest) = self.by_arrival.first_key_value()?;
        let (_, oldest) = self.tickets.get(oldest)?;
        let sequence = if now - oldest.since < BEHIND_AFTER { first } else { self.next_turn(priority)? };
        let key = self.by_arrival.remove(&(priority, sequence))?;
        let (_, ticket) = self.tickets.remove(&key)?;
        self.by_cause.remove(&(priority, Reverse(ticket.cause), sequence));
        self.by_namespace.remove(&(priority, ticket.namespace, sequence));
        Some(key)
    }

    /// Chooses among the keys of `priority`, which must be the highest.
    fn next_turn(&mut self, priority: Priority) -> Option<Sequence> {
        self.is_turn_of_latest = !self.is_turn_of_latest;
        if self.is_turn_of_latest
            && let Some((_, Reverse(Some(_)), sequence)) = self.by_cause.first()
        {
            return Some(*sequence);
        }
        let after_last = (priority, self.last_namespace.clone(), Sequence::MAX);
        let (_, namespace, sequence) = match self.by_namespace.range(after_last..).next() {
            Some(next) if next.0 == priority => next,
            _ => self.by_namespace.first()?,
        };
        self.last_namespace.clone_from(namespace);
        Some(*sequence)
    }
}
