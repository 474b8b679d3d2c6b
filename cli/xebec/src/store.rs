//! The store alone: a member of a replicated store that speaks etcd's protocol to its clients.
//!
//! The flags are etcd's where the meaning is the same, so that a unit file needs little change.

mod identity;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::{ArgAction, Args, ValueEnum};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use store_api::{Consistency, Member, Operations, StoreHandle};
use store_env::real::{RealDisk, RealEnv};
use store_etcd::{EtcdServer, Limits, Listen, Parts};
use store_mvcc::Mvcc;
use store_raft::transport::grpc::{self, PeerAuth, PeerListener, PeerTls, TonicNet};
use store_raft::{ClusterInfo, Replica, ReplicaConfig};
use tokio::signal::unix::{SignalKind, signal};

use self::identity::Identity;
pub(crate) use self::identity::hash;
use crate::backups::EtcdSnapshots;
use crate::etcd_flags::{self, CompactionMode, Url, WithoutEffect};
use crate::supervise;

/// How long a member that has told the others of itself waits before it tries again.
const PUBLISH_RETRY: Duration = Duration::from_secs(1);
/// How long one attempt at that takes.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves the store alone, to etcd's clients: one member, or one of several.
#[derive(Args, Clone, Debug)]
pub(crate) struct StoreArgs {
    /// The name of this member.
    #[arg(long, env = "ETCD_NAME", default_value = "default")]
    pub(crate) name: String,
    /// The data folder; NAME.xebec by default.
    #[arg(long, env = "ETCD_DATA_DIR")]
    data_dir: Option<PathBuf>,
    /// Where to listen for clients.
    #[arg(
        long,
        env = "ETCD_LISTEN_CLIENT_URLS",
        value_delimiter = ',',
        default_value = "http://localhost:2379"
    )]
    listen_client_urls: Vec<String>,
    /// Where to tell of health and metrics only, to anybody, as http://0.0.0.0:2381.
    #[arg(long, env = "ETCD_LISTEN_METRICS_URLS", value_delimiter = ',')]
    listen_metrics_urls: Vec<String>,
    /// What clients are told to connect to.
    #[arg(
        long,
        env = "ETCD_ADVERTISE_CLIENT_URLS",
        value_delimiter = ',',
        default_value = "http://localhost:2379"
    )]
    advertise_client_urls: Vec<String>,
    /// Where to listen for the other members.
    #[arg(
        long,
        env = "ETCD_LISTEN_PEER_URLS",
        value_delimiter = ',',
        default_value = "http://localhost:2380"
    )]
    listen_peer_urls: Vec<String>,
    /// What the other members connect to.
    #[arg(
        long,
        env = "ETCD_INITIAL_ADVERTISE_PEER_URLS",
        value_delimiter = ',',
        default_value = "http://localhost:2380"
    )]
    initial_advertise_peer_urls: Vec<String>,
    /// The members of a new cluster: NAME=URL,NAME=URL. This member alone by default.
    #[arg(long, env = "ETCD_INITIAL_CLUSTER")]
    initial_cluster: Option<String>,
    /// Whether the members begin a new cluster.
    #[arg(long, env = "ETCD_INITIAL_CLUSTER_STATE", value_enum, default_value = "new")]
    initial_cluster_state: ClusterState,
    /// Keeps clusters apart whose members have the same addresses.
    #[arg(long, env = "ETCD_INITIAL_CLUSTER_TOKEN", default_value = "etcd-cluster")]
    initial_cluster_token: String,
    /// The certificate shown to clients.
    #[arg(long, env = "ETCD_CERT_FILE")]
    cert_file: Option<PathBuf>,
    /// Its key.
    #[arg(long, env = "ETCD_KEY_FILE")]
    key_file: Option<PathBuf>,
    /// Ask clients for a certificate; its common name is the user where no token says otherwise.
    #[arg(long, env = "ETCD_CLIENT_CERT_AUTH", action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value_t = false)]
    client_cert_auth: bool,
    /// The authority of the clients' certificates.
    #[arg(long, env = "ETCD_TRUSTED_CA_FILE")]
    trusted_ca_file: Option<PathBuf>,
    /// The certificate shown to the other members.
    #[arg(long, env = "ETCD_PEER_CERT_FILE")]
    peer_cert_file: Option<PathBuf>,
    /// Its key.
    #[arg(long, env = "ETCD_PEER_KEY_FILE")]
    peer_key_file: Option<PathBuf>,
    /// Members prove who they are by a certificate; always so where their URLs are https.
    #[arg(long, env = "ETCD_PEER_CLIENT_CERT_AUTH", action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value_t = false)]
    peer_client_cert_auth: bool,
    /// The authority of the members' certificates.
    #[arg(long, env = "ETCD_PEER_TRUSTED_CA_FILE")]
    peer_trusted_ca_file: Option<PathBuf>,
    /// The most bytes of keys and values, old revisions included, at which writes are accepted; 0 is 2 GiB.
    #[arg(long, env = "ETCD_QUOTA_BACKEND_BYTES", default_value_t = 0)]
    quota_backend_bytes: u64,
    /// The most bytes of a request.
    #[arg(long, env = "ETCD_MAX_REQUEST_BYTES", default_value_t = Limits::default().request_bytes_max)]
    max_request_bytes: usize,
    /// The most operations of a transaction.
    #[arg(long, env = "ETCD_MAX_TXN_OPS", default_value_t = Limits::default().txn_ops_max)]
    max_txn_ops: usize,
    /// Seconds that an unused token of an authenticated user lives.
    #[arg(long, env = "ETCD_AUTH_TOKEN_TTL", default_value_t = 300)]
    auth_token_ttl: u64,
    /// How often watches that ask for it are told how far they have come.
    #[arg(long, env = "ETCD_WATCH_PROGRESS_NOTIFY_INTERVAL", alias = "experimental-watch-progress-notify-interval", value_name = "DURATION", default_value = "10m", value_parser = etcd_flags::seconds)]
    watch_progress_notify_interval: Duration,
    /// For how long old revisions are kept whole: hours, or a time with its unit, as 5m; or how many are, by
    /// --auto-compaction-mode. 0 keeps them until a client compacts [default: 10 minutes whole, an hour within 512 MiB].
    #[arg(long, env = "ETCD_AUTO_COMPACTION_RETENTION")]
    auto_compaction_retention: Option<String>,
    /// What --auto-compaction-retention counts.
    #[arg(long, env = "ETCD_AUTO_COMPACTION_MODE", value_enum, default_value = "periodic")]
    auto_compaction_mode: CompactionMode,
    /// A snapshot is due after so many writes, or later where the last one was large.
    #[arg(long, env = "ETCD_SNAPSHOT_COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    snapshot_count: Option<u64>,
    /// How many entries that a snapshot covers stay in the log, for members that are a little behind.
    #[arg(long)]
    snapshot_catchup_entries: Option<u64>,
    /// The newest features of the store that this member uses, by their level; all that this release has by
    /// default. The level of the release before keeps the way back to it open.
    #[arg(long)]
    feature_level: Option<u32>,
    /// Threads that serve. One is the least work a request; several serve more of them on a machine
    /// that has processors to spare.
    #[arg(long)]
    worker_threads: Option<usize>,
    #[command(flatten)]
    without_effect: WithoutEffect,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ClusterState {
    /// All members begin together.
    New,
    /// The cluster is there.
    Existing,
}

