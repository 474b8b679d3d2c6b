//! `xebec worker`: runs the kubelet and the Service proxy of one node.

use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use auth::JoinToken;
use client::Informers;
use client::tls::{ClientTls, Trust};
use client::transport::{ConnectConfig, ConnectError, connect, connect_lazy};
use cluster::bootstrap::join_client::check_servers;
use cluster::bootstrap::worker_join::{
    JoinResponse, leader_floor, load_or_join, load_saved, run_dir, saved_name,
};
use cluster::components::{CloudProvider, Component};
use cluster::pki::node_cert_rotation::{CertificateRotator, Purpose};
use cluster::{files, process, systemd};
use futures::FutureExt;
use kubelet::{Containerd, KubeletConfig, ManagedContainerd, PodNetwork, Registries, ServerConfig};
use network::namespace::DEFAULT_DIR as NETNS_DIR;
use network::{Links, Namespace, Subnet};
use nix::sys::prctl::set_thp_disable;
use nix::sys::stat::{Mode, umask};
use nix::unistd::Uid;
use proxy::firewall::{self, Firewall};
use proxy::{ProxyConfig, Replaced, policy};
use rustix::process::{Signal, set_parent_process_death_signal, setpriority_process};
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::flags::WorkerArgs;
use crate::master_discovery::{discover_masters, servers};
use crate::node_ip::{self, detect_node_ip};
use crate::policy_gate::PolicyGate;
use crate::reserved::{Role, default_reservation};
use crate::{host_firewall, leader_history, shutdown};

/// The name of the thread that talks to the masters and renews the node's Lease. It must never wait for a disk.
pub const HEARTBEAT_THREAD: &str = "heartbeat";
/// The time to wait for a master at startup before running static pods without one.
const CONNECT_WAIT: Duration = Duration::from_secs(5);
const DEFAULT_REGISTRIES: &str = "/etc/xebec/registries.yaml";
const DEFAULT_CONTAINERD_CONFIG_DIR: &str = "/etc/xebec/containerd.conf.d";
/// The time that file system calls in progress get at exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// The listen address of the node's DNS server, on the loopback interface. NodeLocal DNSCache uses the same
/// address.
const DNS_LISTEN: Ipv4Addr = Ipv4Addr::new(169, 254, 20, 10);

impl WorkerArgs {
    /// Returns whether this is one of the workers of `xebec up`, which share their host.
    fn is_local(&self) -> bool {
        self.cluster_id != "default"
    }

    fn kube_reserved(&self) -> String {
        let role = if self.colocated.is_some() { Role::MasterAndWorker } else { Role::Worker };
        match &self.kube_reserved {
            Some(reserved) => reserved.clone(),
            None if self.is_local() => String::new(),
            None => default_reservation(component_base::host::Host::detect().memory_bytes, role),
        }
    }

    fn containerd_config_dir(&self) -> Result<Option<PathBuf>> {
        match &self.containerd_config_dir {
            Some(dir) => {
                ensure!(
                    dir.is_dir() || self.teardown,
                    "--containerd-config-dir {} is not a directory",
                    dir.display()
                );
                Ok(Some(dir.clone()))
            }
            None if self.is_local() => Ok(None),
            None => Ok(Some(DEFAULT_CONTAINERD_CONFIG_DIR.into())),
        }
    }

    fn registries(&self) -> Result<Registries> {
        let default = Some(Path::new(DEFAULT_REGISTRIES)).filter(|path| path.exists());
        let Some(path) = self.private_registry.as_deref().or(default).filter(|_| !self.teardown) else {
            return Ok(Registries::default());
        };
        let parsed = Registries::parse(&files::read_to_string(path)?);
        parsed.with_context(|| format!("invalid registry configuration in {}", path.display()))
    }

    fn join_token(&self) -> Result<JoinToken> {
        let token = match (&self.token, &self.token_file) {
            (Some(token), _) => token.clone(),
            (None, Some(file)) => files::read_to_string(file)?,
            (None, None) => {
                bail!("--token is required to join a cluster")
            }
        };
        Ok(token.trim().parse()?)
    }
}

/// Runs `xebec worker`.
pub fn run(args: &WorkerArgs) -> Result<()> {
    ensure!(
        Uid::effective().is_root(),
        "a worker requires root to run containers and configure networking; run with sudo"
    );
    if let Some(master) = args.colocated {
        detach_from_master(master)?;
    }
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
    let outcome = if args.teardown {
        runtime.block_on(tear_down(args))
    } else {
        runtime.block_on(serve(args, heartbeats.handle()))
    };
    // Dropping the runtime would wait for calls that hang on a volume.
    runtime.shutdown_timeout(EXIT_TIMEOUT);
    heartbeats.shutdown_background();
    outcome
}

