//! Wall clock skew of several hours, injected into individual processes through `LD_PRELOAD`.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use e2e::latency::with_latency_probe;
use e2e::{Cluster, Kubectl, PodResources, eventually};
use testbed::clock::Clocks;

use super::{TIMEOUT, containers, delete_namespace, node_is_ready};
use crate::fixtures::{create_namespace, server};

/// The processes whose clock is ahead, and by how much.
const AHEAD: [&str; 2] = ["master-2", "worker-1"];
const AHEAD_SECONDS: i64 = 8 * 3600;
/// Maximum number of lease holders to kill until the skewed master is elected.
const KILLS_MAX: u32 = 20;
/// How long the cluster is observed with skewed clocks.
const QUIET: Duration = Duration::from_secs(3);

/// Neither leader election nor node health depends on wall clocks. A master that is eight hours ahead can
/// hold the leader lease, a skewed worker stays ready, and moving the lease between clocks restarts or evicts
/// nothing.
pub(super) fn skewed_master_and_worker() -> Result<()> {
    let dir = tempfile::Builder::new().prefix("xebec-clock-").tempdir()?;
    let clocks = Clocks::build_for(
        dir.path(),
        &[&format!("/masters/{}", AHEAD[0]), &format!("/workers/{}", AHEAD[1])],
    )?;
    clocks.set(AHEAD_SECONDS)?;
    let flags = ["--masters", "3", "--workers", "2"];
    let cluster = Arc::new(Cluster::up_in(&dir.path().join("cluster"), &flags, Some(&clocks.library()))?);
    let image = cluster.registry()?;
    let before = PodResources::of(&cluster, "stress-clock")?;
    let kubectl = create_namespace(&cluster.kubectl()?, "stress-clock")?;
    kubectl.apply(&server("web", &image, 4))?;
    kubectl.ok(&["rollout", "status", "deployment/web", "--timeout=120s"])?;
    let running = containers(&kubectl)?;
    with_latency_probe(&cluster, || {
        for _ in 0..5 {
            lead(&cluster, AHEAD[0])?;
            assert_healthy(&cluster, &kubectl, AHEAD[0], 6)?;
            cluster.signal(AHEAD[0], "KILL")?;
            assert_healthy(&cluster, &kubectl, "master-1", 4)?;
            cluster.wait_ready(AHEAD[0], TIMEOUT)?;
        }
        Ok(())
    })?;
    // Confirm that the skew was actually injected.
    let log = std::fs::read_to_string(cluster.dir().join("logs/master-2.log"))?;
    let right = std::fs::read_to_string(cluster.dir().join("logs/master-1.log"))?;
    let hour = |log: &str| log.lines().next().and_then(|line| line.get(..13)).map(str::to_owned);
    ensure!(hour(&log) != hour(&right), "the clock was not skewed: {:?}", hour(&log));
    let now = containers(&kubectl)?;
    let kept = now.iter().filter(|(pod, container)| running.get(*pod) == Some(container)).count();
    ensure!(kept >= 2, "{running:?} became {now:?}");
    delete_namespace(&kubectl, "stress-clock")?;
    before.assert_no_leaks(&cluster)
}

/// Kills lease holders until `wanted` is elected.
fn lead(cluster: &Cluster, wanted: &str) -> Result<()> {
    for _ in 0..KILLS_MAX {
        let holder = cluster.holder()?;
        if holder == wanted {
            return Ok(());
        }
        cluster.signal(&holder, "KILL")?;
        cluster.wait_ready(&holder, TIMEOUT)?;
    }
    bail!("{wanted} was never elected")
}

/// Checks that a Deployment scales, nodes stay ready and no container restarts.
fn assert_healthy(cluster: &Cluster, kubectl: &Kubectl, master: &str, replicas: u32) -> Result<()> {
    let kubectl = kubectl.at(master);
    let scale = ["scale", "deployment/web", &format!("--replicas={replicas}")];
    eventually("the Deployment is scaled", TIMEOUT, || kubectl.ok(&scale).map(|_| ()))?;
    kubectl.ok(&["rollout", "status", "deployment/web", "--timeout=120s"])?;
    std::thread::sleep(QUIET);
    for worker in cluster.workers()? {
        node_is_ready(&kubectl, &worker)?;
    }
    eventually("the expected pods are running", TIMEOUT, || {
        let now = containers(&kubectl)?;
        ensure!(now.len() == usize::try_from(replicas)?, "{now:?}");
        ensure!(now.values().all(|(_, restarts)| *restarts == 0), "restarts: {now:?}");
        Ok(())
    })?;
    let events =
        kubectl.ok(&["get", "events", "-A", "--field-selector=reason=NodeNotReady", "-o", "name"])?;
    ensure!(events.is_empty(), "a node was not ready: {events}");
    Ok(())
}
