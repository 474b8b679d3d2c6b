//! The controller process: the scheduler and all controllers on one thread. The upstream counterparts are
//! kube-scheduler and kube-controller-manager.

use std::io;
use std::sync::{Arc, Mutex};

use anyhow::{Result, bail};
use client::kube::Client;
use client::metrics::{self, Gauge, Metric};
use client::{HeldLease, Informers, QueueGroup, quarantine};
use cluster::components::{CloudProvider, Component};
use cluster::networking::NODE_CIDR_PREFIX;
use cluster::pki::x509::{CertKeyPair, CertificateAuthority};
use component_base::Health;
use controllers::cloud::builtin::Builtin;
use controllers::cloud::provider::Provider;
use controllers::{ControllersConfig, certificates, kubernetes_service};
use futures::future::LocalBoxFuture;
use http::header::HOST;
use http::uri::{Authority, Scheme};
use http::{HeaderValue, Request, Uri};
use http_body_util::BodyExt;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tower::BoxError;
use transport::{Body, Connector, Route, Stream};

use super::protocol::{self, Heartbeat, Settings, View};
use crate::csr_signer::CsrSigner;

const REASON_CHARS_MAX: usize = 1024;

static IS_LEADER: Metric<Gauge, 1> = Metric::new(
    "leader_election_master_status",
    "1 on the holder of the leader lease.",
    ["name"],
    Gauge::default,
);
static BACKLOG_ITEMS: Metric<Gauge, 0> = Metric::new(
    "xebec_controller_backlog_items",
    "Objects that wait for the scheduler or a controller, while those are behind.",
    [],
    Gauge::default,
);
static BACKLOG_AGE: Metric<Gauge, 0> = Metric::new(
    "xebec_controller_backlog_oldest_seconds",
    "The longest wait for the scheduler or a controller, while those are behind.",
    [],
    Gauge::default,
);

/// The authority of all requests, so that they share the one connection. The `Host` header tells them apart.
const MASTER: &str = "master";

/// Creates a client whose only connection is `socket`. Once that has closed, every request fails.
fn connect(socket: Stream) -> transport::Client {
    let socket = Mutex::new(Some(socket));
    let route = Route::Tunnel(Arc::new(move |_: &Uri| {
        let socket = socket.lock().ok().and_then(|mut socket| socket.take());
        Box::pin(std::future::ready(socket.ok_or_else(|| io::Error::other("the connection has closed"))))
    }));
    let mut options = transport::Client::options();
    options
        .http2_only(true)
        .pool_idle_timeout(None)
        .http2_initial_stream_window_size(protocol::STREAM_WINDOW)
        .http2_initial_connection_window_size(protocol::CONNECTION_WINDOW)
        .http2_max_header_list_size(protocol::HEADER_BYTES_MAX);
    transport::Client::new(Connector::new(route), &options)
}

/// Posts `body` to one of the master's endpoints in [`protocol`], and returns the body of the response.
async fn post(master: &transport::Client, host: &'static str, body: Vec<u8>) -> Result<Vec<u8>> {
    let request = Request::post(format!("http://{MASTER}/")).header(HOST, host).body(Body::full(body))?;
    let (head, body) = master.request(request).await?.into_parts();
    let body = body.collect().await?.to_bytes();
    anyhow::ensure!(head.status.is_success(), "{host}: {}", String::from_utf8_lossy(&body));
    Ok(body.into())
}

/// Runs the scheduler and the controllers for the master at the other end of `socket`. Returns only on failure.
pub fn serve(settings: Settings, ca: CertKeyPair, socket: Stream) -> LocalBoxFuture<'static, Result<()>> {
    Box::pin(run_components(settings, ca, socket))
}

