//! The controller process: the scheduler and all controllers on one thread. The upstream counterparts are
//! kube-scheduler and kube-controller-manager.

use std::convert::Infallible;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex};

use anyhow::{Context, Result, bail};
use client::kube::Client;
use client::metrics::{self, Gauge, Metric};
use client::{HeldLease, Informers, quarantine};
use cluster::components::{CloudProvider, Component};
use cluster::networking::NODE_CIDR_PREFIX;
use cluster::pki::x509::{CertKeyPair, CertificateAuthority};
use cluster::process::current_thread_runtime;
use component_base::Health;
use controllers::ControllersConfig;
use controllers::certificates::CertificateController;
use controllers::cloud::builtin::Builtin;
use controllers::cloud::provider::Provider;
use controllers::kubernetes_service::KubernetesServiceController;
use http::header::HOST;
use http::uri::{Authority, Scheme};
use http::{HeaderValue, Request, Uri};
use http_body_util::BodyExt;
use rustix::process::{
    Resource, Rlimit, Signal, set_parent_process_death_signal, setpriority_process, setrlimit,
};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tower::BoxError;
use transport::{Body, Connector, Route, Stream};

use super::protocol::{self, Heartbeat, Settings, View};
use crate::csr_signer::CsrSigner;
use crate::runtimes::AGENTS_PRIORITY;

/// The address space that the allocator may reserve without using it.
const RESERVED_BYTES: u64 = 2 << 30;
const REASON_CHARS_MAX: usize = 1024;

static IS_LEADER: Metric<Gauge, 1> = Metric::new(
    "leader_election_master_status",
    "1 on the holder of the leader lease.",
    ["name"],
    Gauge::default,
);

/// Runs the controller process of the master that started it. Returns only on failure.
pub fn run() -> Result<()> {
    let settings = std::env::var(protocol::SETTINGS_VARIABLE).context("only a master starts this command")?;
    let settings: Settings = serde_json::from_str(&settings)?;
    confine(settings.memory_limit)?;
    quarantine::set_journal(io::stdout().as_fd().try_clone_to_owned()?.into());
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let ca = protocol::receive_ca(&socket).context("failed to receive the CA from the master")?;
    socket.set_nonblocking(true)?;
    current_thread_runtime()?.block_on(serve(settings, ca, socket))
}

/// Ties this process to its master and makes it the first to yield CPU and memory.
fn confine(memory_limit: u64) -> Result<()> {
    // If the master is already dead, the first heartbeat fails instead.
    set_parent_process_death_signal(Some(Signal::KILL)).context("failed to set the parent death signal")?;
    // The master enforces the limit by polling. This stops an allocation that is too fast for that.
    let data = Some(memory_limit.saturating_mul(2).saturating_add(RESERVED_BYTES));
    let results = [
        (
            "RLIMIT_DATA",
            setrlimit(Resource::Data, Rlimit { current: data, maximum: data }).map_err(Into::into),
        ),
        ("priority", setpriority_process(None, AGENTS_PRIORITY).map_err(Into::into)),
        ("name", nix::sys::prctl::set_name(c"xebec-control").map_err(Into::into)),
        ("oom_score_adj", std::fs::write("/proc/self/oom_score_adj", "1000")),
    ];
    for (attribute, result) in results {
        if let Err(error) = result {
            tracing::debug!(attribute, %error, "failed to set process attribute");
        }
    }
    Ok(())
}

/// The authority of all requests, so that they share the one connection. The `Host` header tells them apart.
const MASTER: &str = "master";

/// Creates a client whose only connection is `socket`. Once that has closed, every request fails.
fn connect(socket: UnixStream) -> io::Result<transport::Client> {
    let socket = Mutex::new(Some(Box::new(tokio::net::UnixStream::from_std(socket)?) as Stream));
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
    Ok(transport::Client::new(Connector::new(route), &options))
}

/// Posts `body` to one of the master's endpoints in [`protocol`], and returns the body of the response.
async fn post(master: &transport::Client, host: &'static str, body: Vec<u8>) -> Result<Vec<u8>> {
    let request = Request::post(format!("http://{MASTER}/")).header(HOST, host).body(Body::full(body))?;
    let (head, body) = master.request(request).await?.into_parts();
    let body = body.collect().await?.to_bytes();
    anyhow::ensure!(head.status.is_success(), "{host}: {}", String::from_utf8_lossy(&body));
    Ok(body.into())
}

async fn serve(settings: Settings, ca: CertKeyPair, socket: UnixStream) -> Result<()> {
    let master = connect(socket)?;
    let mut tasks = JoinSet::new();
    let (lease_sender, lease) = watch::channel(None);
    let (names_sender, names) = watch::channel(Vec::new());
    let (ready_sender, ready) = watch::channel(Default::default());

    // Reads need no fence, and all agents share one set of informers.
    let informers = Arc::new(Informers::new(api_client(&master, protocol::CONTROLLER_MANAGER, None)));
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
    all.push(Arc::new(CertificateController::new(&informers, signer, move || names.borrow().clone())));
    let has_scheduler = config.components.has(Component::Scheduler);
    all.push(Arc::new(KubernetesServiceController::new(
        &informers,
        ready,
        config.networking.api_port,
        has_scheduler,
    )));
    let components = &config.components;
    let provider = (components.cloud_provider == CloudProvider::Builtin).then(|| {
        let pool = components.has(Component::LoadBalancer).then(|| components.load_balancer_pool.clone());
        let host_ports = config.networking.host_ports().into_iter().map(|port| port..=port);
        Arc::new(Builtin::new(&informers, pool, host_ports.chain([components.node_ports()]).collect()))
            as Arc<dyn Provider>
    });
    all.extend(controllers::cloud::controllers(&informers, provider));
    tasks.spawn(controllers::run(all, fenced(protocol::CONTROLLER_MANAGER), lease));

    let (scrapes_sender, scrapes) = watch::channel(0);
    let apply = |view: View| {
        for name in ["kube-controller-manager", "kube-scheduler"] {
            IS_LEADER.with([name]).set(f64::from(view.lease.is_some()));
        }
        publish(&scrapes_sender, view.scrapes);
        quarantine::set_aside(view.set_aside);
        publish(&names_sender, view.master_names);
        publish(&ready_sender, view.ready_masters);
        let held = |(term, since_resource_version)| HeldLease { term, since_resource_version };
        publish(&lease_sender, view.lease.map(held));
    };
    tokio::select! {
        Err(error) = send_heartbeats(master.clone(), informers.health(), apply) => Err(error.context("lost the master")),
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
    apply: impl Fn(View),
) -> Result<Infallible> {
    let mut seen = View::default();
    loop {
        let body = serde_json::to_vec(&Heartbeat { seen, informer_failure: first_failure(informers) })?;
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
async fn report_metrics(master: transport::Client, mut scrapes: watch::Receiver<u64>) -> Result<Infallible> {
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
