//! The ground truth of a run: the writes of each revision, reconstructed from watches on the whole keyspace.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{History, Kv, Operation, Outcome, Span, WatchItem, Write};
use crate::verdict::Verdict;

/// The writes of every revision of the run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Replay {
    revisions: BTreeMap<u64, Vec<Write>>,
    last: u64,
}

/// The keyspace at one revision.
pub type State = BTreeMap<String, Kv>;

impl Replay {
    /// Merges all watches on the whole keyspace. They must agree with each other and together cover every
    /// revision.
    pub fn build(history: &History) -> Result<Replay, Verdict> {
        let mut revisions: BTreeMap<u64, Vec<Write>> = BTreeMap::new();
        // The range of revisions that each watch has passed.
        let mut covered: Vec<(u64, u64)> = Vec::new();
        for watch in history.watches.iter().filter(|watch| watch.span == Span::all()) {
            let mut reached = 0;
            for item in &watch.items {
                let WatchItem::Events { revision, events } = item else { continue };
                reached = reached.max(*revision);
                let writes: Vec<Write> = events
                    .iter()
                    .map(|event| Write {
                        key: event.key.clone(),
                        value: event.kv.as_ref().map(|kv| kv.value.clone()),
                    })
                    .collect();
                match revisions.get(revision) {
                    Some(known) if *known != writes => {
                        return Err(Verdict::violation(
                            format!("two watches saw different events in revision {revision}"),
                            format!("{known:?}\n{writes:?} (client {})", watch.client),
                        ));
                    }
                    Some(_) => {}
                    None => {
                        revisions.insert(*revision, writes);
                    }
                }
            }
            covered.push((watch.start, reached));
        }
        let acknowledged = history.operations.iter().filter(|operation| operation.is_acknowledged_write());
        let acknowledged: BTreeSet<u64> = acknowledged.filter_map(revision_of).collect();
        let is_skipped = |revision: &&u64| {
            !revisions.contains_key(revision)
                && covered.iter().any(|(from, to)| (from..=to).contains(revision))
        };
        if let Some(skipped) = acknowledged.iter().find(is_skipped) {
            let writes =
                history.operations.iter().filter(|operation| revision_of(operation) == Some(*skipped));
            return Err(Verdict::violation_by(
                format!("every watch skipped revision {skipped}, which was acknowledged (reliable)"),
                writes.filter(|operation| operation.is_acknowledged_write()).map(Operation::highlight),
            ));
        }
        let first = history.shared_since.unwrap_or(1);
        let last = revisions.keys().next_back().copied().unwrap_or(first);
        if history.shared_since.is_none() {
            // Every revision has events, so only their delivery covers it.
            covered = revisions.keys().map(|revision| (*revision, *revision)).collect();
        }
        covered.sort_unstable();
        let extend = |reached: u64, (from, to): &(u64, u64)| {
            if from.saturating_sub(1) <= reached { reached.max(*to) } else { reached }
        };
        let reached = covered.iter().fold(first, extend);
        if reached < last {
            return Err(Verdict::unknown(format!(
                "no full-keyspace watch delivered revision {}",
                reached + 1
            )));
        }
        let newest_response = history.operations.iter().filter_map(revision_of).max().unwrap_or(0);
        match history.final_revision.unwrap_or(newest_response.max(last)) {
            end if end > last => Err(Verdict::unknown(format!(
                "the run ended at revision {end}, but full-keyspace watches reached only {last}"
            ))),
            end if end < last => Err(Verdict::violation(
                format!("a watch delivered revision {last}, but the store ended at revision {end}"),
                format!("{:?}", revisions.get(&last)),
            )),
            _ => Ok(Replay { revisions, last }),
        }
    }

    /// Returns the last revision.
    pub fn last(&self) -> u64 {
        self.last
    }

    /// Iterates over the revisions that have writes.
    pub fn revisions(&self) -> impl Iterator<Item = u64> {
        self.revisions.keys().copied()
    }

    /// Iterates over every value written.
    pub fn values(&self) -> impl Iterator<Item = &str> {
        self.revisions.values().flatten().filter_map(|write| write.value.as_deref())
    }

    /// Returns the writes of a revision.
    pub fn writes(&self, revision: u64) -> &[Write] {
        self.revisions.get(&revision).map_or(&[], Vec::as_slice)
    }
}

/// Returns the revision in an operation's response.
pub(crate) fn revision_of(operation: &Operation) -> Option<u64> {
    match operation.outcome {
        Outcome::Txn { revision, .. } | Outcome::Read { revision, .. } => Some(revision),
        Outcome::Refused | Outcome::Open => None,
    }
}

/// Applies the writes of `revision` to `state`.
pub fn apply(state: &mut State, revision: u64, writes: &[Write]) {
    for Write { key, value } in writes {
        let Some(value) = value else {
            state.remove(key);
            continue;
        };
        let prev = state.get(key);
        let kv = Kv {
            key: key.clone(),
            value: value.clone(),
            create_revision: prev.map_or(revision, |prev| prev.create_revision),
            mod_revision: revision,
            version: prev.map_or(1, |prev| prev.version + 1),
        };
        state.insert(key.clone(), kv);
    }
}
