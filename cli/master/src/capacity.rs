//! Keeps the cluster within the memory of its smallest master (ADR 35). There is no upstream counterpart.
//!
//! Each master publishes its own quota as a setting of the store, and enforces the lowest one of all members.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use apiserver::ApiServer;
use cluster::bootstrap::master_config::MasterConfig;
use cluster::clients::admin::Admin;
use component_base::{Impact, Job, Tasks};
use endpoints::pressure::{Space, mebibytes};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use registry::shares::Budget;
use serde::{Deserialize, Serialize};
use store::{Client, Revision, StoreStatus, WriteError};

use crate::memory_budget::MemoryBudget;

const INTERVAL: Duration = Duration::from_secs(1);
/// The time for which a starting master waits to hear how large the cluster is.
const INQUIRY_TIMEOUT: Duration = Duration::from_secs(3);
const JOB: Job = Job::new("capacity", Impact::Warning, "check that the masters have a quorum")
    .tolerating(Duration::from_secs(30));

/// What a master can hold, as it is published.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Capacity {
    quota: u64,
    revisions: u64,
}

fn setting_name(master: &str) -> String {
    format!("capacity/{master}")
}

/// Returns `None` for a master that has not started yet, or that is of an earlier release.
fn published(store: &Client, master: &str) -> Option<Capacity> {
    serde_json::from_slice(&store.setting(&setting_name(master))).ok()
}

/// Fails if another master reports more objects than this one can hold. Passes if none responds, as in a new cluster.
pub(crate) async fn check_cluster_fits(config: &MasterConfig, budget: &MemoryBudget) -> Result<()> {
    let Ok(Some(space)) = tokio::time::timeout(INQUIRY_TIMEOUT, space_of_cluster(config)).await else {
        return Ok(());
    };
    // A master can always replace one of its own size, however full the cluster is. The margin is for hosts of the same
    // nominal size, whose usable memory differs a little.
    if budget.quota + budget.quota / 16 < space.used_bytes.min(space.quota_bytes) {
        bail!(
            "{} has too little memory for this cluster: it can hold {} of objects, and the cluster has {}; give it as much \
             memory as the other masters or delete objects, and start it again (--store-quota overrides this check)",
            config.member.name,
            mebibytes(budget.quota),
            mebibytes(space.used_bytes)
        );
    }
    Ok(())
}

async fn space_of_cluster(config: &MasterConfig) -> Option<Space> {
    if config.is_rehearsal {
        return None;
    }
    let admin = Admin::new(&config.pki, std::iter::empty()).ok()?;
    let others = config.members.iter().filter(|member| member.name != config.member.name);
    let mut responses: FuturesUnordered<_> = others.map(|member| admin.status(&member.client_url)).collect();
    loop {
        if let Ok(status) = responses.next().await?
            && status.pressure.space.used_bytes > 0
        {
            return Some(status.pressure.space);
        }
    }
}

/// Starts the job that publishes the capacity of the master `name`, and applies the cluster's.
pub(crate) fn start(name: &str, budget: MemoryBudget, store: Client, server: Arc<ApiServer>, tasks: &Tasks) {
    let keeper = Arc::new(Keeper { name: name.to_owned(), budget, store, server });
    tasks.spawn(JOB, move |task| {
        let keeper = keeper.clone();
        async move {
            loop {
                task.report(keeper.step().await);
                tokio::time::sleep(INTERVAL).await;
            }
        }
    });
}

struct Keeper {
    name: String,
    budget: MemoryBudget,
    store: Client,
    server: Arc<ApiServer>,
}

impl Keeper {
    async fn step(&self) -> Result<()> {
        let own = Capacity { quota: self.budget.quota, revisions: self.budget.revisions };
        let status = self.store.status();
        let smallest = self.smallest(own, &status);
        self.server.set_store_budget(Budget {
            objects: smallest.quota,
            history_bytes: self.budget.retention.bytes_hard,
            history_revisions: smallest.revisions,
            history_age: self.budget.retention.min_age,
        });
        if status.leader.is_none() {
            return Ok(());
        }
        if published(&self.store, &self.name) != Some(own) {
            self.store.set_setting(&setting_name(&self.name), serde_json::to_vec(&own)?.into()).await?;
        }
        if status.leader == Some(status.id) && status.revision.0 - status.compacted.0 > smallest.revisions {
            let kept = smallest.revisions - smallest.revisions / 16;
            match self.store.compact(Revision(status.revision.0 - kept)).await {
                Ok(()) | Err(WriteError::Compacted { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Returns the least capacity of all members. One that is down counts too, because it must be able to return.
    fn smallest(&self, own: Capacity, status: &StoreStatus) -> Capacity {
        let others = status.members.iter().filter(|(member, _)| member.name != self.name);
        let mut smallest = own;
        for other in others.filter_map(|(member, _)| published(&self.store, &member.name)) {
            smallest.quota = smallest.quota.min(other.quota);
            smallest.revisions = smallest.revisions.min(other.revisions);
        }
        smallest
    }
}
