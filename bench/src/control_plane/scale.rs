//! The workloads of `xebec bench scale`. The steady state measures the latencies in upstream's scalability SLOs.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use futures::FutureExt;
use http::Method;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::client::{Client, JSON, pod_spec};
use super::hollow_node::{HEARTBEAT, HollowNode, RUN_KEY, Report};
use super::meter::{self, Interval, Meter, Outcomes, timed};

const REGISTRATION_CLIENTS: usize = 16;
const DEPLOYMENT_REPLICAS: usize = 100;
const STEADY_WRITES_PER_SECOND: usize = 50;
const LISTS: usize = 3;

/// The size of a run.
pub(super) struct Plan {
    pub(super) nodes: usize,
    pub(super) pods: usize,
    pub(super) timeout: Duration,
    pub(super) steady_seconds: usize,
    pub(super) keeps_nodes: bool,
}

pub(super) async fn run(client: &Client, meter: &mut Meter, plan: &Plan) -> Result<()> {
    let (sender, mut reports) = mpsc::channel(1024);
    let (running_sender, running) = mpsc::channel(plan.pods);
    let (interval, mut heartbeats) = (Interval::in_background("node heartbeat"), Outcomes::default());
    let collect = async {
        while let Some(report) = reports.recv().await {
            match report {
                Report::Heartbeat(outcome) => heartbeats.record(outcome),
                // Only replacements of deleted pods can exceed the capacity.
                Report::Running(pod) => _ = running_sender.try_send((pod, Instant::now())),
            }
        }
    };
    let (outcome, ()) = tokio::join!(workloads(client, meter, plan, sender, running), collect);
    meter.stop(interval, heartbeats)?;
    if plan.keeps_nodes {
        return outcome;
    }
    let nodes = format!("/api/v1/nodes?labelSelector={RUN_KEY}%3D{}", client.namespace);
    outcome.and(client.discard(Method::DELETE, &nodes).await)
}

/// Runs the workloads. The nodes stop when it returns.
async fn workloads(
    client: &Client,
    meter: &mut Meter,
    plan: &Plan,
    reports: mpsc::Sender<Report>,
    running: mpsc::Receiver<(String, Instant)>,
) -> Result<()> {
    let nodes = RefCell::new(JoinSet::new());
    let register = async |index: usize| {
        let (node, watch) = HollowNode::register(client, index, reports.clone()).await?;
        nodes.borrow_mut().spawn(node.run(watch, HEARTBEAT.mul_f64(index as f64 / plan.nodes as f64)));
        Ok(())
    };
    meter.measure("register a node", REGISTRATION_CLIENTS, plan.nodes, register).await?;
    ensure!(!nodes.borrow().is_empty(), "no node could be registered");
    // Lets the controllers remove the taint that every new node has.
    tokio::time::sleep(HEARTBEAT).await;

    let pods = deploy(client, meter, plan, running).await?;
    ensure!(!pods.is_empty(), "no pod was scheduled; the cluster needs a scheduler and controllers");

    let (mut interval, started) = (meter.start("patch Pod, steady state")?, tokio::time::Instant::now());
    let patch = async |n: usize| {
        // Paced by the clock and not by the responses, so that a slow server does not get less load.
        tokio::time::sleep_until(
            started + Duration::from_secs_f64(n as f64 / STEADY_WRITES_PER_SECOND as f64),
        )
        .await;
        let path = client.namespaced(&format!("pods/{}", pods[n % pods.len()]));
        timed(client.patch(&path, &json!({"metadata": {"annotations": {"n": n.to_string()}}}))).await
    };
    let (clients, writes) = (4 * STEADY_WRITES_PER_SECOND, plan.steady_seconds * STEADY_WRITES_PER_SECOND);
    let outcomes = meter::run(&mut interval, clients, writes, &|n| patch(n).boxed_local()).await;
    meter.stop(interval, outcomes)?;
    meter.measure("list all pods", 1, LISTS, |_| client.download("/api/v1/pods", JSON)).await
}

/// Creates the Deployments and returns the names of the pods that run in time. Latencies count from the start.
async fn deploy(
    client: &Client,
    meter: &mut Meter,
    plan: &Plan,
    mut running: mpsc::Receiver<(String, Instant)>,
) -> Result<Vec<String>> {
    let mut spec = pod_spec();
    spec["nodeSelector"] = json!({RUN_KEY: client.namespace});
    spec["tolerations"] = json!([{"key": RUN_KEY, "operator": "Exists"}]);
    let (mut interval, started) = (meter.start("Deployments to running pods")?, Instant::now());
    for first in (0..plan.pods).step_by(DEPLOYMENT_REPLICAS) {
        let name = format!("d{first}");
        let deployment = json!({"metadata": {"name": name}, "spec": {
            "replicas": DEPLOYMENT_REPLICAS.min(plan.pods - first),
            "selector": {"matchLabels": {"app": name}},
            "template": {"metadata": {"labels": {"app": name}}, "spec": spec},
        }});
        client
            .create(&format!("/apis/apps/v1/namespaces/{}/deployments", client.namespace), &deployment)
            .await?;
    }
    let (mut pods, mut outcomes) = (Vec::new(), Outcomes::default());
    while pods.len() < plan.pods && started.elapsed() < plan.timeout {
        if let Ok(Some((pod, at))) = tokio::time::timeout(Duration::from_secs(1), running.recv()).await {
            outcomes.record(Ok(at - started));
            pods.push(pod);
        }
        interval.progress(pods.len(), plan.pods);
    }
    for _ in pods.len()..plan.pods {
        outcomes.record(Err(anyhow!("a pod was not running after {:?}; raise --timeout", plan.timeout)));
    }
    meter.stop(interval, outcomes)?;
    Ok(pods)
}
