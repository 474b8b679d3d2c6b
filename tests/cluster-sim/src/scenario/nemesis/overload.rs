//! Sends the lease holder ten times the lists that it can serve, and collects the evidence for `checker::overload`.

use std::time::Duration;

use anyhow::{Context as _, Result};
use checker::overload::{self, Episode, Observation, RECOVERY, Request};
use client::ClientTls;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::Method;
use rest::{Api, Direct};
use serde_json::json;
use tokio::time::{Instant, interval, sleep};

use super::injection::Injection;
use crate::master::CORES;
use crate::scenario::context::Context;
use crate::scenario::plan::pick;

/// The namespaces of the tenant that floods, and of the one that must not suffer.
const NOISY: &str = "noisy";
const QUIET: &str = "quiet";
const LIST_BYTES: u32 = 60_000;
/// The CPU time of one such list. It is long, so that few requests overload the master.
const LIST_TIME: Duration = Duration::from_millis(20);
const OVERLOAD_FACTOR: u32 = 10;
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
const STATUS_INTERVAL: Duration = Duration::from_secs(3);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn flood(fault: &mut Injection<'_>) -> Result<()> {
    let (context, duration, nodes) = (fault.context, fault.duration, [fault.holder()]);
    let tokens =
        tokio::try_join!(create_tenant(context, NOISY, LIST_BYTES), create_tenant(context, QUIET, 1));
    let (noisy_token, quiet_token) = match tokens {
        Ok(tokens) => tokens,
        Err(error) if context.recorder.history().faults.is_empty() => return Err(error),
        // Other faults can keep the cluster from accepting writes.
        Err(_) => return Ok(()),
    };
    let Some(process) = nodes[0].process() else { return Ok(()) };
    let url = &context.cluster.urls()[nodes[0].host.index()];
    let (who, token) =
        pick(&mut fault.random, &[("an administrator", None), ("a tenant", Some(noisy_token.as_str()))]);
    let connections = pick(&mut fault.random, &[4, 16, 64]);
    let noisy: Vec<Api> = (0..connections).map(|_| connect(context, url, token)).collect::<Result<_>>()?;
    let quiet = [connect(context, url, Some(&quiet_token))?];

    // One simulated thread does the work of all cores.
    let time_per_list = LIST_TIME / CORES;
    process.set_byte_time(time_per_list / LIST_BYTES);
    fault.begin(&format!("as {who} with {connections} connections, overload"), &nodes);
    let (from, observed) = (context.recorder.now(), duration + RECOVERY + STATUS_INTERVAL);
    let load = async {
        let end = async {
            sleep(duration).await;
            fault.end();
            sleep(RECOVERY).await;
            list_steadily(context, &noisy, NOISY, PROBE_INTERVAL, STATUS_INTERVAL).await
        };
        tokio::join!(list_steadily(context, &noisy, NOISY, time_per_list / OVERLOAD_FACTOR, duration), end)
    };
    let ((flood, afterwards), bystander, observations) = tokio::join!(
        load,
        list_steadily(context, &quiet, QUIET, PROBE_INTERVAL, observed),
        observe(context, observed)
    );
    process.set_byte_time(Duration::ZERO);

    // Beside another fault, only the rules of every run apply.
    if context.recorder.history().faults.len() == 1 {
        let until = from + duration.as_nanos() as u64;
        let capacity = duration.div_duration_f64(time_per_list) as usize;
        let episode =
            Episode { from, until, capacity, flood, afterwards, bystander, observations: observations? };
        context.recorder.finding(
            "an overload is contained and ends",
            episode.summary(),
            overload::check(&episode),
        );
    }
    Ok(())
}

/// Creates a namespace with a ConfigMap of `bytes`, and returns the token of a service account that may read it.
async fn create_tenant(context: &Context, namespace: &str, bytes: u32) -> Result<String> {
    let (api, core) = (context.api(), format!("/api/v1/namespaces/{namespace}"));
    let metadata = json!({"name": namespace});
    let binding = json!({
        "metadata": metadata,
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "view"},
        "subjects": [{"kind": "ServiceAccount", "name": namespace, "namespace": namespace}],
    });
    let objects = [
        ("/api/v1/namespaces".to_owned(), json!({"metadata": metadata})),
        (format!("{core}/serviceaccounts"), json!({"metadata": metadata})),
        (format!("/apis/rbac.authorization.k8s.io/v1/namespaces/{namespace}/rolebindings"), binding),
        (
            format!("{core}/configmaps"),
            json!({"metadata": metadata, "data": {"padding": "x".repeat(bytes as usize)}}),
        ),
    ];
    for (path, object) in objects {
        api.write(Method::POST, &path, &object).await?;
    }
    let path = format!("{core}/serviceaccounts/{namespace}/token");
    let response = api.request(Method::POST, &path, Some(&json!({"spec": {}})), REQUEST_TIMEOUT).await;
    let issued: serde_json::Value =
        serde_json::from_str(&response.context("no response to a TokenRequest")?.1)?;
    Ok(issued["status"]["token"].as_str().with_context(|| format!("no token in {issued}"))?.to_owned())
}

/// Returns a client with its own connection, which is the administrator's if there is no `token`.
fn connect(context: &Context, url: &str, token: Option<&str>) -> Result<Api> {
    let admin = context.cluster.tls()?;
    let tls = if token.is_some() { ClientTls { identity: None, ..admin } } else { admin };
    Api::direct(url, &tls, Direct { token, ..Direct::default() })
}

/// Starts a list of the ConfigMaps in `namespace` once in each `period`, whether or not earlier ones have ended.
async fn list_steadily(
    context: &Context,
    clients: &[Api],
    namespace: &str,
    period: Duration,
    duration: Duration,
) -> Vec<Request> {
    let path = format!("/api/v1/namespaces/{namespace}/configmaps");
    let list = async |client: &Api| {
        let called = context.recorder.now();
        let reply = client.request(Method::GET, &path, None, REQUEST_TIMEOUT).await;
        Request {
            called,
            returned: context.recorder.now(),
            status: reply.ok().map(|reply| reply.status.as_u16()),
        }
    };
    let (mut ticks, total) = (interval(period), duration.div_duration_f64(period) as usize);
    let (mut pending, mut ended) = (FuturesUnordered::new(), Vec::new());
    while ended.len() < total {
        let started = pending.len() + ended.len();
        tokio::select! {
            _ = ticks.tick(), if started < total => pending.push(list(&clients[started % clients.len()])),
            Some(request) = pending.next() => ended.push(request),
        }
    }
    ended
}

async fn observe(context: &Context, duration: Duration) -> Result<Vec<Observation>> {
    let (end, mut observations) = (Instant::now() + duration, Vec::new());
    while Instant::now() < end {
        let called = context.recorder.now();
        let status = context.cluster.status().await?;
        let mut nodes = status.report.nodes.iter().flatten();
        observations.push(Observation {
            called,
            returned: context.recorder.now(),
            verdict: status.verdict.name().to_owned(),
            term: status.report.leader_lease.map(|lease| lease.term),
            failed_node: nodes
                .find(|node| !node.ready || !node.problems.is_empty())
                .map(|node| node.name.clone()),
        });
        sleep(STATUS_INTERVAL).await;
    }
    Ok(observations)
}
