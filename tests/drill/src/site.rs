//! What a [`Workload`](crate::workload::Workload) can see of a cluster on this host.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use anyhow::{Context, Result};
use client::json::text;
use serde_json::Value;
use tokio::net::TcpStream;

use crate::cluster::Cluster;
use crate::record;
use crate::traffic::resource_version;
use crate::watch::Watch;
use crate::workload::Site;

pub(crate) struct LocalSite<'a> {
    cluster: &'a Cluster,
    /// One for each master, since any of them may be down.
    pod_watches: Vec<Watch>,
}

impl<'a> LocalSite<'a> {
    /// Follows the pods that are created from now on.
    pub(crate) async fn start(cluster: &'a Cluster) -> Result<LocalSite<'a>> {
        let since = record::now(&cluster.apis[0]).await?;
        let pod_watches =
            cluster.apis.iter().map(|api| Watch::start(api.clone(), "/api/v1/pods", since)).collect();
        Ok(LocalSite { cluster, pod_watches })
    }
}

impl Site for LocalSite<'_> {
    /// Connects from the healthiest worker, as a load balancer in front of the cluster would.
    async fn connect(&self, address: SocketAddr) -> Result<TcpStream> {
        let local = self.cluster.local()?;
        let worker = self.cluster.healthiest_worker().context("there is no worker")?;
        Ok(local.namespace(worker)?.context("the worker has no network namespace")?.connect(address).await?)
    }

    fn running_pods(&self) -> Vec<String> {
        self.cluster.local().map(|local| local.running_pods()).unwrap_or_default()
    }

    fn pods(&self) -> BTreeMap<String, Value> {
        let mut versions: Vec<Value> = self.pod_watches.iter().flat_map(Watch::objects).collect();
        versions.sort_by_key(resource_version);
        versions.into_iter().map(|pod| (text(&pod["metadata"]["uid"]).to_owned(), pod)).collect()
    }
}
