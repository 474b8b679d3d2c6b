//! Proposal deduplication: a replicated window of recent proposal IDs that makes retries safe. It serves the
//! same purpose as client sessions in the Raft dissertation (section 6.3).
//!
//! Every member keeps the IDs of the proposals in the last [`WINDOW_ENTRIES`] log entries. A proposal carries
//! the last index at which it may take effect, which its proposer sets to [`WINDOW_ENTRIES`] past an index it
//! knew to be committed before the first attempt. A duplicate that arrives in time therefore finds the
//! original in the window, and one that arrives later is rejected.
//!
//! With batching, that many IDs would use too much memory. From the first batched entry on, all members
//! shrink both the window and the validity of every proposal to [`BATCHED_ENTRIES`].
//!
//! # Example
//! Assume a window of 8 entries that shrinks to 2. A proposal made when entry 10 was committed is valid until
//! entry 18, and its first copy is entry 11. Without batching, a duplicate in entry 18 finds the original,
//! and one in entry 19 is rejected. If entry 12 is a batch, validity ends at entry 10 + 2 = 12: a duplicate
//! in entry 12 finds the original, because 11 is among the last two entries, and one in entry 13 is rejected.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use store_api::{
    CommandOutcome, KeyValue, LogIndex, OpResult, RangeResult, Revision, Term, TxnResult, WriteError,
};

use crate::encoding::envelope::ProposalId;

/// Window length in log entries, before batching is enabled.
pub(crate) const WINDOW_ENTRIES: u64 = 16 * 1024;
/// Window length in log entries, once batching is enabled.
const BATCHED_ENTRIES: u64 = 2 * 1024;
/// Size limit of the responses cached for duplicates, in bytes. The oldest are evicted first, and a duplicate
/// whose response was evicted gets `Unknown`.
const RESPONSE_BYTES_MAX: u64 = 1 << 20;

/// Responses are not cached for entries with more proposals than this. Only a proposer that skips its entry
/// by installing a snapshot needs one. At such write rates they would be evicted within a fraction of a
/// second, and caching them costs about a fifth of apply time.
pub(crate) const CACHED_PROPOSALS_MAX: usize = 16;

/// Estimated overhead of a response, and of each key in it, in bytes.
const OVERHEAD_BYTES: usize = 64;

/// The outcome of a command.
pub(crate) type Outcome = Result<CommandOutcome, WriteError>;

/// The record of a proposal that has already been applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Seen {
    /// The response is cached.
    Cached(Arc<Outcome>),
    /// The response was evicted or never cached.
    Evicted,
}

/// The deduplication window. It is identical on all members at the same log index.
#[derive(Clone, Debug, Default)]
pub(crate) struct DedupWindow {
    /// Applied proposals in log order. Only the newest have cached responses.
    order: VecDeque<Applied>,
    /// The position of each ID, counted from the first proposal ever inserted.
    positions: Positions,
    dropped: u64,
    /// Number of leading elements of `order` without a cached response.
    uncached: usize,
    response_bytes: u64,
    /// Whether batching is enabled.
    batched: bool,
}

#[derive(Clone, Debug)]
struct Applied {
    at: LogIndex,
    id: ProposalId,
    /// The response and its estimated size in bytes.
    response: Option<(Arc<Outcome>, u64)>,
}

/// An index from proposal ID to position, grouped by boot ID and sorted by sequence number. Sequence numbers
/// increase, so inserts happen near the back and removals near the front.
#[derive(Clone, Debug, Default)]
struct Positions(BTreeMap<u64, VecDeque<(u64, u64)>>);

impl Positions {
    fn get(&self, id: ProposalId) -> Option<u64> {
        let run = self.0.get(&id.boot)?;
        find(run, id.sequence).ok().map(|at| run[at].1)
    }

    fn insert(&mut self, id: ProposalId, position: u64) {
        let run = self.0.entry(id.boot).or_default();
        match find(run, id.sequence) {
            Ok(at) => run[at].1 = position,
            Err(at) => run.insert(at, (id.sequence, position)),
        }
    }

    fn remove(&mut self, id: ProposalId) {
        let Some(run) = self.0.get_mut(&id.boot) else { return };
        if let Ok(at) = find(run, id.sequence) {
            run.remove(at);
        }
        if run.is_empty() {
            self.0.remove(&id.boot);
        }
    }
}

