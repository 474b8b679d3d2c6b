//! Decides when to take a snapshot, which lets openraft purge the log. The thresholds are in
//! [`crate::SnapshotConfig`]; the etcd counterpart is `--snapshot-count`.

use std::sync::atomic::Ordering;

use store_api::LogIndex;
use store_env::Env;

use crate::leadership::status::Leadership;
use crate::maintenance::corruption_check;

/// The latest snapshot at the previous check, and the number of proposals applied when it appeared.
pub(crate) struct LastSnapshot {
    pub(crate) index: LogIndex,
    pub(crate) proposals: u64,
}

/// Starts a snapshot if one was requested or the log has grown enough.
pub(crate) async fn snapshot_if_due<E: Env>(leadership: &Leadership<E>, last: &mut LastSnapshot) {
    let state = &*leadership.state;
    let index = state.storage.latest_snapshot.index();
    let proposals = state.storage.progress.proposals_applied();
    if index != last.index {
        *last = LastSnapshot { index, proposals };
        state.storage.log_growth.store(0, Ordering::Relaxed);
        return;
    }
    let growth = state.storage.log_growth.load(Ordering::Relaxed);
    let size = state.storage.latest_snapshot.get().map_or(0, |file| file.sum.bytes);
    let requested = state.storage.snapshot_requested.swap(false, Ordering::Relaxed);
    let applied = state.storage.progress.applied();
    let entries = applied.0.saturating_sub(index.0);
    let writes = proposals - last.proposals;
    let (config, stored) = (&state.config.snapshots, state.storage.reader.stored_bytes());
    // A snapshot would purge the entries that a follower needs after the previous one, and it would start over. The
    // log may grow to twice its usual size for that follower.
    let is_due = if has_follower_catching_up(leadership) {
        config.is_due(growth / 2, 0, 0, size)
    } else {
        config.is_due(growth, entries, writes, size)
    };
    if !requested && !is_due && !config.is_worthwhile(growth, stored) {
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

/// Returns whether this member leads a reachable follower that has not reached the latest snapshot.
fn has_follower_catching_up<E: Env>(leadership: &Leadership<E>) -> bool {
    let (state, live) = (&leadership.state, leadership.live());
    let snapshot = state.storage.latest_snapshot.index();
    state.replication().matched.iter().any(|(id, matched)| live.contains(id) && *matched < snapshot)
}
