//! Runs a member that serves the etcd v3 API.
//!
//! Flags that mean the same as in etcd have the same names, so an existing unit file needs few changes.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Error, Result, anyhow, bail, ensure};
use clap::{Args, Command, Parser, ValueEnum};
use cluster::flags::timeouts::TimeoutArgs;
use cluster::pki::reloading;
use cluster::systemd;
use component_base::host::Host;
use component_base::{Health, Tasks};
use store::backup::RestoredState;
use store::etcd::{self, EtcdServer, Limits, Listen};
use store::{Bootstrap, Builder, Cluster, Exit, Store};
use tokio::signal::unix::{SignalKind, signal};

use crate::etcd_flags::{self, CompactionMode, Url};
use crate::other_flags::OtherFlags;
use crate::security::SecurityArgs;

/// etcd's defaults.
const CLIENT_URL: &str = "http://localhost:2379";
const PEER_URL: &str = "http://localhost:2380";

/// Flags of a store member. They are named after etcd's and read the same environment variables.
#[derive(Parser, Clone, Debug)]
pub struct StoreArgs {
    /// Name of this member.
    #[arg(long, env = "ETCD_NAME", default_value = "default")]
    pub name: String,
    /// Data directory [default: NAME.xebec].
    #[arg(long, env = "ETCD_DATA_DIR")]
    pub data_dir: Option<PathBuf>,
    /// URLs to listen on for client traffic.
    #[arg(long, env = "ETCD_LISTEN_CLIENT_URLS", value_delimiter = ',', default_value = CLIENT_URL)]
    listen_client_urls: Vec<String>,
    /// Further URLs to listen on for client traffic. Unlike in etcd, both kinds of URL serve gRPC and HTTP.
    #[arg(long, env = "ETCD_LISTEN_CLIENT_HTTP_URLS", value_delimiter = ',')]
    listen_client_http_urls: Vec<String>,
    /// Additional URLs that serve only /health and /metrics, without authentication (e.g. http://0.0.0.0:2381).
    #[arg(long, env = "ETCD_LISTEN_METRICS_URLS", value_delimiter = ',')]
    listen_metrics_urls: Vec<String>,
    /// Client URLs to advertise to the cluster.
    #[arg(long, env = "ETCD_ADVERTISE_CLIENT_URLS", value_delimiter = ',', default_value = CLIENT_URL)]
    advertise_client_urls: Vec<String>,
    /// URLs to listen on for peer traffic.
    #[arg(long, env = "ETCD_LISTEN_PEER_URLS", value_delimiter = ',', default_value = PEER_URL)]
    listen_peer_urls: Vec<String>,
    /// Peer URLs to advertise to the cluster.
    #[arg(long, env = "ETCD_INITIAL_ADVERTISE_PEER_URLS", value_delimiter = ',', default_value = PEER_URL)]
    initial_advertise_peer_urls: Vec<String>,
    /// Initial members of the cluster, as NAME=URL,NAME=URL [default: this member only].
    #[arg(long, env = "ETCD_INITIAL_CLUSTER")]
    initial_cluster: Option<String>,
    /// Whether to create a new cluster or join an existing one.
    #[arg(long, env = "ETCD_INITIAL_CLUSTER_STATE", value_enum, default_value = "new")]
    initial_cluster_state: ClusterState,
    /// Token that distinguishes clusters whose members have the same addresses.
    #[arg(long, env = "ETCD_INITIAL_CLUSTER_TOKEN", default_value = "etcd-cluster")]
    initial_cluster_token: String,
    #[command(flatten)]
    security: SecurityArgs,
    /// Size in bytes of keys and values, including history, above which writes are rejected; 0 means 2 GiB.
    #[arg(long, env = "ETCD_QUOTA_BACKEND_BYTES", default_value_t = 0)]
    quota_backend_bytes: u64,
    /// Maximum request size in bytes.
    #[arg(long, env = "ETCD_MAX_REQUEST_BYTES", default_value_t = Limits::default().request_bytes_max)]
    max_request_bytes: usize,
    /// Maximum number of operations in a transaction.
    #[arg(long, env = "ETCD_MAX_TXN_OPS", default_value_t = Limits::default().txn_ops_max)]
    max_txn_ops: usize,
    /// Lifetime of an unused auth token in seconds.
    #[arg(long, env = "ETCD_AUTH_TOKEN_TTL", default_value_t = 300)]
    auth_token_ttl: u64,
    /// Interval between progress notifications on watches that request them.
    #[arg(long, env = "ETCD_WATCH_PROGRESS_NOTIFY_INTERVAL", alias = "experimental-watch-progress-notify-interval", value_name = "DURATION", default_value = "10m", value_parser = etcd_flags::seconds)]
    watch_progress_notify_interval: Duration,
    /// History to retain: hours, a duration such as 5m, or a number of revisions, depending on --auto-compaction-mode.
    /// 0 disables auto-compaction [default: at least 10 minutes, and up to an hour while the history is smaller than
    /// 512 MiB].
    #[arg(long, env = "ETCD_AUTO_COMPACTION_RETENTION")]
    auto_compaction_retention: Option<String>,
    /// Unit of --auto-compaction-retention.
    #[arg(long, env = "ETCD_AUTO_COMPACTION_MODE", value_enum, default_value = "periodic")]
    auto_compaction_mode: CompactionMode,
    /// Number of writes that triggers a snapshot. Large stores take snapshots less often.
    #[arg(long, env = "ETCD_SNAPSHOT_COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    snapshot_count: Option<u64>,
    /// Number of log entries to keep after a snapshot, so that slow followers can catch up.
    #[arg(long, env = "ETCD_SNAPSHOT_CATCHUP_ENTRIES", alias = "experimental-snapshot-catchup-entries")]
    snapshot_catchup_entries: Option<u64>,
    /// Highest feature level (version of the replicated log's format) to enable. Use the previous release's level to
    /// keep a rollback possible [default: the highest level of this release].
    #[arg(long)]
    feature_level: Option<u32>,
    /// Number of threads that serve requests. One thread uses the least CPU per request; more threads increase
    /// throughput if there are idle cores.
    #[arg(long)]
    worker_threads: Option<usize>,
    #[command(flatten)]
    timeouts: TimeoutArgs,
    #[command(flatten)]
    other_flags: OtherFlags,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ClusterState {
    /// Create a new cluster together with the other initial members.
    New,
    /// Join a running cluster.
    Existing,
}

impl StoreArgs {
    /// Writes a restored state to the data directory of the member that these flags describe.
    pub async fn restore(&self, state: &RestoredState) -> Result<()> {
        self.review(&[])?;
        Ok(Store::builder(self.data_dir()).cluster(self.initial_cluster()?).restore(state).await?)
    }

