//! The ground truth of a run: the writes of each revision, reconstructed from watches on the whole keyspace.

use std::collections::BTreeMap;

use crate::history::{History, Kv, Span, WatchItem, Write};
use crate::verdict::Verdict;

/// The writes of every revision from 2 onward, without gaps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Replay {
    revisions: BTreeMap<u64, Vec<Write>>,
}

/// The keyspace at one revision.
pub type State = BTreeMap<String, Kv>;

impl Replay {
    /// Merges all watches on the whole keyspace. They must agree with each other and together cover every
    /// revision.
    pub fn build(history: &History) -> Result<Replay, Verdict> {
        let mut revisions: BTreeMap<u64, Vec<Write>> = BTreeMap::new();
        for watch in history.watches.iter().filter(|watch| watch.span == Span::all()) {
            for item in &watch.items {
                let WatchItem::Events { revision, events } = item else { continue };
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
        }
        let last = revisions.keys().next_back().copied().unwrap_or(1);
        if let Some(missing) = (2..=last).find(|revision| !revisions.contains_key(revision)) {
            return Err(Verdict::unknown(format!("no full-keyspace watch delivered revision {missing}")));
        }
        match history.final_revision {
            Some(end) if end > last => Err(Verdict::unknown(format!(
                "the run ended at revision {end}, but full-keyspace watches reached only {last}"
            ))),
            Some(end) if end < last => Err(Verdict::violation(
                format!("a watch delivered revision {last}, but the store ended at revision {end}"),
                format!("{:?}", revisions[&last]),
            )),
            _ => Ok(Replay { revisions }),
        }
    }

    /// Returns the last revision.
    pub fn last(&self) -> u64 {
        self.revisions.keys().next_back().copied().unwrap_or(1)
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
