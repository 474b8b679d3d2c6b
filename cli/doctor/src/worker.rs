//! Runs a worker's checks once, in its network namespace and with its credentials.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use client::k8s_openapi::api::core::v1::Node;
use client::tls::{ClientTls, Trust};
use cluster::pki::node_credentials::load_saved;
use cluster::process::current_thread_runtime;
use cluster::{files, status};
use http::Method;
use network::namespace::DEFAULT_DIR as NETNS_DIR;
use network::{Links, Namespace};
use problem_detector::cni::{self, Configuration};
use problem_detector::probe_pod::{ProbePod, Role};
use problem_detector::{Check, Config, Finding, Outcome, clock, disk, firewall, pod_network};
use rest::{Api, Direct};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::host;
use crate::report::Section;

/// A TLS handshake between two loaded hosts can take seconds.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: usize = 8 << 20;
/// The other nodes that are probed, all at once.
const PEERS_MAX: usize = 50;
/// The time that a worker that has just started gets to attach its probe pods, and another doctor to detach its own.
const PROBE_WAIT: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(100);
const START_WORKER: &str = "start it with `systemctl start xebec-worker`, or start its master or `xebec up`; if it \
                            exits, its log says why";

/// Examines the worker in `dir`. It must not be called within a runtime.
pub(crate) fn examine(dir: &Path) -> Result<Section> {
    let not_started = |error: anyhow::Error| {
        let mut section = Section::new(format!("worker in {}", dir.display()));
        let message = format!("the worker is not running this release: {error:#}");
        section.add("worker", Some(Finding::failure("WorkerNotRunning", message, START_WORKER)));
        Ok(section)
    };
    let config: Config = match files::read_json(&Config::file(dir)) {
        Ok(config) => config,
        Err(error) => return not_started(error),
    };
    let run = || Ok(current_thread_runtime()?.block_on(Box::pin(run_checks(&config))));
    let Some(name) = &config.netns else { return run() };
    match Namespace::open(&Path::new(NETNS_DIR).join(name)) {
        Ok(namespace) => namespace.run(run)?,
        Err(error) => not_started(error.into()),
    }
}

async fn run_checks(config: &Config) -> Section {
    let mut section = Section::new(format!("node {}", config.node_name));
    let kubelet = timeout(REQUEST_TIMEOUT, TcpStream::connect((config.node_ip, config.kubelet_port))).await;
    let is_running = matches!(kubelet, Ok(Ok(_)));
    let message = format!("no kubelet listens on {}:{}", config.node_ip, config.kubelet_port);
    section.add("worker", (!is_running).then(|| Finding::failure("WorkerNotRunning", message, START_WORKER)));
    section.add("disk", disk::check_writes(&config.dir));
    if config.cni_bin_dir.is_some() {
        section.add("container runtime", host::check_runtime());
    }
    let configuration = Configuration::read(&config.cni_conf_dir);
    section.add("CNI plugins", cni::check(configuration.as_ref(), config.cni_bin_dir.as_deref()));

    let view = View::fetch(config).await;
    section.add("masters", view.as_ref().err().map(unreachable_masters));
    if !is_running {
        return section;
    }
    let mut config = config.clone();
    let mut nodes = Vec::new();
    match view {
        Ok(view) => {
            section.add("clock", view.clock);
            section.add("conditions", check_conditions(&view.own));
            nodes = view.nodes;
        }
        // The masters are the backends of that Service.
        Err(_) => config.api_service = None,
    }
    let network = check_network(&config, configuration.as_ref(), &nodes).await;
    section.add("pod network", network.unwrap_or_else(|error| Outcome::Skipped(format!("{error:#}"))));
    section
}

/// What the masters know of a node.
struct View {
    own: Value,
    clock: Outcome,
    /// The first few nodes.
    nodes: Vec<Arc<Node>>,
}

impl View {
    /// Asks the first master that responds.
    async fn fetch(config: &Config) -> Result<View> {
        let (joined, certificates) = load_saved(&config.dir)?;
        let identity = Some((certificates.client.clone(), certificates.client));
        let tls = ClientTls { trust: Trust::Ca(joined.ca), identity };
        let mut errors = Vec::new();
        for server in &joined.servers {
            match View::fetch_from(&tls, server, &config.node_name).await {
                Ok(view) => return Ok(view),
                Err(error) => errors.push(format!("{server}: {error:#}")),
            }
        }
        Err(anyhow!(errors.join(", ")))
    }

