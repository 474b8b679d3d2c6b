//! A node without containers or a firewall that loads the control plane with the client code of a worker. The upstream
//! counterpart is Kubemark's hollow node.
//!
//! On Xebec, each has its own certificate and connections. Elsewhere they use the kubeconfig's credentials, and have only
//! the watches of upstream's kubelet and kube-proxy. Their requests are measured from outside the agents.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use client::k8s_openapi::ByteString;
use client::k8s_openapi::api::core::v1::{Node, Taint};
use client::kube::{self, client::Body};
use client::transport::Staggered;
use client::{ClientTls, ConnectConfig, Connection, Informers, Trust};
use component_base::Backoff;
use endpoints::status::{STATUS_PATH, Status};
use futures::future::join3;
use http::{Method, Request, Response};
use kubelet::hollow::HollowKubelet;
use parking_lot::Mutex;
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};
use serde_json::json;
use tokio::sync::{Notify, mpsc};
use tokio::time::timeout;

use super::client::{Client, pod_spec};
use super::meter::Outcomes;

/// The key of the label and the taint that reserve a node for one run. The value is the run's namespace.
pub(super) const RUN_KEY: &str = "bench.xebec.invalid/run";
/// The kubelet's default interval between Lease renewals, and a worker's between reads of the CA bundle.
pub(super) const HEARTBEAT: Duration = Duration::from_secs(10);
/// The number of those reads for each one of the list of masters, as in a worker.
const DISCOVERY_ROUNDS: u32 = 6;
const CA_BUNDLE: &str = "/xebec/v1/certificates";
const MASTERS: &str = "/api/v1/namespaces/default/endpoints/kubernetes";
const SIGNING_REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
const SIGNING_POLL: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1));
/// A certificate cannot be revoked, so it lasts little longer than the longest run.
const CERTIFICATE_SECONDS: u32 = 6 * 3600;
/// A worker's timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
const START_TIMEOUT: Duration = Duration::from_secs(120);

/// What a worker learns when it joins.
pub(super) struct Cluster {
    ca: String,
    masters: Vec<http::Uri>,
}

/// The state that all nodes of a run share.
#[derive(Default)]
pub(super) struct Fleet {
    nodes: usize,
    /// `None` on other distributions.
    pub(super) xebec: Option<Cluster>,
    /// Receives the name of each pod that was reported as running. If `None`, pod status is not reported.
    running: Option<mpsc::Sender<(String, Instant)>>,
    pub(super) heartbeats: Mutex<Outcomes>,
    /// For each node, when each of its watches was first opened in the latest term, and that term.
    pub(super) watches: Mutex<Vec<BTreeMap<String, (u64, Instant)>>>,
    /// The number of pages that the nodes have listed.
    pub(super) lists: AtomicUsize,
    /// The nodes that have seen themselves marked as `Unknown` while they were running.
    pub(super) lost: Mutex<BTreeSet<usize>>,
}

impl Fleet {
    pub(super) async fn new(
        client: &Client,
        nodes: usize,
        running: Option<mpsc::Sender<(String, Instant)>>,
    ) -> Result<Arc<Fleet>> {
        let mut xebec = None;
        if client.version().await?.contains("+xebec") {
            let ca = serde_json::from_value(client.get(CA_BUNDLE).await?["ca"].take())?;
            let status: Status = serde_json::from_value(client.get(STATUS_PATH).await?)?;
            let masters =
                status.members.iter().map(|member| member.client_url.parse()).collect::<Result<_, _>>()?;
            xebec = Some(Cluster { ca, masters });
        }
        let watches = Mutex::new(vec![BTreeMap::new(); nodes]);
        Ok(Arc::new(Fleet { nodes, xebec, running, watches, ..Fleet::default() }))
    }
}

/// Passes on the requests of one node, and records them in the [`Fleet`].
struct Tap {
    api: kube::Client,
    connection: Option<Connection>,
    index: usize,
    fleet: Arc<Fleet>,
}

