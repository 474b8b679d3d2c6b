//! Corruption check: members periodically compare their state hashes. The etcd counterpart is the corruption
//! checker in `server/etcdserver/corrupt.go`.
//!
//! Apply is deterministic, so all members have the same state after the same entry. One hash covers history,
//! live keys, store leases and settings, and a mismatch indicates a hardware fault or a bug. The majority of
//! voters decides: a member (voter or learner) that disagrees with a quorum transfers leadership, quarantines
//! its data directory and stops. It must rejoin under a new ID. If no quorum agrees on a hash, every member
//! logs an error and keeps running.
//!
//! The first check runs at startup, before the member's first campaign, like etcd's initial corruption check. A
//! diverged leader would pass its state to a lagging follower in a snapshot, and the two would form a majority.
//!
//! For the same reason, hashes are compared before each snapshot, and a member whose state is disputed takes
//! none. It keeps its log, from which a lagging member computes the state for itself and so decides the dispute.
//!
//! The majority decides only among members with the same log. If the logs differ, the minority may be right;
//! see [`crate::maintenance::contradiction`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use store_api::{LogIndex, MemberId};
use store_env::{Env, PeerMethod};

use crate::deadline::Deadline;
use crate::encoding::rpc::{self, HashReply, StatusReply};
use crate::leadership::status::Leadership;
use crate::leadership::transfer;
use crate::state::ReplicaState;
use crate::storage::data_dir;

/// Interval between checks.
const INTERVAL: Duration = Duration::from_secs(5);
/// Interval between attempts at the initial check, which needs a quorum of running members.
const INITIAL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of attempts at the initial check.
const INITIAL_ATTEMPTS: usize = 50;

/// The result of comparing state hashes.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Finding {
    /// All known hashes match.
    Agreement,
    /// A quorum agrees with this member, and the listed members differ.
    Others(BTreeSet<MemberId>),
    /// A quorum agrees on a hash that differs from this member's.
    ThisMember,
    /// Hashes differ and none has a quorum.
    Undecided,
}

/// Compares the hashes taken after one entry, including this member's. Only voters count toward a quorum.
fn compare_hashes(me: MemberId, hashes: &BTreeMap<MemberId, u64>, voters: &BTreeSet<MemberId>) -> Finding {
    let Some(local) = hashes.get(&me) else { return Finding::Agreement };
    let differ: BTreeSet<MemberId> =
        hashes.iter().filter(|(_, hash)| *hash != local).map(|(id, _)| *id).collect();
    if differ.is_empty() {
        return Finding::Agreement;
    }
    let quorum = voters.len() / 2 + 1;
    let agreeing = |hash: &u64| voters.iter().filter(|id| hashes.get(*id) == Some(hash)).count();
    if agreeing(local) >= quorum {
        Finding::Others(differ)
    } else if hashes.values().any(|hash| agreeing(hash) >= quorum) {
        Finding::ThisMember
    } else {
        Finding::Undecided
    }
}

/// Runs the check periodically until the replica stops.
pub(crate) async fn run<E: Env>(leadership: &Leadership<E>) {
    let state = &leadership.state;
    let mut logged = Finding::Agreement;
    for _ in 0..INITIAL_ATTEMPTS {
        if compare(leadership, &mut logged).await || state.sleep_or_stop(INITIAL_INTERVAL).await.is_break() {
            break;
        }
    }
    loop {
        if state.sleep_or_stop(INTERVAL).await.is_break() {
            return;
        }
        compare(leadership, &mut logged).await;
    }
}

/// The state hashes after one entry.
struct Comparison {
    entry: LogIndex,
    voters: BTreeSet<MemberId>,
    hashes: BTreeMap<MemberId, u64>,
    finding: Finding,
    /// Whether a quorum has this member's hash.
    is_confirmed: bool,
}

/// Compares this member's state with the voters' at its last applied entry, and records whether it is disputed.
async fn poll_voters<E: Env>(state: &ReplicaState<E>, timeout: Duration) -> Option<Comparison> {
    let (me, progress) = (state.config.member.id, &state.storage.progress);
    let (entry, local) = progress.last_state_hash()?;
    let voters: BTreeSet<MemberId> = state.membership().voter_ids().map(MemberId).collect();
    let replies: BTreeMap<MemberId, HashReply> =
        state.broadcast(&voters, PeerMethod::StateHash, rpc::encode(&entry), timeout).await;
    let known = replies.into_iter().filter_map(|(id, reply)| Some((id, reply.hash?)));
    let hashes: BTreeMap<MemberId, u64> = known.chain([(me, local)]).collect();
    let finding = compare_hashes(me, &hashes, &voters);
    let is_confirmed = voters.iter().filter(|id| hashes.get(id) == Some(&local)).count() > voters.len() / 2;
    if is_confirmed || finding != Finding::Agreement {
        progress.is_disputed.store(!is_confirmed, Ordering::Relaxed);
    }
    Some(Comparison { entry, voters, hashes, finding, is_confirmed })
}

