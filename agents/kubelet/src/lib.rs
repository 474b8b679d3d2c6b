//! The kubelet: runs the pods bound to its Node through containerd and reports their status. The upstream
//! counterpart is `pkg/kubelet`.
//!
//! # Invariants
//! - `plan`, a pure function of the desired pod, the runtime's state and the time, makes all decisions; pod
//!   workers only execute them.
//! - Runtime events only trigger a relist. The listed state is authoritative, so a restarted kubelet adopts
//!   running containers without restarting them.
//! - Each pod has one worker task. Apart from its probes, operations on a pod never run concurrently.
//! - A Pod object is deleted only after all its containers have stopped, and only with a UID precondition.
//! - A fenced pod is started only while it has a permit (`fence`).
//! - The life cycle of pods reaches the runtime only through [`Cri`], and the kernel only through [`PodHost`].
//! - Nothing recurses over a pod's files (`tree`) or expands its spec without a limit (`pod::budget`).
//!
//! # Out of scope
//! Host ports and Services (see the proxy), and the CPU, memory and topology managers.
//!
//! # Modules
//! Each layer depends only on the layers listed after it, and on itself.
//!
//! - Entry points: `jobs`, `pod_workers` (the sync loop), `server` (logs, exec, port forwarding, metrics), `node`
//!   (node status, lease and routes), `shutdown`, `linux` and [`hollow`].
//! - Pod sync: `pleg`, `static_pods`, `status`, `plan`, `runtime` and `prober`.
//! - Node resources: `eviction`, `fence`, `images`, `volumes`, `stats`, `containerd`, `host_layout`, `cgroups`,
//!   `devices`, `resource_claims` and `admission`.
//! - Foundations: `resize`, `qos`, `context`, `log_links`, `pod`, `cri`, `cni_cache`, `mounts`, `tree`, `backoff`,
//!   `host`, `remote_runtime`, `checkpoint`, `plugins`, `registries`, `error` and [`config`].

mod admission;
mod backoff;
mod bridge_owner;
mod cgroups;
mod checkpoint;
mod cni_cache;
pub mod config;
mod containerd;
mod context;
mod cri;
mod devices;
mod error;
mod eviction;
mod fence;
pub mod hollow;
mod host;
mod host_layout;
mod images;
mod jobs;
mod keyed_mutex;
mod linux;
#[cfg(test)]
mod live_tests;
mod log_links;
mod metrics;
mod mounts;
mod node;
mod plan;
mod pleg;
mod plugins;
mod pod;
mod pod_workers;
mod policy_enforcer;
mod prober;
mod qos;
mod registries;
mod remote_runtime;
mod resize;
mod resource_claims;
mod runtime;
mod server;
mod shutdown;
mod static_pods;
mod stats;
mod status;
#[cfg(test)]
mod test_support;
mod tree;
mod volumes;

use std::sync::Arc;

use client::k8s_openapi::api::core::v1::{Node, Pod, Service};
use client::{Informers, Recorder, kube};
use component_base::{Tasks, env};
use futures::future::BoxFuture;
use problem_detector::Scope;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::admission::fit::{AdmittedPods, FitAdmission};
use crate::context::NodeContext;
use crate::devices::manager::DeviceManager;
use crate::error::io_error;
use crate::eviction::EvictionManager;
use crate::images::archives::Archives;
use crate::images::gc::ImageGc;
use crate::linux::Linux;
use crate::node::machine;
use crate::plugins::watcher::PluginWatcher;
use crate::pod::object_cache::ObjectCache;
use crate::pod_workers::worker::WorkerContext;
use crate::remote_runtime::RemoteRuntime;
use crate::resource_claims::manager::ClaimManager;
use crate::runtime::manager::RuntimeManager;
use crate::server::listener;
use crate::server::state::Server;
use crate::volumes::csi::mounter::CsiVolumes;
use crate::volumes::manager::create_dirs;

pub use bridge_owner::prepare_pod_network;
pub use config::CgroupDriver;
pub use config::{Containerd, KubeletConfig, ManagedContainerd, PodNetwork, ServerConfig, ShutdownConfig};
pub use containerd::shared_dirs::{record_missing_dirs, remove_recorded_dirs};
pub use cri::{Cri, CriError, ExecOutput, Readiness};
pub use error::KubeletError;
pub use fence::enforcer::run as enforce_fence;
pub use fence::has_fenced_pods;
pub use host::{FenceHost, MachineInfo, MountGuard, PodHost};
pub use linux::run_fence_enforcer;
pub use mounts::unmount_and_remove;
pub use pod::action::{Action, HandlerError};
pub use policy_enforcer::PolicyEnforcer;
pub use qos::CgroupLimits;
pub use registries::{Registries, RegistriesError};

/// Maximum number of concurrent API requests, not counting informers and node lease renewals.
const REQUESTS_MAX: usize = 2;