async fn run_components(settings: Settings, ca: CertKeyPair, socket: Stream) -> Result<()> {
    let master = connect(socket);
    let mut tasks = JoinSet::new();
    let (lease_sender, lease) = watch::channel(None);
    let (names_sender, names) = watch::channel(Vec::new());
    let (ready_sender, ready) = watch::channel(Default::default());

    let queues = QueueGroup::default();
    // Reads need no fence, and all agents share one set of informers.
    let informers = Arc::new(queues.informers(api_client(&master, protocol::CONTROLLER_MANAGER, None)));
    tasks.spawn(activate_informers(informers.clone(), lease.clone()));
    let fenced = |component: &'static str| {
        let master = master.clone();
        Arc::new(move |held: HeldLease| api_client(&master, component, Some(held.term)))
    };
    let config = &settings.master;
    let has_scheduler = config.components.has(Component::Scheduler);
    if has_scheduler {
        tasks.spawn(scheduler::run(scheduler::SchedulerConfig {
            informers: informers.clone(),
            queues: queues.clone(),
            client: fenced(protocol::SCHEDULER),
            lease: lease.clone(),
        }));
    }
    let controllers_config = ControllersConfig {
        root_ca_pem: ca.cert.clone(),
        pod_cidr: config.networking.pod_cidr.clone(),
        node_mask: NODE_CIDR_PREFIX,
        service_cidr: config.networking.service_cidr.clone(),
        node_monitor_grace: settings.node_monitor_grace,
        member: config.member.name.clone(),
        has_scheduler,
    };
    let mut all = controllers::all(&informers, controllers_config);
    let signer = Arc::new(CsrSigner(CertificateAuthority::from_pair(&ca)?));
    all.push(certificates::controller(&informers, signer, move || names.borrow().clone()));
    all.push(kubernetes_service::controller(&informers, ready, config.networking.api_port, has_scheduler));
    let components = &config.components;
    let provider = (components.cloud_provider == CloudProvider::Builtin).then(|| {
        let pool = components.has(Component::LoadBalancer).then(|| components.load_balancer_pool.clone());
        let host_ports = config.networking.host_ports().into_iter().map(|port| port..=port);
        Arc::new(Builtin::new(&informers, pool, host_ports.chain([components.node_ports()]).collect()))
            as Arc<dyn Provider>
    });
    all.extend(controllers::cloud::controllers(&informers, provider));
    tasks.spawn(controllers::run(all, queues.clone(), fenced(protocol::CONTROLLER_MANAGER), lease));

    let (scrapes_sender, scrapes) = watch::channel(0);
    let apply = |view: View| {
        for name in ["kube-controller-manager", "kube-scheduler"] {
            IS_LEADER.with([name]).set(f64::from(view.lease.is_some()));
        }
        publish(&scrapes_sender, view.scrapes);
        quarantine::set_aside(view.set_aside);
        publish(&names_sender, view.master_names);
        publish(&ready_sender, view.ready_masters);
        publish(&lease_sender, view.lease);
    };
    tokio::select! {
        Err(error) = send_heartbeats(master.clone(), informers.health(), &queues, apply) => Err(error.context("lost the master")),
        Err(error) = report_metrics(master.clone(), scrapes) => Err(error.context("lost the master")),
        ended = tasks.join_next() => bail!("a task of the controller process ended: {ended:?}"),
    }
}

fn publish<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    if *sender.borrow() != value {
        sender.send_replace(value);
    }
}

/// Sends heartbeats and passes each response to `apply`. It shares the controllers' thread, so the heartbeats
/// stop when one of them spins or blocks.
async fn send_heartbeats(
    master: transport::Client,
    informers: &Health,
    queues: &QueueGroup,
    apply: impl Fn(View),
) -> Result<!> {
    let mut seen = View::default();
    loop {
        let backlog = queues.backlog();
        BACKLOG_ITEMS.with([]).set(backlog.as_ref().map_or(0.0, |backlog| backlog.items as f64));
        BACKLOG_AGE.with([]).set(backlog.as_ref().map_or(0.0, |backlog| backlog.oldest_seconds as f64));
        let body =
            serde_json::to_vec(&Heartbeat { seen, backlog, informer_failure: first_failure(informers) })?;
        seen = serde_json::from_slice(&post(&master, protocol::SUPERVISOR, body).await?)?;
        apply(seen.clone());
    }
}

/// Describes one informer that is not healthy. The log has all of them.
fn first_failure(informers: &Health) -> Option<String> {
    informers.reports().into_iter().find_map(|report| {
        // The reason can quote a webhook's response, and must not outgrow a heartbeat.
        let reason: String = report.problem?.reason.chars().take(REASON_CHARS_MAX).collect();
        Some(format!("{}: {reason}", report.name))
    })
}

/// Sends this process's metrics to the master whenever `scrapes` changes.
async fn report_metrics(master: transport::Client, mut scrapes: watch::Receiver<u64>) -> Result<!> {
    loop {
        scrapes.changed().await?;
        post(&master, protocol::METRICS, metrics::encode().into_bytes()).await?;
    }
}

/// Creates an API client with the identity of `component`.
fn api_client(master: &transport::Client, component: &'static str, fence: Option<u64>) -> Client {
    let master = master.clone();
    let service = tower::service_fn(move |mut request: Request<client::kube::client::Body>| {
        let master = master.clone();
        async move {
            let mut uri = request.uri().clone().into_parts();
            (uri.scheme, uri.authority) = (Some(Scheme::HTTP), Some(Authority::from_static(MASTER)));
            *request.uri_mut() = Uri::from_parts(uri)?;
            request.headers_mut().insert(HOST, HeaderValue::from_static(component));
            Ok::<_, BoxError>(master.request(request.map(Body::new)).await?)
        }
    });
    client::in_process::client(service, fence)
}

/// Activates the informer caches only while the master holds the leader lease, since nothing reads them
/// otherwise. Returns when `lease` is closed.
async fn activate_informers(informers: Arc<Informers>, mut lease: watch::Receiver<Option<HeldLease>>) {
    loop {
        let is_held = lease.borrow_and_update().is_some();
        informers.set_active(is_held).await;
        if lease.changed().await.is_err() {
            return;
        }
    }
}
