//! Store lease expiry: the leader lease holder revokes the leases whose TTL has run out, which deletes their
//! keys. The etcd counterpart is the lessor's `revokeExpiredLeases`.

use std::time::Duration;

use futures::future::join_all;
use store_api::{Command, StoreLeaseId, Term, WriteError};
use store_election::Timer;
use store_env::{BootInstant, Env};
use store_probes::{Mutant, Probe};

use crate::deadline::Deadline;
use crate::leadership::status::Leadership;
use crate::state::ReplicaState;
use crate::write::propose::Proposer;

/// Interval between two checks for expired leases, as in etcd.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of revocations proposed at once. They share log entries and fsyncs, and leave most of the
/// proposal queue to clients.
const BATCH_MAX: usize = 1024;

/// Expires store leases until the replica stops. It is a task of its own, because any delay between two checks
/// extends every lease.
pub(crate) async fn run<E: Env>(leadership: &Leadership<E>, proposer: &Proposer<E>) {
    let state = &*leadership.state;
    let mut pause = CHECK_INTERVAL;
    while state.sleep_or_stop(pause).await.is_continue() {
        let now = state.env.now();
        let mutated =
            Mutant::FollowerRevokesLeases.is_active().then(|| state.storage.progress.term_start().term);
        pause = match leadership.serving_term(now).or(mutated) {
            Some(term) => {
                let mut expired = find_expired(state, term, now);
                let has_backlog = expired.len() > BATCH_MAX;
                expired.truncate(if Mutant::SerialExpiry.is_active() { 1 } else { BATCH_MAX });
                let revoked = revoke(state, proposer, term, expired, now).await;
                if has_backlog && revoked { Duration::ZERO } else { CHECK_INTERVAL }
            }
            // Check again as soon as the leader lease may be back, or recurring lapses could hide every check.
            None if state.is_leader() => Timer::TICK,
            None => CHECK_INTERVAL,
        };
    }
}

/// Returns the leases that have expired. This member holds the leader lease in `term`.
fn find_expired<E: Env>(state: &ReplicaState<E>, term: Term, now: BootInstant) -> Vec<StoreLeaseId> {
    // Lock before taking the view, so that a concurrent grant or revocation clears its deadline afterward.
    let mut deadlines = state.storage.progress.deadlines.lock();
    deadlines.update(Some(term), &state.storage.reader.view().leases(), now)
}

/// Revokes leases that [`find_expired`] returned at `now`, fenced to `term`, and returns whether all are gone.
/// A failed revocation is retried at the next check.
async fn revoke<E: Env>(
    state: &ReplicaState<E>,
    proposer: &Proposer<E>,
    term: Term,
    expired: Vec<StoreLeaseId>,
    now: BootInstant,
) -> bool {
    if expired.is_empty() {
        return true;
    }
    // The log may already hold a revocation of one of these leases, followed by a grant that reuses its ID.
    // Applying them clears the deadline, which keeps the new lease from being revoked.
    let progress = &state.storage.progress;
    let applied = progress.wait_for_index(state.replication().last_log);
    let Some(Ok(())) = Deadline::<E>::after(state.scaled(CHECK_INTERVAL)).limit(applied).await else {
        return false;
    };
    let revocations = expired.into_iter().map(|id| async move {
        if progress.deadlines.lock().left(term, id, now) != Some(Duration::ZERO) {
            return true;
        }
        Probe::LeaseExpired.hit();
        match proposer.propose_as_leader(term, Command::LeaseRevoke { id }, "lease-expire").await {
            Ok(_) | Err(WriteError::LeaseNotFound(_)) => true,
            Err(error) => {
                tracing::debug!(%error, lease = id.0, "failed to revoke expired lease");
                false
            }
        }
    });
    join_all(revocations).await.into_iter().all(|revoked| revoked)
}
