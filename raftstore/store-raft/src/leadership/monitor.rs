//! The leadership monitor: follows openraft's leader election and membership state and passes changes on to
//! the rest of the replica.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::{Either, select};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{AsyncRuntime, ServerState};
use store_api::MemberId;
use store_env::{BootInstant, Env};
use store_probes::Mutant;
use tokio::sync::watch;

use crate::encoding::raft_types::StoredMembership;
use crate::leadership::catch_up::VoteGuard;
use crate::leadership::status::Leadership;
use crate::state::ReplicaState;

/// Number of election timeouts without leader contact after which a member reports that there is no leader.
const LEADERLESS_AFTER: u32 = 5;

/// Publishes the membership to the Raft clients, which outlive changes of a peer's address.
pub(crate) type MembershipSender = watch::Sender<Arc<StoredMembership>>;

/// Tracks leadership and membership until the replica stops. Updates the lease tracker, notifies subscribers
/// of leader lease and peer address changes, and stops the replica if openraft fails.
pub(crate) async fn run<E: Env>(
    leadership: &Leadership<E>,
    votes: &VoteGuard<E>,
    membership: &MembershipSender,
) {
    let state = &*leadership.state;
    let mut server_metrics = state.raft.server_metrics();
    // Short enough to signal a lost lease promptly. Safety does not depend on the signal.
    let tick = state.config.timings.heartbeat / 3;
    let mut last = None;
    let mut leader = None;
    let mut contact = Contact { leader: None, at: state.env.now() };
    loop {
        leadership.update_tracker();
        publish_membership(state, membership);
        contact = track_contact(leadership, contact);
        // openraft is expected to stop once the replica has.
        if let Some(fatal) = fatal(state).filter(|_| state.stop_reason().is_none()) {
            tracing::error!(reason = %fatal, "stopping replica after a fatal Raft error");
            state.stop(&fatal);
        }
        let leads = server_metrics.borrow_watched().state == ServerState::Leader;
        if leads && votes.must_catch_up() {
            votes.finish().await;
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
        if state.stop_reason().is_some() {
            return;
        }
        let changed = std::pin::pin!(server_metrics.changed());
        let sleep = std::pin::pin!(E::Runtime::sleep(tick));
        match select(state.stopping(), select(changed, sleep)).await {
            Either::Right((Either::Left((Err(_), _)), _)) => {
                state.stop(fatal(state).as_deref().unwrap_or("Raft has shut down"));
            }
            Either::Left(_) | Either::Right(_) => {}
        }
    }
}

/// The last known leader and the time of the last contact with a leader.
#[derive(Clone, Copy)]
struct Contact {
    leader: Option<MemberId>,
    at: BootInstant,
}

/// Updates the last leader contact and the `leaderless` flag.
fn track_contact<E: Env>(leadership: &Leadership<E>, before: Contact) -> Contact {
    let state = &leadership.state;
    let timeout = state.config.timings.election_max;
    let (leader, now) = (state.leader_id(), state.env.now());
    let is_new = leader.is_some() && leader != before.leader;
    let in_contact = leadership.tracker.lock().has_leader_since(now.minus(timeout), now);
    let at = if is_new || in_contact { now } else { before.at };
    leadership.leaderless.store(now.since(at) > timeout * LEADERLESS_AFTER, Ordering::Relaxed);
    Contact { leader: leader.or(before.leader), at }
}

/// Returns the fatal error that stopped openraft, if any.
fn fatal<E: Env>(state: &ReplicaState<E>) -> Option<String> {
    let receiver = state.raft.metrics();
    let metrics = receiver.borrow_watched();
    metrics.running_state.as_ref().err().map(|fatal| match fatal {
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