    /// Warns of the flags and `variables` of etcd that have no effect, and fails on those that must not be ignored.
    fn review(&self, variables: &[(String, String)]) -> Result<()> {
        for warning in self.other_flags.review(variables)? {
            tracing::warn!("{warning}");
        }
        Ok(())
    }

    fn data_dir(&self) -> PathBuf {
        self.data_dir.clone().unwrap_or_else(|| PathBuf::from(format!("{}.xebec", self.name)))
    }

    /// Parses `--initial-cluster` and the flags that go with it.
    fn cluster(&self) -> Result<Cluster> {
        let own_urls = self.initial_advertise_peer_urls.iter().map(|url| format!("{}={url}", self.name));
        let list = self.initial_cluster.clone().unwrap_or_else(|| own_urls.collect::<Vec<_>>().join(","));
        let mut members = Vec::new();
        for entry in list.split(',') {
            let (name, url) =
                entry.trim().split_once('=').with_context(|| format!("{entry:?} is not NAME=URL"))?;
            members.push((name, Url::parse(url)?.authority));
        }
        let bootstrap = match self.initial_cluster_state {
            ClusterState::New => Bootstrap::NewCluster,
            ClusterState::Existing => Bootstrap::Join,
        };
        let cluster = Cluster::new(&self.name, members)
            .token(&self.initial_cluster_token)
            .client_url(self.advertise_client_urls.join(","))
            .bootstrap(bootstrap);
        ensure!(
            cluster.peer_address().is_some(),
            "--initial-cluster does not include this member, {:?}",
            self.name
        );
        Ok(cluster)
    }

