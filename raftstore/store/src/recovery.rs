//! Disaster recovery for a cluster that has permanently lost quorum.
//!
//! 1. Stop the surviving members and [`inspect`] their data directories. A [`Survivor`] is serializable, so the
//!    results from several hosts can be combined.
//! 2. [`plan`] selects the most up-to-date survivor, and fails if recovery is unnecessary or unsafe.
//! 3. Restore that survivor's state and write it with
//!    [`RestoredState::force_new_cluster`](crate::backup::RestoredState::force_new_cluster). Then add the other
//!    members again with empty data directories.
//!
//! Writes that only the lost members had are gone, even if they were acknowledged.

use std::path::Path;
use std::time::Duration;

pub use store_raft::recovery::{Plan, RecoveryError, Survivor};
use transport::connector::dial;

use crate::backup::State;
use crate::error::Error;
use crate::replica::{self, Env};

/// The timeout for connecting to a member that is presumed lost.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The data directory of a surviving member. The directory stays locked until this value is dropped.
pub struct Inspection {
    /// A summary of the member's Raft log and membership.
    pub survivor: Survivor,
    /// The member's state after its last log entry.
    pub state: State,
    _lock: Env,
}

/// Locks and reads the data directory of a stopped member. As on startup, a torn WAL tail is truncated.
pub async fn inspect(data_dir: &Path) -> Result<Inspection, Error> {
    replica::ensure_exists(data_dir)?;
    let env = replica::offline_env(replica::wait_for_data_dir(data_dir).await?);
    let (survivor, state) = store_raft::recovery::inspect(&env).await?;
    Ok(Inspection { survivor, state: State(state), _lock: env })
}

/// Selects the survivor to recover from. Probes every known peer address first, and fails if a member is still
/// running, because recovery would then cause a split brain.
pub async fn plan(survivors: &[Survivor]) -> Result<Plan, RecoveryError> {
    let members = survivors.iter().flat_map(|survivor| &survivor.members);
    let probes =
        members.map(|member| async move { is_listening(&member.peer_address).await.then_some(member.id) });
    let running = futures::future::join_all(probes).await.into_iter().flatten().collect();
    store_raft::recovery::plan(survivors, &running)
}

/// Returns true if any of a member's comma-separated peer addresses accepts a TCP connection.
pub async fn is_listening(peer_address: &str) -> bool {
    for address in peer_address.split(',') {
        if let Ok(Ok(_)) = tokio::time::timeout(PROBE_TIMEOUT, dial(address)).await {
            return true;
        }
    }
    false
}