/// Like `binary_search`, with fast paths for a new and for the oldest sequence number.
fn find(run: &VecDeque<(u64, u64)>, sequence: u64) -> Result<usize, usize> {
    match (run.front(), run.back()) {
        (_, Some((last, _))) if *last < sequence => Err(run.len()),
        (Some((first, _)), _) if *first == sequence => Ok(0),
        _ => run.binary_search_by_key(&sequence, |(sequence, _)| *sequence),
    }
}

impl DedupWindow {
    /// Returns the record of a proposal if it has already been applied.
    pub(crate) fn seen(&self, id: ProposalId) -> Option<Seen> {
        let position = self.positions.get(id)? - self.dropped;
        let response = &self.order
            [usize::try_from(position).expect("invariant: an index into memory fits in usize")]
        .response;
        Some(response.as_ref().map_or(Seen::Evicted, |(outcome, _)| Seen::Cached(outcome.clone())))
    }

    /// Returns whether a proposal that is valid until `not_after` has expired by entry `at`.
    pub(crate) fn is_expired(&self, at: LogIndex, not_after: LogIndex) -> bool {
        at.0 + WINDOW_ENTRIES > not_after.0 + self.entries()
    }

    /// Switches to the shorter window used with batching.
    pub(crate) fn enable_batching(&mut self) {
        self.batched = true;
    }

    /// Returns whether a batched entry has been applied.
    pub(crate) fn is_batched(&self) -> bool {
        self.batched
    }

    fn entries(&self) -> u64 {
        if self.batched { BATCHED_ENTRIES } else { WINDOW_ENTRIES }
    }

    /// Records a proposal applied at `at`, and drops those that have left the window.
    pub(crate) fn insert(&mut self, at: LogIndex, id: ProposalId, outcome: Arc<Outcome>) {
        self.slide_to(at);
        // Compute the size now: by the time of eviction, the response is no longer in the CPU cache.
        let bytes = bytes_of(&outcome);
        self.push(at, id, Some((outcome, bytes)));
        self.evict_responses(RESPONSE_BYTES_MAX);
    }

    /// Like [`Self::insert`], but without a response. Also evicts all earlier responses, because cached ones
    /// must form a suffix of the window.
    pub(crate) fn insert_uncached(&mut self, at: LogIndex, id: ProposalId) {
        self.slide_to(at);
        self.evict_responses(0);
        self.push(at, id, None);
    }

    fn slide_to(&mut self, at: LogIndex) {
        while self.order.front().is_some_and(|oldest| oldest.at.0 + self.entries() < at.0) {
            self.drop_oldest();
        }
    }

    fn evict_responses(&mut self, bytes_max: u64) {
        while self.response_bytes > bytes_max {
            let oldest = self.order.get_mut(self.uncached).and_then(|oldest| oldest.response.take());
            let Some((_, bytes)) = oldest else { break };
            self.response_bytes -= bytes;
            self.uncached += 1;
        }
    }

    fn push(&mut self, at: LogIndex, id: ProposalId, response: Option<(Arc<Outcome>, u64)>) {
        match &response {
            Some((_, bytes)) => self.response_bytes += bytes,
            None => self.uncached += 1,
        }
        self.positions.insert(id, self.dropped + self.order.len() as u64);
        self.order.push_back(Applied { at, id, response });
    }

    fn drop_oldest(&mut self) {
        let Some(Applied { id, response, .. }) = self.order.pop_front() else { return };
        self.positions.remove(id);
        self.dropped += 1;
        match response {
            Some((_, bytes)) => self.response_bytes -= bytes,
            None => self.uncached -= 1,
        }
    }

    /// Returns the snapshot form of the window, which omits [`Self::is_batched`].
    pub(crate) fn to_wire(&self) -> WindowWire {
        let cached =
            self.order.iter().filter_map(|applied| Some((applied.at, &applied.response.as_ref()?.0)));
        WindowWire {
            ids: self.order.iter().map(|applied| (applied.at, applied.id)).collect(),
            responses: cached.map(|(at, outcome)| (at, OutcomeWire::of(outcome))).collect(),
        }
    }