    /// Like [`StoreArgs::cluster`], but also checks the list against `--initial-advertise-peer-urls`, which only
    /// matters for a member with no data.
    fn initial_cluster(&self) -> Result<Cluster> {
        let cluster = self.cluster()?;
        let listed = cluster.peer_address().unwrap_or_default();
        let advertised = Url::parse_all(&self.initial_advertise_peer_urls)?;
        ensure!(
            advertised.iter().any(|url| listed.split(',').any(|address| address == url.authority)),
            "--initial-cluster has {listed} for {:?}, but --initial-advertise-peer-urls has {}",
            self.name,
            self.initial_advertise_peer_urls.join(",")
        );
        Ok(cluster)
    }

    /// Returns the URLs at which other members may call this one. A member with data needs only one of the two flags.
    fn advertised_peer_urls(&self) -> Result<Vec<Url>> {
        let mut urls = Url::parse_all(&self.initial_advertise_peer_urls)?;
        for authority in self.cluster()?.peer_address().into_iter().flat_map(|listed| listed.split(',')) {
            urls.push(Url { tls: true, authority: authority.to_owned() });
        }
        Ok(urls)
    }

    async fn builder(&self) -> Result<Builder> {
        let urls = Url::parse_all(&self.listen_peer_urls)?;
        let tls = urls.first().context("--listen-peer-urls must not be empty")?.tls;
        ensure!(urls.iter().all(|url| url.tls == tls), "--listen-peer-urls has both http and https");
        let builder = self.timeouts.apply(Store::builder(self.data_dir()))?;
        let mut builder = match self.security.peer_tls(tls, &self.advertised_peer_urls()?)? {
            Some(tls) => builder.peer_tls(tls),
            None if self.security.allow_plaintext => builder.insecure_peers(),
            None => builder.insecure_loopback_peers(),
        };
        let cluster = if builder.has_data().await? { self.cluster()? } else { self.initial_cluster()? };
        builder = builder.cluster(cluster);
        for url in &urls {
            builder = builder.listen_peers(self.security.resolve(url).await?);
        }
        if self.quota_backend_bytes > 0 {
            builder = builder.quota_bytes(self.quota_backend_bytes);
        }
        if let Some(count) = self.snapshot_count {
            builder = builder.snapshot_count(count);
        }
        if let Some(count) = self.snapshot_catchup_entries {
            builder = builder.snapshot_catchup_entries(count);
        }
        if let Some(level) = self.feature_level {
            builder = builder.feature_level(level);
        }
        if let Some(retention) = &self.auto_compaction_retention {
            builder = builder.auto_compaction(etcd_flags::retention(self.auto_compaction_mode, retention)?);
        }
        Ok(builder)
    }

    async fn client_listeners(&self) -> Result<Vec<Listen>> {
        let clients =
            Url::parse_all(&[&self.listen_client_urls[..], &self.listen_client_http_urls].concat())?;
        let metrics = Url::parse_all(&self.listen_metrics_urls)?;
        let source = self.security.client_tls(&[&clients[..], &metrics].concat())?;
        let tls = |url: &Url| if url.tls { source.clone() } else { None };
        let mut listen = Vec::new();
        for url in &clients {
            let address = self.security.resolve(url).await?;
            listen.push(Listen { address, tls: tls(url), metrics_only: false });
        }
        for url in &metrics {
            listen.push(Listen { address: url.lookup().await?, tls: tls(url), metrics_only: true });
        }
        Ok(listen)
    }
}

/// Returns the environment variables that no flag of [`StoreArgs`] reads.
fn unread_variables() -> Vec<(String, String)> {
    let command = StoreArgs::augment_args(Command::new("store"));
    let unread = std::env::vars_os()
        .filter(|(name, _)| command.get_arguments().all(|flag| flag.get_env() != Some(name)));
    unread
        .map(|(name, value)| (name.to_string_lossy().into_owned(), value.to_string_lossy().into_owned()))
        .collect()
}

/// Runs `xebec store` without a subcommand.
pub fn run(args: &StoreArgs) -> Result<()> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let runtime = match args.worker_threads.unwrap_or((cores / 2).clamp(1, 4)) {
        0 | 1 => tokio::runtime::Builder::new_current_thread().enable_all().build()?,
        threads => {
            tokio::runtime::Builder::new_multi_thread().worker_threads(threads).enable_all().build()?
        }
    };
    runtime.block_on(serve(args))
}