async fn serve(args: &WorkerArgs, heartbeats: &Handle) -> Result<()> {
    let (name, shutdown) = (node_name(args)?, args.shutdown.config()?);
    // Report a mistake before the join token is spent.
    args.registries()?;
    if let Some(device) = &args.fencing_watchdog {
        ensure!(
            device.exists(),
            "--fencing-watchdog {} does not exist; load its driver, or softdog",
            device.display()
        );
    }
    if saved_name(&args.dir).is_none() {
        check_servers(&args.server)?;
    }
    let ip = args.node_ip.map_or_else(|| detect_node_ip(&args.server), Ok)?;
    let (response, certificates) = load_or_join(&args.dir, &args.server, || args.join_token(), &name).await?;
    let ca = watch::Sender::new(response.ca.clone());
    let tls = |pem: &str| ClientTls {
        trust: Trust::Ca(ca.borrow().clone()),
        identity: Some((pem.to_owned(), pem.to_owned())),
    };
    let config = ConnectConfig {
        servers: servers(&args.server, &response)?,
        tls: tls(&certificates.client),
        bearer_token: None,
        follow_leader: true,
        leader_floor: leader_floor(&args.dir)?,
        user_agent: format!("xebec-worker/{}", env!("CARGO_PKG_VERSION")),
        request_timeout: REQUEST_TIMEOUT,
    };
    let connection = match heartbeats.spawn(connect(config.clone(), CONNECT_WAIT)).await? {
        Err(error @ ConnectError::Unreachable { .. }) => {
            tracing::warn!(%error, "no master is reachable; running static pods only until one is");
            let _runtime = heartbeats.enter();
            connect_lazy(config)?
        }
        connected => connected?,
    };

    let stop = CancellationToken::new();
    let terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let (serving, serving_cert) = watch::channel(certificates.serving.clone());
    client::metrics::extend(store::register_process_metrics);
    // The kubelet and the proxy share informers, so the node receives each pod event once.
    let informers = Arc::new(Informers::new(connection.client()));
    client::metrics::extend(|registry| registry.register_collector(Box::new(informers.health().clone())));
    let mut kubelet_config = kubelet_config(args, &name, ip, &response, serving_cert, ca.subscribe())?;
    kubelet_config.link_subnet = match args.always_overlay {
        true => Some(Subnet::new(ip, 32)?),
        // If no link has the address, the kubelet fails to listen on it and reports that.
        false => Links::open(None)?.link_of(ip).await.ok().map(|(_, subnet)| subnet),
    };
    kubelet_config.shutdown = shutdown.clone();
    let client_tls = watch::Sender::new(tls(&certificates.client));
    kubelet_config.fencing.tls = Some(client_tls.subscribe());
    kubelet_config.fencing.runtime = Some(heartbeats.clone());
    let token_key = watch::Sender::new(None);
    kubelet_config.token_key = token_key.subscribe();
    let proxy_config = proxy_config(args, &name, ip, &response)?;
    kubelet_config.checks = Some(kubelet::config::ChecksConfig {
        netns: args.netns.clone(),
        pod_cidr: proxy_config.pod_cidr,
        api_service: if proxy_config.replaced.services { None } else { proxy_config.service_cidr.nth(1) },
        has_dns: !proxy_config.replaced.dns,
    });
    let mut components: JoinSet<Result<()>> = JoinSet::new();
    let has_policies = args.switches.apply(response.components.clone()).has(Component::NetworkPolicy);
    if let (PodNetwork::Bridge { bridge, .. }, true) = (kubelet_config.pod_network.clone(), has_policies) {
        let gate = policy::Gate::new(&informers);
        kubelet_config.policy_enforcer = Some(Arc::new(PolicyGate(gate.clone())));
        let enforcer = policy::run(proxy_config.clone(), bridge, informers.clone(), gate, stop.clone());
        components.spawn(async move { enforcer.await.context("NetworkPolicy enforcer failed") });
    } else {
        policy::teardown()?;
    }
    let switches = args.switches.apply(response.components.clone());
    let firewall = Firewall::open(host_firewall::config(&switches, &kubelet_config, &proxy_config))?;
    let firewall = stop.clone().run_until_cancelled_owned(Box::pin(firewall.run(informers.health().clone())));
    components.spawn(firewall.map(|_| Ok(())));
    let kubelet = kubelet::run(kubelet_config, informers.clone(), stop.clone());
    let proxy = proxy::run(proxy_config, informers.clone(), stop.clone());
    components.spawn(async move { kubelet.await.context("kubelet failed") });
    components.spawn(async move { proxy.await.context("proxy failed") });
    let rotator = CertificateRotator {
        dir: &args.dir,
        name: &name,
        servers: &args.server,
        client: connection.client(),
        ca: ca.subscribe(),
        is_colocated: args.colocated.is_some(),
        health: informers.health(),
    };
    let client_rotation = rotator.rotate(Purpose::Client, certificates.client, |pem| {
        client_tls.send_replace(tls(pem));
        Ok(connection.set_tls(&tls(pem))?)
    });
    let serving_rotation = rotator.rotate(Purpose::Serving, certificates.serving, |pem| {
        serving.send_replace(pem.to_owned());
        Ok(())
    });
    systemd::notify_ready();
    // If any component exits, the whole worker exits: a restart is better than a partly working node.
    let first = tokio::select! {
        () = shutdown::terminated(terminate, shutdown) => None,
        _ = interrupt.recv() => None,
        exited = components.join_next() => exited,
        replaced = node_ip::replaced(ip, &args.server), if args.node_ip.is_none() => Some(Ok(replaced)),
        () = leader_history::follow(&args.dir, &connection, &informers, client_tls.subscribe()) => None,
        never = rotator.stay_admitted() => match never {},
        error = client_rotation => Some(Ok(Err(error))),
        error = serving_rotation => Some(Ok(Err(error))),
        () = discover_masters(&args.dir, &args.server, response.clone(), &connection, &ca, &token_key, informers.health()) => None,
    };
    stop.cancel();
    let mut outcome = first.transpose()?.unwrap_or(Ok(()));
    while let Some(exited) = components.join_next().await {
        outcome = outcome.and(exited?);
    }
    informers.stop().await;
    outcome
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

fn node_name(args: &WorkerArgs) -> Result<String> {
    args.name.clone().or_else(|| saved_name(&args.dir)).map_or_else(process::hostname, Ok)
}

fn kubelet_config(
    args: &WorkerArgs,
    name: &str,
    ip: Ipv4Addr,
    response: &JoinResponse,
    certificate_pem: watch::Receiver<String>,
    client_ca_pem: watch::Receiver<String>,
) -> Result<KubeletConfig> {
    let components = args.switches.apply(response.components.clone());
    // Network plugins install themselves into the conventional directories, and existing runtimes read those.
    let cni_dir = |flag: &Option<PathBuf>, conventional: &str| {
        let is_conventional = !components.has(Component::Cni) || args.container_runtime_endpoint.is_some();
        let dir = flag.clone().or_else(|| is_conventional.then(|| conventional.into()));
        dir.map(std::path::absolute).transpose()
    };
    let containerd = match &args.container_runtime_endpoint {
        Some(socket) => Containerd::Endpoint(socket.clone()),
        None => {
            let mut managed = ManagedContainerd::debian(run_dir(&args.cluster_id).join(name));
            managed.plain_http_registries.clone_from(&args.plain_http_registry);
            managed.registries = args.registries()?;
            managed.cni_bin_dir = cni_dir(&args.cni_bin_dir, "/opt/cni/bin")?.unwrap_or(managed.cni_bin_dir);
            managed.links_cni_plugins = args.cni_bin_dir.is_none();
            managed.drop_in_dir = args.containerd_config_dir()?;
            Containerd::Managed(managed)
        }
    };
    let server = ServerConfig { port: 10250, certificate_pem, client_ca_pem };
    // containerd receives these paths and would resolve relative ones against its own working directory.
    let (root_dir, logs) = (std::path::absolute(&args.dir)?, std::path::absolute(&args.pod_logs_dir)?);
    let mut config = KubeletConfig::new(name, ip, root_dir, containerd, server);
    config.cluster_cidr = response.pod_cidr.parse()?;
    config.cluster_dns = cluster_dns(response)?;
    config.cluster_domain.clone_from(&response.cluster_domain);
    config.cgroup_root = format!("/xebec-{}-{name}", args.cluster_id);
    config.cgroup_driver = args.cgroup_driver.unwrap_or(config.cgroup_driver);
    config.single_process_oom_kill = args.single_process_oom_kill;
    config.prefers_host_layout = !args.is_local();
    config.fencing.state_dir = run_dir(&args.cluster_id).join(name).join("fence");
    config.fencing.watchdog.clone_from(&args.fencing_watchdog);
    config.pod_logs_dir = logs;
    config.container_logs_dir = Some("/var/log/containers".into());
    (config.node_labels, config.node_taints) = (args.node.labels(), args.node.taints());
    config.external_ip = args.node.node_external_ip;
    config.pods_max = args.node.max_pods.unwrap_or(config.pods_max);
    if !components.has(Component::Cni) {
        config.pod_network = PodNetwork::External;
    }
    config.cni_conf_dir = cni_dir(&args.cni_conf_dir, "/etc/cni/net.d")?;
    config.has_local_path = components.has(Component::LocalPath);
    config.has_external_cloud_provider = components.cloud_provider == CloudProvider::External;
    config.provider_id.clone_from(&args.provider_id);
    if let PodNetwork::Bridge { mtu, .. } = &mut config.pod_network {
        *mtu = args.pod_mtu.unwrap_or(*mtu);
    }
    config.resolv_conf.clone_from(&args.resolv_conf);
    config.image_dir.clone_from(&args.image_dir);
    config.static_pods_dir.clone_from(&args.static_pods);
    if let Some(thresholds) = &args.eviction_hard {
        config.eviction_hard.clone_from(thresholds);
    }
    config.eviction_soft.clone_from(&args.eviction_soft);
    config.eviction_soft_grace_period.clone_from(&args.eviction_soft_grace_period);
    config.eviction_pod_grace_max = Duration::from_secs(args.eviction_max_pod_grace_period);
    config.kube_reserved = args.kube_reserved();
    config.system_reserved.clone_from(&args.system_reserved);
    config.image_gc_high_percent = args.image_gc_high_threshold;
    config.image_gc_low_percent = args.image_gc_low_threshold;
    config.image_gc_age_min = args.minimum_image_ttl_duration;
    Ok(config)
}

fn proxy_config(args: &WorkerArgs, name: &str, ip: Ipv4Addr, response: &JoinResponse) -> Result<ProxyConfig> {
    if let (Some(file), false) = (&args.resolv_conf, args.teardown) {
        files::read_to_string(file).context("invalid --resolv-conf")?;
    }
    let address =
        |url: &http::Uri| Some(SocketAddrV4::new(url.host()?.parse().ok()?, url.port_u16().unwrap_or(443)));
    let components = args.switches.apply(response.components.clone());
    ensure!(
        components.has(Component::Dns)
            || (args.node.dns_host.is_empty() && args.node.dns_stub_domain.is_empty()),
        "--dns-host and --dns-stub-domain have no effect with --disable dns; configure the replacement instead"
    );
    Ok(ProxyConfig {
        replaced: Replaced {
            services: !components.has(Component::Proxy),
            dns: !components.has(Component::Dns),
            pod_network: !components.has(Component::Cni),
        },
        node_name: name.to_owned(),
        node_ip: ip,
        pod_cidr: response.pod_cidr.parse()?,
        service_cidr: response.service_cidr.parse()?,
        cluster_domain: response.cluster_domain.clone(),
        cluster_dns: cluster_dns(response)?,
        dns_listen: DNS_LISTEN,
        upstream_dns: Vec::new(),
        resolv_conf: args.resolv_conf.clone(),
        api_servers: servers(&args.server, response)?.iter().filter_map(address).collect(),
        dns_overrides: proxy::DnsOverrides {
            hosts: args.node.dns_host.clone(),
            stub_domains: args.node.dns_stub_domain.clone(),
        },
    })
}

fn cluster_dns(response: &JoinResponse) -> Result<Ipv4Addr> {
    match response.cluster_dns {
        IpAddr::V4(address) => Ok(address),
        IpAddr::V6(address) => bail!("the cluster DNS address {address} is not IPv4"),
    }
}

/// Makes a colocated worker exit with its master, and undoes the master's tuning, which containers would otherwise
/// inherit.
fn detach_from_master(master: u32) -> Result<()> {
    set_parent_process_death_signal(Some(Signal::TERM)).context("failed to set the parent death signal")?;
    // No signal comes for a parent that has exited already.
    ensure!(std::os::unix::process::parent_id() == master, "the master has exited");
    setpriority_process(None, 0).context("failed to reset the process priority")?;
    set_thp_disable(false).context("failed to re-enable transparent huge pages")
}
