//! The workloads of `xebec bench scale`. The steady state measures the latencies in upstream's scalability SLOs.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use clap::builder::TypedValueParser;
use futures::FutureExt;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::client::{Client, JSON, pod_spec};
use super::failover;
use super::hollow_node::{Fleet, HEARTBEAT, HollowNode, create_deployment};
use super::meter::{self, Interval, Meter, Outcomes};
use super::reduction::Reduction;
use crate::process::{cpu_seconds, resident_mib};

const REGISTRATION_CLIENTS: usize = 16;
const PEER_LIST_CLIENTS: usize = 4;
const DEPLOYMENT_REPLICAS: usize = 100;
const STEADY_WRITES_PER_SECOND: usize = 50;
const STEADY_READS_PER_SECOND: usize = 10;
const PRELOAD_CLIENTS: usize = 128;
const LISTS: usize = 3;
/// Upstream's SLOs for the p99 latency of single-object calls and of cluster-wide lists.
const SINGLE_OBJECT_SLO_MS: f64 = 1_000.0;
const LIST_SLO_MS: f64 = 30_000.0;

/// The names of the workloads that the report compares across sizes.
pub(super) const DEPLOY: &str = "Deployments to running pods";
pub(super) const PRELOAD: &str = "create a bound Pod";
pub(super) const STEADY_PATCH: &str = "patch Pod, steady state";

/// The size of a run.
#[derive(Args, Clone, Debug)]
pub(super) struct Plan {
    /// Number of hollow nodes. Each holds up to four connections, which `ulimit -n` must allow.
    #[arg(long, default_value_t = 1000, value_parser = parse_count())]
    pub(super) nodes: usize,
    /// Number of nodes that watch all other nodes, as Xebec's workers do [default: all]. Their lists cost the square of
    /// the number of nodes, which takes most of the time of a large run.
    #[arg(long, value_name = "NODES", value_parser = parse_count())]
    pub(super) peer_watchers: Option<usize>,
    /// Number of pods, in Deployments of 100.
    #[arg(long, default_value_t = 10_000, value_parser = parse_count())]
    pub(super) pods: usize,
    /// Maximum time for all pods to run, in seconds.
    #[arg(long, default_value = "600", value_parser = parse_seconds)]
    timeout: Duration,
    /// Duration of the steady state that follows, with 50 pod writes a second, in seconds.
    #[arg(long, default_value_t = 30, value_parser = parse_count())]
    steady: usize,
    /// Create the pods directly, already bound to nodes. The nodes watch them but do not report their status, so
    /// they stay Pending and are smaller than running pods.
    #[arg(long)]
    pub(super) preload: bool,
    /// Finally run this shell command, which must kill the lease holder, and measure the recovery (Xebec only). It
    /// receives the holder in $HOLDER_NAME and $HOLDER_URL. Each master must be a cluster in the kubeconfig.
    #[arg(long, value_name = "COMMAND")]
    failover: Option<String>,
    /// Test the recovery from too many nodes: run all of them for the time of --steady, then stop and delete all but
    /// this many. The cluster must recover within --timeout. Until then, requests may be slow or refused.
    #[arg(long, value_name = "NODES", conflicts_with = "failover", value_parser = parse_count())]
    pub(super) reduce_to: Option<usize>,
}

fn parse_count() -> impl TypedValueParser<Value = usize> {
    clap::value_parser!(u32).range(1..).map(|count| count as usize)
}

fn parse_seconds(text: &str) -> Result<Duration> {
    Ok(Duration::from_secs(text.parse::<u32>()?.into()))
}

pub(super) async fn run(client: &Client, meter: &mut Meter, plan: &Plan) -> Result<()> {
    meter.tolerates_errors = plan.reduce_to.is_some();
    let control = client.with_own_connections()?;
    let workloads = Box::pin(workloads(client, &control, meter, plan));
    if plan.failover.is_some() {
        control.switch_to_holder().await.context("--failover needs a Xebec cluster with a lease holder")?;
        tokio::select! {
            outcome = workloads => outcome,
            never = failover::follow_holder(&control) => never,
        }
    } else {
        workloads.await
    }
}