    async fn fetch_from(tls: &ClientTls, server: &str, name: &str) -> Result<View> {
        let own = read(tls, server, &format!("/api/v1/nodes/{name}")).await?;
        let lease = format!("/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/{name}");
        let clock = clock::check(&read(tls, server, &lease).await?);
        let mut page: Value = read(tls, server, &format!("/api/v1/nodes?limit={PEERS_MAX}")).await?;
        Ok(View { own, clock, nodes: serde_json::from_value(page["items"].take())? })
    }
}

async fn read<T: DeserializeOwned>(tls: &ClientTls, server: &str, path: &str) -> Result<T> {
    let mut api = Api::direct(server, tls, Direct::default())?;
    api.response_bytes_max = RESPONSE_BYTES_MAX;
    let reply = api.request(Method::GET, path, None, REQUEST_TIMEOUT).await?;
    ensure!(reply.status.is_success(), "GET {path}: {}", reply.status);
    Ok(serde_json::from_slice(&reply.body)?)
}

fn unreachable_masters(error: &anyhow::Error) -> Finding {
    let message = format!("no master serves this node: {error:#}");
    // TLS failures reach this client only as messages.
    let remedy = if message.contains("not valid yet")
        || message.contains("expired")
        || message.contains("401")
    {
        "check the clocks of this host and of the masters with `timedatectl`; if they are right, join again with a new token"
    } else {
        "run `xebec status` on a master, and check that its firewall admits this host"
    };
    Finding::failure("MasterUnreachable", message, remedy)
}

/// Reports what only the running worker can know.
fn check_conditions(node: &Value) -> Outcome {
    let node = status::Node::of(node);
    let mut findings = Vec::new();
    if let Some(error) = node.error {
        findings.push(Finding::failure(
            "NotReady",
            format!("the node is not ready: {error}"),
            "see the worker's log",
        ));
    }
    let repeated = [Check::Network, Check::Cni, Check::Clock, Check::Disk].map(Check::condition);
    for problem in node.problems {
        if !repeated.iter().any(|kind| problem.starts_with(kind)) {
            findings.push(Finding::failure("Condition", problem, ""));
        }
    }
    findings.extend(node.warnings.into_iter().map(|warning| Finding::warning("Condition", warning, "")));
    Outcome::Checked(findings)
}

async fn check_network(
    config: &Config,
    configuration: Option<&Configuration>,
    nodes: &[Arc<Node>],
) -> Result<Outcome> {
    let bridge = cni::find_bridge(configuration).map_err(anyhow::Error::msg)?;
    let links = Links::open(None)?;
    // Abstract sockets belong to a network namespace, as the probe pod's address does.
    let lock_name = SocketAddr::from_abstract_name("xebec-doctor")?;
    let turn = async {
        loop {
            // The worker attaches its client after its server.
            if links.find(&Role::Client.link()).await?.is_some()
                && let Ok(lock) = UnixListener::bind_addr(&lock_name)
            {
                return anyhow::Ok(lock);
            }
            sleep(POLL).await;
        }
    };
    let waited = timeout(PROBE_WAIT, turn).await.ok();
    let _lock =
        waited.context("the worker has no probe pods yet, or another `xebec doctor` is running")??;
    let pod = match ProbePod::attach(&links, &bridge, Role::Doctor).await {
        Ok(pod) => pod,
        Err(error) => {
            let message = format!("cannot attach a pod to the network: {error:#}");
            let remedy = "restart the worker, and delete the pods of this node";
            return Ok(Some(Finding::failure("PodAttachFailed", message, remedy)).into());
        }
    };
    let peers = pod_network::choose_peers(nodes, &config.node_name, &config.node_name, PEERS_MAX);
    let mut findings = pod_network::check(&pod, &links, &bridge, config, &peers).await;
    links.delete(&Role::Doctor.link()).await?;
    firewall::explain(findings.iter_mut().collect(), config.pod_cidr).await;
    Ok(Outcome::Checked(findings))
}
