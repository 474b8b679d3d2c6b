//! Waits for the cluster to recover, and judges the time that it takes.

use std::time::Duration;

use anyhow::Result;
use checker::Verdict;
use checker::convergence::{Snapshot, differences};
use client::json::items;
use cluster::status::verdict::Verdict as Health;
use drill::api::{converged, holder};
use http::Method;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::context::Context;
use super::workload::{DAEMON_SETS, DEPLOYMENTS, JOBS, PODS, SERVICES, STATEFUL_SETS, rollout};
use crate::world::{self, net};

const ENDPOINT_SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Something that must become true. Its time counts from when the previous goal was reached.
#[derive(Clone, Copy)]
enum Goal {
    MastersServe,
    WorkersFollow,
    WorkloadsConverge,
    StatusIsHealthy,
}

impl Goal {
    fn rule(self) -> &'static str {
        match self {
            Goal::MastersServe => "every master serves",
            Goal::WorkersFollow => "every worker and the virtual IP follow the holder",
            Goal::WorkloadsConverge => "every workload converges",
            Goal::StatusIsHealthy => "status is healthy again",
        }
    }

    fn limit(self) -> Duration {
        Duration::from_secs(match self {
            Goal::MastersServe => 30,
            // A worker reports a clone for 25 s after its last sign, and three intervals of 10 s can add to that.
            Goal::StatusIsHealthy => 60,
            // A worker that has rebooted waits for up to 31 s before it takes its Lease (ADR 31).
            Goal::WorkersFollow => 45,
            // Containers that faults have killed, and the pods of Jobs, restart with Kubernetes' backoff.
            Goal::WorkloadsConverge => 120,
        })
    }

    /// Describes what is still missing. Only what has happened after `since` counts as evidence.
    async fn missing(self, context: &Context, since: u64) -> Result<Vec<String>> {
        match self {
            Goal::MastersServe if converged(&context.apis, Duration::from_millis(500)).await.is_some() => {
                Ok(Vec::new())
            }
            Goal::MastersServe => {
                let summary = vec!["the masters do not all serve in one term".to_owned()];
                Ok([summary, context.cluster.status().await?.reasons, context.cluster.exits()].concat())
            }
            Goal::WorkersFollow => stragglers(context, since).await,
            Goal::WorkloadsConverge => Ok(differences(&snapshot(context).await?)),
            Goal::StatusIsHealthy => {
                let status = context.cluster.status().await?;
                Ok(if status.verdict == Health::Healthy { Vec::new() } else { status.reasons })
            }
        }
    }

    /// Waits for the goal, records the verdict, and returns whether it was reached.
    async fn reach(self, context: &Context, after: &str) -> bool {
        let (started, since) = (Instant::now(), context.recorder.now());
        let missing = loop {
            let missing = Box::pin(self.missing(context, since))
                .await
                .unwrap_or_else(|error| vec![format!("{error:#}")]);
            if missing.is_empty() || started.elapsed() > self.limit() {
                break missing;
            }
            sleep(POLL_INTERVAL).await;
        };
        let verdict = match missing.split_first() {
            None => {
                context.recorder.note(self.rule());
                Verdict::Pass
            }
            Some((first, others)) => Verdict::violation(format!("after {after}, {first}"), others.join("\n")),
        };
        let evidence = format!(
            "after {after}: {:.1} s of {} s",
            started.elapsed().as_secs_f64(),
            self.limit().as_secs()
        );
        context.recorder.finding(self.rule(), evidence, verdict);
        missing.is_empty()
    }
}

/// Returns whether the workloads converged. `after` names what has just ended.
pub(super) async fn await_convergence(context: &Context, after: &str) -> bool {
    Goal::WorkloadsConverge.reach(context, after).await
}

/// Returns whether the whole cluster recovered.
pub(super) async fn recover(context: &Context, after: &str) -> bool {
    if !Goal::MastersServe.reach(context, after).await {
        return false;
    }
    // Controllers or a worker that have stopped acting would go unnoticed if there were nothing to do.
    for path in [format!("{DEPLOYMENTS}/web"), format!("{DAEMON_SETS}/agent")] {
        if let Err(error) =
            context.api().write(Method::PATCH, &path, &rollout(world::now().as_micros() as u64)).await
        {
            context.recorder.finding(
                Goal::MastersServe.rule(),
                after,
                Verdict::violation(format!("{error:#}"), ""),
            );
            return false;
        }
    }
    for goal in [Goal::WorkersFollow, Goal::WorkloadsConverge, Goal::StatusIsHealthy] {
        if !goal.reach(context, after).await {
            return false;
        }
    }
    true
}

async fn stragglers(context: &Context, since: u64) -> Result<Vec<String>> {
    let (index, lease) = holder(&context.apis, POLL_INTERVAL, None).await?;
    let mut found = Vec::new();
    let audit_log = context.cluster.audit_log.lock();
    for worker in context.cluster.workers() {
        let latest = audit_log.iter().rfind(|write| write.is_heartbeat_of(&worker.name));
        if !latest.is_some_and(|write| write.from > since && write.member == index as u64 + 1) {
            found.push(format!("{} sends no heartbeat to {}", worker.name, lease.holder));
        }
    }
    let hosts: Vec<&str> = net::virtual_ip_holders().iter().map(|host| host.name()).collect();
    if hosts != [&lease.holder] {
        found.push(format!("{} holds the lease, but the virtual IP is on {hosts:?}", lease.holder));
    }
    found.extend(context.cluster.exits());
    Ok(found)
}

async fn snapshot(context: &Context) -> Result<Snapshot> {
    let list = async |path: &str| -> Result<Vec<Value>> {
        Ok(items(&context.api().get(path).await?["items"]).to_vec())
    };
    let mut running = context.cluster.container_runs();
    running.retain(|run| run.ended.is_none());
    Ok(Snapshot {
        workloads: [list(DEPLOYMENTS).await?, list(STATEFUL_SETS).await?, list(DAEMON_SETS).await?].concat(),
        jobs: list(JOBS).await?,
        pods: list(PODS).await?,
        services: list(SERVICES).await?,
        endpoint_slices: list(ENDPOINT_SLICES).await?,
        nodes: context.cluster.config.workers as u64,
        running: running.into_iter().map(|run| run.uid).collect(),
    })
}
