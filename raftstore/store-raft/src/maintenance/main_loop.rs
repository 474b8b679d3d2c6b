//! The maintenance loop. Once per second it sends watch progress notifications, triggers snapshots and
//! updates the NOSPACE alarm. On the leader lease holder it also runs auto-compaction.

use std::time::Duration;

use store_api::{Command, WriteError};
use store_env::Env;

use crate::leadership::status::Leadership;
use crate::maintenance::auto_compaction::AutoCompactor;
use crate::maintenance::disk_health::DiskMonitor;
use crate::maintenance::snapshot_trigger::{LastSnapshot, snapshot_if_due};
use crate::write::propose::Proposer;

/// Pause between two iterations.
const INTERVAL: Duration = Duration::from_secs(1);
/// Number of iterations between two measurements of the data directory size.
const MEASURE_EVERY: u64 = 10;

/// Runs the maintenance loop until the replica stops.
pub(crate) async fn run<E: Env>(leadership: &Leadership<E>, proposer: &Proposer<E>, disks: &DiskMonitor<E>) {
    let state = &*leadership.state;
    let storage = &state.storage;
    let mut compactor = state.config.retention.clone().map(AutoCompactor::new);
    let mut last_snapshot = LastSnapshot { index: storage.latest_snapshot.index(), proposals: 0 };
    for iteration in 0_u64.. {
        if iteration.is_multiple_of(MEASURE_EVERY) {
            storage.measure_disk_usage(&state.env).await;
        }
        if state.sleep_or_stop(INTERVAL).await.is_break() {
            return;
        }
        storage.hub.tick();
        snapshot_if_due(leadership, &mut last_snapshot).await;
        disks.check_free_space().await;

        let now = state.env.now();
        // Followers sample too, so that a new leader knows the age of each revision.
        let compact_to = compactor.as_mut().and_then(|compactor| {
            let view = storage.reader.view();
            let seen = compactor.resume(view.revision());
            compactor.update(now, view.superseded_after(seen))
        });
        let Some(term) = leadership.serving_term(now) else { continue };
        if let Some(revision) = compact_to.filter(|revision| *revision > storage.reader.compacted()) {
            match proposer.propose_as_leader(term, Command::Compact { revision }, "auto-compact").await {
                Ok(_) | Err(WriteError::Compacted { .. }) => {}
                Err(error) => tracing::debug!(%error, "auto-compaction failed"),
            }
        }
    }
}