/// Runs a kubelet on this Linux host until `stop` is cancelled, using the API client of `informers`.
///
/// Pods keep running after it returns, because their shims need neither the kubelet nor containerd. The next
/// kubelet that uses the same directories adopts them. Only a shutdown of the host stops them. The caller remains
/// responsible for stopping `informers`.
pub async fn run(
    mut config: KubeletConfig,
    informers: Arc<Informers>,
    stop: CancellationToken,
) -> Result<(), KubeletError> {
    let limits = Limits::of(&config)?;
    let listener = listener::listen(&config.server, config.node_ip).await?;
    if let Containerd::Endpoint(socket) = &config.containerd {
        config.cgroup_driver = containerd::cgroup_driver(socket).await?;
    }
    let _claims = host_layout::claim(&mut config).await;
    if config.cgroup_driver == CgroupDriver::Systemd {
        cgroups::start_slices(&config).await.map_err(io_error("create the slices of pods"))?;
    }
    // containerd must outlive every task that uses it.
    let containerd = Tasks::new(informers.health());
    let cri = containerd::start(&config, &containerd).await?;
    let result = serve(config.clone(), limits, &informers, cri.clone(), listener, stop).await;
    let is_host_stopping = config.shutdown.requested.is_cancelled();
    if is_host_stopping {
        shutdown::stop_remaining_pods(&cri).await;
    } else if config.prefers_host_layout && result.is_ok() {
        // The other workers are those of `xebec up`, which restarts them at once or removes their pods.
        containerd::leave_running(&config);
    }
    containerd.stop().await;
    if is_host_stopping {
        containerd::teardown::kill_pods(&config).await;
    }
    if matches!(&config.containerd, Containerd::Managed(managed) if managed.has_host_layout) {
        host_layout::unpublish_sockets();
    }
    result
}

/// Runs a kubelet like [`run`], but on the caller's runtime and host.
///
/// It leaves out what uses Linux or containerd directly: the HTTPS server, routes and CNI configuration, device plugins,
/// node-level cgroups, usage statistics and the evictions that follow from them, log rotation and image garbage collection.
pub fn run_on(
    cri: Arc<dyn Cri>,
    host: Arc<dyn PodHost>,
    config: KubeletConfig,
    informers: Arc<Informers>,
    stop: CancellationToken,
) -> BoxFuture<'static, Result<(), KubeletError>> {
    Box::pin(async move {
        let limits = Limits::of(&config)?;
        let (parts, event_writer) =
            assemble(config, limits, &informers, cri, host, Scope::Worker, &stop).await?;
        let tasks = Tasks::until(informers.health(), &stop);
        jobs::start(&parts, &tasks);
        stop.run_until_cancelled(event_writer).await;
        tasks.stop().await;
        Ok(())
    })
}

/// Parsed eviction thresholds and resource reservations.
struct Limits {
    thresholds: Vec<eviction::thresholds::Threshold>,
    reserved: machine::NodeResources,
}

impl Limits {
    fn of(config: &KubeletConfig) -> Result<Limits, KubeletError> {
        Ok(Limits { thresholds: eviction::thresholds::of(config)?, reserved: machine::reserved(config)? })
    }
}

/// Runs all jobs and the server on a Linux host whose runtime has started.
async fn serve(
    config: KubeletConfig,
    limits: Limits,
    informers: &Informers,
    runtime: RemoteRuntime,
    listener: listener::Listener,
    stop: CancellationToken,
) -> Result<(), KubeletError> {
    let cri = Arc::new(runtime.clone());
    let (parts, event_writer) =
        assemble(config, limits, informers, cri, Arc::new(Linux), Scope::Host, &stop).await?;
    let jobs::Parts { node, workers, pods, archives, .. } = &parts;
    let image_gc = ImageGc::new(node.clone(), runtime.clone(), workers.admitted.clone(), archives.clone());
    let linux = jobs::LinuxParts { runtime, stats: Arc::default(), image_gc: Arc::new(image_gc) };
    let server = Arc::new(Server {
        delegation: server::delegation::Delegation::new(node.client.clone(), node.config.node_name.clone()),
        node: node.clone(),
        runtime: linux.runtime.clone(),
        stats: linux.stats.clone(),
        volumes: workers.runtime.volumes.clone(),
        pods: pods.clone(),
        tunnels: Arc::new(Semaphore::new(server::tunnel::TUNNELS_MAX)),
        streams: server::stream_limit::StreamLimit::default(),
        health: informers.health().clone(),
        stop: stop.clone(),
        tasks: TaskTracker::new(),
    });
    let tasks = Tasks::until(informers.health(), &stop);
    jobs::start(&parts, &tasks);
    jobs::start_on_linux(&parts, &linux, &tasks);
    // These two cannot be restarted, so a panic in them ends the worker.
    tokio::join!(listener::serve(listener, server), stop.run_until_cancelled(event_writer));
    tasks.stop().await;
    Ok(())
}

