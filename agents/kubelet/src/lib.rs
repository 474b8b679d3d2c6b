//! The kubelet: makes the pods bound to its Node run through containerd, and says how they are.
//!
//! # Invariants
//! - What to do is decided by `plan`, a pure function of the desired pod, what the
//!   runtime really has and the time; workers only execute it. The runtime's events are a hint to look,
//!   what it lists is the truth, so that a restarted kubelet adopts running containers and restarts none.
//! - One worker task per pod: nothing happens to a pod concurrently, except that its probes run beside.
//! - A Pod object is deleted from the API only when nothing of it runs any more, and only with its UID.
//!
//! # Deliberately absent
//! Host ports and Services (the proxy's), devices, volumes of CSI drivers.
//!
//! Reading order: [`config`]; `containerd` (starting it, the pause image); `cri` (the calls);
//! `pods` (observe, plan, execute, report); `volumes` and `mounts`; `node` (the Node object); `stats` (what
//! is used), `eviction` and `images` (what has to go); `server` (logs, exec, port-forward, usage).

pub mod config;
mod containerd;
mod cri;
mod eviction;
mod images;
#[cfg(test)]
mod live_tests;
mod mounts;
mod node;
mod pods;
mod server;
mod stats;
mod volumes;

use std::sync::Arc;

use client::k8s_openapi::api::core::v1::{Node as NodeObject, Pod, Service};
use client::{Informers, Recorder, kube};
use futures::FutureExt;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::eviction::Eviction;
use crate::images::ImageUse;
use crate::pods::config::names::Resolver;
use crate::pods::execute::Node;
use crate::pods::room::Admitted;
use crate::pods::sources::Sources;
use crate::pods::turns::Turns;
use crate::server::Server;
use crate::stats::Stats;
use crate::volumes::Volumes;

pub use config::{Containerd, KubeletConfig, ManagedContainerd, PodNetwork, ServerConfig};

/// Images pulled at the same time; more only share the same line.
const PULLS_MAX: usize = 3;
/// What pods ask of the API or tell it at the same time.
const REQUESTS_MAX: usize = 2;

/// Why a kubelet stopped or could not start.
#[derive(Debug, thiserror::Error)]
pub enum KubeletError {
    /// containerd is missing, too old or does not start.
    #[error("containerd cannot be used: {0}")]
    Containerd(String),
    /// The HTTPS server cannot start.
    #[error("the kubelet's server cannot start: {0}")]
    Server(String),
    /// A value of the configuration makes no sense.
    #[error("the kubelet's configuration is not valid: {0}")]
    Configuration(String),
    /// Something of the file system.
    #[error("cannot {doing}")]
    Io {
        /// What was tried, with the path.
        doing: String,
        /// The system's answer.
        source: std::io::Error,
    },
}

/// Runs a kubelet until `stop` is cancelled. Pods go on running when it ends: their shims need neither
/// the kubelet nor containerd, and the next kubelet on the same folders adopts them. The informers stay the
/// caller's; their client is the kubelet's, too.
pub async fn run(
    config: KubeletConfig,
    informers: Arc<Informers>,
    stop: CancellationToken,
) -> Result<(), KubeletError> {
    let thresholds = eviction::thresholds::of(&config).map_err(KubeletError::Configuration)?;
    let reserved = node::reserved(&config).map_err(KubeletError::Configuration)?;
    let listener = server::listen(&config.server, config.node_ip).await?;
    // containerd outlives everything that uses it.
    let containerd_stop = CancellationToken::new();
    let mut running = containerd::start(&config, &containerd_stop).await?;
    let limits = Limits { thresholds, reserved };
    let result = serve(config, limits, &informers, running.cri, listener, stop).await;
    containerd_stop.cancel();
    // A supervisor that panicked has said so.
    while running.supervisor.join_next().await.is_some() {}
    result
}

/// What the node keeps from its pods, read from the configuration.
struct Limits {
    thresholds: Vec<eviction::thresholds::Threshold>,
    reserved: node::Reserved,
}

