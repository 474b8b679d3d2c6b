//! The kinds of load, and one operation of each.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use clap::ValueEnum;
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, Time};
use component_base::env;
use futures::{StreamExt, TryStreamExt, stream};
use http::{Method, Uri};
use serde_json::{Value, json};
use transport::tls::ClientTls;

use super::client::{Client, Failure};
use super::cluster::{Cluster, NODE_LEASES, connector};
use super::timeline::DEADLINE;

const CONFIG_MAPS: &str = "/api/v1/namespaces/load/configmaps";
/// The number of objects that are created at once before the measurement.
const SETUP_CLIENTS: usize = 16;
/// The shortest `Retry-After` that a server can send.
const NODE_RETRY: Duration = Duration::from_secs(1);

/// A kind of load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Mix {
    /// Create a ConfigMap with 256 bytes of data.
    SmallWrites,
    /// Replace one of 200 ConfigMaps of 100 KiB.
    LargeWrites,
    /// List 500 ConfigMaps of 4 KiB.
    LargeLists,
    /// Open a watch, read its 100 initial events of 1 KiB, and close it.
    WatchStorm,
    /// Connect as one of 500 nodes, renew its Lease, report its status, and list and watch as a kubelet does.
    ReturningNodes,
}

impl Mix {
    pub(super) fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    /// Returns the number of objects that exist beforehand, and the size of a ConfigMap's data.
    fn sizes(self) -> (usize, usize) {
        match self {
            Mix::SmallWrites => (0, 256),
            Mix::LargeWrites => (200, 100 << 10),
            Mix::LargeLists => (500, 4 << 10),
            Mix::WatchStorm => (100, 1 << 10),
            Mix::ReturningNodes => (500, 0),
        }
    }
}

/// The clients and the objects of one mix.
pub(super) struct Workload {
    mix: Mix,
    objects: usize,
    /// The end of every ConfigMap's JSON, which all requests share.
    data: Bytes,
    tenant: Vec<Client>,
    nodes: Vec<ClientTls>,
    urls: Vec<Uri>,
    operations: AtomicUsize,
}

impl Workload {
    /// Creates the objects, and opens the tenant's connections.
    pub(super) async fn prepare(cluster: &Cluster, mix: Mix, connections: usize) -> Result<Workload> {
        let (objects, bytes) = mix.sizes();
        let data: String = std::iter::repeat_with(fastrand::alphanumeric).take(bytes).collect();
        let mut workload = Workload {
            mix,
            objects,
            data: format!(r#""data":"{data}"}}}}"#).into(),
            tenant: Vec::new(),
            nodes: Vec::new(),
            urls: cluster.urls.clone(),
            operations: AtomicUsize::new(1),
        };
        let (admin, indexes) = (cluster.admin()?, stream::iter(0..objects));
        if mix == Mix::ReturningNodes {
            let add = async |index| cluster.add_node(&admin, &format!("returning-{index}")).await;
            workload.nodes = indexes.map(&add).buffered(SETUP_CLIENTS).try_collect().await?;
            return Ok(workload);
        }
        workload.tenant = cluster.add_tenant("load", connections).await?;
        if matches!(mix, Mix::SmallWrites | Mix::LargeWrites) {
            // An ordinary tenant would be held to its share of the history before it could overload the masters.
            let binding = json!({
                "metadata": {"name": "load"},
                "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"},
                "subjects": [{"kind": "ServiceAccount", "namespace": "load", "name": "load"}],
            });
            admin.create("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", binding).await?;
        }
        for client in &workload.tenant {
            client.get("/api/v1/namespaces/load").await?;
        }
        let add = async |index| admin.call(Method::POST, CONFIG_MAPS, &workload.config_map(index, 0)).await;
        let _: Vec<Value> = indexes.map(&add).buffered(SETUP_CLIENTS).try_collect().await?;
        Ok(workload)
    }

    /// Returns the JSON of a ConfigMap. A new `version` keeps the server from skipping an update as unchanged.
    fn config_map(&self, index: usize, version: usize) -> [Bytes; 2] {
        let start = format!(r#"{{"metadata":{{"name":"map-{index}"}},"data":{{"version":"{version}","#);
        [start.into(), self.data.clone()]
    }

    /// Performs the next operation. Operations with the same `lane` share a connection.
    pub(super) async fn operate(&self, lane: usize) -> Result<(), Failure> {
        let number = self.operations.fetch_add(1, Ordering::Relaxed);
        let client = || &self.tenant[lane % self.tenant.len()];
        match self.mix {
            Mix::SmallWrites => {
                client().exchange(Method::POST, &with_timeout(CONFIG_MAPS), &self.config_map(number, 0)).await
            }
            Mix::LargeWrites => {
                let index = number % self.objects;
                let path = with_timeout(&format!("{CONFIG_MAPS}/map-{index}"));
                client().exchange(Method::PUT, &path, &self.config_map(index, number)).await
            }
            Mix::LargeLists => client().exchange(Method::GET, &with_timeout(CONFIG_MAPS), &[]).await,
            Mix::WatchStorm => {
                let watch = client().send(Method::GET, &format!("{CONFIG_MAPS}?watch=true"), &[]).await?;
                watch.read_events(self.objects).await
            }
            Mix::ReturningNodes => Box::pin(self.return_as_node(number)).await,
        }
    }

    async fn return_as_node(&self, number: usize) -> Result<(), Failure> {
        let index = number % self.objects;
        let name = format!("returning-{index}");
        let connector = connector(&self.nodes[index]).map_err(Failure::Other)?;
        let client = Client::new(connector, self.urls[number % self.urls.len()].clone(), None);
        let ready = json!({"type": "Ready", "status": "True", "lastHeartbeatTime": Time(env::now())});
        let status = json!({"status": {"conditions": [ready]}}).to_string();
        let requests = [
            (Method::PATCH, format!("/api/v1/nodes/{name}/status"), Some(Bytes::from(status))),
            (Method::GET, format!("/api/v1/pods?fieldSelector=spec.nodeName%3D{name}"), None),
            (Method::GET, "/api/v1/services".to_owned(), None),
        ];
        retry_refused(|| renew_lease(&client, &name)).await?;
        for (method, path, body) in &requests {
            retry_refused(|| client.exchange(method.clone(), path, body.as_slice())).await?;
        }
        let watch = format!("/api/v1/nodes?watch=true&fieldSelector=metadata.name%3D{name}");
        retry_refused(|| client.send(Method::GET, &watch, &[])).await?.read_events(1).await
    }
}

/// Tells the server when the client gives up, as client-go does.
fn with_timeout(path: &str) -> String {
    format!("{path}?timeout={}s", DEADLINE.as_secs())
}

/// Repeats a request that gets 429, because a node does not start over for that. The caller applies the deadline.
async fn retry_refused<T, F: Future<Output = Result<T, Failure>>>(
    request: impl Fn() -> F,
) -> Result<T, Failure> {
    loop {
        match request().await {
            Err(Failure::Refused) => tokio::time::sleep(NODE_RETRY).await,
            outcome => return outcome,
        }
    }
}

/// Renews the Lease of the node `name`.
pub(super) async fn renew_lease(client: &Client, name: &str) -> Result<(), Failure> {
    let patch = json!({"spec": {"renewTime": MicroTime(env::now())}}).to_string();
    client.exchange(Method::PATCH, &format!("{NODE_LEASES}/{name}"), &[patch.into()]).await
}
