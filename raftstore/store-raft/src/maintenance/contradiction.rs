//! Detection of a leader that contradicts what this member has committed.
//!
//! Raft rules this out, unless a voter forgot entries or a vote without noticing, as when its data directory is
//! replaced by an older copy. This member may then hold the only copy of acknowledged writes, although it is in
//! the minority. It stops before anything is overwritten and leaves the decision to the operator.

use store_env::{Env, PeerCallError};
use store_log::LogState;
use store_mvcc::View;

use crate::encoding::raft_values::{PositionWire, VoteWire};
use crate::encoding::rpc::refused;
use crate::state::ReplicaState;
use crate::storage::data_dir::{self, CONTRADICTED};

/// Returns how a `leader` whose log has entries at `positions` contradicts the local `log`, if it does.
fn find(
    log: &LogState,
    leader: VoteWire,
    mut positions: impl Iterator<Item = PositionWire>,
) -> Option<String> {
    // A deposed leader may well have other entries.
    let vote = log.vote.filter(|vote| vote.term <= leader.term)?;
    if vote.term == leader.term && vote.committed && vote.voted_for != Some(leader.member) {
        return Some(format!("term {} has had two leaders", vote.term));
    }
    let committed = log.committed.max(log.purged)?;
    // Terms never decrease along a log, and the leader's log must contain the committed entry.
    let other = positions.find(|at| {
        (at.index <= committed.index && at.term > committed.term)
            || (at.index >= committed.index && at.term < committed.term)
    })?;
    Some(format!(
        "it committed entry {} in term {}, but the leader has entry {} from term {}",
        committed.index, committed.term, other.index, other.term
    ))
}

/// Stops this member if a `leader` whose log has entries at `positions` contradicts it.
pub(crate) async fn check_entries<E: Env>(
    state: &ReplicaState<E>,
    leader: VoteWire,
    positions: impl Iterator<Item = PositionWire>,
) -> Result<(), PeerCallError> {
    match find(&state.storage.log.state(), leader, positions) {
        Some(finding) => Err(stop(state, &finding).await),
        None => Ok(()),
    }
}

/// Stops this member if a `received` snapshot has another history. A snapshot does not record the terms of the
/// entries it covers, so this compares chain hashes, unless the revision has been compacted.
pub(crate) async fn check_snapshot<E: Env>(
    state: &ReplicaState<E>,
    received: View,
) -> Result<(), PeerCallError> {
    let local = state.storage.reader.view();
    let revision = local.revision().min(received.revision());
    // The hash of the compacted revision itself is reliable only while it is also the latest.
    let is_kept = |view: &View| revision > view.compacted() || revision == view.revision();
    let hash = |view: &View| view.chain_hash_at(revision).ok().filter(|_| is_kept(view));
    match (hash(&local), hash(&received)) {
        (Some(ours), Some(theirs)) if ours != theirs => {
            Err(stop(state, &format!("the leader's snapshot differs at revision {revision}")).await)
        }
        _ => Ok(()),
    }
}

async fn stop<E: Env>(state: &ReplicaState<E>, finding: &str) -> PeerCallError {
    let explanation = format!(
        "the cluster contradicts this member: {finding}; another member probably started from an older copy \
         of its data. Keep this data directory, which may hold the only copy of acknowledged writes: save it \
         with `xebec snapshot save --data-dir`, or stop the other members and run `xebec recover` on it. The \
         file {CONTRADICTED:?} keeps the member from starting"
    );
    tracing::error!(finding, "committed entries were contradicted; stopping to preserve them");
    // Persist the marker first, so that a restart cannot let the leader overwrite the data.
    if let Err(error) = data_dir::mark_contradicted(&state.env, &explanation).await {
        tracing::error!(%error, "failed to write contradiction marker");
    }
    state.stop(&explanation);
    refused(format!("member has stopped: {explanation}"))
}

#[cfg(test)]
mod tests {
    use store_api::{LogIndex, MemberId, Term};
    use store_log::{LogPosition, Vote};

    use super::*;

    #[test]
    fn only_a_current_leader_without_the_committed_entry_contradicts() {
        let log = LogState {
            vote: Some(Vote { term: Term(5), voted_for: Some(MemberId(1)), committed: true }),
            committed: Some(LogPosition { term: Term(3), index: LogIndex(10), ..LogPosition::default() }),
            ..LogState::default()
        };
        let contradicts = |(term, member), (entry_term, index)| {
            let leader = VoteWire { term: Term(term), member: MemberId(member), committed: true };
            let at = PositionWire { term: Term(entry_term), index: LogIndex(index) };
            find(&log, leader, [at].into_iter()).is_some()
        };
        for consistent in [(2, 9), (3, 9), (3, 10), (3, 11), (6, 11)] {
            assert!(!contradicts((6, 2), consistent), "{consistent:?}");
        }
        for other in [(6, 9), (6, 10), (2, 10), (2, 11)] {
            assert!(contradicts((6, 2), other), "{other:?}");
        }
        assert!(!contradicts((4, 2), (4, 10)), "a deposed leader");
        assert!(!contradicts((5, 1), (3, 10)));
        assert!(contradicts((5, 2), (3, 10)), "a second leader of the term");
    }
}
