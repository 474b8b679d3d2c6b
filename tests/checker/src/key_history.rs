//! Checks responses to key history queries against the replay.

use std::collections::BTreeMap;

use crate::history::{History, KeyChange, KeyHistoryLog, Outcome};
use crate::replay::Replay;
use crate::verdict::Verdict;

/// Checks that each key history contains every change from `oldest` to `revision`, preceded by the version
/// current at `oldest`, and that each reported author is the client that made the change.
pub fn check(history: &History, replay: &Replay) -> Verdict {
    let authors: BTreeMap<u64, u64> = history
        .operations
        .iter()
        .filter_map(|operation| match operation.outcome {
            Outcome::Txn { succeeded: true, changed: true, revision } => Some((revision, operation.client)),
            _ => None,
        })
        .collect();
    for key_history in &history.key_histories {
        let expected = expected(key_history, replay);
        let reported: Vec<(u64, bool)> =
            key_history.versions.iter().map(|v| (v.revision, v.deleted)).collect();
        if reported != expected {
            return Verdict::violation(
                format!("the history of {:?} does not match the replay", key_history.key),
                format!("{key_history:?}\nexpected {expected:?}"),
            );
        }
        let is_wrong = |version: &&KeyChange| {
            let actual = authors.get(&version.revision);
            version.author.zip(actual).is_some_and(|(author, actual)| author != *actual)
        };
        if let Some(version) = key_history.versions.iter().find(is_wrong) {
            return Verdict::violation(
                format!("revision {} has the wrong author", version.revision),
                format!("{version:?}, written by {:?}", authors.get(&version.revision)),
            );
        }
    }
    Verdict::Pass
}

/// Returns the expected versions as pairs of revision and deletion flag.
fn expected(key_history: &KeyHistoryLog, replay: &Replay) -> Vec<(u64, bool)> {
    let mut versions = Vec::new();
    for revision in replay.revisions().take_while(|revision| *revision <= key_history.revision) {
        let write = replay.writes(revision).iter().find(|write| write.key == key_history.key);
        let Some(write) = write else { continue };
        if revision <= key_history.oldest {
            // Earlier versions have been compacted.
            versions.clear();
        }
        if write.value.is_some() || revision >= key_history.oldest {
            versions.push((revision, write.value.is_none()));
        }
    }
    versions
}
