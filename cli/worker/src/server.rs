//! Assembles a worker: joins the cluster, follows the holder of the leader lease, renews the certificates, and has the
//! [`WorkerHost`] run the node. `xebec worker` and the cluster simulator share this code.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use client::Informers;
use client::tls::{ClientTls, Trust};
use client::transport::{ConnectConfig, ConnectError, connect, connect_lazy};
use cluster::bootstrap::join_client::check_servers;
use cluster::bootstrap::worker_join::{leader_floor, load_or_join, saved_name};
use cluster::components::Components;
use cluster::pki::node_cert_rotation::CertificateRotator;
use cluster::pki::node_credentials::Purpose;
use futures::future::BoxFuture;
use kubelet::{KubeletConfig, ShutdownConfig};
use proxy::ProxyConfig;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::config::{kubelet_config, node_name, proxy_config};
use crate::flags::WorkerArgs;
use crate::leader_history;
use crate::master_discovery::{discover_masters, servers};

/// The time to wait for a master at startup before running static pods without one.
const CONNECT_WAIT: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// What a worker needs from the machine on which it runs.
pub trait WorkerHost: Sync {
    /// Returns the address at which masters and other workers reach the node.
    fn node_ip(&self) -> Result<Ipv4Addr>;

    /// Returns the runtime that talks to the masters and renews the node's Lease. Work for pods must not block it.
    fn heartbeats(&self) -> Handle;

    /// Starts to listen for reasons to stop, such as SIGTERM or the loss of `node_ip`. The future completes when the
    /// worker must exit, with the outcome that it is to report.
    fn listen_for_stop(
        &self,
        node_ip: Ipv4Addr,
        shutdown: ShutdownConfig,
    ) -> Result<BoxFuture<'_, Result<()>>>;

    /// Starts the kubelet on the host's container runtime, and the components that keep the host's packet rules.
    fn start(&self, node: JoinedNode) -> BoxFuture<'_, Result<JoinSet<Result<()>>>>;
}

/// A node that has joined its cluster, and whose components are about to start.
pub struct JoinedNode {
    /// The kubelet's configuration, which the host may complete.
    pub kubelet: KubeletConfig,
    /// The configuration of the Service proxy.
    pub proxy: ProxyConfig,
    /// The built-in components that are enabled on this node.
    pub enabled: Components,
    /// The caches that the components share, so that the node receives each event once.
    pub informers: Arc<Informers>,
    /// Cancelled when the components must exit.
    pub stop: CancellationToken,
}

/// Runs a worker until `host` tells it to stop or one of its components exits.
pub fn serve<'a>(args: &'a WorkerArgs, host: &'a dyn WorkerHost) -> BoxFuture<'a, Result<()>> {
    Box::pin(join_and_serve(args, host))
}

async fn join_and_serve(args: &WorkerArgs, host: &dyn WorkerHost) -> Result<()> {
    let (name, shutdown) = (node_name(args)?, args.shutdown.config()?);
    if saved_name(&args.dir).is_none() {
        check_servers(&args.server)?;
    }
    let ip = host.node_ip()?;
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
    let (serving, serving_cert) = watch::channel(certificates.serving.clone());
    let mut kubelet_config = kubelet_config(args, &name, ip, &response, serving_cert, ca.subscribe())?;
    // The permits of fenced pods are running out, and the kubelet can have them extended without a leader.
    let wait = if kubelet::has_fenced_pods(&kubelet_config) { Duration::ZERO } else { CONNECT_WAIT };
    let heartbeats = host.heartbeats();
    let connection = match heartbeats.spawn(connect(config.clone(), wait)).await? {
        Err(error @ ConnectError::Unreachable { .. }) => {
            tracing::warn!(%error, "found no leader yet; starting only static pods until there is one");
            let _runtime = heartbeats.enter();
            connect_lazy(config)?
        }
        connected => connected?,
    };

    let stop = CancellationToken::new();
    let stopped = host.listen_for_stop(ip, shutdown.clone())?;
    let informers = Arc::new(Informers::new(connection.client()));
    kubelet_config.shutdown = shutdown;
    let client_tls = watch::Sender::new(tls(&certificates.client));
    kubelet_config.fencing.tls = Some(client_tls.subscribe());
    kubelet_config.fencing.runtime = Some(heartbeats);
    let token_key = watch::Sender::new(None);
    kubelet_config.token_key = token_key.subscribe();
    let proxy_config = proxy_config(args, &name, ip, &response)?;
    kubelet_config.checks = Some(kubelet::config::ChecksConfig {
        netns: args.netns.clone(),
        pod_cidr: proxy_config.pod_cidr,
        api_service: if proxy_config.replaced.services { None } else { proxy_config.service_cidr.nth(1) },
        has_dns: !proxy_config.replaced.dns,
    });
    let node = JoinedNode {
        kubelet: kubelet_config,
        proxy: proxy_config,
        enabled: args.switches.apply(response.components.clone()),
        informers: informers.clone(),
        stop: stop.clone(),
    };
    let mut components = host.start(node).await?;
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
    // If any component exits, the whole worker exits: a restart is better than a partly working node.
    let first = tokio::select! {
        outcome = stopped => Some(Ok(outcome)),
        exited = components.join_next() => exited,
        () = leader_history::follow(&args.dir, &connection, &informers, client_tls.subscribe()) => None,
        never = rotator.stay_admitted() => never,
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
