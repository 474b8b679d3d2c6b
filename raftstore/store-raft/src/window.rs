//! The replicated memory of proposals: what lets a proposer try again without doing a thing twice.
//!
//! Every member keeps the ids of the proposals in the last entries of the log, [`WINDOW_ENTRIES`] of them. A
//! proposal says the last index at which it may take effect, which its proposer sets to [`WINDOW_ENTRIES`]
//! beyond an entry that it knew to be committed before it first proposed. So when a second copy arrives in
//! time, the first, if there was one, is still in the window; and a copy that arrives later is refused.
//!
//! Once entries carry several proposals, so many ids would take too much room: the window then ends after
//! [`GATHERED_ENTRIES`], and so does the time of a proposal, whatever it says. With the first such entry, all
//! members turn to that.
//!
//! Example, with windows of 8 and then 2 entries. A proposal made when entry 10 was committed says 18. Its
//! first copy is entry 11. As long as no entry carries several proposals, a second copy in entry 18 finds it in
//! the window, and one in entry 19 is refused. If entry 12 carries several, the time ends with entry 12 = 10 + 2:
//! a copy in there finds the first one, for 11 is among the last two, and one in entry 13 is refused.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use store_api::{
    CommandOutcome, KeyValue, LogIndex, OpResult, RangeResult, Revision, Term, TxnResult, WriteError,
};

use crate::envelope::ProposalId;

/// For how many log entries an id is remembered while each carries one proposal at most.
pub(crate) const WINDOW_ENTRIES: u64 = 16 * 1024;
/// For how many it is once they may carry several.
const GATHERED_ENTRIES: u64 = 2 * 1024;
/// The most bytes of answers kept for second copies. Older ones are dropped first; a second copy whose
/// answer is gone is answered with `Unknown`.
const ANSWER_BYTES_MAX: u64 = 1 << 20;

/// An entry with more proposals leaves no answers. Only a proposer that skips its entry by a snapshot needs one, and
/// at such a pace they are dropped within a fraction of a second anyway: then at a fifth of what applying costs.
pub(crate) const ANSWERED_PROPOSALS_MAX: usize = 16;

/// What an answer, and each key in it, is taken to hold beside its bytes.
const EACH_BYTES: usize = 64;

/// The answer to a command.
pub(crate) type Outcome = Result<CommandOutcome, WriteError>;

/// What the window knows of a proposal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Seen {
    /// It was applied, with this answer.
    Answered(Arc<Outcome>),
    /// It was applied; the answer is no longer kept.
    Forgotten,
}

/// The window. The same on every member at the same index.
#[derive(Clone, Debug, Default)]
pub(crate) struct Window {
    /// In log order. The newest have their answers.
    order: VecDeque<Applied>,
    /// Where an id is: how many were applied before it, those that are forgotten included.
    places: Places,
    forgotten: u64,
    /// How many, from the oldest on, have no answer any more.
    unanswered: usize,
    answer_bytes: u64,
    /// Entries may carry several proposals.
    gathered: bool,
}

#[derive(Clone, Debug)]
struct Applied {
    at: LogIndex,
    id: ProposalId,
    /// With the bytes that it is taken to hold.
    answer: Option<(Arc<Outcome>, u64)>,
}

/// Where ids are: by the run of a member that they are of, sorted by their numbers. Those rise, so that a new one
/// belongs at the end, or near it, and the oldest is at the beginning.
#[derive(Clone, Debug, Default)]
struct Places(BTreeMap<u64, VecDeque<(u64, u64)>>);

impl Places {
    fn get(&self, id: ProposalId) -> Option<u64> {
        let run = self.0.get(&id.boot)?;
        find(run, id.sequence).ok().map(|at| run[at].1)
    }