    /// Restores the window from its snapshot form.
    pub(crate) fn from_wire(wire: WindowWire, batched: bool) -> DedupWindow {
        let mut window = DedupWindow { batched, ..DedupWindow::default() };
        let uncached = wire.ids.len().saturating_sub(wire.responses.len());
        let responses = wire.responses.into_iter().map(|(_, outcome)| {
            let outcome = Arc::new(outcome.into_outcome());
            let bytes = bytes_of(&outcome);
            Some((outcome, bytes))
        });
        let responses = std::iter::repeat_n(None, uncached).chain(responses);
        for ((at, id), response) in wire.ids.into_iter().zip(responses) {
            window.push(at, id, response);
        }
        window
    }
}

/// Estimates the size of a response. Must be deterministic, because it decides what is evicted.
fn bytes_of(outcome: &Outcome) -> u64 {
    let results = match outcome {
        Ok(CommandOutcome::Txn(result)) => result.results.iter(),
        _ => [].iter(),
    };
    (OVERHEAD_BYTES + results.map(bytes_of_result).sum::<usize>()) as u64
}

fn bytes_of_result(result: &OpResult) -> usize {
    let kv = |kv: &Arc<KeyValue>| OVERHEAD_BYTES + kv.key.len() + kv.value.len();
    match result {
        OpResult::Put { kv: new, prev } => kv(new) + prev.as_ref().map_or(0, kv),
        OpResult::Delete { prev } => prev.iter().map(kv).sum(),
        OpResult::Get(range) => range.kvs.iter().map(kv).sum(),
        OpResult::Txn { results, .. } => OVERHEAD_BYTES + results.iter().map(bytes_of_result).sum::<usize>(),
    }
}

/// The snapshot form of [`DedupWindow`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WindowWire {
    ids: Vec<(LogIndex, ProposalId)>,
    /// The responses of the trailing `ids`, in the same order.
    responses: Vec<(LogIndex, OutcomeWire)>,
}

/// The snapshot form of [`Outcome`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum OutcomeWire {
    Txn { succeeded: bool, revision: Revision, results: Vec<ResultWire> },
    Compacted(Revision),
    Lease(Revision),
    Refused(ErrorWire),
    Set(u64),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum ResultWire {
    Put { kv: KeyValue, prev: Option<KeyValue> },
    Delete { prev: Vec<KeyValue> },
    Get { kvs: Vec<KeyValue>, count: u64, more: bool, revision: Revision },
    Txn { succeeded: bool, results: Vec<ResultWire> },
}

impl ResultWire {
    fn of(result: &OpResult) -> ResultWire {
        let owned = |kv: &Arc<KeyValue>| KeyValue::clone(kv);
        match result {
            OpResult::Put { kv, prev } => ResultWire::Put { kv: owned(kv), prev: prev.as_ref().map(owned) },
            OpResult::Delete { prev } => ResultWire::Delete { prev: prev.iter().map(owned).collect() },
            OpResult::Get(RangeResult { kvs, count, more, revision }) => ResultWire::Get {
                kvs: kvs.iter().map(owned).collect(),
                count: *count,
                more: *more,
                revision: *revision,
            },
            OpResult::Txn { succeeded, results } => ResultWire::Txn {
                succeeded: *succeeded,
                results: results.iter().map(ResultWire::of).collect(),
            },
        }
    }

