//! Leadership transfer. The leader gives up the leader lease first, which releases its followers from their
//! promises. The etcd counterpart is `MoveLeader`.

use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::AsyncRuntime;
use store_api::MemberId;
use store_env::Env;

use crate::deadline::{Deadline, RETRY_DELAY};
use crate::error::TransferError;
use crate::leadership::status::Leadership;

/// Timeout of a leadership transfer.
const TRANSFER_WAIT: Duration = Duration::from_secs(3);
/// The longest time for which a transfer delays a shutdown.
const HANDOVER_WAIT_MAX: Duration = Duration::from_secs(5);

/// Gives up the leader lease, transfers leadership to `to` and waits for a new leader. This member must be
/// the leader.
pub(crate) async fn transfer_and_wait<E: Env>(
    leadership: &Leadership<E>,
    to: MemberId,
) -> Result<(), TransferError> {
    let leader = leadership.state.leader().filter(|leader| leader.is_self).ok_or(TransferError::NotLeader)?;
    if to == leader.member.id {
        return Ok(());
    }
    if !leadership.state.membership().voter_ids().any(|voter| voter == to.0) {
        return Err(TransferError::NotVoter(to));
    }
    start(leadership, to).await;
    let deadline = Deadline::<E>::after(leadership.state.scaled(TRANSFER_WAIT));
    loop {
        if leadership.state.leader().is_some_and(|now| now.term > leader.term) {
            return Ok(());
        }
        if deadline.limit(E::Runtime::sleep(RETRY_DELAY)).await.is_none() {
            return Err(TransferError::Timeout);
        }
    }
}

/// Gives up the leader lease and asks openraft to transfer leadership to `to`. If that fails, an ordinary election
/// follows.
pub(crate) async fn start<E: Env>(leadership: &Leadership<E>, to: MemberId) {
    let state = &leadership.state;
    if let Some(term) = leadership.raft_leads() {
        state.election.release(term);
        state.raft.trigger().transfer_leader(to.0).await.ok();
    }
}

/// Prepares for a shutdown: this member no longer campaigns, and hands its leadership to another voter.
pub(crate) async fn retire<E: Env>(leadership: &Leadership<E>) {
    leadership.is_retiring.store(true, Ordering::Relaxed);
    let Some(to) = best_target(leadership).filter(|_| leadership.state.stop_reason().is_none()) else {
        return;
    };
    // The successor may be shutting down too.
    let deadline = Deadline::<E>::after(leadership.state.scaled(Duration::ZERO).min(HANDOVER_WAIT_MAX));
    let to_name = leadership.state.member_name(to);
    match deadline.limit(transfer_and_wait(leadership, to)).await {
        Some(Ok(())) => tracing::info!(to = to_name, "handed over the leadership"),
        _ => tracing::info!(to = to_name, "stopping before a successor was elected"),
    }
}

/// Returns the reachable voter, other than this member, with the most up-to-date log.
pub(crate) fn best_target<E: Env>(leadership: &Leadership<E>) -> Option<MemberId> {
    let state = &leadership.state;
    let me = state.config.member.id;
    let voters: Vec<u64> = state.membership().voter_ids().collect();
    let live = leadership.live();
    let matched = state.replication().matched.into_iter();
    let others = matched.filter(|(id, _)| *id != me && live.contains(id) && voters.contains(&id.0));
    others.max_by_key(|(_, at)| *at).map(|(id, _)| id)
}

/// Stops this member because of a local fault, transferring leadership first if it is the leader.
pub(crate) async fn step_down_and_stop<E: Env>(leadership: &Leadership<E>, reason: &str) {
    let state = &leadership.state;
    let leads = state.is_leader();
    if let Some(to) = best_target(leadership).filter(|_| leads) {
        start(leadership, to).await;
    }
    state.stop(reason);
}
