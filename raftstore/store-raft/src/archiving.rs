//! What becomes of old values: they leave memory for history, compacted ones are forgotten, and a
//! history that was found damaged is filled again.
//!
//! All of it happens behind the store's back: nothing here delays a write, and a disk that is full or
//! fails only keeps values in memory.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{Either, select};
use openraft::AsyncRuntime;
use store_api::{LogIndex, Revision};
use store_env::{BootInstant, Env};
use store_mvcc::{HistoryError, Mvcc, WatchHub};

use crate::log_store::LogStore;
use crate::node::{Node, Shared, lock};
use crate::progress::Progress;
use crate::snapshots::{Moving, Restored, SnapshotFile};
use crate::state_machine::{Current, Outside, StateMachine};

/// How long it waits between two pieces of work, so that it never has the disk or a processor to itself.
const BREATH: Duration = Duration::from_millis(2);
/// How long it waits after the disk failed.
const AFTER_FAILURE: Duration = Duration::from_secs(5);
/// How many compacted revisions are freed at a time: a fraction of a millisecond, for which apply waits.
const FREED_AT_ONCE: usize = 64;
/// How many entries are read at a time when a history is filled again.
const REPLAYED_AT_ONCE: u64 = 512;
/// In how many turns without other work all of history is read once, to find damage: about a minute.
const SCRUB_TURNS: usize = 100;

/// Minds the past until the replica stops.
pub(crate) async fn keep<E: Env>(node: Arc<Node<E>>) {
    let mut keeper = Keeper::default();
    loop {
        let pause = keeper.turn(&node.shared).await;
        let sleep = std::pin::pin!(E::Runtime::sleep(pause));
        if let Either::Left(_) = select(node.shared.stopping(), sleep).await {
            return;
        }
    }
}

#[derive(Default)]
struct Keeper {
    /// The last failure that was logged: each is logged once.
    complained: Option<HistoryError>,
    /// Where the scrub is.
    scrubbed: Revision,
    /// When history has its next turn.
    next_look: BootInstant,
    pace: Pace,
}

/// Has what writes free by themselves count towards the rate of freeing, so that a busy member adds nothing to it.
#[derive(Default)]
struct Pace {
    /// Proposals applied at the last turn.
    proposals: u64,
    /// Revisions that they have freed beyond the rate. Writes come in rounds, so that it lasts for a few turns.
    ahead: usize,
}

impl Pace {
    /// How many revisions to free in this turn, when so many proposals were ever applied.
    fn due(&mut self, proposals: u64) -> usize {
        let new = proposals.saturating_sub(std::mem::replace(&mut self.proposals, proposals));
        let freed = (self.ahead + new as usize * Mvcc::RECLAIM_PER_APPLY).min(4 * FREED_AT_ONCE);
        self.ahead = freed.saturating_sub(FREED_AT_ONCE);
        FREED_AT_ONCE.saturating_sub(freed)
    }
}

impl Keeper {
    /// One piece of work, and how long to wait before the next.
    async fn turn<E: Env>(&mut self, shared: &Shared<E>) -> Duration {
        // Freeing a million revisions takes half a minute, in which history has its turns as ever.
        let is_freeing = free(shared, self.pace.due(shared.progress.proposals_applied()));
        if is_freeing && shared.env.now() < self.next_look {
            return BREATH;
        }
        let pause = self.mind_history(shared).await;
        self.next_look = shared.env.now().plus(pause);
        if is_freeing { BREATH } else { pause }
    }

    async fn mind_history<E: Env>(&mut self, shared: &Shared<E>) -> Duration {
        if shared.archive.damaged().is_some() {
            return self.repair(shared).await;
        }
        match self.move_on(shared).await {
            Ok(true) => BREATH,
            Ok(false) => {
                self.complained = None;
                self.scrub(shared).await;
                shared.config.archive_interval
            }
            Err(HistoryError::Damaged(why)) => {
                tracing::error!(why, "the history tells of another past than the state");
                self.repair(shared).await
            }
            Err(error) => self.failed(error),
        }
    }

