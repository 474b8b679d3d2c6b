//! Leadership transfer. The leader always gives up the leader lease first;
//! [`crate::leadership::leader_lease`] explains why. The etcd counterpart is `MoveLeader`.

use std::sync::Arc;
use std::time::Duration;

use openraft::AsyncRuntime;
use store_api::{MemberId, Term};
use store_env::Env;

use crate::deadline::{Deadline, RETRY_DELAY};
use crate::error::TransferError;
use crate::leadership::status::Leadership;

/// Timeout of a leadership transfer.
const TRANSFER_WAIT: Duration = Duration::from_secs(3);

/// Gives up the leader lease, transfers leadership to `to` and waits for a new leader. This member must be
/// the leader.
pub(crate) async fn transfer_and_wait<E: Env>(
    leadership: &Arc<Leadership<E>>,
    to: MemberId,
) -> Result<(), TransferError> {
    let leader = leadership.state.leader().filter(|leader| leader.is_self).ok_or(TransferError::NotLeader)?;
    if to == leader.member.id {
        return Ok(());
    }
    if !leadership.state.membership().voter_ids().any(|voter| voter == to.0) {
        return Err(TransferError::NotVoter(to));
    }
    // Use a separate task, so that a canceled caller cannot leave the transfer half started.
    let owned = leadership.clone();
    let started = E::Runtime::spawn(async move { start(&owned, to).await }).await;
    if !started.is_ok_and(|started| started) {
        return Err(TransferError::NotLeader);
    }
    let deadline = Deadline::<E>::after(leadership.state.config.timings.scaled(TRANSFER_WAIT));
    loop {
        if leadership.state.leader().is_some_and(|now| now.term > leader.term) {
            return Ok(());
        }
        if deadline.limit(E::Runtime::sleep(RETRY_DELAY)).await.is_none() {
            return Err(TransferError::Timeout);
        }
    }
}

/// Gives up the leader lease and asks openraft to transfer leadership to `to`. Returns whether the
/// transfer was started.
pub(crate) async fn start<E: Env>(leadership: &Leadership<E>, to: MemberId) -> bool {
    let state = &leadership.state;
    leadership.tracker.lock().suspend();
    if state.raft.trigger().transfer_leader(to.0).await.is_err() {
        return false;
    }
    // This request is processed after the trigger, so the transfer started in this term or an earlier
    // one.
    match state.raft.with_raft_state(|state| state.vote_ref().leader_id().term).await {
        Ok(term) => {
            leadership.tracker.lock().transfer_started(Term(term));
            true
        }
        Err(_) => false,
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
