//! Decides when to take a snapshot, which lets openraft purge the log. The thresholds are in
//! [`crate::SnapshotConfig`]; the etcd counterpart is `--snapshot-count`.

use std::sync::atomic::Ordering;

use store_env::Env;

use crate::encoding::raft_types::RaftLogId;
use crate::encoding::raft_values::log_index;
use crate::maintenance::corruption_check;
use crate::state::ReplicaState;

/// The latest snapshot at the previous check, and the number of proposals applied when it appeared.
#[derive(Default)]
pub(crate) struct LastSnapshot {
    log_id: Option<RaftLogId>,
    proposals: u64,
}

/// Starts a snapshot if one was requested or the log has grown enough.
pub(crate) async fn snapshot_if_due<E: Env>(state: &ReplicaState<E>, last: &mut LastSnapshot) {
    let current = state.storage.latest_snapshot.get();
    let log_id = current.as_ref().and_then(|file| file.meta.last_log_id);
    let proposals = state.storage.progress.proposals_applied();
    if log_id != last.log_id {
        *last = LastSnapshot { log_id, proposals };
        state.storage.log_growth.store(0, Ordering::Relaxed);
        return;
    }
    let growth = state.storage.log_growth.load(Ordering::Relaxed);
    let size = current.map_or(0, |file| file.sum.bytes);
    let requested = state.storage.snapshot_requested.swap(false, Ordering::Relaxed);
    let applied = state.storage.progress.applied();
    let entries = applied.0.saturating_sub(log_id.map_or(0, |log_id| log_index(log_id.index).0));
    // Replay time depends on the number of writes, and one entry can hold many.
    let writes = entries.max(proposals - last.proposals);
    let (config, stored) = (&state.config.snapshots, state.storage.reader.stored_bytes());
    if !requested && !config.is_due(growth, writes, size) && !config.is_worthwhile(growth, stored) {
        return;
    }
    if corruption_check::is_disputed(state).await {
        state.storage.snapshot_requested.fetch_or(requested, Ordering::Relaxed);
        return;
    }
    state.storage.log_growth.store(0, Ordering::Relaxed);
    if let Err(fatal) = state.raft.trigger().snapshot().await {
        tracing::debug!(%fatal, "failed to trigger snapshot");
    }
}
