//! Measures the embedded store without the gRPC layer: three members in one process, each with its own data
//! directory and TLS peer connections, and writers that call a `StoreHandle` directly.

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use futures::future::LocalBoxFuture;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose,
};
use store_api::{Member, MemberId, MemberRole, Op, StoreHandle, StoreLeaseId, Txn, WriteContext};
use store_env::real::RealDisk;
use store_raft::ReplicaConfig;
use store_raft::transport::grpc::{PeerListener, PeerTls, TonicNet, peer_name};
use tokio::task::JoinSet;

use super::figures::{Counted, Figures, Recorder};
use super::keyspace::{Keyspace, next_random};
use super::suite::Scale;
use super::target::Target;

const MEMBERS: u64 = 3;
const WRITERS: usize = 1_000;
const LEADER_WAIT: Duration = Duration::from_secs(30);
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts a member. The binary supplies this function, so that the benchmark measures the same compiled
/// replica that `xebec store` runs.
pub type Start = fn(RealDisk, TonicNet, ReplicaConfig) -> LocalBoxFuture<'static, Result<Started>>;

/// A running member.
pub struct Started {
    /// The member's handle.
    pub store: StoreHandle,
    /// Shuts the member down when awaited.
    pub stop: LocalBoxFuture<'static, ()>,
}

/// Runs the benchmark in a child process, so that its CPU time covers only the store and the writers.
pub(crate) fn measure(binary: &Path, scale: &Scale, dir: &Path) -> Result<Figures> {
    if dir.exists() {
        std::fs::remove_dir_all(dir)?;
    }
    std::fs::create_dir_all(dir)?;
    let output = Command::new(binary)
        .args(["bench", "store", "--seconds", &scale.seconds.to_string()])
        .args(["--warm-up", &scale.warm_up_seconds.to_string(), "--in-process"])
        .arg(dir)
        .stdin(Stdio::null())
        .stderr(Stdio::inherit())
        .output()
        .with_context(|| format!("{}", binary.display()))?;
    ensure!(output.status.success(), "the in-process benchmark exited with {}", output.status);
    std::fs::remove_dir_all(dir)?;
    Ok(serde_json::from_slice(&output.stdout)?)
}

/// Runs three members under `dir` and writes through the leader's handle.
pub(crate) fn run(start: Start, dir: &Path, scale: &Scale) -> Result<Figures> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(async {
        let members = Members::start(start, dir).await?;
        let leader = members.leader().await?;
        let figures = write(&leader, scale).await;
        members.stop().await;
        figures
    })
}

struct Members {
    running: Vec<(Started, PeerListener)>,
}

impl Members {
    async fn start(start: Start, dir: &Path) -> Result<Members> {
        let mut ca = CertificateParams::new(Vec::new())?;
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        ca.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let ca = CertifiedIssuer::self_signed(ca, KeyPair::generate()?)?;
        let mut listeners = Vec::new();
        for id in (1..=MEMBERS).map(MemberId) {
            let key = KeyPair::generate()?;
            let mut params = CertificateParams::new(vec![peer_name(id)])?;
            params.extended_key_usages =
                vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
            let certificate = params.signed_by(&key, &ca)?.pem();
            let key = key.serialize_pem();
            let tls = PeerTls::from_pem(ca.pem().as_bytes(), certificate.as_bytes(), key.as_bytes())?;
            let net = TonicNet::new(id, tls);
            let listener = net.listen(std::net::SocketAddr::from(([127, 0, 0, 1], 0))).await?;
            listeners.push((id, net, listener));
        }
        let all: Vec<Member> = listeners
            .iter()
            .map(|(id, _, listener)| Member {
                id: *id,
                name: format!("member-{id}"),
                peer_address: listener.address().to_string(),
                client_url: String::new(),
            })
            .collect();
        let mut running = Vec::new();
        for ((id, net, listener), member) in listeners.into_iter().zip(&all) {
            let disk = RealDisk::open(&dir.join(id.to_string()))?;
            let config = ReplicaConfig::new("bench", member.clone(), all.clone());
            running.push((start(disk, net, config).await?, listener));
        }
        Ok(Members { running })
    }

    async fn leader(&self) -> Result<StoreHandle> {
        let until = Instant::now() + LEADER_WAIT;
        loop {
            let handles = self.running.iter().map(|(member, _)| member.store.clone());
            if let Some(leader) =
                handles.into_iter().find(|handle| handle.status().role == MemberRole::Leader)
            {
                return Ok(leader);
            }
            if Instant::now() > until {
                bail!("no leader was elected within {LEADER_WAIT:?}");
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    async fn stop(self) {
        for (member, listener) in self.running {
            member.stop.await;
            listener.shutdown().await;
        }
    }
}

/// The phase flags that the writers poll.
struct Phase {
    measuring: AtomicBool,
    ended: AtomicBool,
}

async fn write(leader: &StoreHandle, scale: &Scale) -> Result<Figures> {
    let keys = Arc::new(Keyspace::new("in-process", 10_000, 256));
    let phase = Arc::new(Phase { measuring: AtomicBool::new(false), ended: AtomicBool::new(false) });
    let target = Target { endpoints: Vec::new(), pids: vec![std::process::id()] };
    let mut writers = JoinSet::new();
    for number in 0..WRITERS {
        writers.spawn(run_writer(number, leader.clone(), keys.clone(), phase.clone()));
    }
    tokio::time::sleep(Duration::from_secs_f64(scale.warm_up_seconds)).await;
    let before = target.used(false)?;
    let begun = Instant::now();
    phase.measuring.store(true, Ordering::Relaxed);
    tokio::time::sleep(Duration::from_secs_f64(scale.seconds)).await;
    phase.measuring.store(false, Ordering::Relaxed);
    let span = begun.elapsed();
    let after = target.used(true)?;
    phase.ended.store(true, Ordering::Relaxed);
    let mut recorder = Recorder::new()?;
    while let Some(ended) = writers.join_next().await {
        let written = ended.map_err(|error| anyhow!("writer task failed: {error}"))?;
        written.latencies.into_iter().for_each(|latency| recorder.record(latency));
        written.errors.iter().for_each(|error| recorder.fail(error));
    }
    let counted = Counted {
        workload: "in-process-256B-1000",
        clients: WRITERS,
        connections: 0,
        pair_bytes: keys.pair_bytes(),
    };
    Figures::of(&counted, &recorder, span, (&before, &after), &target)
}

/// The results of one writer. A list, because a histogram per writer would use more memory than the store.
#[derive(Default)]
struct Written {
    latencies: Vec<Duration>,
    errors: Vec<anyhow::Error>,
}

async fn run_writer(number: usize, store: StoreHandle, keys: Arc<Keyspace>, phase: Arc<Phase>) -> Written {
    let mut written = Written::default();
    let mut random = number as u64 + 1;
    let mut count = 0;
    while !phase.ended.load(Ordering::Relaxed) {
        let key = (next_random(&mut random) % keys.len() as u64) as usize;
        let put = Op::Put { key: keys.key(key), value: keys.value(key, count), lease: StoreLeaseId(0) };
        let txn = Txn { success: vec![put], ..Txn::default() };
        let measured = phase.measuring.load(Ordering::Relaxed);
        let begun = Instant::now();
        let outcome = store.txn(txn, WriteContext::default(), WRITE_TIMEOUT).await;
        let latency = begun.elapsed();
        match outcome {
            Ok(_) if measured && phase.measuring.load(Ordering::Relaxed) => written.latencies.push(latency),
            Ok(_) => {}
            Err(error) => written.errors.push(error.into()),
        }
        count += 1;
    }
    written
}
