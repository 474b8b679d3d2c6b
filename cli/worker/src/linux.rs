//! `xebec worker`: runs a worker as root on this host, with containerd, nftables and signals.

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster::components::Component;
use cluster::pki::node_credentials::load_saved;
use cluster::upgrade::installation::{Installation, print_build};
use cluster::{process, systemd};
use futures::FutureExt;
use futures::future::BoxFuture;
use kubelet::{PodNetwork, ShutdownConfig};
use network::namespace::DEFAULT_DIR as NETNS_DIR;
use network::{Links, Namespace, Subnet};
use nix::sys::prctl::set_thp_disable;
use nix::sys::stat::{Mode, umask};
use nix::unistd::Uid;
use proxy::firewall::{self, Firewall};
use proxy::policy;
use rustix::process::{Signal, set_parent_process_death_signal, setpriority_process};
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::config::{DNS_LISTEN, kubelet_config, node_name, proxy_config};
use crate::flags::WorkerArgs;
use crate::node_ip::{self, detect_node_ip};
use crate::policy_gate::PolicyGate;
use crate::server::{JoinedNode, WorkerHost, serve};
use crate::{host_firewall, shutdown, upgrade};

/// The name of the thread that talks to the masters and renews the node's Lease. It must never wait for a disk.
pub const HEARTBEAT_THREAD: &str = "heartbeat";
/// The time that file system calls in progress get at exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs `xebec worker`.
pub fn run(args: &WorkerArgs) -> Result<()> {
    ensure!(
        Uid::effective().is_root(),
        "a worker requires root to run containers and configure networking; run with sudo"
    );
    if args.print_build {
        check_files(args)?;
        return print_build();
    }
    upgrade::reap_inherited_children()?;
    if let Some(master) = args.colocated {
        detach_from_master(master)?;
    }
    // The allocator disables them for every `xebec` process, and containers would inherit that.
    set_thp_disable(false).context("failed to re-enable transparent huge pages")?;
    process::protect_from_oom_killer();
    // With a restrictive inherited umask, non-root containers could not read files that this process and
    // containerd create for them, such as /etc/hosts and ConfigMap volumes.
    umask(Mode::S_IWGRP | Mode::S_IWOTH);
    if let Some(name) = &args.netns {
        // Enter the namespace before the runtime starts, so that all threads inherit it.
        Namespace::open(&Path::new(NETNS_DIR).join(name))?.enter()?;
    }
    let threads = component_base::host::Host::detect().agent_threads();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(threads).enable_all().build()?;
    let heartbeats = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name(HEARTBEAT_THREAD)
        .enable_all()
        .build()?;
    let linux = Linux {
        args,
        heartbeats: heartbeats.handle().clone(),
        installation: Arc::new(Installation::of_worker(args.colocated.is_some())),
        upgrading: OnceLock::new(),
    };
    let outcome = if args.teardown {
        runtime.block_on(tear_down(args))
    } else {
        check_files(args)?;
        runtime.block_on(serve(args, &linux))
    };
    // Dropping the runtime would wait for calls that hang on a volume.
    runtime.shutdown_timeout(EXIT_TIMEOUT);
    heartbeats.shutdown_background();
    // SIGTERM may have arrived during the shutdown, and would not reach the next process.
    if let Some(mut terminate) = linux.upgrading.into_inner()
        && terminate.recv().now_or_never().is_none()
    {
        if let Err(error) = outcome {
            tracing::warn!(error = format!("{error:#}"), "failed to shut down cleanly; restarting anyway");
        }
        return Err(linux.installation.exec());
    }
    outcome
}

/// Checks the files that the flags name, to report a mistake before the join token is spent.
fn check_files(args: &WorkerArgs) -> Result<()> {
    args.registries()?;
    if let Some(device) = &args.fencing_watchdog {
        ensure!(
            device.exists(),
            "--fencing-watchdog {} does not exist; load its driver, or softdog",
            device.display()
        );
    }
    Ok(())
}

struct Linux<'a> {
    args: &'a WorkerArgs,
    heartbeats: Handle,
    installation: Arc<Installation>,
    /// Set once the worker stops for `xebec upgrade`. It listens for SIGTERM, which cancels the restart.
    upgrading: OnceLock<tokio::signal::unix::Signal>,
}