impl Tap {
    async fn send(self: Arc<Tap>, request: Request<Body>) -> Result<Response<Body>, kube::Error> {
        let (uri, started) = (request.uri().clone(), Instant::now());
        let is_heartbeat = request.method() == Method::PUT && uri.path().contains("/leases/");
        let response = self.api.send(request).await;
        let outcome = match &response {
            Ok(response) if response.status().is_success() => Ok(started.elapsed()),
            Ok(response) => Err(anyhow!("{}: {}", uri.path(), response.status())),
            Err(error) => Err(anyhow!("{}: {error}", uri.path())),
        };
        let parameter = |name: &str| uri.query()?.split('&').find_map(|pair| pair.strip_prefix(name));
        if is_heartbeat {
            self.fleet.heartbeats.lock().record(outcome);
        } else if parameter("limit=").is_some() {
            self.fleet.lists.fetch_add(1, Ordering::Relaxed);
        } else if parameter("watch=").is_some()
            && outcome.is_ok()
            && let Some(holder) = self.connection.as_ref().and_then(Connection::leader)
        {
            let collection = format!("{}?{}", uri.path(), parameter("fieldSelector=").unwrap_or_default());
            let watches = &mut self.fleet.watches.lock()[self.index];
            if watches.get(&collection).is_none_or(|(term, _)| *term != holder.term) {
                watches.insert(collection, (holder.term, Instant::now()));
            }
        }
        response
    }
}

pub(super) struct HollowNode {
    pub(super) name: String,
    stopped: Notify,
    informers: Informers,
    kubelet: HollowKubelet,
    namespace: String,
    fleet: Arc<Fleet>,
}

impl HollowNode {
    /// Creates the Node, and starts the watches of its kubelet and proxy.
    pub(super) async fn register(
        client: &Client,
        index: usize,
        fleet: Arc<Fleet>,
    ) -> Result<Arc<HollowNode>> {
        let namespace = client.namespace.clone();
        let name = format!("{namespace}-{index}");
        let connection = match &fleet.xebec {
            Some(cluster) => Some(connect(client, &name, cluster).await?),
            None => None,
        };
        let api = connection.as_ref().map_or_else(|| client.pool().clone(), Connection::client);
        let tap = Arc::new(Tap { api, connection, index, fleet: fleet.clone() });
        let service = tower::service_fn(move |request| tap.clone().send(request));
        let informers = Informers::hollow(kube::Client::new(service, "default"));
        let taint = Taint {
            key: RUN_KEY.to_owned(),
            value: Some(namespace.clone()),
            effect: "NoSchedule".to_owned(),
            time_added: None,
        };
        let registered =
            timeout(START_TIMEOUT, Box::pin(HollowKubelet::register(&informers, &name, taint))).await;
        let kubelet = registered.context("a node could not list its pods")??;
        proxy::start_hollow(&informers, &name);
        let shared = fleet.clone();
        informers.selected::<Node>(&format!("metadata.name={name}")).on_change(move |change| {
            if change.new.as_deref().is_some_and(is_unknown) {
                shared.lost.lock().insert(index);
            }
        });
        Ok(Arc::new(HollowNode { name, stopped: Notify::new(), informers, kubelet, namespace, fleet }))
    }

    /// Starts the watches that only Xebec's workers have.
    pub(super) async fn watch_peers(&self) -> Result<()> {
        proxy::policy::Gate::new(&self.informers);
        timeout(START_TIMEOUT, HollowKubelet::watch_peers(&self.informers))
            .await
            .context("a node could not list the others")
    }

    /// Runs until [`HollowNode::stop`] is called, or the future is dropped.
    pub(super) async fn run(self: Arc<HollowNode>) {
        let work =
            join3(self.kubelet.send_heartbeats(self.fleet.nodes), self.run_pods(), self.discover_masters());
        tokio::select! {
            _ = work => {}
            () = self.stopped.notified() => {}
        }
    }

    /// Ends the node's requests. Its watches and connections end when it is dropped.
    pub(super) fn stop(&self) {
        self.stopped.notify_one();
    }

