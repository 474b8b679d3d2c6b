//! Looks up the nodes that a fault names. A node is its index among the masters, followed by the workers.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use client::json::{items, text};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::file::scalars::{Labels, NodeRef, Role};
use crate::nemesis::Target;

/// The time for a pod to start, in a drill that has no probe to wait for.
const POD_WAIT: Duration = Duration::from_secs(60);

pub(super) fn with_role(cluster: &Cluster, role: Role) -> Range<usize> {
    match role {
        Role::Master => 0..cluster.apis.len(),
        Role::Worker => cluster.apis.len()..cluster.node_names().len(),
    }
}

/// Returns a node for each reference. Where there is a choice, it is neither another reference's nor `impaired`.
pub(super) async fn resolve(
    cluster: &Cluster,
    references: &[NodeRef],
    impaired: &[usize],
    random: &mut StdRng,
) -> Result<Vec<usize>> {
    let mut choices = Vec::new();
    for (position, reference) in references.iter().enumerate() {
        let all = with_role(cluster, reference.role());
        let candidates = match reference {
            NodeRef::Numbered(_, number) => vec![all.start + usize::from(*number) - 1],
            NodeRef::Leader => vec![cluster.leader().await?],
            // Faults of the leader matter most, so it gets more than its share.
            NodeRef::Any(Role::Master) if references.len() == 1 && impaired.is_empty() && random.random() => {
                vec![cluster.leader().await?]
            }
            NodeRef::Follower => {
                let leader = cluster.leader().await?;
                all.filter(|master| *master != leader).collect()
            }
            NodeRef::Any(_) | NodeRef::Each(_) => all.collect(),
            NodeRef::WorkerOf(labels) => workers_of(cluster, labels).await?,
        };
        // Drawn here, since the number of candidates must not shift the run's later choices.
        choices.push((position, candidates, random.random::<u32>() as usize));
    }
    choices.sort_by_key(|(_, candidates, _)| candidates.len());
    let mut chosen = vec![None; references.len()];
    for (position, mut candidates, draw) in choices {
        let start = draw % candidates.len();
        candidates.rotate_left(start);
        let best = candidates
            .into_iter()
            .min_by_key(|node| (chosen.contains(&Some(*node)), impaired.contains(node)));
        chosen[position] = best;
    }
    Ok(chosen.into_iter().flatten().collect())
}

async fn workers_of(cluster: &Cluster, labels: &Labels) -> Result<Vec<usize>> {
    let started = Instant::now();
    while started.elapsed() < POD_WAIT {
        let pods = cluster.get("/api/v1/pods").await.context("failed to find a pod's worker")?;
        let mut workers = Vec::new();
        for pod in items(&pods["items"]).iter().filter(|pod| labels.matches(pod)) {
            if pod["status"]["phase"] == "Running" && pod["metadata"]["deletionTimestamp"].is_null() {
                let name = text(&pod["spec"]["nodeName"]);
                let worker = cluster.node_names().iter().position(|each| each == name);
                workers.push(worker.with_context(|| format!("{name} is not a worker of this drill"))?);
            }
        }
        if !workers.is_empty() {
            workers.sort_unstable();
            return Ok(workers);
        }
        sleep(Duration::from_millis(250)).await;
    }
    bail!("worker-of({labels}): no pod with these labels was running within {POD_WAIT:?}")
}