    async fn move_on<E: Env>(&self, shared: &Shared<E>) -> Result<bool, HistoryError> {
        shared.archive.prune_below(shared.reader.compacted()).await?;
        let (blocks, begun) = (shared.archive.block_count(), shared.env.now());
        let moved = shared.archive.advance(shared.reader.view()).await;
        if shared.archive.block_count() > blocks {
            shared.counters.history_commits.observe(shared.env.now().since(begun));
        }
        moved
    }

    async fn repair<E: Env>(&mut self, shared: &Shared<E>) -> Duration {
        match refill(shared).await {
            Ok(true) => BREATH,
            Ok(false) => shared.config.archive_interval,
            Err(error) => self.failed(HistoryError::Io(error.to_string())),
        }
    }

    fn failed(&mut self, error: HistoryError) -> Duration {
        if self.complained.as_ref() != Some(&error) {
            tracing::warn!(%error, "old values stay in memory, or cannot be read, until this is over");
            self.complained = Some(error);
        }
        AFTER_FAILURE
    }

    /// Reads a part of history, all of it in about a minute.
    async fn scrub<E: Env>(&mut self, shared: &Shared<E>) {
        for _ in 0..shared.archive.block_count().div_ceil(SCRUB_TURNS) {
            match shared.archive.scrub(self.scrubbed).await {
                Some(last) => self.scrubbed = last,
                None => {
                    self.scrubbed = Revision(0);
                    return;
                }
            }
        }
    }
}

/// Frees so many compacted revisions; whether more are left.
fn free<E: Env>(shared: &Shared<E>, count: usize) -> bool {
    let mut mvcc = lock(&shared.mvcc);
    if !mvcc.has_garbage() {
        return false;
    }
    mvcc.reclaim(count)
}

/// Fills an empty history from the newest snapshot and the log behind it: whether it is whole again.
async fn refill<E: Env>(shared: &Shared<E>) -> io::Result<bool> {
    let failed = |error: HistoryError| io::Error::other(error);
    let missing = shared.archive.begin_rebuild().await.map_err(failed)?;
    tracing::warn!(up_to = missing.0, "filling the history again from the snapshot and the log");
    let archive = &shared.archive;
    let found = match shared.current.get() {
        Some(file) => {
            let (_, restored) = shared.snapshots.load(&file.path, archive, Moving::Everything).await?;
            Some((file, restored))
        }
        None => None,
    };
    let mut replay = replay_from(shared, found);
    let log = LogStore::new(shared.log.clone(), Arc::default());
    while replay.view().revision() < missing {
        if shared.stop_reason().is_some() {
            return Ok(false);
        }
        let next = LogIndex(replay.view().applied().0.0 + 1);
        let entries = log.read(next, LogIndex(next.0 + REPLAYED_AT_ONCE)).await?;
        if entries.is_empty() {
            return Err(io::Error::other(format!("the log has no entry {next}")));
        }
        for entry in entries {
            replay.apply_one(entry)?;
        }
        archive.refill(&replay.view()).await.map_err(failed)?;
    }
    let whole = archive.finish_rebuild(missing);
    if whole {
        tracing::info!("the history is whole again");
    }
    Ok(whole)
}

/// A second state machine, which nobody reads from.
fn replay_from<E: Env>(shared: &Shared<E>, found: Option<(SnapshotFile, Restored)>) -> StateMachine<E> {
    let outside = |mvcc: &Mvcc| Outside {
        boot: 0,
        feature_level: shared.config.feature_level,
        levels: Arc::default(),
        hub: Arc::new(WatchHub::new(mvcc.reader())),
        progress: Arc::new(Progress::default()),
    };
    let frame_bytes = shared.config.snapshots.frame_bytes;
    let (archive, snapshots) = (shared.archive.clone(), shared.snapshots.clone());
    StateMachine::new(found, archive, outside, snapshots, Current::default(), frame_bytes)
}

#[cfg(test)]
mod tests {
    #[test]
    fn what_writes_have_freed_counts_for_a_few_turns() {
        let mut pace = super::Pace::default();
        let due = [0, 10, 1000, 1000, 1000, 1000, 1000].map(|proposals| pace.due(proposals));
        assert_eq!(due, [64, 44, 0, 0, 0, 0, 64]);
    }
}