fn data_folder(args: &StoreArgs) -> PathBuf {
    args.data_dir.clone().unwrap_or_else(|| PathBuf::from(format!("{}.xebec", args.name)))
}

/// Puts a restored state into the data folder that flags mean. The cluster's id follows from the state, too: members
/// that are given the same agree on it, and one that was not restored is a stranger to them.
pub(crate) async fn begin_with(args: &StoreArgs, state: &Mvcc) -> Result<()> {
    let Identity { cluster, me, members } = Identity::of_flags(args)?;
    let parts = [cluster, state.revision().0, state.state_hash()].map(u64::to_le_bytes);
    let cluster = format!("{:016x}", identity::hash(&[b"restored", parts.as_flattened()]));
    crate::snapshot::plant(&data_folder(args), state, &members, &cluster, me.id).await
}

/// Runs `xebec store`.
pub(crate) fn run(args: &StoreArgs) -> Result<()> {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let threads = args.worker_threads.unwrap_or((processors / 2).clamp(1, 4));
    let runtime = match threads {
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
    etcd_flags::refuse_variables(|name| std::env::var_os(name).is_some_and(|value| !value.is_empty()))?;
    args.without_effect.report();
    let (member, identity) = start_member(args).await?;
    let operations = member.replica.operations();
    let server = start_server(args, &identity, &member, operations.clone()).await?;
    let publishing = tokio::spawn(introduce_itself(member.replica.handle(), operations, identity.me.clone()));
    tracing::info!(
        member = identity.me.name,
        id = format!("{:x}", identity.me.id.0),
        cluster = format!("{:x}", identity.cluster),
        clients = identity.me.client_url,
        "the store serves"
    );
    // Whether it begins anew.
    let outcome = tokio::select! {
        _ = terminate.recv() => Ok(false),
        _ = interrupt.recv() => Ok(false),
        () = member.replica.restart_requested() => Ok(true),
        why = member.replica.stopped() => Err(why),
    };
    publishing.abort();
    server.shutdown().await;
    member.replica.shutdown().await;
    for door in &member.doors {
        door.shutdown().await;
    }
    match outcome {
        Ok(false) => Ok(()),
        Ok(true) => Err(supervise::begin_anew()),
        Err(why) => bail!("the store of {} stopped: {why}", identity.me.name),
    }
}

/// A member of the store with the doors that its peers call at.
struct RunningMember {
    replica: Replica<RealEnv<TonicNet>>,
    doors: Vec<PeerListener>,
    peer_tls: bool,
}

/// A unit file of etcd's names the folder that etcd had: whoever began an empty store there would lose sight of all that
/// etcd knew.
fn refuse_data_of_etcd(data: &Path) -> Result<()> {
    ensure!(
        !data.join("member").exists(),
        "{} has the data of an etcd, which is not read as it is: take a snapshot of that etcd (etcdctl snapshot save), \
         name another --data-dir, and begin there with it (xebec snapshot restore FILE --data-dir …)",
        data.display()
    );
    Ok(())
}

async fn start_member(args: &StoreArgs) -> Result<(RunningMember, Identity)> {
    let urls = Url::parse_all(&args.listen_peer_urls)?;
    let url = urls.first().context("this member listens for no others")?;
    ensure!(urls.iter().all(|other| other.tls == url.tls), "--listen-peer-urls has both http and https");
    let proof = if url.tls { PeerAuth::Ca(peer_tls(args)?) } else { PeerAuth::Plain };
    let data = data_folder(args);
    let disk = RealDisk::open(&data).with_context(|| format!("the data folder {}", data.display()))?;
    let owner = store_raft::owner(&disk).await?;
    if owner.is_none() {
        refuse_data_of_etcd(&data)?;
    }
    let identity = match owner {
        // A folder knows whose it is; what the flags say of the beginning does not matter any more.
        Some((cluster, id)) => Identity::named(args)?.of_folder(&cluster, id)?,
        None if args.initial_cluster_state == ClusterState::New => {
            let flags = Identity::of_flags(args)?;
            refuse_second_beginning(&flags, &proof).await?;
            flags
        }
        None => {
            let flags = Identity::of_flags(args)?;
            let introduction = introduce(&flags, &proof).await?;
            let added = flags.of_introduction(&introduction)?;
            refuse_second_beginning(&added, &proof).await?;
            added
        }
    };
    let cluster = format!("{:016x}", identity.cluster);
    let net = TonicNet::in_cluster(cluster.clone(), identity.me.id, proof);
    let mut doors = Vec::new();
    for url in &urls {
        doors.push(net.listen(url.resolve().await?).await?);
    }
    let mut config = ReplicaConfig::new(cluster, identity.me.clone(), identity.members.clone());
    config.bootstrap = args.initial_cluster_state == ClusterState::New;
    config.updatable_addresses = true;
    if args.quota_backend_bytes > 0 {
        config.quota_bytes = args.quota_backend_bytes;
    }
    if let Some(count) = args.snapshot_count {
        let snapshots = &mut config.snapshots;
        snapshots.log_entries = count;
        snapshots.entries_kept = snapshots.entries_kept.min(count);
    }
    if let Some(count) = args.snapshot_catchup_entries {
        config.snapshots.entries_kept = count;
    }
    if let Some(level) = args.feature_level {
        ensure!(
            (1..=config.feature_level).contains(&level),
            "--feature-level {level}: this release has the levels 1 to {}",
            config.feature_level
        );
        config.feature_level = level;
    }
    if let Some(kept) = &args.auto_compaction_retention {
        config.retention = etcd_flags::retention(args.auto_compaction_mode, kept)?;
    }
    let cannot_start = || format!("{} cannot start on the data folder {}", args.name, data.display());
    let replica = crate::replica::start(disk, net, config).await.with_context(cannot_start)?;
    Ok((RunningMember { replica, doors, peer_tls: url.tls }, identity))
}

/// A member that has been at work and comes without its data must not begin again under its old id: it
/// has forgotten what it promised, and would vote twice.
async fn refuse_second_beginning(flags: &Identity, proof: &PeerAuth) -> Result<()> {
    for member in flags.members.iter().filter(|member| member.id != flags.me.id) {
        // Who does not answer has not begun either, or is no worse off for it.
        let Ok(introduction) = grpc::fetch_cluster_info(proof.clone(), &member.peer_address).await else {
            continue;
        };
        let known = introduction.members.iter().find(|known| known.id == flags.me.id);
        ensure!(
            known.is_none_or(|known| known.client_url.is_empty()),
            "{} has been a member already, and its data folder is gone: remove it from the cluster (member \
             remove {:x}), add it again, and start it with --initial-cluster-state existing",
            flags.me.name,
            flags.me.id.0
        );
    }
    Ok(())
}

/// Asks the members that are there, one after the other, who they are.
async fn introduce(flags: &Identity, proof: &PeerAuth) -> Result<ClusterInfo> {
    let mut refusals = Vec::new();
    for member in flags.members.iter().filter(|member| member.id != flags.me.id) {
        match grpc::fetch_cluster_info(proof.clone(), &member.peer_address).await {
            Ok(introduction) if introduction.members.is_empty() => {
                refusals.push(format!("{} knows no members yet", member.peer_address));
            }
            Ok(introduction) => return Ok(introduction),
            Err(why) => refusals.push(why),
        }
    }
    bail!("no member of --initial-cluster told who the members are: {}", refusals.join("; "))
}

async fn start_server(
    args: &StoreArgs,
    identity: &Identity,
    member: &RunningMember,
    operations: Arc<dyn Operations>,
) -> Result<EtcdServer> {
    let mut listen = Vec::new();
    let mut tls = None;
    for url in Url::parse_all(&args.listen_client_urls)? {
        if url.tls && tls.is_none() {
            tls = Some(Arc::new(client_tls(args)?));
        }
        let (address, tls) = (url.resolve().await?, tls.clone().filter(|_| url.tls));
        listen.push(Listen { address, tls, metrics_only: false });
    }
    for url in Url::parse_all(&args.listen_metrics_urls)? {
        let tls = if url.tls { Some(Arc::new(client_tls(args)?)) } else { None };
        listen.push(Listen { address: url.lookup().await?, tls, metrics_only: true });
    }
    let limits = Limits {
        request_bytes_max: args.max_request_bytes,
        txn_ops_max: args.max_txn_ops,
        token_ttl: Duration::from_secs(args.auth_token_ttl),
        progress_interval: args.watch_progress_notify_interval.max(Duration::from_millis(100)),
        ..Limits::default()
    };
    let parts = Parts {
        store: member.replica.handle(),
        operations,
        snapshots: Some(Arc::new(EtcdSnapshots {
            backups: member.replica.backups(),
            folder: data_folder(args),
        })),
        cluster_id: identity.cluster,
        member_id: identity.me.id.0,
        peer_scheme: if member.peer_tls { "https" } else { "http" },
        limits,
    };
    Ok(EtcdServer::start(parts, listen).await?)
}

/// Tells the others this member's name and where its clients reach it. Where they reach it themselves is theirs to
/// say, once it is a member (`member update`), and may have changed while it was away.
async fn introduce_itself(store: StoreHandle, operations: Arc<dyn Operations>, me: Member) {
    loop {
        let barrier = store.barrier(Consistency::Linearizable, PUBLISH_TIMEOUT).await;
        let members = barrier.map(|_| store.status().members).unwrap_or_default();
        if let Some((recorded, _)) = members.into_iter().find(|(member, _)| member.id == me.id) {
            return publish(operations, Member { peer_address: recorded.peer_address, ..me }).await;
        }
        tokio::time::sleep(PUBLISH_RETRY).await;
    }
}

/// Tells the others this member's name and where it is reached; over when they know.
pub(crate) async fn publish(operations: Arc<dyn Operations>, me: Member) {
    while let Err(error) = operations.update(me.clone(), PUBLISH_TIMEOUT).await {
        tracing::debug!(%error, "the others do not know this member's addresses yet");
        tokio::time::sleep(PUBLISH_RETRY).await;
    }
}

fn read(path: Option<&Path>, flag: &str) -> Result<Vec<u8>> {
    let path = path.with_context(|| format!("an https URL needs {flag}"))?;
    std::fs::read(path).with_context(|| format!("{} ({flag}) cannot be read", path.display()))
}

fn peer_tls(args: &StoreArgs) -> Result<PeerTls> {
    let ca = read(args.peer_trusted_ca_file.as_deref(), "--peer-trusted-ca-file")?;
    let certificate = read(args.peer_cert_file.as_deref(), "--peer-cert-file")?;
    let key = read(args.peer_key_file.as_deref(), "--peer-key-file")?;
    Ok(PeerTls::from_pem(&ca, &certificate, &key)?)
}

fn client_tls(args: &StoreArgs) -> Result<ServerConfig> {
    let certificate = read(args.cert_file.as_deref(), "--cert-file")?;
    let key = read(args.key_file.as_deref(), "--key-file")?;
    let chain = CertificateDer::pem_slice_iter(&certificate).collect::<Result<Vec<_>, _>>();
    let chain = chain.context("--cert-file is not PEM")?;
    let key = PrivateKeyDer::from_pem_slice(&key).context("--key-file is not PEM")?;
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder =
        ServerConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions()?;
    // As etcd: an authority of clients is there to be asked for.
    let builder = if args.client_cert_auth || args.trusted_ca_file.is_some() {
        let authority = read(args.trusted_ca_file.as_deref(), "--trusted-ca-file")?;
        let mut roots = RootCertStore::empty();
        for root in CertificateDer::pem_slice_iter(&authority) {
            roots.add(root.context("--trusted-ca-file is not PEM")?)?;
        }
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build()?;
        builder.with_client_cert_verifier(verifier)
    } else {
        builder.with_no_client_auth()
    };
    let mut config = builder.with_single_cert(chain, key)?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(config)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: StoreArgs,
    }

    /// What a command line means.
    pub(super) fn args(flags: &[&str]) -> Result<StoreArgs> {
        Ok(Line::try_parse_from([&["store"], flags].concat())?.args)
    }

    #[test]
    fn the_data_of_an_etcd_is_not_taken_for_an_empty_folder() {
        let folder = tempfile::tempdir().expect("a folder");
        assert!(refuse_data_of_etcd(folder.path()).is_ok());
        std::fs::create_dir_all(folder.path().join("member/snap")).expect("a folder");
        let refused = refuse_data_of_etcd(folder.path()).expect_err("etcd's").to_string();
        assert!(refused.contains("xebec snapshot restore"), "{refused}");
    }

    #[test]
    fn what_kubeadm_starts_etcd_with_starts_a_member() {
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
        let args = args.expect("it is understood");
        assert!(args.client_cert_auth && args.peer_client_cert_auth);
        assert_eq!(args.watch_progress_notify_interval, Duration::from_secs(5));
        assert_eq!(Identity::of_flags(&args).expect("good flags").me.name, "a");
    }
}
