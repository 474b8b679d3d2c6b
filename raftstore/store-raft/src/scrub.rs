//! Looks on the disk for damage that only the next start would find: in the newest snapshot, and in the
//! segments of the log that are written no more.
//!
//! As long as the member runs, it has in memory what they say: a damaged snapshot is made anew, and what a
//! damaged segment holds is covered by a snapshot and purged. `archiving` does the same for old values.
//!
//! Memory itself fails at times, too. So live values are compared with the hashes that were taken when they were
//! written: the one that members compare among themselves is made of those, and would not tell.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::{join, select};
use openraft::AsyncRuntime;
use store_api::{Key, LogIndex};
use store_env::Env;
use store_log::DamagedSegment;

use crate::node::Node;
use crate::wire::{log_index, raft_index};

/// Within this time everything is looked at again, the rest before it included: so damage is found within a minute.
const ROUND: Duration = Duration::from_secs(50);
/// How long it rests at most when all was whole.
const REST: Duration = Duration::from_secs(30);
/// How long it rests at least. When something was damaged, a new snapshot may be there by then.
const REST_MIN: Duration = Duration::from_secs(5);
/// How much of the live values is compared at a time, and how long others have the processor in between.
const LIVE_BYTES: u64 = 256 << 10;
const BREATH: Duration = Duration::from_millis(10);
/// In how much time the disk is read, where the pauses allow it.
const READING: Duration = Duration::from_secs(40);
/// How long the disk is left to others after each mebibyte: from 4 MiB a second to 16, which are enough for 640 MiB
/// of snapshot and log. More than that takes longer.
const PAUSES: (Duration, Duration) = (Duration::from_micros(62_500), Duration::from_millis(250));

/// What rids the log of a damaged segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cure {
    /// The newest snapshot has what it holds.
    Purge,
    /// A new snapshot would.
    Snapshot,
    /// Not all of it is applied. If an entry cannot be read when its turn comes, the member stops.
    Wait,
}

/// Decides for a segment whose last entry is `last`. The newest snapshot covers the entries up to `covered`.
fn cure(last: LogIndex, covered: LogIndex, applied: LogIndex) -> Cure {
    if last <= covered {
        Cure::Purge
    } else if last <= applied {
        Cure::Snapshot
    } else {
        Cure::Wait
    }
}

/// How long the disk is left to others after each mebibyte of so many bytes.
fn pause(bytes: u64) -> Duration {
    let mebibytes = u32::try_from(bytes >> 20).unwrap_or(u32::MAX).max(1);
    (READING / mebibytes).clamp(PAUSES.0, PAUSES.1)
}

/// How long it rests after a round that took so long.
fn rest(took: Duration) -> Duration {
    ROUND.saturating_sub(took).clamp(REST_MIN, REST)
}

/// Looks again and again until the replica stops.
pub(crate) async fn keep<E: Env>(node: Arc<Node<E>>) {
    let looking = std::pin::pin!(join(look_for_ever(&node), mind_memory(&node)));
    select(node.shared.stopping(), looking).await;
}

/// Compares the live values over and over. What is wrong must not be served: the member stops, and reads the disk at
/// its next start.
async fn mind_memory<E: Env>(node: &Node<E>) {
    let mut resting = REST;
    loop {
        E::Runtime::sleep(resting).await;
        let begun = node.shared.env.now();
        let mut next = Some(Key::new());
        while let Some(from) = next {
            let looked = node.shared.reader.view().verify_live_values(&from, LIVE_BYTES);
            next = match looked {
                Ok(more) => more,
                Err(key) => {
                    let why = format!(
                        "the memory of this machine changed the value of {:?}: start the member again, and have \
                         the memory tested",
                        String::from_utf8_lossy(&key)
                    );
                    tracing::error!(why, "the member stops");
                    return node.stop_alone(&why).await;
                }
            };
            E::Runtime::sleep(BREATH).await;
        }
        resting = rest(node.shared.env.now().since(begun));
    }
}

async fn look_for_ever<E: Env>(node: &Node<E>) {
    let mut told = None;
    // All of it was read a moment ago, at the start.
    let mut resting = REST;
    loop {
        E::Runtime::sleep(resting).await;
        let begun = node.shared.env.now();
        let damage = look(node).await;
        resting = if damage.is_some() { REST_MIN } else { rest(node.shared.env.now().since(begun)) };
        if damage != told
            && let Some(damage) = &damage
        {
            tracing::error!(damage, "the disk damaged what was written; a snapshot takes its place");
        }
        told = damage;
    }
}

/// Reads everything once, does something about the first damage, and says what it is.
async fn look<E: Env>(node: &Node<E>) -> Option<String> {
    let shared = &node.shared;
    let newest = shared.current.get();
    let pause = pause(newest.as_ref().map_or(0, |file| file.sum.bytes) + shared.log.scrubbed_bytes());
    if let Some(file) = &newest
        && let Err(error) = shared.snapshots.scrub(file, pause).await
        // It may have been replaced, and removed, while it was read.
        && shared.current.get() == newest
    {
        shared.snapshot_wanted.store(true, Ordering::Relaxed);
        // Nothing of the log goes on the strength of this one.
        return Some(format!("{}: {error}", file.path.display()));
    }
    let DamagedSegment { last, error } = shared.log.scrub(pause).await?;
    let covered = newest.and_then(|file| file.meta.last_log_id).map_or(LogIndex(0), |id| log_index(id.index));
    match cure(last, covered, shared.progress.applied()) {
        Cure::Purge => {
            if let Err(fatal) = node.raft.trigger().purge_log(raft_index(last)).await {
                tracing::debug!(%fatal, "the log was not purged");
            }
        }
        Cure::Snapshot => shared.snapshot_wanted.store(true, Ordering::Relaxed),
        Cure::Wait => {}
    }
    Some(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_segment_is_purged_only_behind_a_snapshot_that_has_what_it_holds() {
        let cure = |last, covered, applied| super::cure(LogIndex(last), LogIndex(covered), LogIndex(applied));
        assert_eq!(cure(100, 100, 120), Cure::Purge);
        assert_eq!(cure(100, 99, 100), Cure::Snapshot);
        assert_eq!(cure(100, 0, 99), Cure::Wait);
    }

    #[test]
    fn damage_is_found_within_a_minute() {
        for mebibytes in [0_u32, 1, 100, 300, 640] {
            let reading = pause(u64::from(mebibytes) << 20) * mebibytes;
            assert!(reading + rest(reading) <= ROUND, "{mebibytes} MiB take {reading:?}");
        }
        assert_eq!(pause(10 << 30), PAUSES.0, "the disk is left to others, however much there is");
    }
}
