//! One `xebec worker` process on a simulated machine.

use std::net::Ipv4Addr;
use std::sync::Arc;

use anyhow::{Context, Result};
use clap::{Args, Command, FromArgMatches};
use client::k8s_openapi::api::core::v1::Node;
use futures::FutureExt;
use futures::future::BoxFuture;
use kubelet::ShutdownConfig;
use network::Subnet;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use worker::{JoinedNode, WorkerArgs, WorkerHost};

use super::kernel::Kernel;
use super::runtime::Runtime;
use super::services;
use crate::world::Process;

/// Runs the worker until it exits.
pub(super) async fn run(
    kernel: Arc<Kernel>,
    node_name: String,
    servers: Vec<String>,
    token: String,
) -> Result<()> {
    let dir = kernel.host.dir();
    let command_line = [
        "worker".to_owned(),
        format!("--name={node_name}"),
        format!("--server={}", servers.join(",")),
        format!("--token={token}"),
        format!("--dir={}", dir.join("worker").display()),
        format!("--pod-logs-dir={}", dir.join("var/log/pods").display()),
        // The defaults of these two flags depend on the real host. Nothing connects to the socket.
        "--container-runtime-endpoint=simulated".to_owned(),
        "--kube-reserved=".to_owned(),
    ];
    let matches = WorkerArgs::augment_args(Command::new("worker")).try_get_matches_from(command_line)?;
    let args = WorkerArgs::from_arg_matches(&matches)?;
    let host = SimulatedHost { kernel, process: Process::current(), handles_signals: Notify::new() };
    let mut serving = worker::serve(&args, &host);
    // SIGTERM ends a process at once until it has installed a handler.
    tokio::select! {
        biased;
        () = host.handles_signals.notified() => serving.await,
        () = host.process.terminated() => Ok(()),
        outcome = &mut serving => outcome,
    }
}

struct SimulatedHost {
    kernel: Arc<Kernel>,
    process: Process,
    /// Notified when the worker begins to listen for SIGTERM.
    handles_signals: Notify,
}

impl WorkerHost for SimulatedHost {
    fn node_ip(&self) -> Result<Ipv4Addr> {
        Ok(self.kernel.host.ip())
    }

    /// No call blocks in simulated time, so the process needs only one runtime.
    fn heartbeats(&self) -> Handle {
        Handle::current()
    }

    fn listen_for_stop(
        &self,
        _node_ip: Ipv4Addr,
        _shutdown: ShutdownConfig,
    ) -> Result<BoxFuture<'_, Result<()>>> {
        self.handles_signals.notify_one();
        Ok(self.process.terminated().map(Ok).boxed())
    }

    fn start(&self, node: JoinedNode) -> BoxFuture<'_, Result<JoinSet<Result<()>>>> {
        let JoinedNode { kubelet: mut config, proxy, informers, stop, .. } = node;
        config.fencing.state_dir = self.kernel.run_dir().join("fence");
        config.container_logs_dir = None;
        // PersistentVolumes contain this path, so it must be the same on a clone of the host.
        config.local_path_dir = "/local-path".into();

        let kernel = self.kernel.clone();
        informers.selected::<Node>(&format!("metadata.name={}", config.node_name)).on_change(move |change| {
            if let Some(cidr) = change.new.as_deref().and_then(pod_cidr) {
                kernel.containers().set_pod_cidr(cidr);
            }
        });
        let rules = services::maintain(self.kernel.services.clone(), proxy, informers.clone());
        let rules = stop.clone().run_until_cancelled_owned(rules);
        let runtime = Arc::new(Runtime(self.kernel.clone()));
        let kubelet = kubelet::run_on(runtime, self.kernel.clone(), config, informers, stop);
        let mut components = JoinSet::new();
        components.spawn(async move { kubelet.await.context("kubelet failed") });
        components.spawn(rules.map(|_| Ok(())));
        Box::pin(async { Ok(components) })
    }
}

fn pod_cidr(node: &Node) -> Option<Subnet> {
    node.spec.as_ref()?.pod_cidr.as_ref()?.parse().ok()
}
