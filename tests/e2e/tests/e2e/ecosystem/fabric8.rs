//! An informer of the fabric8 Java client, which watches over WebSocket.

use std::time::Instant;

use anyhow::{Result, ensure};
use e2e::{Kubectl, eventually, note, p50_and_max};
use serde_json::json;

use crate::fixtures::{TIMEOUT, create_namespace, manifests, shared};

/// Each master is killed in turn, so the lease moves and the informer loses its connection. An informer that listed
/// again instead of resuming its watch would skip values.
pub(super) fn follows_failovers() -> Result<()> {
    let classes = e2e::programs::install("fabric8", &[])?.display().to_string();
    let cluster = shared()?;
    let kubectl = create_namespace(&cluster.kubectl()?, "fabric8")?;
    kubectl.ok(&[
        "create",
        "rolebinding",
        "view",
        "--clusterrole=view",
        "--serviceaccount=fabric8:default",
    ])?;
    kubectl.ok(&["create", "configmap", "watched", "--from-literal=value=0"])?;
    kubectl.apply(&manifests(
        "fabric8/informer.yaml",
        &[("IMAGE", &cluster.registry()?), ("CLASSES", &classes)],
    )?)?;
    let mut written = vec!["0".to_owned()];
    wait_for_events(&kubectl, &written)?;

    let masters = cluster.masters()?;
    let mut delays = Vec::new();
    for (victim, survivor) in masters.iter().zip(masters.iter().cycle().skip(1)) {
        let kubectl = kubectl.at(survivor);
        cluster.signal(victim, "KILL")?;
        let killed = Instant::now();
        for _ in 0..5 {
            let value = written.len().to_string();
            let patch = json!({"data": {"value": value}}).to_string();
            eventually("the write succeeds", TIMEOUT, || {
                kubectl.ok(&["patch", "configmap/watched", "-p", &patch])
            })?;
            written.push(value);
        }
        wait_for_events(&kubectl, &written)?;
        delays.push(killed.elapsed());
        cluster.wait_ready(victim, TIMEOUT)?;
    }
    note(format!("from killing a master to five more events: {}", p50_and_max(&delays)));
    kubectl.ok(&["delete", "configmap/watched"])?;
    written.push("deleted".to_owned());
    wait_for_events(&kubectl, &written)?;
    kubectl.ok(&["delete", "namespace", "fabric8", "--timeout=120s"]).map(drop)
}

fn wait_for_events(kubectl: &Kubectl, written: &[String]) -> Result<()> {
    eventually("the informer has seen each value once, in order", TIMEOUT, || {
        let log = kubectl.ok(&["logs", "informer"])?;
        ensure!(log.lines().filter_map(|line| line.strip_prefix("event: ")).eq(written), "{log}");
        Ok(())
    })
}
