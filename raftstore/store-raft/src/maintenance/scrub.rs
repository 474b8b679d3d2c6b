//! Background scrubbing: detects bit rot in the latest snapshot and in sealed WAL segments before a restart
//! depends on them.
//!
//! A running member has the same data in memory, so it can repair both: a corrupt snapshot is rewritten, and
//! a corrupt segment is covered by a new snapshot and purged. [`crate::maintenance::history_archive`] scrubs
//! the history database.
//!
//! Memory can be corrupted too, so live values are also verified against the hashes computed when they were
//! written. The state hash that members compare is derived from those hashes and would not reveal this.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::{join, select};
use openraft::AsyncRuntime;
use store_api::{Key, LogIndex};
use store_env::Env;
use store_log::DamagedSegment;

use crate::encoding::raft_values::{log_index, raft_index};
use crate::leadership::status::Leadership;
use crate::leadership::transfer;
use crate::state::ReplicaState;

/// Target duration of one pass including the idle time, so that corruption is detected within a minute.
const PASS: Duration = Duration::from_secs(50);
/// Maximum idle time between passes.
const IDLE_MAX: Duration = Duration::from_secs(30);
/// Minimum idle time between passes. After corruption is found, this leaves time to write a new snapshot.
const IDLE_MIN: Duration = Duration::from_secs(5);
/// Bytes of live values verified per step, and the pause between steps.
const LIVE_BYTES: u64 = 256 << 10;
const STEP_PAUSE: Duration = Duration::from_millis(10);
/// Target duration of one pass over the snapshot and the log, subject to [`PAUSES`].
const READ_TIME: Duration = Duration::from_secs(40);
/// Bounds on the pause after each MiB read, which limit throughput to between 4 and 16 MiB/s. That covers 640
/// MiB of snapshot and log per pass; more takes longer.
const PAUSES: (Duration, Duration) = (Duration::from_micros(62_500), Duration::from_millis(250));

/// The action that removes a corrupt segment from the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RepairAction {
    /// Purge the segment, which the latest snapshot covers.
    Purge,
    /// Take a snapshot that covers the segment.
    Snapshot,
    /// Wait, because the segment is not fully applied. The member stops if it cannot read an entry to apply.
    Wait,
}

/// Picks the action for a segment that ends at `last`, given that the latest snapshot ends at `covered`.
fn repair_action(last: LogIndex, covered: LogIndex, applied: LogIndex) -> RepairAction {
    if last <= covered {
        RepairAction::Purge
    } else if last <= applied {
        RepairAction::Snapshot
    } else {
        RepairAction::Wait
    }
}

/// Returns the pause after each MiB when scrubbing `bytes` in total.
fn pause(bytes: u64) -> Duration {
    let mebibytes = u32::try_from(bytes >> 20).unwrap_or(u32::MAX).max(1);
    (READ_TIME / mebibytes).clamp(PAUSES.0, PAUSES.1)
}

/// Returns the idle time after a pass that lasted `took`.
fn idle_time(took: Duration) -> Duration {
    PASS.saturating_sub(took).clamp(IDLE_MIN, IDLE_MAX)
}

/// Scrubs the disk and memory until the replica stops.
pub(crate) async fn run<E: Env>(leadership: &Leadership<E>) {
    let state = &*leadership.state;
    let scrubbing = std::pin::pin!(join(scrub_disk(state), scrub_memory(leadership)));
    select(state.stopping(), scrubbing).await;
}

/// Verifies the live values repeatedly. On a mismatch the member stops rather than serve corrupt data, and
/// reloads from disk at its next start.
async fn scrub_memory<E: Env>(leadership: &Leadership<E>) {
    let state = &leadership.state;
    let mut idle = IDLE_MAX;
    loop {
        E::Runtime::sleep(idle).await;
        let started = state.env.now();
        let mut next = Some(Key::new());
        while let Some(from) = next {
            let verified = state.storage.reader.view().verify_live_values(&from, LIVE_BYTES);
            next = match verified {
                Ok(more) => more,
                Err(key) => {
                    let reason = format!(
                        "memory corruption detected in the value of {:?}; restart the member and test \
                         the machine's memory",
                        String::from_utf8_lossy(&key)
                    );
                    tracing::error!(reason, "stopping replica");
                    return transfer::step_down_and_stop(leadership, &reason).await;
                }
            };
            E::Runtime::sleep(STEP_PAUSE).await;
        }
        idle = idle_time(state.env.now().since(started));
    }
}

async fn scrub_disk<E: Env>(state: &ReplicaState<E>) {
    let mut logged = None;
    // Startup has just read everything.
    let mut idle = IDLE_MAX;
    loop {
        E::Runtime::sleep(idle).await;
        let started = state.env.now();
        let corruption = scrub_once(state).await;
        idle = if corruption.is_some() { IDLE_MIN } else { idle_time(state.env.now().since(started)) };
        if corruption != logged
            && let Some(corruption) = &corruption
        {
            tracing::error!(
                corruption,
                "disk corruption detected; replacing the affected data with a new snapshot"
            );
        }
        logged = corruption;
    }
}

/// Runs one pass. Starts repairing the first corruption found and returns its description.
async fn scrub_once<E: Env>(state: &ReplicaState<E>) -> Option<String> {
    let newest = state.storage.latest_snapshot.get();
    let pause = pause(newest.as_ref().map_or(0, |file| file.sum.bytes) + state.storage.log.scrubbed_bytes());
    if let Some(file) = &newest
        && let Err(error) = state.storage.snapshots.scrub(file, pause).await
        // The snapshot may have been replaced and removed during the read.
        && state.storage.latest_snapshot.get() == newest
    {
        state.storage.snapshot_requested.store(true, Ordering::Relaxed);
        // Do not purge any of the log based on a corrupt snapshot.
        return Some(format!("{}: {error}", file.path.display()));
    }
    let DamagedSegment { last, error } = state.storage.log.scrub(pause).await?;
    let covered = newest.and_then(|file| file.meta.last_log_id).map_or(LogIndex(0), |id| log_index(id.index));
    match repair_action(last, covered, state.storage.progress.applied()) {
        RepairAction::Purge => {
            if let Err(fatal) = state.raft.trigger().purge_log(raft_index(last)).await {
                tracing::debug!(%fatal, "failed to purge corrupt log segment");
            }
        }
        RepairAction::Snapshot => state.storage.snapshot_requested.store(true, Ordering::Relaxed),
        RepairAction::Wait => {}
    }
    Some(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_is_purged_only_when_a_snapshot_covers_it() {
        let repair_action = |last, covered, applied| {
            super::repair_action(LogIndex(last), LogIndex(covered), LogIndex(applied))
        };
        assert_eq!(repair_action(100, 100, 120), RepairAction::Purge);
        assert_eq!(repair_action(100, 99, 100), RepairAction::Snapshot);
        assert_eq!(repair_action(100, 0, 99), RepairAction::Wait);
    }

    #[test]
    fn pass_completes_within_a_minute() {
        for mebibytes in [0_u32, 1, 100, 300, 640] {
            let reading = pause(u64::from(mebibytes) << 20) * mebibytes;
            assert!(reading + idle_time(reading) <= PASS, "{mebibytes} MiB take {reading:?}");
        }
        assert_eq!(pause(10 << 30), PAUSES.0, "throughput is capped regardless of size");
    }
}