/// Returns whether the current state must not be put into a snapshot, because it may have diverged.
pub(crate) async fn is_disputed<E: Env>(state: &ReplicaState<E>) -> bool {
    poll_voters(state, state.election_timeout()).await;
    state.storage.progress.is_disputed.load(Ordering::Relaxed)
}

/// Runs one check and acts on it. `logged` is the previous finding, which is not logged again. Returns whether a
/// quorum confirmed this member's state.
async fn compare<E: Env>(leadership: &Leadership<E>, logged: &mut Finding) -> bool {
    let state = &leadership.state;
    let Some(Comparison { entry, voters, hashes, finding, is_confirmed }) =
        poll_voters(state, state.config.timings.transfer_timeout).await
    else {
        return false;
    };
    if finding == Finding::ThisMember && !shares_log_with_quorum(state, &voters).await {
        return false;
    }
    if std::mem::replace(logged, finding.clone()) == finding {
        return is_confirmed;
    }
    match finding {
        Finding::Agreement => {}
        Finding::Others(others) => {
            let members = state.member_names(&others);
            tracing::error!(members, %entry, "members have diverged from the majority");
        }
        Finding::Undecided => {
            let hashes: Vec<_> = hashes.iter().map(|(id, hash)| (state.member_name(*id), *hash)).collect();
            tracing::error!(?hashes, %entry, "member states have diverged and no majority agrees; snapshots are suspended");
        }
        Finding::ThisMember => quarantine(leadership, entry).await,
    }
    is_confirmed
}

/// Returns whether the logs of a quorum of other voters end in the term of the last entry applied here. They
/// then come from the same leader, so they contain the same entries.
async fn shares_log_with_quorum<E: Env>(state: &ReplicaState<E>, voters: &BTreeSet<MemberId>) -> bool {
    let (term, timeout) = (state.storage.progress.term_start().term, state.config.timings.transfer_timeout);
    let replies: BTreeMap<MemberId, StatusReply> =
        state.broadcast(voters, PeerMethod::Status, Bytes::new(), timeout).await;
    replies.values().filter(|reply| reply.last.is_some_and(|last| last.term == term)).count()
        > voters.len() / 2
}

/// Stops this member and prevents it from restarting on this data directory.
async fn quarantine<E: Env>(leadership: &Leadership<E>, entry: LogIndex) {
    let reason = format!(
        "state diverged from the majority at entry {entry}; this member must rejoin under a new ID, which a \
         master does at its next start"
    );
    tracing::error!(reason, "quarantining this member");
    // Persist the marker first, so that a restart cannot bring the member back.
    if let Err(error) = data_dir::quarantine(&leadership.state.env, &reason).await {
        tracing::error!(%error, "failed to write quarantine marker");
    }
    transfer::step_down_and_stop(leadership, &reason).await;
}

/// Handles a peer's request for the state hash after `entry`.
pub(crate) async fn state_hash<E: Env>(state: &ReplicaState<E>, entry: LogIndex) -> HashReply {
    let progress = &state.storage.progress;
    // The caller may be slightly ahead of this member.
    Deadline::<E>::after(state.election_timeout()).limit(progress.wait_for_index(entry)).await;
    HashReply { hash: progress.state_hash_after(entry) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check_among(voters: std::ops::RangeInclusive<u64>, hashes: &[(u64, u64)], expected: Finding) {
        let hashes = hashes.iter().map(|(id, hash)| (MemberId(*id), *hash)).collect();
        assert_eq!(compare_hashes(MemberId(1), &hashes, &voters.map(MemberId).collect()), expected);
    }

    #[track_caller]
    fn check(hashes: &[(u64, u64)], voters: u64, expected: Finding) {
        check_among(1..=voters, hashes, expected);
    }

    #[test]
    fn majority_identifies_diverged_member() {
        check(&[(1, 7), (2, 7), (3, 7)], 3, Finding::Agreement);
        check(&[(1, 7)], 3, Finding::Agreement);
        check(&[(1, 7), (2, 7), (3, 8)], 3, Finding::Others([MemberId(3)].into()));
        check(&[(1, 7), (2, 8), (3, 8)], 3, Finding::ThisMember);
        check(&[(1, 7), (2, 8), (3, 9)], 3, Finding::Undecided);
        check(&[(1, 7), (2, 8)], 3, Finding::Undecided);
        check(&[(1, 7), (2, 8)], 2, Finding::Undecided);
    }

    #[test]
    fn learner_is_checked_but_does_not_count_toward_quorum() {
        check_among(2..=4, &[(1, 7), (2, 7), (3, 7), (4, 7)], Finding::Agreement);
        check_among(2..=4, &[(1, 7), (2, 8), (3, 8)], Finding::ThisMember);
        check_among(2..=4, &[(1, 7), (2, 7), (3, 8)], Finding::Undecided);
        check_among(2..=2, &[(1, 7), (2, 8)], Finding::ThisMember);
    }
}