impl WorkerHost for Linux<'_> {
    fn node_ip(&self) -> Result<Ipv4Addr> {
        self.args.node_ip.map_or_else(|| detect_node_ip(&self.args.server), Ok)
    }

    fn heartbeats(&self) -> Handle {
        self.heartbeats.clone()
    }

    fn listen_for_stop(&self, ip: Ipv4Addr, shutdown: ShutdownConfig) -> Result<BoxFuture<'_, Result<()>>> {
        let terminate = signal(SignalKind::terminate())?;
        let late_terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        Ok(Box::pin(async move {
            tokio::select! {
                () = shutdown::terminated(terminate, shutdown) => Ok(()),
                _ = interrupt.recv() => Ok(()),
                () = self.installation.restart_requested() => {
                    self.upgrading.get_or_init(|| late_terminate);
                    Ok(())
                }
                replaced = node_ip::replaced(ip, &self.args.server), if self.args.node_ip.is_none() => replaced,
            }
        }))
    }

    fn start(&self, mut node: JoinedNode) -> BoxFuture<'_, Result<JoinSet<Result<()>>>> {
        node.kubelet.upgrade_handler = Some(Arc::new(upgrade::Handler(self.installation.clone())));
        Box::pin(start_components(self.args, node))
    }
}

async fn start_components(args: &WorkerArgs, node: JoinedNode) -> Result<JoinSet<Result<()>>> {
    let JoinedNode { kubelet: mut kubelet_config, proxy: proxy_config, enabled, informers, stop } = node;
    kubelet::prepare_pod_network(&kubelet_config).await?;
    let ip = kubelet_config.node_ip;
    client::metrics::extend(store::register_process_metrics);
    client::metrics::extend(|registry| registry.register_collector(Box::new(informers.health().clone())));
    kubelet_config.link_subnet = match args.always_overlay {
        true => Some(Subnet::new(ip, 32)?),
        // If no link has the address, the kubelet fails to listen on it and reports that.
        false => Links::open(None)?.link_of(ip).await.ok().map(|(_, subnet)| subnet),
    };
    let mut components: JoinSet<Result<()>> = JoinSet::new();
    let has_policies = enabled.has(Component::NetworkPolicy);
    if let (PodNetwork::Bridge { bridge, .. }, true) = (kubelet_config.pod_network.clone(), has_policies) {
        let gate = policy::Gate::new(&informers);
        kubelet_config.policy_enforcer = Some(Arc::new(PolicyGate(gate.clone())));
        let enforcer = policy::run(proxy_config.clone(), bridge, informers.clone(), gate, stop.clone());
        components.spawn(async move { enforcer.await.context("NetworkPolicy enforcer failed") });
    } else {
        policy::teardown()?;
    }
    let firewall = Firewall::open(host_firewall::config(&enabled, &kubelet_config, &proxy_config))?;
    let firewall = stop.clone().run_until_cancelled_owned(Box::pin(firewall.run(informers.health().clone())));
    components.spawn(firewall.map(|_| Ok(())));
    let host_shutdown = kubelet_config.shutdown.requested.clone();
    let kubelet = kubelet::run(kubelet_config, informers.clone(), stop.clone());
    let proxy = proxy::run(proxy_config, informers.clone(), stop.clone());
    components.spawn(async move { kubelet.await.context("kubelet failed") });
    components.spawn(async move {
        proxy.await.context("proxy failed")?;
        // The pods have been stopped, so another node should take over the load balancer addresses now.
        if host_shutdown.is_cancelled() {
            proxy::responder::kill_all().await;
        }
        Ok(())
    });
    systemd::notify_ready();
    Ok(components)
}

async fn tear_down(args: &WorkerArgs) -> Result<()> {
    let name = node_name(args)?;
    let Ok((response, certificates)) = load_saved(&args.dir) else {
        // The worker never joined, so there is nothing to remove.
        return Ok(());
    };
    // Teardown does not depend on the node IP.
    let ip = args.node_ip.unwrap_or(Ipv4Addr::UNSPECIFIED);
    let serving_cert = watch::channel(certificates.serving).1;
    let ca = watch::channel(response.ca.clone()).1;
    let kubelet_config = kubelet_config(args, &name, ip, &response, serving_cert, ca)?;
    let switches = args.switches.apply(response.components.clone());
    firewall::teardown(&host_firewall::config(
        &switches,
        &kubelet_config,
        &proxy_config(args, &name, ip, &response)?,
    ))
    .await;
    kubelet::teardown(&kubelet_config).await?;
    proxy::teardown(DNS_LISTEN).await?;
    Ok(())
}

/// Makes a colocated worker exit with its master, and undoes the master's tuning, which containers would otherwise
/// inherit.
fn detach_from_master(master: u32) -> Result<()> {
    set_parent_process_death_signal(Some(Signal::TERM)).context("failed to set the parent death signal")?;
    // No signal comes for a parent that has exited already.
    ensure!(std::os::unix::process::parent_id() == master, "the master has exited");
    setpriority_process(None, 0).context("failed to reset the process priority")
}
