//! The worker role: kubelet and proxy of one node.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use auth::JoinToken;
use clap::Args;
use client::Informers;
use client::k8s_openapi::api::core::v1::Endpoints;
use client::kube::Api;
use client::tls::{ClientTls, Trust};
use client::transport::{ConnectConfig, ConnectError, Connection, connect, connect_lazy};
use http::Uri;
use kubelet::{Containerd, KubeletConfig, ManagedContainerd, ServerConfig};
use network::Namespace;
use network::namespace::DEFAULT_DIR;
use nix::sys::stat::{Mode, umask};
use nix::unistd::Uid;
use proxy::ProxyConfig;
use time::OffsetDateTime;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::join::{self, JoinAnswer};
use crate::master::duration;
use crate::node_certificates::{NodeCertificates, Owner, Purpose};
use crate::plan::{API_PORT, Cluster, Folder, Master, Worker};
use crate::{files, machine};

/// How long a first answer of a master is waited for before the node's own pods are run without one.
const CONNECT_WAIT: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// How often is looked whether there are new masters, and how many are known at most.
const MASTERS_LOOK: Duration = Duration::from_secs(60);
const MASTERS_KNOWN: usize = 16;
/// The node's own DNS listener, on its loopback interface: the address that upstream's node-local
/// cache uses.
const DNS_LISTEN: Ipv4Addr = Ipv4Addr::new(169, 254, 20, 10);

/// Runs a worker: kubelet and proxy of one node. Takes root.
#[derive(Args, Clone, Debug)]
pub(crate) struct WorkerArgs {
    /// URLs of masters, with commas between them.
    #[arg(long, value_delimiter = ',', required = true)]
    server: Vec<Uri>,
    /// The join token, as the cluster printed it. Needed once; the node's certificate is kept.
    #[arg(long)]
    token: Option<String>,
    /// A file that holds the join token.
    #[arg(long, conflicts_with = "token")]
    token_file: Option<PathBuf>,
    /// The node's name [default: the host's name].
    #[arg(long)]
    name: Option<String>,
    /// Where the worker keeps its data.
    #[arg(long, default_value = "/var/lib/xebec/worker")]
    dir: PathBuf,
    /// Where pods' logs are, for collectors on the node.
    #[arg(long, default_value = "/var/log/pods")]
    pod_logs_dir: PathBuf,
    /// The node's address, where masters and other workers reach it [default: the one that this host has on
    /// its way to the first server].
    #[arg(long)]
    node_ip: Option<Ipv4Addr>,
    /// Run in this network namespace instead of the present one.
    #[arg(long)]
    netns: Option<String>,
    /// The socket of a containerd that runs already [default: the worker starts its own].
    #[arg(long)]
    containerd: Option<PathBuf>,
    /// An image registry, as 10.0.0.1:5000, that speaks plain HTTP. May be given more than once.
    #[arg(long)]
    plain_http_registry: Vec<String>,
    /// A folder of JSON or YAML files, each a pod that this node runs by itself.
    #[arg(long)]
    static_pods: Option<PathBuf>,
    /// When pods are evicted, as memory.available<100Mi,nodefs.available<10% [default: upstream's].
    #[arg(long)]
    eviction_hard: Option<String>,
    /// When pods are evicted that are still above after a while, in the same words.
    #[arg(long, default_value = "")]
    eviction_soft: String,
    /// How long each soft threshold has to last, as memory.available=1m30s.
    #[arg(long, default_value = "")]
    eviction_soft_grace_period: String,
    /// The longest that a pod may take to end, in seconds, which a soft threshold evicts.
    #[arg(long, default_value_t = 0)]
    eviction_max_pod_grace_period: u64,
    /// What is kept from pods for the worker itself, as cpu=100m,memory=200Mi,ephemeral-storage=1Gi.
    #[arg(long, default_value = "")]
    kube_reserved: String,
    /// What is kept from pods for the rest of the system.
    #[arg(long, default_value = "")]
    system_reserved: String,
    /// Unused images are removed when the disk is fuller than this percentage; 100 keeps them.
    #[arg(long, default_value_t = 85, value_parser = clap::value_parser!(u8).range(0..=100))]
    image_gc_high_threshold: u8,
    /// Unused images are removed until the disk is no fuller than this percentage.
    #[arg(long, default_value_t = 80, value_parser = clap::value_parser!(u8).range(0..=100))]
    image_gc_low_threshold: u8,
    /// Unused images are kept at least this long after the worker saw them first, as 2m.
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = duration)]
    minimum_image_ttl_duration: Duration,
    /// Stop and remove everything the worker runs on this host, instead of running it.
    #[arg(long)]
    teardown: bool,
    /// Identifies the cluster in paths outside the worker's folder.
    #[arg(long, hide = true, default_value = "default")]
    cluster_id: String,
}

