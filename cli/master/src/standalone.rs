//! The flags and the setup of a standalone master, which is one that `xebec up` does not manage.

use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use apimachinery::names;
use auth::JoinToken;
use clap::Args;
use cluster::bootstrap::endpoint::Endpoint;
use cluster::bootstrap::join_client::check_servers;
use cluster::bootstrap::local_cluster::{Cluster, ClusterDir};
use cluster::bootstrap::master_config::MasterConfig;
use cluster::bootstrap::master_join::{DEFAULT_TTL, Joining};
use cluster::bootstrap::multi_host::{self, NamedAddress, NewCluster, SetupOptions, SharedConfig};
use cluster::bootstrap::{preflight, relocation, worker_join};
use cluster::flags::components::ComponentArgs;
use cluster::flags::networking::NetworkingArgs;
use cluster::flags::node::NodeArgs;
use cluster::networking::{API_PORT, Networking, OTHER_HOST_PORTS, resolve};
use cluster::pki::{ca_rotation, join_token, x509};
use cluster::{files, process, systemd};
use component_base::Tasks;
use component_base::env;
use http::Uri;
use http::uri::Authority;
use store::{MemberKind, Store, StoreHandle};

use crate::loopback::Loopback;
use crate::master_tokens::MasterTokens;
use crate::node;

/// The IDs of the flags that do not apply to a master of `xebec up`.
pub(crate) const FLAGS: [&str; 25] = [
    "name",
    "address",
    "new_cluster",
    "masters",
    "server",
    "token",
    "token_file",
    "dir",
    "vip",
    "control_plane_endpoint",
    "tls_san",
    "bind_address",
    "node",
    "service_cidr",
    "pod_cidr",
    "cluster_domain",
    "disable",
    "cloud_provider",
    "load_balancer_pool",
    "allowed_external_ips",
    "https_listen_port",
    "service_node_port_range",
    "default_not_ready_toleration_seconds",
    "default_unreachable_toleration_seconds",
    "enable_admission_plugins",
];
/// The value that removes a saved setting.
const NONE: &str = "none";
/// The smallest number of masters that tolerates a failure.
const MASTERS_RECOMMENDED: usize = 3;

#[derive(Args, Clone, Debug)]
pub(crate) struct StandaloneArgs {
    /// Create a cluster and print the command that joins the next master. Use on the first master only.
    #[arg(long, conflicts_with_all = ["server", "token", "token_file"])]
    new_cluster: bool,
    /// URL of a master of the cluster to join, such as https://10.0.0.1:6443. Only needed for the first start.
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    server: Vec<Uri>,
    /// Master token, from `xebec token create --master`. Only needed for the first start.
    #[arg(long)]
    token: Option<String>,
    /// File that contains the master token.
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    token_file: Option<PathBuf>,
    /// Name of this master [default: the hostname at the first start, and afterwards the saved name].
    #[arg(long)]
    name: Option<String>,
    /// IPv4 address or DNS name of this host [default: at the first start, the source address of the route to the
    /// cluster; afterwards, the saved address].
    #[arg(long, visible_alias = "node-ip", conflicts_with = "masters")]
    address: Option<String>,
    /// Port of the API servers. Chosen with --new-cluster, and inherited by joining masters [default: 6443].
    #[arg(long, alias = "secure-port", value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    https_listen_port: Option<u16>,
    /// Start a new cluster with all of these masters, instead of joining them by token. The others need a copy of
    /// this master's `cluster` directory.
    #[arg(long, value_name = "NAME=ADDRESS", value_delimiter = ',', requires = "new_cluster")]
    masters: Vec<NamedAddress>,
    /// Directory for the master's configuration and data.
    #[arg(long, default_value = "/var/lib/xebec")]
    dir: PathBuf,
    /// Virtual IP for the API: an unused address in the masters' subnet, which moves to whichever master is the leader;
    /// `none` removes it. The master remembers the value, and masters that join inherit it.
    #[arg(long, value_name = "ADDRESS")]
    vip: Option<String>,
    /// Address of an external load balancer, for the certificate and the kubeconfig; `none` removes it. The master
    /// remembers the value, and masters that join inherit it.
    #[arg(long, value_name = "HOST[:PORT]")]
    control_plane_endpoint: Option<String>,
    /// Further DNS name or IP address for the serving certificate; `none` removes all. Can be repeated. The master
    /// remembers the value, and masters that join inherit it.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    tls_san: Vec<String>,
    /// Address on which the API server listens besides --address and 127.0.0.1; 0.0.0.0 means all. Can be repeated.
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',')]
    bind_address: Vec<Ipv4Addr>,
    /// Also run pods on this host, as a node with the master's name.
    #[arg(long)]
    node: bool,
    #[command(flatten)]
    node_args: NodeArgs,
    /// Flag of `xebec worker` for the node, such as --worker-arg=--static-pods=/etc/pods. Can be repeated.
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true, requires = "node")]
    worker_arg: Vec<String>,
    #[command(flatten)]
    networking: NetworkingArgs,
    #[command(flatten)]
    components: ComponentArgs,
}