/// Builds the components that work on any host. Also returns the future that writes their Events.
async fn assemble(
    config: KubeletConfig,
    limits: Limits,
    informers: &Informers,
    cri: Arc<dyn Cri>,
    host: Arc<dyn PodHost>,
    checks: Scope,
    stop: &CancellationToken,
) -> Result<(jobs::Parts, BoxFuture<'static, ()>), KubeletError> {
    let version = cri.version().await.map_err(|error| KubeletError::Containerd(error.to_string()))?;
    let runtime = format!("{}://{}", version.runtime_name, version.runtime_version.trim_start_matches('v'));
    create_dirs(&config.root_dir).map_err(io_error(format!("create directory {:?}", config.root_dir)))?;
    let machine = host.machine(&config.root_dir, runtime);
    machine.check_reserved(limits.reserved)?;
    let allocatable = machine.allocatable(limits.reserved, &limits.thresholds);
    let unreserved = machine.unreserved(limits.reserved);
    let pods = informers.selected::<Pod>(&format!("spec.nodeName={}", config.node_name));
    let heartbeats = informers.client();
    let standing = watch::Sender::new(fence::standing::Standing::Unknown);
    let client = fence::standing::guard(limit_concurrency(heartbeats.clone()), standing.subscribe());
    let recorder = Recorder::new(client.clone(), "kubelet", &config.node_name);
    let (events, writer) = client::event_queue::channel(recorder);
    let registered = node::status::object(&config, &machine, allocatable, env::now());
    let node = Arc::new(NodeContext {
        cri,
        host,
        runtime_name: version.runtime_name,
        client: client.clone(),
        events,
        objects: ObjectCache::new(client, informers.client()),
        services: informers.of::<Service>(),
        nodes: informers.selected::<Node>(&format!("metadata.name={}", config.node_name)),
        peers: informers.projected::<Node>(),
        info: machine::node_info(&machine, allocatable, config.node_ip),
        problem_detector: node::problems::detector(&config),
        machine,
        config,
    });
    let admitted = Arc::new(AdmittedPods::default());
    let eviction = Arc::new(EvictionManager::default());
    let archives = Arc::new(Archives::new(node.clone()));
    let csi = Arc::new(CsiVolumes::load(
        &node.config.root_dir,
        &node.config.node_name,
        node.client.clone(),
        node.events.clone(),
    ));
    let devices = Arc::new(DeviceManager::load(&node.config.root_dir, &node.machine.boot_id));
    let claims = ClaimManager::load(node.clone(), &node.machine.boot_id)
        .map_err(io_error("load the prepared ResourceClaims"))?;
    let plugins = PluginWatcher::new(
        &node.config.root_dir,
        vec![csi.handler(node.nodes.clone()), devices.clone(), claims.drivers.clone()],
    );
    let fence = fence::Fence::load(node.clone(), informers, pods.clone(), standing)
        .map_err(io_error("load the deadlines of fenced pods"))?;
    let workers = Arc::new(WorkerContext {
        fence,
        node: node.clone(),
        runtime: RuntimeManager::new(node.clone(), csi.clone(), devices.clone(), claims),
        admission: FitAdmission::new(node.clone(), registered, admitted.clone(), devices.clone()),
        devices,
        admitted: admitted.clone(),
        eviction: eviction.clone(),
    });
    let parts = jobs::Parts {
        node,
        workers,
        pods,
        heartbeats,
        csi,
        csi_drivers: informers.of(),
        plugins: Arc::new(plugins),
        archives,
        checks,
        allocatable,
        unreserved,
        thresholds: limits.thresholds,
        health: informers.health().clone(),
        stop: stop.clone(),
    };
    Ok((parts, Box::pin(writer.run())))
}

/// Wraps `client` in a concurrency limit. A burst of pods causes thousands of requests, which should queue
/// here rather than in the API server, where they would delay other clients.
fn limit_concurrency(client: kube::Client) -> kube::Client {
    let service = tower::service_fn(move |request| {
        let client = client.clone();
        async move { client.send(request).await }
    });
    kube::Client::new(tower::limit::ConcurrencyLimit::new(service, REQUESTS_MAX), "default")
}

/// Stops and removes all pods of the kubelet with this `config`, and its managed containerd, mounts and
/// cgroups. Only the files in the root directory remain. Used by `xebec down`.
pub async fn teardown(config: &KubeletConfig) -> Result<(), KubeletError> {
    if let Err(error) = fence::launcher::teardown(&Linux, &config.fencing).await {
        tracing::warn!(%error, "failed to stop the fence enforcer");
    }
    containerd::teardown::teardown(config).await
}
