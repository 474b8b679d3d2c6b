//! Compacts the history from before this master's start once it is older than `--history-retention`. The counterpart
//! is kube-apiserver's `storage/etcd3/compact.go`.
//!
//! The store measures age on the monotonic clock, so everything counts as new after a restart. Masters that restart
//! weekly would never expire a week's history. This job goes by the revisions' timestamps instead.

use std::time::{Duration, SystemTime};

use anyhow::Result;
use component_base::{Impact, Job, Task, Tasks};
use store::Client;

/// The rounds in one retention period, which is also the granularity of the store's own compaction.
const ROUNDS: u32 = 64;
/// A master must stay up this long to expire anything. A round examines every revision's timestamp.
const INTERVAL_MAX: Duration = Duration::from_secs(600);
const REMEDY: &str = "history is kept longer than --history-retention until the cluster accepts writes again";

/// Starts the job.
pub(crate) fn start(retention: Duration, store: Client, tasks: &Tasks) {
    let job = Job::new("history-expiry", Impact::Warning, REMEDY);
    tasks.spawn(job, move |task| run(retention, store.clone(), task));
}

async fn run(retention: Duration, store: Client, task: Task) {
    let mut cutoff = SystemTime::UNIX_EPOCH;
    loop {
        tokio::time::sleep(interval(retention)).await;
        task.report(expire(retention, &store, &mut cutoff).await);
    }
}

async fn expire(retention: Duration, store: &Client, cutoff: &mut SystemTime) -> Result<()> {
    let handle = store.handle();
    if !handle.leader_lease().is_some_and(|lease| lease.is_self) {
        return Ok(());
    }
    let Some(oldest) = registry::history_start(&handle).await?.at.time() else { return Ok(()) };
    *cutoff = next_cutoff(oldest.max(*cutoff), SystemTime::now(), retention);
    if *cutoff > oldest {
        let revision = handle.revision_at(*cutoff).await?;
        if revision > handle.status().compacted {
            store.compact(revision).await?;
        }
    }
    Ok(())
}

fn interval(retention: Duration) -> Duration {
    (retention / ROUNDS).min(INTERVAL_MAX)
}

/// Returns the time before which history expires. It advances at most twice as fast as time passes, so a clock that
/// jumps ahead does not wipe the history.
fn next_cutoff(previous: SystemTime, now: SystemTime, retention: Duration) -> SystemTime {
    (previous + 2 * interval(retention)).min(now - retention)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cutoff_follows_the_clock_but_not_its_jumps() {
        let day = Duration::from_secs(86_400);
        let previous = SystemTime::UNIX_EPOCH + 1000 * day;
        assert_eq!(next_cutoff(previous, previous + day + INTERVAL_MAX, day), previous + INTERVAL_MAX);
        assert_eq!(next_cutoff(previous, previous + 365 * day, day), previous + 2 * INTERVAL_MAX);
        assert!(next_cutoff(previous, previous + day / 2, day) < previous);
    }
}