impl StandaloneArgs {
    /// Creates, joins or reopens the cluster in `--dir`. Returns the master's configuration, and whether this is its
    /// first start. Nothing is saved before the flags and the host have passed their checks.
    pub(crate) fn prepare(&self) -> Result<(MasterConfig, bool)> {
        if let (false, Some(flag)) = (self.node, self.node_args.to_args().first()) {
            bail!("{flag} has no effect on a master that is not a node; add --node, or omit it");
        }
        let dir = std::path::absolute(&self.dir)?;
        let name =
            self.name.clone().or_else(|| multi_host::owner(&dir)).map_or_else(process::hostname, Ok)?;
        let errors = names::dns1123_subdomain(&name);
        ensure!(
            errors.is_empty(),
            "invalid master name {name:?}; pass another with --name: {}",
            errors.join(", ")
        );
        let address = self.address.as_deref().map(resolve).transpose().context("invalid --address")?;
        let mut options = SetupOptions { name, dir, address, new_cluster: None };
        let is_first_start = !multi_host::has_cluster(&options.dir);
        if !is_first_start {
            self.reopen(&mut options)?;
        } else if Cluster::read(&ClusterDir::new(&options.dir)?).is_ok() {
            bail!("{} belongs to a cluster of `xebec up`; choose another --dir", options.dir.display());
        } else if self.new_cluster {
            self.create(&mut options)?;
        } else if !self.server.is_empty() {
            process::current_thread_runtime()?.block_on(self.join(&mut options))?;
        }
        if is_first_start {
            worker_join::forget_leader_floor(&options.dir.join("worker"))?;
        }
        let (mut config, notes) = multi_host::prepare(&options, cluster::pki::now())?;
        notes.messages.iter().for_each(|line| tracing::info!("{line}"));
        notes.recovery_key.map(|key| key.show()).transpose()?;
        let port = config.networking.api_port;
        if self.bind_address.contains(&Ipv4Addr::UNSPECIFIED) {
            config.api_addresses = vec![(Ipv4Addr::UNSPECIFIED, port).into()];
        } else {
            for address in self.bind_address.iter().map(|ip| SocketAddr::from((*ip, port))) {
                if !config.api_addresses.contains(&address) {
                    config.api_addresses.push(address);
                }
            }
        }
        Ok((config, is_first_start))
    }

    fn create(&self, options: &mut SetupOptions) -> Result<()> {
        let api_port = self.https_listen_port.unwrap_or(API_PORT);
        ensure!(
            !OTHER_HOST_PORTS.contains(&api_port),
            "--https-listen-port {api_port} has another use on the hosts; choose none of {OTHER_HOST_PORTS:?}"
        );
        let (name, networking) =
            (options.name.clone(), Networking { api_port, ..self.networking.for_cluster(0)? });
        let endpoint = self.endpoint(Endpoint::default(), &networking)?;
        let mut masters = self.masters.clone();
        if masters.is_empty() {
            let address = options.address.map_or_else(|| preflight::default_address(endpoint.vip), Ok)?;
            masters.push(NamedAddress { name: name.clone(), address });
        }
        let own = masters.iter().find(|master| master.name == name);
        let address = own.with_context(|| format!("--masters does not include this master, {name}"))?.address;
        self.check_host(&options.dir, address, api_port)?;
        preflight::check_cidrs(&networking, address)?;
        if let Some(vip) = endpoint.vip {
            preflight::virtual_ip_link(vip, address)?;
            preflight::check_unused(vip)?;
        }
        endpoint.write(&multi_host::shared_dir(&options.dir))?;
        options.new_cluster = Some(NewCluster { masters, networking });
        Ok(())
    }

