//! The clients that an overload must not hurt: a well-behaved second tenant, and healthy nodes.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures::future::join_all;
use http::Method;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, timeout};

use super::client::{Client, Failure};
use super::cluster::{Cluster, connector};
use super::mix::renew_lease;
use super::timeline::{DEADLINE, Source, Timeline};

const CONFIG_MAPS: &str = "/api/v1/namespaces/second/configmaps";
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
const NODES: usize = 6;
/// A fifth of the usual renewal interval and grace period, so that a short run can lose a node too.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
const GRACE_PERIOD: Duration = Duration::from_secs(10);

/// Their clients, which connect from the thread that runs them.
pub(super) struct Bystanders {
    tenant: Arc<[Client]>,
    nodes: Vec<Client>,
}

impl Bystanders {
    pub(super) async fn prepare(cluster: &Cluster) -> Result<Bystanders> {
        let (admin, tenant) = (cluster.admin()?, cluster.add_tenant("second", 1).await?);
        admin.create(CONFIG_MAPS, json!({"metadata": {"name": "settings"}})).await?;
        let mut nodes = Vec::new();
        for (index, url) in cluster.urls.iter().cycle().take(NODES).enumerate() {
            let identity = cluster.add_node(&admin, &node_name(index)).await?;
            nodes.push(Client::new(connector(&identity)?, url.clone(), None));
        }
        Ok(Bystanders { tenant: tenant.into(), nodes })
    }

    /// Runs until the timeline ends. Returns the longest time for which each node could not renew its Lease.
    pub(super) async fn run(&self, timeline: &Arc<Timeline>) -> Vec<Duration> {
        let nodes = join_all((0..NODES).map(|index| self.run_node(index, timeline)));
        tokio::join!(nodes, self.run_tenant(timeline)).0
    }

    async fn run_tenant(&self, timeline: &Arc<Timeline>) {
        let (mut ticks, mut requests) = (interval(REQUEST_INTERVAL), JoinSet::new());
        for number in (0..).take_while(|_| !timeline.has_ended()) {
            let (due, clients, timeline) = (ticks.tick().await, self.tenant.clone(), timeline.clone());
            requests.spawn(async move {
                timeline.measure(Source::SecondTenant, due, Box::pin(read_or_write(&clients, number))).await;
            });
            while requests.try_join_next().is_some() {}
        }
    }

    async fn run_node(&self, index: usize, timeline: &Timeline) -> Duration {
        let (mut renewed, mut longest) = (Instant::now(), Duration::ZERO);
        while !timeline.has_ended() {
            let next = Instant::now() + RENEWAL_INTERVAL;
            let outcome = timeout(DEADLINE, renew_lease(&self.nodes[index], &node_name(index))).await;
            longest = longest.max(renewed.elapsed());
            if let Ok(Ok(())) = outcome {
                renewed = Instant::now();
            }
            tokio::time::sleep_until(next).await;
        }
        longest
    }
}

async fn read_or_write(clients: &[Client], number: usize) -> Result<(), Failure> {
    let client = &clients[number / 2 % clients.len()];
    if number.is_multiple_of(2) {
        return client.exchange(Method::GET, &format!("{CONFIG_MAPS}/settings"), &[]).await;
    }
    let object = json!({"metadata": {"name": format!("map-{number}")}}).to_string();
    client.exchange(Method::POST, CONFIG_MAPS, &[object.into()]).await
}

fn node_name(index: usize) -> String {
    format!("healthy-{index}")
}

/// Counts the nodes that were silent for longer than the grace period, or that the cluster has marked as not ready.
/// These nodes never report their status, so such a mark stays.
pub(super) async fn count_lost(cluster: &Cluster, silences: &[Duration]) -> Result<usize> {
    let (admin, mut lost) = (cluster.admin()?, 0);
    for (index, silence) in silences.iter().enumerate() {
        let node = admin.get(&format!("/api/v1/nodes/{}", node_name(index))).await?;
        let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
        let is_ready = conditions.any(|each| each["type"] == "Ready" && each["status"] == "True");
        lost += usize::from(!is_ready || *silence > GRACE_PERIOD);
    }
    Ok(lost)
}