    fn into_result(self) -> OpResult {
        let shared = |kvs: Vec<KeyValue>| kvs.into_iter().map(Arc::new).collect();
        match self {
            ResultWire::Put { kv, prev } => OpResult::Put { kv: Arc::new(kv), prev: prev.map(Arc::new) },
            ResultWire::Delete { prev } => OpResult::Delete { prev: shared(prev) },
            ResultWire::Get { kvs, count, more, revision } => {
                OpResult::Get(RangeResult { kvs: shared(kvs), count, more, revision })
            }
            ResultWire::Txn { succeeded, results } => OpResult::Txn {
                succeeded,
                results: results.into_iter().map(ResultWire::into_result).collect(),
            },
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum ErrorWire {
    Fenced { carried: Term, current: Term },
    Compacted { requested: Revision, compacted: Revision },
    FutureRevision { requested: Revision, current: Revision },
    LeaseNotFound(store_api::StoreLeaseId),
    LeaseExists(store_api::StoreLeaseId),
    Invalid(String),
    NoSpace(String),
    Unknown(String),
    KeyNotFound,
    SettingChanged { name: String, version: u64 },
}

impl OutcomeWire {
    fn of(outcome: &Outcome) -> OutcomeWire {
        match outcome {
            Ok(CommandOutcome::Txn(TxnResult { succeeded, revision, results })) => {
                let results = results.iter().map(ResultWire::of);
                OutcomeWire::Txn { succeeded: *succeeded, revision: *revision, results: results.collect() }
            }
            Ok(CommandOutcome::Compacted(revision)) => OutcomeWire::Compacted(*revision),
            Ok(CommandOutcome::Lease(revision)) => OutcomeWire::Lease(*revision),
            Ok(CommandOutcome::Set(version)) => OutcomeWire::Set(*version),
            Err(error) => OutcomeWire::Refused(match error.clone() {
                WriteError::Fenced { carried, current } => ErrorWire::Fenced { carried, current },
                WriteError::Compacted { requested, compacted } => {
                    ErrorWire::Compacted { requested, compacted }
                }
                WriteError::FutureRevision { requested, current } => {
                    ErrorWire::FutureRevision { requested, current }
                }
                WriteError::LeaseNotFound(id) => ErrorWire::LeaseNotFound(id),
                WriteError::LeaseExists(id) => ErrorWire::LeaseExists(id),
                WriteError::KeyNotFound => ErrorWire::KeyNotFound,
                WriteError::SettingChanged { name, version } => ErrorWire::SettingChanged { name, version },
                WriteError::Invalid(reason) => ErrorWire::Invalid(reason),
                WriteError::NoSpace(reason) => ErrorWire::NoSpace(reason),
                WriteError::Unknown(reason) | WriteError::Stopped(reason) => ErrorWire::Unknown(reason),
                WriteError::NoLeader { .. } => ErrorWire::Unknown(error.to_string()),
            }),
        }
    }

    fn into_outcome(self) -> Outcome {
        match self {
            OutcomeWire::Txn { succeeded, revision, results } => {
                let results = results.into_iter().map(ResultWire::into_result);
                Ok(CommandOutcome::Txn(TxnResult { succeeded, revision, results: results.collect() }))
            }
            OutcomeWire::Compacted(revision) => Ok(CommandOutcome::Compacted(revision)),
            OutcomeWire::Lease(revision) => Ok(CommandOutcome::Lease(revision)),
            OutcomeWire::Set(version) => Ok(CommandOutcome::Set(version)),
            OutcomeWire::Refused(error) => Err(match error {
                ErrorWire::Fenced { carried, current } => WriteError::Fenced { carried, current },
                ErrorWire::Compacted { requested, compacted } => {
                    WriteError::Compacted { requested, compacted }
                }
                ErrorWire::FutureRevision { requested, current } => {
                    WriteError::FutureRevision { requested, current }
                }
                ErrorWire::LeaseNotFound(id) => WriteError::LeaseNotFound(id),
                ErrorWire::LeaseExists(id) => WriteError::LeaseExists(id),
                ErrorWire::KeyNotFound => WriteError::KeyNotFound,
                ErrorWire::SettingChanged { name, version } => WriteError::SettingChanged { name, version },
                ErrorWire::Invalid(reason) => WriteError::Invalid(reason),
                ErrorWire::NoSpace(reason) => WriteError::NoSpace(reason),
                ErrorWire::Unknown(reason) => WriteError::Unknown(reason),
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use store_api::StoreLeaseId;

    use super::*;

    fn id(sequence: u64) -> ProposalId {
        ProposalId { boot: 1, sequence }
    }

    fn put(value_bytes: usize) -> Arc<Outcome> {
        let kv = KeyValue {
            key: Bytes::from_static(b"k"),
            value: Bytes::from(vec![0; value_bytes]),
            create_revision: Revision(2),
            mod_revision: Revision(2),
            version: 1,
            lease: StoreLeaseId(0),
        };
        let results = vec![OpResult::Put { kv: Arc::new(kv), prev: None }];
        Arc::new(Ok(CommandOutcome::Txn(TxnResult { succeeded: true, revision: Revision(2), results })))
    }

    #[test]
    fn id_without_cached_response_survives_a_snapshot() {
        let mut window = DedupWindow::default();
        window.insert(LogIndex(1), id(1), put(1));
        window.insert_uncached(LogIndex(2), id(2));
        window.insert(LogIndex(3), id(3), put(3));
        for window in [DedupWindow::from_wire(window.to_wire(), false), window] {
            let expected = [Seen::Evicted, Seen::Evicted, Seen::Cached(put(3))];
            assert_eq!([1, 2, 3].map(|sequence| window.seen(id(sequence))), expected.map(Some));
        }
    }

    #[test]
    fn id_is_dropped_when_it_leaves_the_window() {
        let mut window = DedupWindow::default();
        window.insert(LogIndex(5), id(1), put(1));
        window.insert(LogIndex(5 + WINDOW_ENTRIES), id(2), put(1));
        assert_eq!(window.seen(id(1)), Some(Seen::Cached(put(1))));
        window.insert(LogIndex(6 + WINDOW_ENTRIES), id(3), put(1));
        assert_eq!(window.seen(id(1)), None);
        assert_eq!(window.seen(id(2)), Some(Seen::Cached(put(1))));
    }

    #[test]
    fn out_of_order_ids_are_found() {
        let mut window = DedupWindow::default();
        let other_boot = ProposalId { boot: 2, sequence: 2 };
        for (at, id) in [id(3), other_boot, id(1), id(4), id(2)].into_iter().enumerate() {
            assert_eq!(window.seen(id), None);
            window.insert(LogIndex(1 + at as u64), id, put(at));
            assert_eq!(window.seen(id), Some(Seen::Cached(put(at))));
        }
        assert_eq!(window.seen(id(3)), Some(Seen::Cached(put(0))));
        window.insert(LogIndex(3 + WINDOW_ENTRIES), id(5), put(5));
        let left = [id(3), other_boot, id(1), id(4), id(2), id(5)].map(|id| window.seen(id).is_some());
        assert_eq!(left, [false, false, true, true, true, true]);
    }

    #[test]
    fn responses_are_evicted_before_ids() {
        let mut window = DedupWindow::default();
        let half = RESPONSE_BYTES_MAX as usize / 2;
        for n in 1..=3 {
            window.insert(LogIndex(n), id(n), put(half));
        }
        assert_eq!(window.seen(id(1)), Some(Seen::Evicted));
        assert_eq!(window.seen(id(3)), Some(Seen::Cached(put(half))));
    }

    #[test]
    fn batching_shortens_window_and_proposal_validity() {
        let base = 5;
        let not_after = LogIndex(base + WINDOW_ENTRIES);
        let mut window = DedupWindow::default();
        window.insert(LogIndex(base + 1), id(1), put(1));
        assert!(!window.is_expired(not_after, not_after));
        assert!(window.is_expired(LogIndex(not_after.0 + 1), not_after));
        window.enable_batching();
        let last = LogIndex(base + BATCHED_ENTRIES);
        window.insert(last, id(2), put(1));
        assert!(!window.is_expired(last, not_after));
        assert_eq!(
            window.seen(id(1)),
            Some(Seen::Cached(put(1))),
            "a duplicate within the window finds the original"
        );
        assert!(window.is_expired(LogIndex(last.0 + 1), not_after));
        window.insert(LogIndex(last.0 + 2), id(3), put(1));
        assert_eq!(window.seen(id(1)), None);
    }

    #[test]
    fn window_round_trips_through_a_snapshot() {
        let mut window = DedupWindow::default();
        let rejection = Arc::new(Err(WriteError::Fenced { carried: Term(1), current: Term(2) }));
        window.insert(LogIndex(1), id(1), put(10));
        window.insert(LogIndex(2), id(2), rejection.clone());
        window.insert(LogIndex(2), id(4), put(20));
        let mut restored = DedupWindow::from_wire(window.to_wire(), window.is_batched());
        assert_eq!(restored.to_wire(), window.to_wire());
        assert_eq!(restored.seen(id(2)), Some(Seen::Cached(rejection)));
        restored.insert(LogIndex(3), id(3), put(1));
        assert_eq!(restored.seen(id(4)), Some(Seen::Cached(put(20))));
        window.insert(LogIndex(3), id(3), put(1));
        assert_eq!(restored.to_wire(), window.to_wire());
    }
}
