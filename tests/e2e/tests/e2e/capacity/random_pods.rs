//! A Deployment of a random shape grows until the quota stops it. The controller process must stay within its memory
//! limit, because all tenants depend on it. The variable `SEED` repeats a run.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, RandomState};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::masters::Masters;
use e2e::{eventually, note};
use serde_json::{Value, json};

use super::{WAIT, empty, start, step};

const ROUNDS: u64 = 5;
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/full/deployments";
/// The default limit is tightest on large masters, at twice the quota. The process takes 16 MiB without any pod.
const FLAGS: [&str; 4] = ["--store-quota", "48", "--controller-memory-limit", "112"];

pub(super) fn fit_the_controller_process() -> Result<()> {
    let first = match std::env::var("SEED") {
        Ok(seed) => seed.parse().context("SEED")?,
        Err(_) => RandomState::new().hash_one(()) % 1_000_000,
    };
    for seed in first..first + ROUNDS {
        let mut masters = start(1024, &FLAGS)?;
        step(&mut masters, &format!("seed {seed}"), |masters| {
            scale_until_refused(masters, template(seed))?;
            empty(masters)
        })?;
    }
    Ok(())
}

/// Returns a pod template with a few of the parts that are much larger decoded than as JSON.
fn template(seed: u64) -> Value {
    let count = |part: &str| {
        let random = BuildHasherDefault::<DefaultHasher>::new().hash_one((seed, part));
        [0, 0, 0, 1, 3, 8, 16, 60][random as usize % 8]
    };
    let variables: Vec<_> = (0..count("env")).map(|index| json!({"name": format!("e{index}")})).collect();
    let container = |index| json!({"name": format!("c{index}"), "image": "none"});
    let mut containers: Vec<_> = (0..=count("containers")).map(container).collect();
    containers[0]["env"] = variables.into();
    containers[0]["args"] = vec!["x"; 10 * count("args")].into();
    let volumes: Vec<_> = (0..count("volumes")).map(|index| json!({"name": format!("v{index}")})).collect();
    let selector = json!({"matchLabels": {"a": "b"}});
    let term = json!({"topologyKey": "zone", "labelSelector": selector, "namespaceSelector": selector});
    let terms = vec![term; count("terms")];
    let spec = json!({
        "nodeName": "n", "terminationGracePeriodSeconds": 0,
        "automountServiceAccountToken": false, "containers": containers, "volumes": volumes,
        "affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}},
    });
    let labels: Value = (0..=10 * count("labels")).map(|index| (format!("l{index}"), "a")).collect();
    json!({"metadata": {"labels": labels}, "spec": spec})
}

fn scale_until_refused(masters: &Masters, template: Value) -> Result<()> {
    let (api, labels) = (masters.api(0)?, json!({"l0": "a"}));
    api.post("/api/v1/nodes", &json!({"metadata": {"name": "n"}}))?;
    let spec = json!({"replicas": 1_000_000, "selector": {"matchLabels": labels}, "template": template});
    api.post(DEPLOYMENTS, &json!({"metadata": {"name": "a"}, "spec": spec}))?;
    let pods = eventually("the Deployment has used up its namespace's share", WAIT, || {
        std::thread::sleep(Duration::from_secs(1));
        let status = api.get(&format!("{DEPLOYMENTS}/a"))?["status"].take();
        ensure!(status["conditions"].to_string().contains("exceeded quota"), "{status}");
        Ok(status["replicas"].clone())
    })?;
    note(format!("{pods} pods"));
    Ok(())
}