async fn serve(args: &StoreArgs) -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    args.review(&unread_variables())?;
    // A mistake in these flags must not leave a data directory behind.
    let listen = args.client_listeners().await?;
    let tasks = Tasks::new(&Health::default());
    reloading::start(&tasks)?;
    let store = args.builder().await?.start().await.map_err(|error| explain(args, error))?;
    let server = start_etcd_api(args, &store, listen).await?;
    tracing::info!(
        member = args.name,
        id = format!("{:x}", store.member().id.0),
        cluster = store.cluster_id().trim_start_matches('0'),
        clients = store.member().client_url,
        "store is serving"
    );
    let exit = tokio::select! {
        _ = terminate.recv() => None,
        _ = interrupt.recv() => None,
        exit = notify_and_wait(&store) => Some(exit),
    };
    store.retire().await;
    server.shutdown().await;
    store.shutdown().await;
    match exit {
        None => Ok(()),
        Some(Exit::Failed(reason)) => bail!("the store of {} stopped: {reason}", args.name),
    }
}

/// Reports readiness to systemd once the cluster has a leader, as etcd does, and waits until the member exits.
async fn notify_and_wait(store: &Store) -> Exit {
    if store.ready().await.is_ok() {
        // Test frameworks and container health checks wait for these words of etcd.
        tracing::info!("ready to serve client requests");
        systemd::notify_ready();
    }
    store.wait().await
}

/// Adds the operator's next step to a startup error.
fn explain(args: &StoreArgs, error: store::Error) -> Error {
    match error {
        store::Error::WipedMember { id, .. } => anyhow!(
            "{error}; remove it from the cluster (member remove {:x}), add it again, and start it with \
             --initial-cluster-state existing",
            id.0
        ),
        store::Error::EtcdDataDir(_) => anyhow!(
            "{error}; take one with `etcdctl snapshot save`, then run `xebec snapshot restore FILE` with a new \
             --data-dir"
        ),
        store::Error::Replica(_) | store::Error::Io { .. } => Error::new(error).context(format!(
            "{} cannot start on the data directory {}",
            args.name,
            args.data_dir().display()
        )),
        error => error.into(),
    }
}