    async fn join(&self, options: &mut SetupOptions) -> Result<()> {
        check_servers(&self.server)?;
        let token =
            self.token()?.context("--server needs --token; create one with `xebec token create --master`")?;
        options.address.map(preflight::check_address).transpose()?;
        let (dir, name) = (&options.dir, &options.name);
        let joining = Joining::new(dir, name, &self.server, &token)?;
        let found = joining.dry_run().await?;
        ensure!(
            !found.cluster.is_rehearsal,
            "--server is a rehearsal of a restore, which has only one master"
        );
        preflight::check_clock(env::now().duration_since(found.time))?;
        let masters = found.cluster.current();
        let address = options
            .address
            .map_or_else(|| preflight::default_address(masters.values().next().copied()), Ok)?;
        self.check_host(dir, address, found.cluster.networking.api_port)?;
        self.ensure_matches(&found.cluster.networking)?;
        preflight::check_cidrs(&found.cluster.networking, address)?;
        found.cluster.clone().add(name, address)?;
        ensure!(
            !found.has_node || masters.contains_key(name),
            "a Node named {name} exists; choose another --name, or run `kubectl delete node {name}` if its host is gone"
        );
        let endpoint = self.endpoint(found.endpoint.clone(), &found.cluster.networking)?;
        ensure!(
            endpoint.components == found.endpoint.components,
            "--disable, --cloud-provider, --load-balancer-pool, --service-node-port-range or a default toleration \
             contradicts the cluster's setting; omit it, or first restart the other masters with it"
        );
        ensure!(
            endpoint.vip == found.endpoint.vip,
            "--vip contradicts the cluster's virtual IP, {}; omit it, or first restart the other masters with it",
            found.endpoint.vip.map_or_else(|| NONE.to_owned(), |vip| vip.to_string())
        );
        endpoint.vip.map(|vip| preflight::virtual_ip_link(vip, address)).transpose()?;
        preflight::check_peers(masters.iter().filter(|(other, _)| *other != name))?;
        joining.complete().await?;
        endpoint.write(&multi_host::shared_dir(dir))?;
        options.address = Some(address);
        Ok(())
    }

    /// Checks the flags against the existing cluster, and saves those that change a setting.
    fn reopen(&self, options: &mut SetupOptions) -> Result<()> {
        let (dir, name) = (&options.dir, &options.name);
        let shared = multi_host::shared_dir(dir);
        let cluster = SharedConfig::read(&shared)?;
        self.ensure_matches(&cluster.networking)?;
        let known_cas = ca_rotation::chain(&shared, "ca")? + &files::read_to_string(&shared.join("ca.crt"))?;
        // The file may have been deleted after the join.
        if let Ok(Some(token)) = self.token()
            && x509::certificates(&known_cas)?.iter().all(|ca| token.check_ca(ca).is_err())
        {
            bail!(
                "{} belongs to another cluster than --token; delete it to join, or omit --token",
                dir.display()
            );
        }
        let saved = cluster.current().get(name).copied();
        if options.address.is_none() && saved.is_none() && !self.server.is_empty() {
            // The first start was interrupted after the join.
            options.address = Some(preflight::default_address(cluster.current().values().next().copied())?);
        }
        let previous = Endpoint::read(&shared)?;
        let endpoint = self.endpoint(previous.clone(), &cluster.networking)?;
        ensure!(
            !cluster.is_rehearsal || (endpoint.vip.is_none() && !self.node),
            "{} is a rehearsal of a restore, which takes no virtual IP and runs no pods; omit --vip and --node",
            dir.display()
        );
        if let Some(address) = options.address.or(saved) {
            preflight::check_address(address)?;
            endpoint.vip.map(|vip| preflight::virtual_ip_link(vip, address)).transpose()?;
            if let Some(saved) = saved.filter(|saved| *saved != address) {
                process::current_thread_runtime()?
                    .block_on(relocation::relocate(dir, name, saved, address))?;
                tracing::warn!(%address, "address changed; update the workers' --server and kubeconfigs that name the previous one");
            }
        }
        if endpoint != previous {
            endpoint.write(&shared)?;
            tracing::warn!(
                ?endpoint,
                "shared settings changed on this master; restart the others with the same flags"
            );
        }
        if !self.masters.is_empty() {
            options.new_cluster =
                Some(NewCluster { masters: self.masters.clone(), networking: cluster.networking });
        }
        Ok(())
    }

    /// Fails if a flag contradicts what was fixed when the cluster was created.
    fn ensure_matches(&self, networking: &Networking) -> Result<()> {
        let port = networking.api_port;
        ensure!(
            self.https_listen_port.is_none_or(|flag| flag == port),
            "the cluster was created with --https-listen-port {port}, which cannot be changed; omit the flag or create a new cluster"
        );
        self.networking.ensure_matches(networking)
    }

    fn check_host(&self, dir: &Path, address: Ipv4Addr, api_port: u16) -> Result<()> {
        tracing::info!(%address, "running preflight checks");
        preflight::check_address(address)?;
        preflight::check_ports(address, api_port)?;
        ensure!(!self.node || nix::unistd::geteuid().is_root(), "--node requires root; run with sudo");
        preflight::check_disk(dir)
    }

