//! The leadership monitor: runs the heartbeats, follows openraft's leader and membership, and passes changes on to
//! the rest of the replica.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt;
use futures::future::{Either, pending, select};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::{AsyncRuntime, ServerState};
use store_election::DEFAULT_TIMEOUT;
use store_env::{BootInstant, Env};
use store_probes::Mutant;
use tokio::sync::watch;

use crate::encoding::raft_types::{Config, RaftLogId, RaftVote, StoredMembership};
use crate::leadership::clones::CloneDetector;
use crate::leadership::heartbeat::Sender;
use crate::leadership::status::Leadership;
use crate::state::ReplicaState;
use crate::storage::data_dir;

/// Interval between two warnings that there is no leader.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// Interval at which the recorded election timeout is raised if necessary, and how rarely it is lowered.
const RECORD_INTERVAL: Duration = Duration::from_millis(200);
const LOWER_EVERY: u64 = 50;

/// Publishes the membership to the Raft clients, which outlive changes of a peer's address.
pub(crate) type MembershipSender = watch::Sender<Arc<StoredMembership>>;

/// Tracks leadership and membership until the replica stops. Stops it if openraft fails, or if the cluster goes on
/// without this member.
pub(crate) async fn run<E: Env>(
    leadership: &Leadership<E>,
    clones: &CloneDetector<E>,
    membership: &MembershipSender,
) {
    let state = &*leadership.state;
    let mut server_metrics = state.raft.server_metrics();
    let mut heartbeats = Sender::new(leadership, clones);
    let mut warn_at = BootInstant(0);
    let mut event = None;
    let mut last = None;
    let mut leader = None;
    while state.stop_reason().is_none() {
        let seen = roles::<E>(&server_metrics.borrow_watched());
        publish_membership(state, membership);
        heartbeats.step(event.take());
        if let Some(fatal) = fatal(state) {
            tracing::error!(reason = %fatal, "stopping replica after a fatal Raft error");
            state.stop(&fatal);
        } else if leadership.is_replaced.load(Ordering::Relaxed) {
            stop_replaced(state).await;
        } else if heartbeats.is_removed {
            stop_removed(state).await;
        }
        let lease = leadership.leader_lease().map(|lease| (lease.holder.id, lease.term));
        if lease != last {
            if let Some((holder, _)) = lease.filter(|(holder, _)| leader != Some(*holder)) {
                leader = Some(holder);
                leadership.leader_changes.fetch_add(1, Ordering::Relaxed);
            }
            if Mutant::LapseResetsDeadlines.is_active() {
                std::mem::take(&mut *state.storage.progress.deadlines.lock());
            }
            last = lease;
            leadership.lease_changes.send_modify(|count| *count += 1);
        }
        let now = state.env.now();
        if now >= warn_at && leadership.is_leaderless() {
            tracing::warn!("no leader: {}", leadership.explain_no_leader());
            warn_at = now.plus(WARNING_INTERVAL);
        }
        let next_tick = state.election.timer.lock().next_tick(now);
        let completed = async {
            match heartbeats.pending.next().await {
                Some(event) => event,
                None => pending().await,
            }
        };
        let changed = pin!(server_metrics.wait_until(|metrics| roles::<E>(metrics) != seen));
        let tick = pin!(E::Runtime::sleep(next_tick.since(now)));
        match select(pin!(completed), select(changed, tick)).await {
            Either::Left((completed, _)) => event = Some(completed),
            Either::Right((Either::Left((Err(_), _)), _)) => {
                state.stop(fatal(state).as_deref().unwrap_or("Raft has shut down"));
            }
            Either::Right(_) => {}
        }
    }
    leadership.lease_changes.send_modify(|count| *count += 1);
}

/// Returns the part of `metrics` that the monitor reacts to. The rest changes with every append.
fn roles<E: Env>(metrics: &RaftServerMetrics<Config<E>>) -> (RaftVote, ServerState, Option<RaftLogId>) {
    (metrics.vote, metrics.state, *metrics.membership_config.log_id())
}

/// Stops a member that has learned that it lost its data. Its next start reports damage, which a master repairs.
async fn stop_replaced<E: Env>(state: &ReplicaState<E>) {
    let member = &state.config.member;
    let reason = format!(
        "member {} ({:x}) has already been bootstrapped, but lost its data",
        member.name, member.id.0
    );
    if let Err(error) = data_dir::quarantine(&state.env, &reason).await {
        tracing::error!(%error, "failed to write quarantine marker");
    }
    state
        .stop(&format!("{reason}; remove it from the cluster and add it again with an empty data directory"));
}

async fn stop_removed<E: Env>(state: &ReplicaState<E>) {
    let reason = "the member has been permanently removed from the cluster; to return, it must join again with an \
                  empty data directory";
    if let Err(error) = data_dir::mark_removed(&state.env, reason).await {
        tracing::error!(%error, "failed to write removal marker");
    }
    state.stop(reason);
}

/// Keeps the election timeout on the disk at least as long as the one in use, until the replica stops. Until it is,
/// this member's promises are shorter than its leader asks for.
pub(crate) async fn record_timeouts<E: Env>(state: &ReplicaState<E>) {
    let promise_max = state.election.timer.lock().promise_max();
    for round in 1_u64.. {
        let now = state.env.now();
        let in_use = state.election_timeout();
        let needed = state.election.timer.lock().needed(now).max(in_use).min(promise_max);
        // With a margin, so that small changes need no write.
        let wanted = if needed > DEFAULT_TIMEOUT { promise_max.min(needed * 5 / 4) } else { DEFAULT_TIMEOUT };
        let may_lower = round.is_multiple_of(LOWER_EVERY);
        if let Some(timeout) = state.election.begin_record(now, needed, wanted, may_lower) {
            match data_dir::save_promise(&state.env, timeout).await {
                Ok(()) => state.election.finish_record(timeout),
                Err(error) => tracing::debug!(%error, "failed to record the election timeout"),
            }
        }
        if state.sleep_or_stop(RECORD_INTERVAL).await.is_break() {
            return;
        }
    }
}

/// Returns the fatal error that stopped openraft, if any.
fn fatal<E: Env>(state: &ReplicaState<E>) -> Option<String> {
    let receiver = state.raft.metrics();
    let metrics = receiver.borrow_watched();
    // openraft is expected to stop once the replica has.
    metrics.running_state.as_ref().err().filter(|_| state.stop_reason().is_none()).map(|fatal| match fatal {
        openraft::errors::Fatal::StorageError(error) => format!("storage failed: {error}"),
        other => other.to_string(),
    })
}

/// Publishes the current membership to the Raft clients.
fn publish_membership<E: Env>(state: &ReplicaState<E>, sender: &MembershipSender) {
    let now = state.membership();
    sender.send_if_modified(|known| {
        let has_changed = known.log_id() != now.log_id();
        *known = now;
        has_changed
    });
}