async fn start_etcd_api(args: &StoreArgs, store: &Store, listen: Vec<Listen>) -> Result<EtcdServer> {
    let limits = Limits {
        request_bytes_max: args.max_request_bytes,
        call_memory_bytes: usize::try_from(Host::detect().memory_bytes / 4).unwrap_or(usize::MAX),
        txn_ops_max: args.max_txn_ops,
        token_ttl: Duration::from_secs(args.auth_token_ttl),
        progress_interval: args.watch_progress_notify_interval.max(Duration::from_millis(100)),
        ..Limits::default()
    };
    Ok(etcd::serve(store, listen, limits).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: &str = "a=http://127.0.0.1:1,b=http://127.0.0.1:2,c=http://127.0.0.1:3";

    fn args(flags: &[&str]) -> Result<StoreArgs> {
        Ok(StoreArgs::try_parse_from([&["store"], flags].concat())?)
    }

    fn cluster(flags: &[&str]) -> Result<Cluster> {
        args(flags)?.initial_cluster()
    }

    #[tokio::test]
    async fn etcd_data_directory_is_rejected_with_migration_steps() -> Result<()> {
        let dir = tempfile::tempdir()?;
        std::fs::create_dir_all(dir.path().join("member/snap"))?;
        let args = args(&["--data-dir", &dir.path().to_string_lossy()])?;
        let error = explain(&args, args.builder().await?.start().await.expect_err("etcd's data directory"));
        assert!(error.to_string().contains("xebec snapshot restore"), "{error}");
        Ok(())
    }

    #[tokio::test]
    async fn timeout_flags_take_effect_or_are_rejected() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let start = async |flags: &[&str]| {
            let store = args(flags)?.timeouts.apply(Store::builder(dir.path()))?.start().await?;
            let millis = store.status().election_millis;
            store.shutdown().await;
            anyhow::Ok(millis)
        };
        assert_eq!(start(&["--election-timeout", "1500", "--heartbeat-interval", "150"]).await?, 1500);
        let error =
            start(&["--election-timeout=400", "--heartbeat-interval=100"]).await.expect_err("too close");
        assert!(format!("{error:#}").contains("a fifth of the election timeout"), "{error:#}");
        Ok(())
    }

    #[tokio::test]
    async fn plain_http_on_the_network_needs_a_flag() -> Result<()> {
        let public = "--listen-client-urls=http://0.0.0.0:1";
        let error = args(&[public])?.client_listeners().await.err().context("accepted")?;
        assert!(error.to_string().contains("--allow-plaintext or XEBEC_ALLOW_PLAINTEXT=true"), "{error}");
        args(&[public, "--allow-plaintext"])?.client_listeners().await?;
        args(&["--listen-metrics-urls=http://0.0.0.0:1"])?.client_listeners().await?;
        Ok(())
    }

    #[test]
    fn member_keeps_all_of_its_peer_urls() -> Result<()> {
        let urls = "http://127.0.0.1:1,http://127.0.0.1:4";
        let alone = cluster(&["--initial-advertise-peer-urls", urls])?;
        assert_eq!(alone.peer_address(), Some("127.0.0.1:1,127.0.0.1:4"));
        let list = format!("{CLUSTER},a=http://127.0.0.1:4");
        let one_of_three =
            cluster(&["--name", "a", "--initial-advertise-peer-urls", urls, "--initial-cluster", &list])?;
        assert_eq!(one_of_three.peer_address(), alone.peer_address());
        Ok(())
    }

    #[test]
    fn contradictory_flags_are_rejected() {
        let error = cluster(&["--name", "d", "--initial-cluster", CLUSTER]).expect_err("unknown name");
        assert!(error.to_string().contains("does not include this member, \"d\""), "{error}");
        let error = cluster(&["--name", "a", "--initial-cluster", CLUSTER]).expect_err("different URL");
        assert!(error.to_string().contains("--initial-advertise-peer-urls"), "{error}");
        assert!(cluster(&["--initial-advertise-peer-urls", "127.0.0.1:1"]).is_err());
    }

    #[test]
    fn kubeadm_etcd_flags_are_accepted() {
        let args = args(&[
            "--advertise-client-urls=https://10.0.0.1:2379",
            "--cert-file=/etc/kubernetes/pki/etcd/server.crt",
            "--client-cert-auth=true",
            "--data-dir=/var/lib/etcd",
            "--experimental-initial-corrupt-check=true",
            "--experimental-watch-progress-notify-interval=5s",
            "--initial-advertise-peer-urls=https://10.0.0.1:2380",
            "--initial-cluster=a=https://10.0.0.1:2380",
            "--key-file=/etc/kubernetes/pki/etcd/server.key",
            "--listen-client-urls=https://127.0.0.1:2379,https://10.0.0.1:2379",
            "--listen-metrics-urls=http://127.0.0.1:2381",
            "--listen-peer-urls=https://10.0.0.1:2380",
            "--name=a",
            "--peer-cert-file=/etc/kubernetes/pki/etcd/peer.crt",
            "--peer-client-cert-auth=true",
            "--peer-key-file=/etc/kubernetes/pki/etcd/peer.key",
            "--peer-trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt",
            "--snapshot-count=10000",
            "--trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt",
        ]);
        let args = args.expect("valid flags");
        assert!(args.security.client_cert_auth && args.security.peer_client_cert_auth);
        assert_eq!(args.watch_progress_notify_interval, Duration::from_secs(5));
        assert_eq!(args.initial_cluster().expect("valid flags").peer_address(), Some("10.0.0.1:2380"));
    }
}
