//! Compacts the history from before this master's start once it is older than `--history-retention`. The counterpart
//! is kube-apiserver's `storage/etcd3/compact.go`. [`Expiry`] makes the decisions.

use std::time::{Duration, SystemTime};

use anyhow::Result;
use component_base::{Impact, Job, Task, Tasks, env};
use lease_duties::history_expiry::Expiry;
use store::Client;

const REMEDY: &str = "history is kept longer than --history-retention until the cluster accepts writes again";

/// Starts the job.
pub(crate) fn start(retention: Duration, store: Client, tasks: &Tasks) {
    let job = Job::new("history-expiry", Impact::Warning, REMEDY);
    tasks.spawn(job, move |task| run(retention, store.clone(), task));
}

async fn run(retention: Duration, store: Client, task: Task) {
    let mut expiry = Expiry::new(retention);
    loop {
        tokio::time::sleep(expiry.interval()).await;
        task.report(expire(&store, &mut expiry).await);
    }
}

async fn expire(store: &Client, expiry: &mut Expiry) -> Result<()> {
    let handle = store.handle();
    if !handle.leader_lease().is_some_and(|lease| lease.is_self) {
        return Ok(());
    }
    let Some(oldest) = registry::history_start(&handle).await?.at.time() else { return Ok(()) };
    if let Some(cutoff) = expiry.advance(oldest, SystemTime::from(env::now())) {
        let revision = handle.revision_at(cutoff).await?;
        if revision > handle.status().compacted {
            store.compact(revision).await?;
        }
    }
    Ok(())
}