/// Runs the workloads. The nodes stop when it returns.
async fn workloads(client: &Client, control: &Client, meter: &mut Meter, plan: &Plan) -> Result<()> {
    let first_leader = control.leader().await.ok();
    let (sender, running) = mpsc::channel(plan.pods);
    let fleet = Fleet::new(control, plan.nodes, (!plan.preload).then_some(sender)).await?;
    let tasks = RefCell::new(JoinSet::new());
    let (heartbeats, nodes) = (Interval::in_background("node heartbeat"), RefCell::new(Vec::new()));
    let register = async |index: usize| {
        let node = Box::pin(HollowNode::register(client, index, fleet.clone())).await?;
        tasks.borrow_mut().spawn(node.clone().run());
        nodes.borrow_mut().push(node);
        Ok(())
    };
    meter.measure("register a node", REGISTRATION_CLIENTS, plan.nodes, register).await?;
    let mut nodes = nodes.take();
    ensure!(!nodes.is_empty(), "no node could be registered");
    // Lets the controllers remove the taint that every new node has.
    tokio::time::sleep(HEARTBEAT).await;
    // Only now, because each new node is an event for all others, and no real cluster grows this fast.
    if fleet.xebec.is_some() {
        let watchers = nodes.len().min(plan.peer_watchers.unwrap_or(plan.nodes));
        let watch = |index: usize| nodes[index].watch_peers();
        meter.measure("list the other nodes", PEER_LIST_CLIENTS, watchers, watch).await?;
    }

    let memory = meter.each(resident_mib)?;
    let pods = if plan.preload {
        preload(client, meter, plan).await?
    } else {
        deploy(client, meter, plan, running).await?
    };
    ensure!(
        !pods.is_empty(),
        "no pod was started; without --preload, the cluster needs a scheduler and controllers"
    );
    let outcomes = std::mem::take(&mut *fleet.heartbeats.lock());
    meter.stop(heartbeats, outcomes)?;

    if let Some(remaining) = plan.reduce_to {
        let hold = Duration::from_secs(plan.steady as u64);
        let reduction = Reduction { hold, remaining, timeout: plan.timeout };
        let count = nodes.len();
        ensure!(count == plan.nodes, "only {count} of {} nodes could be registered", plan.nodes);
        meter.verdict(pods.len() == plan.pods, &format!("{} nodes had {} pods", nodes.len(), pods.len()));
        Box::pin(reduction.run(client, meter, &fleet, &mut nodes)).await?;
    } else {
        steady_state(client, meter, plan, &fleet, &pods).await?;
        meter.note_growth("KiB per pod", resident_mib, &memory, 1024.0 / pods.len() as f64)?;
    }
    let lost = fleet.lost.lock().len();
    meter.verdict(lost == 0, &format!("{lost} running nodes were marked as lost"));
    if let Some(first) = first_leader {
        let last = control.leader().await.ok().map(|leader| leader.term);
        let shown = last.map_or("unknown".to_owned(), |term| term.to_string());
        let text = format!("no elections (term {} at the start, {shown} at the end)", first.term);
        meter.verdict(last == Some(first.term), &text);
    }
    match &plan.failover {
        Some(command) => failover::run(control, meter, &fleet, command, &pods[0]).await,
        None => Ok(()),
    }
}