    fn token(&self) -> Result<Option<JoinToken>> {
        let from_file = self.token_file.as_deref().map(files::read_to_string).transpose()?;
        Ok(self.token.clone().or(from_file).map(|token| token.parse()).transpose()?)
    }

    /// Applies the flags to the saved shared settings.
    fn endpoint(&self, mut endpoint: Endpoint, networking: &Networking) -> Result<Endpoint> {
        let is_set = |value: &&String| *value != NONE;
        if self.vip.is_some() {
            let vip = self.vip.as_ref().filter(is_set).map(|vip| resolve(vip));
            endpoint.vip = vip.transpose().context("invalid --vip")?;
        }
        if self.control_plane_endpoint.is_some() {
            endpoint.control_plane_endpoint = self.control_plane_endpoint.as_ref().filter(is_set).cloned();
        }
        if !self.tls_san.is_empty() {
            endpoint.tls_sans = self.tls_san.iter().filter(is_set).map(|name| name.to_lowercase()).collect();
        }
        endpoint.components = self.components.apply(endpoint.components, networking, endpoint.vip)?;
        if let Some(text) = &endpoint.control_plane_endpoint {
            ensure!(
                text.parse::<Authority>().is_ok_and(|it| it.port_u16().is_some() || it.host() == text),
                "invalid --control-plane-endpoint {text:?}; use HOST or HOST:PORT, without a scheme"
            );
        }
        for name in endpoint.names() {
            let is_dns_name = names::dns1123_subdomain(name.strip_prefix("*.").unwrap_or(&name)).is_empty();
            ensure!(
                is_dns_name || name.parse::<IpAddr>().is_ok(),
                "{name:?} cannot be in a certificate; use a DNS name or an IP address, without a scheme or port"
            );
        }
        Ok(endpoint)
    }

    /// Fails if the worker of this master would reject its flags.
    pub(crate) fn check_node_flags(&self) -> Result<()> {
        if self.node {
            let mut trial = process::running_command();
            trial.args(["worker", "--print-build", "--colocated=0", "--server=https://localhost"]);
            let output = trial.args(self.node_args.to_args()).args(&self.worker_arg).output()?;
            ensure!(output.status.success(), "its worker: {}", String::from_utf8_lossy(&output.stderr));
        }
        Ok(())
    }

    /// Starts the node of this master, if it has one.
    pub(crate) fn start_node(
        &self,
        config: &MasterConfig,
        store: &StoreHandle,
        api: Loopback,
        tasks: &Tasks,
    ) -> Result<()> {
        if !self.node {
            return Ok(());
        }
        let dir = std::path::absolute(&self.dir)?.join("worker");
        node::start(config, store, &dir, &self.node_args, &self.worker_arg, api, tasks)
    }

    /// Warns about the number of voters. On the first start, also prints the command that joins the next master.
    pub(crate) async fn print_next_steps(
        &self,
        config: &MasterConfig,
        store: &Store,
        is_first_start: bool,
    ) -> Result<()> {
        let voters = store.members().iter().filter(|(_, kind)| *kind == MemberKind::Voter).count();
        if voters.is_multiple_of(2) {
            tracing::warn!(
                voters,
                "an even number of masters tolerates no more failures than one fewer; add a master"
            );
        }
        if !is_first_start {
            return Ok(());
        }
        let (name, url) = (&config.member.name, &config.member.client_url);
        if voters >= MASTERS_RECOMMENDED {
            return Ok(writeln!(
                std::io::stdout(),
                "{name} is ready as master {voters}. Check the cluster with `xebec status`."
            )?);
        }
        if systemd::is_stdout_journal() {
            tracing::info!("to add a master, run `xebec token create --master --print-join-command`");
            return Ok(());
        }
        let token = join_token::generate(&files::read_to_string(&config.pki.join("ca.crt"))?)?;
        let tokens = MasterTokens::new(config, store.client());
        let created = tokens.create(&token.parse::<JoinToken>()?.token, DEFAULT_TTL, None).await;
        created.map_err(|error| anyhow::anyhow!(error.message))?;
        let mut flags = String::from(if self.node { " --node" } else { "" });
        flags.extend(self.node_args.node_taint.iter().map(|taint| format!(" --node-taint {taint}")));
        Ok(writeln!(
            std::io::stdout(),
            "{name} is ready as master {voters} of {MASTERS_RECOMMENDED}. Run this on the next host; the token works \
             once and expires in {DEFAULT_TTL:#}:\n\n  xebec master --server {url} --token {token}{flags}\n"
        )?)
    }
}
