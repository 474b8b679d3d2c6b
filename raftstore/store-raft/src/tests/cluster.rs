//! A cluster in one process.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Debug, Formatter};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use store_api::{
    ChangeError, Compare, CompareTarget, Consistency, KeyRange, Member, MemberId, Op, Range, Revision,
    StoreHandle, StoreLeaseId, Txn, TxnResult, WriteContext, WriteError,
};
use store_env::real::{RealDisk, RealEnv};
use store_env::{PeerCallError, PeerMethod, PeerNet, PeerService};
use store_log::LogConfig;

use crate::envelope::FEATURE_LEVEL;
use crate::{Replica, ReplicaConfig, SnapshotConfig, Timings};

/// How long anything may take: machines stand still for seconds at times.
pub(crate) const WAIT: Duration = Duration::from_secs(30);

type Env = RealEnv<LocalNet>;

#[derive(Default)]
struct Wires {
    services: BTreeMap<MemberId, Arc<dyn PeerService>>,
    /// Members nobody reaches and who reach nobody.
    cut: BTreeSet<MemberId>,
}

/// Calls within the process.
#[derive(Clone)]
pub(crate) struct LocalNet {
    me: MemberId,
    wires: Arc<Mutex<Wires>>,
}

impl Debug for LocalNet {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "LocalNet({})", self.me)
    }
}

impl LocalNet {
    /// Without anybody else.
    pub(crate) fn alone() -> LocalNet {
        LocalNet { me: MemberId(1), wires: Arc::default() }
    }

    fn service(&self, to: MemberId) -> Option<Arc<dyn PeerService>> {
        let wires = self.wires.lock().unwrap_or_else(PoisonError::into_inner);
        let cut = wires.cut.contains(&self.me) || wires.cut.contains(&to);
        if cut { None } else { wires.services.get(&to).cloned() }
    }
}

impl PeerNet for LocalNet {
    async fn call(
        &self,
        to: &Member,
        method: PeerMethod,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, PeerCallError> {
        let service = self.service(to.id).ok_or_else(|| PeerCallError::Unreachable("cut".into()))?;
        let answer = tokio::time::timeout(timeout, service.handle(self.me, method, body))
            .await
            .map_err(|_| PeerCallError::Timeout)??;
        self.service(to.id).ok_or(PeerCallError::Timeout)?;
        Ok(answer)
    }

    fn serve(&self, service: Arc<dyn PeerService>) {
        let mut wires = self.wires.lock().unwrap_or_else(PoisonError::into_inner);
        wires.services.insert(self.me, service);
    }
}

/// Members with their folders; each may run or not.
pub(crate) struct Cluster {
    folder: tempfile::TempDir,
    wires: Arc<Mutex<Wires>>,
    members: Vec<Member>,
    snapshots: SnapshotConfig,
    feature_level: u32,
    running: BTreeMap<MemberId, Replica<Env>>,
}

pub(crate) fn member(id: u64) -> Member {
    Member {
        id: MemberId(id),
        name: format!("master-{id}"),
        peer_address: format!("127.0.0.1:{id}"),
        client_url: format!("https://127.0.0.1:{id}"),
    }
}

impl Cluster {
    /// A new cluster of `count` voters, with a leader that holds the lease.
    pub(crate) async fn start(count: u64) -> Cluster {
        Cluster::start_with(count, SnapshotConfig::default()).await
    }

    pub(crate) async fn start_with(count: u64, snapshots: SnapshotConfig) -> Cluster {
        Cluster::empty(count, snapshots).begin().await
    }

    /// A new cluster that begins with a state.
    pub(crate) async fn start_planted(count: u64, state: &store_mvcc::Mvcc) -> Cluster {
        let cluster = Cluster::empty(count, SnapshotConfig::default());
        for id in 1..=count {
            let env = cluster.env(id).await;
            crate::backup::restore(&env, state, &cluster.members).await.expect("planted");
        }
        cluster.begin().await
    }