    /// Returns whether none of the node's informers reports a problem.
    pub(super) fn is_watching(&self) -> bool {
        self.informers.health().reports().iter().all(|report| report.problem.is_none())
    }

    async fn run_pods(&self) {
        let Some(running) = &self.fleet.running else { return };
        // Only replacements of deleted pods can exceed the capacity.
        let started = |name: &str| drop(running.try_send((name.to_owned(), Instant::now())));
        self.kubelet.run_pods(&self.namespace, &started).await;
    }

    /// Makes the reads with which a worker looks for new CAs and masters.
    async fn discover_masters(&self) {
        if self.fleet.xebec.is_none() {
            return;
        }
        let read = async |request: http::request::Builder| {
            self.informers.client().request_text(request.body(Vec::new()).ok()?).await.ok()
        };
        loop {
            for _ in 0..DISCOVERY_ROUNDS {
                tokio::time::sleep(HEARTBEAT).await;
                read(Request::get(CA_BUNDLE).extension(Staggered::Poll)).await;
            }
            read(Request::get(MASTERS)).await;
        }
    }
}

fn is_unknown(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "Unknown")
}

/// Creates a Deployment whose pods have the label `app=name`, and run on the hollow nodes.
pub(super) async fn create_deployment(client: &Client, name: &str, replicas: usize) -> Result<()> {
    let mut spec = pod_spec();
    spec["nodeSelector"] = json!({RUN_KEY: client.namespace});
    spec["tolerations"] = json!([{"key": RUN_KEY, "operator": "Exists"}]);
    let deployment = json!({"metadata": {"name": name}, "spec": {
        "replicas": replicas,
        "selector": {"matchLabels": {"app": name}},
        "template": {"metadata": {"labels": {"app": name}}, "spec": spec},
    }});
    client.create(&format!("/apis/apps/v1/namespaces/{}/deployments", client.namespace), &deployment).await
}

/// Connects as the node `name`, with a certificate that the administrator approves.
async fn connect(client: &Client, name: &str, cluster: &Cluster) -> Result<Connection> {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "system:nodes");
    params.distinguished_name.push(DnType::CommonName, format!("system:node:{name}"));
    let request = json!({"metadata": {"name": name}, "spec": {
        "request": ByteString(params.serialize_request(&key)?.pem()?.into_bytes()),
        "signerName": "kubernetes.io/kube-apiserver-client-kubelet",
        "usages": ["digital signature", "client auth"],
        "expirationSeconds": CERTIFICATE_SECONDS,
    }});
    client.create(SIGNING_REQUESTS, &request).await?;
    let path = format!("{SIGNING_REQUESTS}/{name}");
    let certificate = timeout(START_TIMEOUT, approve(client, &path)).await;
    client.delete(&path).await?;
    let certificate =
        certificate.context("a node's certificate was not signed; check that the controllers run")??;
    let config = ConnectConfig {
        servers: cluster.masters.clone(),
        tls: ClientTls {
            trust: Trust::Ca(cluster.ca.clone()),
            identity: Some((certificate, key.serialize_pem())),
        },
        bearer_token: None,
        follow_leader: true,
        leader_floor: 0,
        user_agent: "xebec-hollow-node".to_owned(),
        request_timeout: REQUEST_TIMEOUT,
    };
    Ok(client::transport::connect(config, START_TIMEOUT).await?)
}

/// Approves the signing request at `path`, and waits for its certificate.
async fn approve(client: &Client, path: &str) -> Result<String> {
    let approved = json!({"type": "Approved", "status": "True", "reason": "Benchmark"});
    client.patch(&format!("{path}/approval"), &json!({"status": {"conditions": [approved]}})).await?;
    let mut backoff = SIGNING_POLL;
    loop {
        backoff.wait().await;
        if let Some(certificate) = client.get(path).await?.pointer("/status/certificate") {
            return Ok(String::from_utf8(serde_json::from_value::<ByteString>(certificate.clone())?.0)?);
        }
    }
}