/// Measures single-object calls at a fixed rate, then lists, and compares the latencies with the SLOs.
async fn steady_state(
    client: &Client,
    meter: &mut Meter,
    plan: &Plan,
    fleet: &Fleet,
    pods: &[String],
) -> Result<()> {
    let (first, mut writes) = (meter.measurements.len(), meter.start(STEADY_PATCH)?);
    let [mut reads, heartbeats] =
        ["get Pod, steady state", "node heartbeat, steady state"].map(Interval::in_background);
    let started = tokio::time::Instant::now();
    let cpu = meter.each(cpu_seconds)?;
    let call = async |n: usize, rate: usize, is_write: bool| {
        // Paced by the clock and not by the responses, so that a slow server does not get less load.
        let due = started + Duration::from_secs_f64(n as f64 / rate as f64);
        tokio::time::sleep_until(due).await;
        let path = client.namespaced(&format!("pods/{}", pods[n % pods.len()]));
        if is_write {
            client.patch(&path, &json!({"metadata": {"annotations": {"n": n.to_string()}}})).await?;
        } else {
            client.download(&path, JSON).await?;
        }
        // Includes the time for which a stalled server kept the request from being sent.
        Ok(due.elapsed())
    };
    let paced = async |interval: &mut Interval, rate: usize, is_write: bool| {
        meter::run(interval, 4 * rate, plan.steady * rate, &|n| call(n, rate, is_write).boxed_local()).await
    };
    let (written, read) = tokio::join!(
        paced(&mut writes, STEADY_WRITES_PER_SECOND, true),
        paced(&mut reads, STEADY_READS_PER_SECOND, false)
    );
    let seconds = started.elapsed().as_secs_f64();
    meter.note_growth("cores in the steady state", cpu_seconds, &cpu, 1.0 / seconds)?;
    let renewed = std::mem::take(&mut *fleet.heartbeats.lock());
    for (interval, outcomes) in [(writes, written), (reads, read), (heartbeats, renewed)] {
        meter.stop(interval, outcomes)?;
    }
    meter.measure("list all pods", 1, LISTS, |_| client.download("/api/v1/pods", JSON)).await?;

    let measured = &meter.measurements[first..];
    let (list, calls) = measured.split_last().context("nothing was measured")?;
    let (single, list) = (calls.iter().map(|one| one.p99_ms).fold(0.0, f64::max), list.p99_ms);
    let errors: usize = measured.iter().map(|one| one.errors).sum();
    meter.verdict(
        single <= SINGLE_OBJECT_SLO_MS && list <= LIST_SLO_MS && errors == 0,
        &format!(
            "upstream's SLOs: p99 {single:.0} ms for single-object calls (objective {SINGLE_OBJECT_SLO_MS}), \
             {list:.0} ms for cluster-wide lists (objective {LIST_SLO_MS}); {errors} errors"
        ),
    );
    Ok(())
}

/// Creates pods that are bound to the nodes in turn, and returns their names.
async fn preload(client: &Client, meter: &mut Meter, plan: &Plan) -> Result<Vec<String>> {
    let (path, pods, started) = (client.namespaced("pods"), RefCell::new(Vec::new()), Instant::now());
    let create = async |n: usize| {
        ensure!(
            started.elapsed() < plan.timeout,
            "a pod was not created after {:?}; raise --timeout",
            plan.timeout
        );
        let (name, app) = (format!("p{n}"), format!("d{}", n / DEPLOYMENT_REPLICAS));
        let mut pod = json!({"metadata": {"name": name, "labels": {"app": app}}});
        pod["spec"] = pod_spec();
        pod["spec"]["nodeName"] = format!("{}-{}", client.namespace, n % plan.nodes).into();
        client.create(&path, &pod).await?;
        pods.borrow_mut().push(name);
        Ok(())
    };
    meter.measure(PRELOAD, PRELOAD_CLIENTS, plan.pods, create).await?;
    Ok(pods.into_inner())
}

/// Creates the Deployments and returns the names of the pods that run in time. Latencies count from the start.
async fn deploy(
    client: &Client,
    meter: &mut Meter,
    plan: &Plan,
    mut running: mpsc::Receiver<(String, Instant)>,
) -> Result<Vec<String>> {
    let (mut interval, started) = (meter.start(DEPLOY)?, Instant::now());
    for first in (0..plan.pods).step_by(DEPLOYMENT_REPLICAS) {
        create_deployment(client, &format!("d{first}"), DEPLOYMENT_REPLICAS.min(plan.pods - first)).await?;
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
