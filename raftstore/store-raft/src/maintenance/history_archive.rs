//! History archiving: moves old values from memory to the history database, frees compacted revisions, and
//! rebuilds the history database when it is found to be corrupt.
//!
//! All of this runs in the background. It delays writes only if it falls behind by more than
//! [`store_mvcc::ArchiveConfig::backlog_bytes`], and a full or failing disk only causes values to stay in memory.

use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use store_api::Revision;
use store_env::{BootInstant, Env};
use store_mvcc::{HistoryError, Mvcc};

use crate::state::ReplicaState;
use crate::storage::snapshots::Offload;
use crate::storage::state_machine::{BATCH_ENTRIES_MAX, StateMachine};

/// Pause between two units of work, so that archiving never monopolizes the disk or a CPU.
const STEP_PAUSE: Duration = Duration::from_millis(2);
/// Backoff after a disk error.
const ERROR_BACKOFF: Duration = Duration::from_secs(5);
/// Compacted revisions freed per step. A step blocks apply for a fraction of a millisecond.
const FREE_BATCH: usize = 64;
/// Number of idle steps over which the whole history is scrubbed (about one minute).
const SCRUB_STEPS: usize = 100;

/// Runs the archiver until the replica stops.
pub(crate) async fn run<E: Env>(state: &ReplicaState<E>) {
    let mut archiver = Archiver::default();
    loop {
        let pause = archiver.step(state).await;
        if state.sleep_or_stop(pause).await.is_break() {
            return;
        }
    }
}

#[derive(Default)]
struct Archiver {
    /// The last error logged, to avoid logging it repeatedly.
    logged_error: Option<HistoryError>,
    /// The last revision scrubbed.
    scrubbed: Revision,
    /// The earliest time of the next archiving step.
    next_step: BootInstant,
    pace: Pace,
}

/// Rate limiter for freeing compacted revisions. Revisions freed by apply count toward the rate, so a busy
/// member does no extra work here.
#[derive(Default)]
struct Pace {
    /// Number of proposals applied as of the previous step.
    proposals: u64,
    /// Revisions that apply freed in excess of the rate. Writes are bursty, so this credit carries over for a
    /// few steps.
    ahead: usize,
}

impl Pace {
    /// Returns how many revisions to free in this step, given the total number of proposals applied.
    fn due(&mut self, proposals: u64) -> usize {
        let new = proposals.saturating_sub(std::mem::replace(&mut self.proposals, proposals));
        let freed = (self.ahead + new as usize * Mvcc::RECLAIM_PER_APPLY).min(4 * FREE_BATCH);
        self.ahead = freed.saturating_sub(FREE_BATCH);
        FREE_BATCH.saturating_sub(freed)
    }
}

impl Archiver {
    /// Performs one unit of work and returns the delay before the next.
    async fn step<E: Env>(&mut self, state: &ReplicaState<E>) -> Duration {
        // Freeing a million revisions takes about 30 s; archiving keeps its usual schedule meanwhile.
        let is_freeing = free(state, self.pace.due(state.storage.progress.proposals_applied()));
        if is_freeing && state.env.now() < self.next_step {
            return STEP_PAUSE;
        }
        let pause = self.maintain_history(state).await;
        self.next_step = state.env.now().plus(pause);
        if is_freeing { STEP_PAUSE } else { pause }
    }

    async fn maintain_history<E: Env>(&mut self, state: &ReplicaState<E>) -> Duration {
        if state.storage.archive.damaged().is_some() {
            return self.repair(state).await;
        }
        match self.archive_next(state).await {
            Ok(true) => STEP_PAUSE,
            Ok(false) => {
                self.logged_error = None;
                self.scrub(state).await;
                state.config.archive_interval
            }
            Err(HistoryError::Damaged(reason)) => {
                tracing::error!(reason, "history database does not match the state machine; rebuilding");
                self.repair(state).await
            }
            Err(error) => self.failed(error),
        }
    }