    fn empty(count: u64, snapshots: SnapshotConfig) -> Cluster {
        Cluster {
            folder: tempfile::tempdir().expect("a folder"),
            wires: Arc::default(),
            members: (1..=count).map(member).collect(),
            snapshots,
            feature_level: FEATURE_LEVEL,
            running: BTreeMap::new(),
        }
    }

    /// A new cluster of members of an earlier release.
    pub(crate) async fn start_at_level(count: u64, level: u32) -> Cluster {
        let mut cluster = Cluster::empty(count, SnapshotConfig::default());
        cluster.set_level(level);
        cluster.begin().await
    }

    /// The release that members are started with from now on.
    pub(crate) fn set_level(&mut self, level: u32) {
        self.feature_level = level;
    }

    async fn begin(mut self) -> Cluster {
        for member in self.members.clone() {
            self.run(member.id.0).await;
        }
        self.holder().await;
        self
    }

    pub(crate) fn config(&self, id: u64) -> ReplicaConfig {
        let bootstrap = self.members.iter().any(|member| member.id.0 == id);
        ReplicaConfig {
            bootstrap,
            feature_level: self.feature_level,
            log: LogConfig { segment_bytes: 1 << 20, first_segment_bytes: 1 << 20, ..LogConfig::default() },
            snapshots: self.snapshots.clone(),
            // Longer than the product's, since a machine that runs many tests at once stalls at times.
            timings: Timings {
                heartbeat: Duration::from_millis(100),
                election_min: Duration::from_millis(200),
                election_max: Duration::from_millis(1000),
                transfer_timeout: Duration::from_millis(500),
                ..Timings::default()
            },
            ..ReplicaConfig::new("test", member(id), self.members.clone())
        }
    }

    /// The world of a member. A call that another member gave up may hold the folder for a moment after
    /// the replica stopped.
    pub(crate) async fn env(&self, id: u64) -> Env {
        let folder = self.folder.path().join(id.to_string());
        let disk = self.eventually("the folder is free", |_| RealDisk::open(&folder).ok()).await;
        RealEnv::new(disk, LocalNet { me: MemberId(id), wires: self.wires.clone() })
    }

    /// Starts a member on its folder.
    pub(crate) async fn run(&mut self, id: u64) {
        self.run_with(self.config(id)).await;
    }

    /// Starts a member with a configuration of its own.
    pub(crate) async fn run_with(&mut self, config: ReplicaConfig) {
        let id = config.member.id;
        let replica = Replica::start(self.env(id.0).await, config).await.expect("the replica starts");
        self.running.insert(id, replica);
    }

    /// Takes a member off the network and then stops it.
    pub(crate) async fn kill(&mut self, id: u64) {
        self.cut(id, true);
        if let Some(replica) = self.running.remove(&MemberId(id)) {
            replica.shutdown().await;
        }
        let mut wires = self.wires.lock().unwrap_or_else(PoisonError::into_inner);
        wires.services.remove(&MemberId(id));
        wires.cut.remove(&MemberId(id));
    }

    pub(crate) fn cut(&self, id: u64, cut: bool) {
        let mut wires = self.wires.lock().unwrap_or_else(PoisonError::into_inner);
        if cut {
            wires.cut.insert(MemberId(id));
        } else {
            wires.cut.remove(&MemberId(id));
        }
    }

    pub(crate) fn replica(&self, id: u64) -> &Replica<Env> {
        &self.running[&MemberId(id)]
    }

    pub(crate) fn handle(&self, id: u64) -> StoreHandle {
        self.replica(id).handle()
    }

    pub(crate) fn ids(&self) -> Vec<u64> {
        self.running.keys().map(|id| id.0).collect()
    }

    /// Waits for a member that holds the leader lease.
    pub(crate) async fn holder(&self) -> u64 {
        self.eventually("somebody holds the leader lease", |cluster| cluster.holder_now()).await
    }

