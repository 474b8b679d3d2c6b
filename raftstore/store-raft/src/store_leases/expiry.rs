//! Store lease expiry: the leader lease holder revokes the leases whose TTL has run out, which deletes their
//! keys. The maintenance loop calls this once per second.

use std::time::Duration;

use store_api::{Command, StoreLeaseId, Term, WriteError};
use store_env::{BootInstant, Env};

use crate::state::ReplicaState;
use crate::write::propose::Proposer;

/// Returns the leases that have expired. `held` is the term in which this member holds the leader lease, if
/// it does.
pub(crate) fn find_expired<E: Env>(
    state: &ReplicaState<E>,
    held: Option<Term>,
    now: BootInstant,
) -> Vec<StoreLeaseId> {
    // Lock before taking the view, so that a concurrent grant or revocation clears its deadline afterward.
    let mut deadlines = state.storage.progress.deadlines.lock();
    deadlines.update(held, &state.storage.reader.view().leases(), now)
}

/// Revokes the leases that [`find_expired`] returned at `now`, fenced to `term`. A failed revocation is
/// retried at the next check.
pub(crate) async fn revoke<E: Env>(
    state: &ReplicaState<E>,
    proposer: &Proposer<E>,
    term: Term,
    expired: Vec<StoreLeaseId>,
    now: BootInstant,
) {
    for id in expired {
        // The client may have revoked it while earlier leases in this list were being processed.
        if state.storage.progress.deadlines.lock().left(id, now) != Some(Duration::ZERO) {
            continue;
        }
        match proposer.propose_as_leader(term, Command::LeaseRevoke { id }, "lease-expire").await {
            Ok(_) | Err(WriteError::LeaseNotFound(_)) => {}
            Err(error) => tracing::debug!(%error, lease = id.0, "failed to revoke expired lease"),
        }
    }
}