    async fn archive_next<E: Env>(&self, state: &ReplicaState<E>) -> Result<bool, HistoryError> {
        state.storage.archive.prune_below(state.storage.reader.compacted()).await?;
        let (blocks, started) = (state.storage.archive.block_count(), state.env.now());
        let moved = state.storage.archive.advance_latest(&state.storage.reader).await;
        if state.storage.archive.block_count() > blocks {
            state.storage.history_commits.observe(state.env.now().since(started));
        }
        moved
    }

    async fn repair<E: Env>(&mut self, state: &ReplicaState<E>) -> Duration {
        state.storage.is_rebuilding.store(true, Ordering::Relaxed);
        let rebuilt = rebuild(state).await;
        state.storage.is_rebuilding.store(false, Ordering::Relaxed);
        match rebuilt {
            Ok(true) => STEP_PAUSE,
            Ok(false) => state.config.archive_interval,
            Err(error) => self.failed(HistoryError::Io(error.to_string())),
        }
    }

    fn failed(&mut self, error: HistoryError) -> Duration {
        if self.logged_error.as_ref() != Some(&error) {
            tracing::warn!(%error, "history database failed; old values stay in memory or are unavailable");
            self.logged_error = Some(error);
        }
        ERROR_BACKOFF
    }

    /// Verifies the next slice of the history database.
    async fn scrub<E: Env>(&mut self, state: &ReplicaState<E>) {
        for _ in 0..state.storage.archive.block_count().div_ceil(SCRUB_STEPS) {
            match state.storage.archive.scrub(self.scrubbed).await {
                Some(last) => self.scrubbed = last,
                None => {
                    self.scrubbed = Revision(0);
                    return;
                }
            }
        }
    }
}

/// Frees up to `count` compacted revisions and returns whether any remain.
fn free<E: Env>(state: &ReplicaState<E>, count: usize) -> bool {
    let mut mvcc = state.storage.mvcc.lock();
    if !mvcc.has_garbage() {
        return false;
    }
    mvcc.reclaim(count)
}

/// Rebuilds the history database from the latest snapshot and the log. Returns whether it is complete.
async fn rebuild<E: Env>(state: &ReplicaState<E>) -> io::Result<bool> {
    let failed = |error: HistoryError| io::Error::other(error);
    let missing = state.storage.archive.begin_rebuild().await.map_err(failed)?;
    tracing::warn!(up_to = missing.0, "rebuilding history database from snapshot and log");
    let archive = &state.storage.archive;
    let found = match state.storage.latest_snapshot.get() {
        Some(file) => {
            let (_, restored) =
                state.storage.snapshots.load(&file.path, archive, Offload::Everything).await?;
            Some((file, restored))
        }
        None => None,
    };
    let (log, snapshots) = (state.storage.log.clone(), state.storage.snapshots.clone());
    let mut replay =
        StateMachine::for_replay(found, archive.clone(), log, snapshots, state.config.feature_level);
    archive.abandon_below(replay.view().compacted());
    while replay.view().revision() < missing {
        if state.stop_reason().is_some() {
            return Ok(false);
        }
        let entries = replay.read_next(BATCH_ENTRIES_MAX).await?;
        if entries.is_empty() {
            return Err(io::Error::other(format!("the log ends at entry {}", replay.view().applied().0)));
        }
        for entry in entries {
            let before = replay.view();
            // Later entries are not needed, and may not be committed.
            if before.revision() >= missing {
                break;
            }
            replay.apply_one(entry)?;
            // An older view, such as that of a snapshot in progress, may still need what a compaction removes.
            if replay.view().compacted() > before.compacted() {
                archive.refill(&before).await.map_err(failed)?;
            }
        }
        archive.refill(&replay.view()).await.map_err(failed)?;
    }
    let complete = archive.finish_rebuild(missing);
    if complete {
        tracing::info!("history database rebuilt");
    }
    Ok(complete)
}

#[cfg(test)]
mod tests {
    #[test]
    fn revisions_freed_by_apply_count_toward_the_rate() {
        let mut pace = super::Pace::default();
        let due = [0, 10, 1000, 1000, 1000, 1000, 1000].map(|proposals| pace.due(proposals));
        assert_eq!(due, [64, 44, 0, 0, 0, 0, 64]);
    }
}