    /// The member that says of itself that it holds the leader lease. Never two.
    pub(crate) fn holder_now(&self) -> Option<u64> {
        let holds =
            |id: u64| self.handle(id).leader_lease().filter(|lease| lease.is_self).map(|lease| lease.term);
        let mut holders: Vec<(u64, _)> =
            self.ids().into_iter().filter_map(|id| Some((id, holds(id)?))).collect();
        // They were asked one after the other. Who held it before and after another did held it with the other.
        if let [(first, term), .., (last, _)] = holders[..] {
            assert_ne!(holds(first), Some(term), "{first} and {last} hold the leader lease");
            holders.clear();
        }
        holders.first().map(|(id, _)| *id)
    }

    /// A running member that does not lead.
    pub(crate) async fn follower(&self) -> u64 {
        let holder = self.holder().await;
        self.ids().into_iter().find(|id| *id != holder).expect("another member")
    }

    pub(crate) async fn eventually<T>(&self, what: &str, mut found: impl FnMut(&Cluster) -> Option<T>) -> T {
        let deadline = tokio::time::Instant::now() + WAIT;
        loop {
            if let Some(found) = found(self) {
                return found;
            }
            assert!(tokio::time::Instant::now() < deadline, "not in time: {what}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// All running members have applied the same and agree on the state.
    pub(crate) async fn converge(&self) -> Revision {
        self.eventually("all members agree", |cluster| {
            let all: BTreeSet<_> = cluster
                .ids()
                .into_iter()
                .map(|id| cluster.handle(id).status())
                .map(|status| (status.applied, status.revision, status.state_hash))
                .collect();
            if all.len() == 1 { all.first().map(|(_, revision, _)| *revision) } else { None }
        })
        .await
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // The tasks end with the test's runtime.
        let mut wires = self.wires.lock().unwrap_or_else(PoisonError::into_inner);
        wires.services.clear();
    }
}

/// Asks for a change of the membership until it is made. A learner may not have caught up yet, and where the machine
/// stood still, members that are there did not answer in time.
pub(crate) async fn granted(ask: impl AsyncFn() -> Result<(), ChangeError>) {
    let deadline = tokio::time::Instant::now() + WAIT;
    loop {
        match ask().await {
            Err(ChangeError::NotReady(_) | ChangeError::QuorumLost(_))
                if tokio::time::Instant::now() < deadline => {}
            answer => return answer.expect("the change is made"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

pub(crate) fn put_op(key: &str, value: &str) -> Op {
    Op::Put {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::copy_from_slice(value.as_bytes()),
        lease: StoreLeaseId(0),
    }
}

pub(crate) async fn put(store: &StoreHandle, key: &str, value: &str) -> Result<TxnResult, WriteError> {
    let txn = Txn { success: vec![put_op(key, value)], ..Txn::default() };
    store.txn(txn, WriteContext::default(), WAIT).await
}

/// Writes if the key was last changed at `revision`.
pub(crate) async fn put_if(
    store: &StoreHandle,
    key: &str,
    revision: Revision,
    value: &str,
) -> Result<TxnResult, WriteError> {
    let key_bytes = Bytes::copy_from_slice(key.as_bytes());
    let txn = Txn {
        compare: vec![Compare { key: key_bytes, target: CompareTarget::ModRevisionIs(revision) }],
        success: vec![put_op(key, value)],
        failure: vec![],
    };
    store.txn(txn, WriteContext::default(), WAIT).await
}

/// The value of a key, as of now.
pub(crate) async fn get(store: &StoreHandle, key: &str) -> Option<String> {
    let range = Range::now(KeyRange::key(Bytes::copy_from_slice(key.as_bytes())));
    let result = store.range(&range, Consistency::Linearizable, WAIT).await.expect("a read");
    result.kvs.first().map(|kv| String::from_utf8_lossy(&kv.value).into_owned())
}