/// Runs `xebec worker`.
pub(crate) fn run(args: &WorkerArgs) -> Result<()> {
    ensure!(
        Uid::effective().is_root(),
        "a worker needs root, to run containers and to set up networks: start it with sudo"
    );
    // Where root's files are for root alone, those that this process and its containerd make for containers would
    // be, too: one that runs as somebody else could not read its own /etc/hosts, nor ConfigMaps in folders.
    umask(Mode::S_IWGRP | Mode::S_IWOTH);
    if let Some(name) = &args.netns {
        // Before the runtime starts threads: they all inherit the namespace.
        Namespace::open(&Path::new(DEFAULT_DIR).join(name))?.enter()?;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(if args.teardown {
        futures::future::Either::Left(tear_down(args))
    } else {
        futures::future::Either::Right(work(args))
    })
}

async fn work(args: &WorkerArgs) -> Result<()> {
    let name = node_name(args)?;
    let ip = args.node_ip.map_or_else(|| address_towards(&args.server), Ok)?;
    let (answer, own) = identity(args, &name, ip).await?;
    let tls = |pem: &str| ClientTls {
        trust: Trust::Ca(answer.ca.clone()),
        identity: Some((pem.to_owned(), pem.to_owned())),
    };
    let config = ConnectConfig {
        servers: servers(args, &answer)?,
        tls: tls(&own.client),
        bearer_token: None,
        follow_leader: true,
        user_agent: format!("xebec-worker/{}", env!("CARGO_PKG_VERSION")),
        request_timeout: REQUEST_TIMEOUT,
    };
    let connection = match connect(config.clone(), CONNECT_WAIT).await {
        Err(error @ ConnectError::Unreachable { .. }) => {
            tracing::warn!(%error, "until a master answers, only static pods are begun");
            connect_lazy(config)?
        }
        connected => connected?,
    };

    let stop = CancellationToken::new();
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let (serving, served) = watch::channel(own.serving.clone());
    // Both read the node's pods: each change of one is sent to it once.
    let informers = Arc::new(Informers::new(connection.client()));
    let kubelet =
        kubelet::run(kubelet_config(args, &name, ip, &answer, served)?, informers.clone(), stop.clone());
    let proxy = proxy::run(proxy_config(&name, ip, &answer)?, informers.clone(), stop.clone());
    let mut roles: JoinSet<Result<()>> = JoinSet::new();
    roles.spawn(async move { kubelet.await.context("the kubelet") });
    roles.spawn(async move { proxy.await.context("the proxy") });
    let owner = Owner { dir: &args.dir, name: &name, client: connection.client() };
    let as_client = owner.keep(Purpose::Client, own.client, |pem| Ok(connection.set_tls(&tls(pem))?));
    let as_server = owner.keep(Purpose::Serving, own.serving, |pem| {
        serving.send_replace(pem.to_owned());
        Ok(())
    });
    // A role that ends takes the worker with it: half a node is worse than one started again.
    let first = tokio::select! {
        _ = terminate.recv() => None,
        _ = interrupt.recv() => None,
        ended = roles.join_next() => ended,
        why = as_client => Some(Ok(Err(why))),
        why = as_server => Some(Ok(Err(why))),
        () = learn_masters(args, answer.clone(), &connection) => None,
    };
    stop.cancel();
    let mut outcome = first.transpose()?.unwrap_or(Ok(()));
    while let Some(ended) = roles.join_next().await {
        outcome = outcome.and(ended?);
    }
    informers.stop().await;
    outcome
}

/// The masters that are known: from the operator, and from the cluster.
fn servers(args: &WorkerArgs, answer: &JoinAnswer) -> Result<Vec<Uri>> {
    let mut servers: Vec<Uri> = args.server.clone();
    for server in &answer.servers {
        let server: Uri = server.parse().with_context(|| format!("{server} is not a URL"))?;
        if !servers.contains(&server) {
            servers.push(server);
        }
    }
    Ok(servers)
}

/// Learns for ever of masters that came later, for the next start too: some day those with which the worker
/// joined may all be gone.
async fn learn_masters(args: &WorkerArgs, mut answer: JoinAnswer, connection: &Connection) {
    let endpoints: Api<Endpoints> = Api::namespaced(connection.client(), "default");
    loop {
        tokio::time::sleep(MASTERS_LOOK).await;
        let found = endpoints.get("kubernetes").await.ok().and_then(|found| found.subsets);
        let live = found.into_iter().flatten().flat_map(|subset| subset.addresses.unwrap_or_default());
        let live = live.map(|address| format!("https://{}:{API_PORT}", address.ip));
        let Some(known) = with_new(live, &answer.servers) else { continue };
        answer.servers = known;
        let learnt = servers(args, &answer).and_then(|servers| {
            connection.set_servers(servers);
            files::write_json(&args.dir.join("cluster.json"), &answer)
        });
        if let Err(error) = learnt {
            tracing::warn!(error = format!("{error:#}"), "new masters are not remembered");
        }
    }
}

/// What is known once there are new ones, which come first; one that is away for a while is not forgotten.
fn with_new(live: impl Iterator<Item = String>, known: &[String]) -> Option<Vec<String>> {
    let mut all: Vec<String> = live.filter(|master| !known.contains(master)).collect();
    if all.is_empty() {
        return None;
    }
    all.extend_from_slice(known);
    all.truncate(MASTERS_KNOWN);
    Some(all)
}

async fn tear_down(args: &WorkerArgs) -> Result<()> {
    let name = node_name(args)?;
    let Ok((answer, own)) = kept(args) else {
        // It never joined: nothing runs.
        return Ok(());
    };
    // What a worker made on the host does not depend on its address.
    let ip = args.node_ip.unwrap_or(Ipv4Addr::UNSPECIFIED);
    let served = watch::channel(own.serving).1;
    kubelet::teardown(&kubelet_config(args, &name, ip, &answer, served)?).await?;
    proxy::teardown(DNS_LISTEN).await?;
    Ok(())
}

fn node_name(args: &WorkerArgs) -> Result<String> {
    if let Some(name) = &args.name {
        return Ok(name.clone());
    }
    let host = files::read_to_string(Path::new("/proc/sys/kernel/hostname"))?;
    Ok(host.trim().to_lowercase())
}

/// The address that this host has on its way to the first server: the others of the cluster are there, too.
fn address_towards(servers: &[Uri]) -> Result<Ipv4Addr> {
    let server = servers.first().context("invariant: --server is required")?;
    let unknown =
        || format!("this node's address towards {server} cannot be found out: say it with --node-ip ADDRESS");
    let host = server.host().with_context(unknown)?;
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    // Connecting such a socket looks up the way and sends nothing; so any port will do.
    socket.connect((host, API_PORT)).with_context(unknown)?;
    match socket.local_addr()?.ip() {
        IpAddr::V4(address) if !address.is_loopback() => Ok(address),
        address => bail!(
            "{server} is reached from {address}, where no other host reaches this node: say its address with \
             --node-ip ADDRESS"
        ),
    }
}

/// The node's certificates and what the cluster said on joining: kept from an earlier run, or by
/// joining now.
async fn identity(args: &WorkerArgs, name: &str, ip: Ipv4Addr) -> Result<(JoinAnswer, NodeCertificates)> {
    if let Ok((answer, own)) = kept(args)
        && own.are_valid(OffsetDateTime::now_utc())
    {
        return Ok((answer, own));
    }
    let token = match (&args.token, &args.token_file) {
        (Some(token), _) => token.clone(),
        (None, Some(file)) => files::read_to_string(file)?,
        (None, None) => bail!(
            "this worker has not joined a cluster yet, or was away until its certificate expired: say --token \
             TOKEN"
        ),
    };
    let token: JoinToken = token.trim().parse()?;
    let joined = join::join(&args.server, &token, name).await?;
    // Before anything is kept: the next start would not ask again.
    join::ensure_free(&args.server, &joined, name, ip).await?;
    let (answer, pair) = joined;
    let own = NodeCertificates::joined(&args.dir, &pair)?;
    files::write_json(&args.dir.join("cluster.json"), &answer)?;
    Ok((answer, own))
}

fn kept(args: &WorkerArgs) -> Result<(JoinAnswer, NodeCertificates)> {
    Ok((files::read_json(&args.dir.join("cluster.json"))?, NodeCertificates::read(&args.dir)?))
}

fn kubelet_config(
    args: &WorkerArgs,
    name: &str,
    ip: Ipv4Addr,
    answer: &JoinAnswer,
    certificate_pem: watch::Receiver<String>,
) -> Result<KubeletConfig> {
    let containerd = match &args.containerd {
        Some(socket) => Containerd::Endpoint(socket.clone()),
        None => {
            let mut managed = ManagedContainerd::debian(run_folder(&args.cluster_id).join(name));
            managed.plain_http_registries.clone_from(&args.plain_http_registry);
            Containerd::Managed(managed)
        }
    };
    let server = ServerConfig { port: 10250, certificate_pem, client_ca_pem: answer.ca.clone() };
    // The runtime is told paths in them, and would look for relative ones in folders of its own.
    let (folder, logs) = (std::path::absolute(&args.dir)?, std::path::absolute(&args.pod_logs_dir)?);
    let mut config = KubeletConfig::new(name, ip, folder, containerd, server);
    config.cluster_dns = cluster_dns(answer)?;
    config.cluster_domain.clone_from(&answer.cluster_domain);
    config.cgroup_root = format!("/xebec-{}-{name}", args.cluster_id);
    config.pod_logs_dir = logs;
    config.static_pods_dir.clone_from(&args.static_pods);
    if let Some(thresholds) = &args.eviction_hard {
        config.eviction_hard.clone_from(thresholds);
    }
    config.eviction_soft.clone_from(&args.eviction_soft);
    config.eviction_soft_grace_period.clone_from(&args.eviction_soft_grace_period);
    config.eviction_pod_grace_max = Duration::from_secs(args.eviction_max_pod_grace_period);
    config.kube_reserved.clone_from(&args.kube_reserved);
    config.system_reserved.clone_from(&args.system_reserved);
    config.image_gc_high_percent = args.image_gc_high_threshold;
    config.image_gc_low_percent = args.image_gc_low_threshold;
    config.image_gc_age_min = args.minimum_image_ttl_duration;
    Ok(config)
}

fn proxy_config(name: &str, ip: Ipv4Addr, answer: &JoinAnswer) -> Result<ProxyConfig> {
    Ok(ProxyConfig {
        node_name: name.to_owned(),
        node_ip: ip,
        pod_cidr: answer.pod_cidr.parse()?,
        service_cidr: answer.service_cidr.parse()?,
        cluster_domain: answer.cluster_domain.clone(),
        cluster_dns: cluster_dns(answer)?,
        dns_listen: DNS_LISTEN,
        upstream_dns: Vec::new(),
    })
}

fn cluster_dns(answer: &JoinAnswer) -> Result<Ipv4Addr> {
    match answer.cluster_dns {
        IpAddr::V4(address) => Ok(address),
        IpAddr::V6(address) => bail!("the cluster DNS address {address} is not IPv4"),
    }
}

/// Where a cluster's workers on this host keep sockets: paths of sockets must be short.
pub(crate) fn run_folder(cluster_id: &str) -> PathBuf {
    Path::new("/run/xebec").join(cluster_id)
}

/// When workers of `xebec up` evict: all of them share one machine with everything else on it, whose disk
/// is its owner's affair.
const UP_EVICTION: &str = "memory.available<100Mi";

/// The arguments of a worker of `xebec up`.
pub(crate) fn process_args(folder: &Folder, cluster: &Cluster, worker: &Worker) -> Vec<String> {
    let servers: Vec<String> = cluster.masters.iter().map(Master::url).collect();
    let mut args = vec!["worker".to_owned()];
    for (flag, value) in [
        ("--server", servers.join(",")),
        ("--token-file", folder.join_token().display().to_string()),
        ("--name", worker.name.clone()),
        ("--dir", folder.worker(&worker.name).display().to_string()),
        ("--netns", cluster.netns(worker)),
        ("--node-ip", worker.address.to_string()),
        ("--plain-http-registry", machine::registry_address(cluster)),
        ("--cluster-id", cluster.id.clone()),
        ("--static-pods", folder.worker(&worker.name).join("static-pods").display().to_string()),
        ("--eviction-hard", UP_EVICTION.to_owned()),
        ("--image-gc-high-threshold", "100".to_owned()),
    ] {
        args.extend([flag.to_owned(), value]);
    }
    args
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_masters_are_known_beside_those_that_are_away() {
        let masters = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<String>>();
        let known = masters(&["a", "b"]);
        assert_eq!(with_new(masters(&["b"]).into_iter(), &known), None);
        assert_eq!(with_new(masters(&["b", "c"]).into_iter(), &known), Some(masters(&["c", "a", "b"])));
    }

    #[test]
    fn a_node_is_not_known_by_a_loopback_address() {
        let refused = address_towards(&[Uri::from_static("https://127.0.0.1:6443")]).expect_err("loopback");
        assert!(refused.to_string().contains("--node-ip"), "{refused:#}");
    }
}