    fn insert(&mut self, id: ProposalId, place: u64) {
        let run = self.0.entry(id.boot).or_default();
        match find(run, id.sequence) {
            Ok(at) => run[at].1 = place,
            Err(at) => run.insert(at, (id.sequence, place)),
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

/// Where a number is, or belongs. Most are new, or the oldest.
fn find(run: &VecDeque<(u64, u64)>, sequence: u64) -> Result<usize, usize> {
    match (run.front(), run.back()) {
        (_, Some((last, _))) if *last < sequence => Err(run.len()),
        (Some((first, _)), _) if *first == sequence => Ok(0),
        _ => run.binary_search_by_key(&sequence, |(sequence, _)| *sequence),
    }
}

impl Window {
    /// Whether the proposal was applied before.
    pub(crate) fn seen(&self, id: ProposalId) -> Option<Seen> {
        let place = self.places.get(id)? - self.forgotten;
        let answer = &self.order[usize::try_from(place).expect("invariant: it is in memory")].answer;
        Some(answer.as_ref().map_or(Seen::Forgotten, |(outcome, _)| Seen::Answered(outcome.clone())))
    }

    /// Whether the entry `at` is too late for a proposal that says that it may take effect up to `not_after`.
    pub(crate) fn is_too_late(&self, at: LogIndex, not_after: LogIndex) -> bool {
        at.0 + WINDOW_ENTRIES > not_after.0 + self.entries()
    }

    /// Entries may carry several proposals from now on.
    pub(crate) fn gather(&mut self) {
        self.gathered = true;
    }

    /// Whether an entry has carried several proposals.
    pub(crate) fn is_gathered(&self) -> bool {
        self.gathered
    }

    fn entries(&self) -> u64 {
        if self.gathered { GATHERED_ENTRIES } else { WINDOW_ENTRIES }
    }

    /// Remembers a proposal applied at `at`, and forgets those that left the window.
    pub(crate) fn insert(&mut self, at: LogIndex, id: ProposalId, outcome: Arc<Outcome>) {
        self.slide_to(at);
        // Counted once: when it is dropped, what it holds has long left the processor's cache.
        let bytes = bytes_of(&outcome);
        self.push(at, id, Some((outcome, bytes)));
        self.keep_answers(ANSWER_BYTES_MAX);
    }

    /// The same without its answer. Those before it go, too: only the newest have theirs.
    pub(crate) fn insert_unanswered(&mut self, at: LogIndex, id: ProposalId) {
        self.slide_to(at);
        self.keep_answers(0);
        self.push(at, id, None);
    }

    fn slide_to(&mut self, at: LogIndex) {
        while self.order.front().is_some_and(|oldest| oldest.at.0 + self.entries() < at.0) {
            self.forget_oldest();
        }
    }

    fn keep_answers(&mut self, bytes_max: u64) {
        while self.answer_bytes > bytes_max {
            let oldest = self.order.get_mut(self.unanswered).and_then(|oldest| oldest.answer.take());
            let Some((_, bytes)) = oldest else { break };
            self.answer_bytes -= bytes;
            self.unanswered += 1;
        }
    }

    fn push(&mut self, at: LogIndex, id: ProposalId, answer: Option<(Arc<Outcome>, u64)>) {
        match &answer {
            Some((_, bytes)) => self.answer_bytes += bytes,
            None => self.unanswered += 1,
        }
        self.places.insert(id, self.forgotten + self.order.len() as u64);
        self.order.push_back(Applied { at, id, answer });
    }

    fn forget_oldest(&mut self) {
        let Some(Applied { id, answer, .. }) = self.order.pop_front() else { return };
        self.places.remove(id);
        self.forgotten += 1;
        match answer {
            Some((_, bytes)) => self.answer_bytes -= bytes,
            None => self.unanswered -= 1,
        }
    }

    /// The window for a snapshot, which does not say whether it [is gathered](Window::is_gathered).
    pub(crate) fn to_wire(&self) -> WindowWire {
        let answered =
            self.order.iter().filter_map(|applied| Some((applied.at, &applied.answer.as_ref()?.0)));
        WindowWire {
            ids: self.order.iter().map(|applied| (applied.at, applied.id)).collect(),
            answers: answered.map(|(at, outcome)| (at, OutcomeWire::of(outcome))).collect(),
        }
    }

    /// The window of a snapshot.
    pub(crate) fn of_wire(wire: WindowWire, gathered: bool) -> Window {
        let mut window = Window { gathered, ..Window::default() };
        let unanswered = wire.ids.len().saturating_sub(wire.answers.len());
        let answers = wire.answers.into_iter().map(|(_, outcome)| {
            let outcome = Arc::new(outcome.into_outcome());
            let bytes = bytes_of(&outcome);
            Some((outcome, bytes))
        });
        let answers = std::iter::repeat_n(None, unanswered).chain(answers);
        for ((at, id), answer) in wire.ids.into_iter().zip(answers) {
            window.push(at, id, answer);
        }
        window
    }
}

/// About how much an answer holds. The same on every member, for it decides what is kept.
fn bytes_of(outcome: &Outcome) -> u64 {
    let results = match outcome {
        Ok(CommandOutcome::Txn(result)) => result.results.iter(),
        _ => [].iter(),
    };
    (EACH_BYTES + results.map(bytes_of_result).sum::<usize>()) as u64
}

fn bytes_of_result(result: &OpResult) -> usize {
    let kv = |kv: &Arc<KeyValue>| EACH_BYTES + kv.key.len() + kv.value.len();
    match result {
        OpResult::Put { kv: new, prev } => kv(new) + prev.as_ref().map_or(0, kv),
        OpResult::Delete { prev } => prev.iter().map(kv).sum(),
        OpResult::Get(range) => range.kvs.iter().map(kv).sum(),
        OpResult::Txn { results, .. } => EACH_BYTES + results.iter().map(bytes_of_result).sum::<usize>(),
    }
}

/// [`Window`] in a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WindowWire {
    ids: Vec<(LogIndex, ProposalId)>,
    /// Of the last ids, in their order.
    answers: Vec<(LogIndex, OutcomeWire)>,
}

/// [`Outcome`] in a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum OutcomeWire {
    Txn { succeeded: bool, revision: Revision, results: Vec<ResultWire> },
    Compacted(Revision),
    Lease(Revision),
    Refused(RefusalWire),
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
enum RefusalWire {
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
                WriteError::Fenced { carried, current } => RefusalWire::Fenced { carried, current },
                WriteError::Compacted { requested, compacted } => {
                    RefusalWire::Compacted { requested, compacted }
                }
                WriteError::FutureRevision { requested, current } => {
                    RefusalWire::FutureRevision { requested, current }
                }
                WriteError::LeaseNotFound(id) => RefusalWire::LeaseNotFound(id),
                WriteError::LeaseExists(id) => RefusalWire::LeaseExists(id),
                WriteError::KeyNotFound => RefusalWire::KeyNotFound,
                WriteError::SettingChanged { name, version } => RefusalWire::SettingChanged { name, version },
                WriteError::Invalid(why) => RefusalWire::Invalid(why),
                WriteError::NoSpace(why) => RefusalWire::NoSpace(why),
                WriteError::Unknown(why) | WriteError::Stopped(why) => RefusalWire::Unknown(why),
                WriteError::NoLeader { .. } => RefusalWire::Unknown(error.to_string()),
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
            OutcomeWire::Refused(refusal) => Err(match refusal {
                RefusalWire::Fenced { carried, current } => WriteError::Fenced { carried, current },
                RefusalWire::Compacted { requested, compacted } => {
                    WriteError::Compacted { requested, compacted }
                }
                RefusalWire::FutureRevision { requested, current } => {
                    WriteError::FutureRevision { requested, current }
                }
                RefusalWire::LeaseNotFound(id) => WriteError::LeaseNotFound(id),
                RefusalWire::LeaseExists(id) => WriteError::LeaseExists(id),
                RefusalWire::KeyNotFound => WriteError::KeyNotFound,
                RefusalWire::SettingChanged { name, version } => WriteError::SettingChanged { name, version },
                RefusalWire::Invalid(why) => WriteError::Invalid(why),
                RefusalWire::NoSpace(why) => WriteError::NoSpace(why),
                RefusalWire::Unknown(why) => WriteError::Unknown(why),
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
    fn an_id_without_an_answer_is_known_all_the_same_and_after_a_snapshot() {
        let mut window = Window::default();
        window.insert(LogIndex(1), id(1), put(1));
        window.insert_unanswered(LogIndex(2), id(2));
        window.insert(LogIndex(3), id(3), put(3));
        for window in [Window::of_wire(window.to_wire(), false), window] {
            let expected = [Seen::Forgotten, Seen::Forgotten, Seen::Answered(put(3))];
            assert_eq!([1, 2, 3].map(|sequence| window.seen(id(sequence))), expected.map(Some));
        }
    }

    #[test]
    fn an_id_is_remembered_for_the_whole_window_and_no_longer() {
        let mut window = Window::default();
        window.insert(LogIndex(5), id(1), put(1));
        window.insert(LogIndex(5 + WINDOW_ENTRIES), id(2), put(1));
        assert_eq!(window.seen(id(1)), Some(Seen::Answered(put(1))));
        window.insert(LogIndex(6 + WINDOW_ENTRIES), id(3), put(1));
        assert_eq!(window.seen(id(1)), None);
        assert_eq!(window.seen(id(2)), Some(Seen::Answered(put(1))));
    }

    #[test]
    fn ids_are_found_in_whatever_order_they_come() {
        let mut window = Window::default();
        let of_another = ProposalId { boot: 2, sequence: 2 };
        for (at, id) in [id(3), of_another, id(1), id(4), id(2)].into_iter().enumerate() {
            assert_eq!(window.seen(id), None);
            window.insert(LogIndex(1 + at as u64), id, put(at));
            assert_eq!(window.seen(id), Some(Seen::Answered(put(at))));
        }
        assert_eq!(window.seen(id(3)), Some(Seen::Answered(put(0))));
        window.insert(LogIndex(3 + WINDOW_ENTRIES), id(5), put(5));
        let left = [id(3), of_another, id(1), id(4), id(2), id(5)].map(|id| window.seen(id).is_some());
        assert_eq!(left, [false, false, true, true, true, true]);
    }

    #[test]
    fn answers_are_bounded_and_ids_outlive_them() {
        let mut window = Window::default();
        let half = ANSWER_BYTES_MAX as usize / 2;
        for n in 1..=3 {
            window.insert(LogIndex(n), id(n), put(half));
        }
        assert_eq!(window.seen(id(1)), Some(Seen::Forgotten));
        assert_eq!(window.seen(id(3)), Some(Seen::Answered(put(half))));
    }

    #[test]
    fn once_entries_carry_several_proposals_ids_and_proposals_live_shorter() {
        let base = 5;
        let not_after = LogIndex(base + WINDOW_ENTRIES);
        let mut window = Window::default();
        window.insert(LogIndex(base + 1), id(1), put(1));
        assert!(!window.is_too_late(not_after, not_after));
        assert!(window.is_too_late(LogIndex(not_after.0 + 1), not_after));
        window.gather();
        let last = LogIndex(base + GATHERED_ENTRIES);
        window.insert(last, id(2), put(1));
        assert!(!window.is_too_late(last, not_after));
        assert_eq!(
            window.seen(id(1)),
            Some(Seen::Answered(put(1))),
            "a copy that is in time finds the first"
        );
        assert!(window.is_too_late(LogIndex(last.0 + 1), not_after));
        window.insert(LogIndex(last.0 + 2), id(3), put(1));
        assert_eq!(window.seen(id(1)), None);
    }

    #[test]
    fn a_restored_window_is_the_same() {
        let mut window = Window::default();
        let refused = Arc::new(Err(WriteError::Fenced { carried: Term(1), current: Term(2) }));
        window.insert(LogIndex(1), id(1), put(10));
        window.insert(LogIndex(2), id(2), refused.clone());
        window.insert(LogIndex(2), id(4), put(20));
        let mut restored = Window::of_wire(window.to_wire(), window.is_gathered());
        assert_eq!(restored.to_wire(), window.to_wire());
        assert_eq!(restored.seen(id(2)), Some(Seen::Answered(refused)));
        restored.insert(LogIndex(3), id(3), put(1));
        assert_eq!(restored.seen(id(4)), Some(Seen::Answered(put(20))));
        window.insert(LogIndex(3), id(3), put(1));
        assert_eq!(restored.to_wire(), window.to_wire());
    }
}
