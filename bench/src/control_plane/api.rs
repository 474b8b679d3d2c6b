//! The workloads of `xebec bench api`.

use std::cell::RefCell;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use futures::FutureExt;
use serde_json::json;
use tokio::task::JoinSet;

use super::client::{Client, JSON, pod_spec};
use super::meter::{self, Meter, timed};

/// Concurrent clients for single-object requests.
const CLIENTS: usize = 32;
/// Concurrent clients that open watches, or write to them.
const WATCH_CLIENTS: usize = 4;
/// The fewest repetitions of each list.
const LISTS: usize = 10;
/// Maximum time for all watchers to receive their events after the last write.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn run(client: &Client, meter: &mut Meter, pods: usize) -> Result<()> {
    let create_config_map = async |n: usize| {
        let object = json!({"metadata": {"name": format!("c{n}")}, "data": {"k": format!("{n:0256}")}});
        client.create(&client.namespaced("configmaps"), &object).await
    };
    meter.measure("create ConfigMap", CLIENTS, pods * 2 / 5, create_config_map).await?;

    let mut spec = pod_spec();
    spec["schedulerName"] = json!("none");
    let create_pod = async |n: usize| {
        let metadata = json!({"name": format!("p{n}"), "labels": {"app": format!("a{}", n % 100)}});
        client.create(&client.namespaced("pods"), &json!({"metadata": metadata, "spec": spec})).await
    };
    meter.measure("create Pod", CLIENTS, pods, create_pod).await?;

    let pod = |n: usize| client.namespaced(&format!("pods/p{n}"));
    meter.measure("get Pod", CLIENTS, pods, async |n| client.download(&pod(n), JSON).await).await?;
    let annotate = async |n: usize, value: &str| {
        client.patch(&pod(n), &json!({"metadata": {"annotations": {"a": value}}})).await
    };
    meter.measure("patch Pod", CLIENTS, pods / 5, |n| annotate(n, "first")).await?;

    let list_cold = async |_| client.download("/api/v1/pods?labelSelector=app%3Da6", JSON).await;
    meter.measure("first list by label", 1, 1, list_cold).await?;
    for (workload, query, accept) in [
        ("list, JSON", "", JSON),
        ("list, client prefers protobuf", "", "application/vnd.kubernetes.protobuf,application/json"),
        ("list as Table", "", "application/json;as=Table;v=v1;g=meta.k8s.io"),
        ("list by label", "?labelSelector=app%3Da7", JSON),
        ("list by spec.nodeName", "?fieldSelector=spec.nodeName%3Dabsent", JSON),
    ] {
        let path = format!("/api/v1/pods{query}");
        meter.repeat(workload, LISTS, async || client.download(&path, accept).await).await?;
    }

    fan_out(client, meter, (pods / 50).min(200), pods / 20).await?;

    let (nodes, watches) = ((pods / 20).min(500), RefCell::new(Vec::new()));
    let open = async |n: usize| {
        let watch =
            client.watch(&format!("/api/v1/pods?watch=1&fieldSelector=spec.nodeName%3Dabsent-{n}")).await?;
        watches.borrow_mut().push(watch);
        Ok(())
    };
    meter.measure("open a node's pod watch", WATCH_CLIENTS, nodes, open).await?;
    let workload = format!("patch with {nodes} node watches");
    meter.measure(&workload, CLIENTS, pods / 10, |n| annotate(n, "second")).await
}

/// Measures the rate of writes that all of `watchers` receive.
async fn fan_out(client: &Client, meter: &mut Meter, watchers: usize, writes: usize) -> Result<()> {
    let (secrets, mut receivers) = (client.namespaced("secrets"), JoinSet::new());
    for _ in 0..watchers {
        let mut watch = client.watch(&format!("{secrets}?watch=1")).await?;
        receivers.spawn(async move {
            for _ in 0..writes {
                let event = watch.next().await?.context("the server closed a watch")?;
                // Parsing every event would make the client the bottleneck.
                anyhow::ensure!(!event.starts_with(br#"{"type":"ERROR""#), "a watch failed");
            }
            anyhow::Ok(())
        });
    }
    let create =
        async |n: usize| client.create(&secrets, &json!({"metadata": {"name": format!("s{n}")}})).await;
    let mut interval = meter.start(&format!("watch fan-out to {watchers}"))?;
    let mut outcomes =
        meter::run(&mut interval, WATCH_CLIENTS, writes, &|n| timed(create(n)).boxed_local()).await;
    match tokio::time::timeout(DELIVERY_TIMEOUT, receivers.join_all()).await {
        Ok(received) => {
            received.into_iter().filter_map(Result::err).for_each(|error| outcomes.record(Err(error)))
        }
        Err(_) => outcomes.record(Err(anyhow!("watch events were still missing after {DELIVERY_TIMEOUT:?}"))),
    }
    meter.stop(interval, outcomes)
}