async fn serve(
    config: KubeletConfig,
    limits: Limits,
    informers: &Informers,
    cri: cri::Cri,
    listener: server::Listener,
    stop: CancellationToken,
) -> Result<(), KubeletError> {
    let version = cri.version().await.map_err(|error| KubeletError::Containerd(error.to_string()))?;
    let runtime = format!("{}://{}", version.runtime_name, version.runtime_version.trim_start_matches('v'));
    volumes::make_pods_folder(&config.root_dir)
        .map_err(io_error(format!("make the folder {:?}", config.root_dir)))?;
    let machine = node::Machine::look(&config.root_dir, runtime);
    let allocatable = machine.allocatable(limits.reserved, &limits.thresholds);
    let offered = machine.offered(limits.reserved);
    let pods = informers.selected::<Pod>(&format!("spec.nodeName={}", config.node_name));
    let nodes = informers.of::<NodeObject>();
    let heartbeats = informers.client();
    let client = few_at_once(heartbeats.clone());
    let recorder = Recorder::new(client.clone(), "kubelet", &config.node_name);
    let (events, writer) = client::event_queue::channel(recorder);
    let node = Arc::new(Node {
        cri,
        heartbeats,
        client: client.clone(),
        events,
        sources: Sources::new(client.clone()),
        volumes: Volumes::new(&config.root_dir, client),
        services: informers.of::<Service>(),
        nodes: nodes.clone(),
        facts: node::node_facts(&machine, allocatable, config.node_ip),
        registered: node::object(&config, &machine, allocatable, jiff::Timestamp::now()),
        allocatable,
        admitted: Admitted::default(),
        resolver: resolver("/etc/resolv.conf").or_behind(resolver("/run/systemd/resolve/resolv.conf")),
        pulls: Semaphore::new(PULLS_MAX),
        // Beginning takes a processor more than anything else.
        turns: Turns::new(std::thread::available_parallelism().map_or(1, usize::from).max(2)),
        stats: Stats::new(),
        eviction: Eviction::default(),
        image_use: ImageUse::default(),
        config,
    });

    let server = Arc::new(Server {
        node: node.clone(),
        pods: pods.clone(),
        stop: stop.clone(),
        tasks: TaskTracker::new(),
    });
    let mut tasks = JoinSet::new();
    let until = || stop.clone();
    tasks.spawn(until().run_until_cancelled_owned(node::keep_status(node.clone(), machine)));
    tasks.spawn(until().run_until_cancelled_owned(node::keep_lease(node.clone())));
    tasks.spawn(until().run_until_cancelled_owned(node::keep_network(node.clone(), nodes.clone())));
    tasks.spawn(until().run_until_cancelled_owned(node::remove_volumes(node.clone(), nodes)));
    tasks.spawn(until().run_until_cancelled_owned(pods::rotation::keep(node.clone())));
    tasks.spawn(until().run_until_cancelled_owned(writer.run()));
    let evict = eviction::keep(node.clone(), pods.clone(), limits.thresholds);
    tasks.spawn(until().run_until_cancelled_owned(evict));
    tasks.spawn(until().run_until_cancelled_owned(stats::keep(node.clone(), pods.clone())));
    tasks.spawn(until().run_until_cancelled_owned(pods::cgroups::keep(node.clone(), offered)));
    tasks.spawn(until().run_until_cancelled_owned(images::keep(node.clone())));
    // These two end by themselves, in order.
    tasks.spawn(server::serve(listener, server).map(Some));
    tasks.spawn(pods::run(node, pods, stop.clone()).map(Some));
    stop.cancelled().await;
    while let Some(ended) = tasks.join_next().await {
        if let Err(error) = ended {
            tracing::error!(%error, "a task of the kubelet failed");
        }
    }
    Ok(())
}

/// Hundreds of pods that come at once have thousands of things to ask and to tell. They wait here and not in the API
/// server, where everybody else would wait behind them.
fn few_at_once(client: kube::Client) -> kube::Client {
    let ask = tower::service_fn(move |request| {
        let client = client.clone();
        async move { client.send(request).await }
    });
    kube::Client::new(tower::limit::ConcurrencyLimit::new(ask, REQUESTS_MAX), "default")
}

fn resolver(path: &str) -> Resolver {
    Resolver::parse(&std::fs::read_to_string(path).unwrap_or_default())
}

/// Stops and removes everything the kubelet of `config` runs, its containerd included, and undoes its
/// mounts and cgroups: what is left is the root folder's files. For `xebec down`.
pub async fn teardown(config: &KubeletConfig) -> Result<(), KubeletError> {
    containerd::teardown(config).await
}

fn io_error(doing: impl Into<String>) -> impl FnOnce(std::io::Error) -> KubeletError {
    let doing = doing.into();
    move |source| KubeletError::Io { doing, source }
}
