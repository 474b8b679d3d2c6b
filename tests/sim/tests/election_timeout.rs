//! The election timeout: it follows slow disks and long distances by itself, and members that disagree on it never
//! hold the leader lease at once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use sim::env::{self, Crash, DiskConfig, NetConfig, SimEnv, World, WorldConfig};
use store_api::{Command, MemberId, Op, StoreHandle, StoreLeaseId, Txn, WriteContext};
use store_raft::{Replica, ReplicaConfig, TimeoutOverride};
use tokio::sync::oneshot;

const POLL_INTERVAL: Duration = Duration::from_millis(5);
const WAIT: Duration = Duration::from_secs(1);

/// One run of a member.
struct Run {
    starting: oneshot::Receiver<StoreHandle>,
    store: Option<StoreHandle>,
}

struct Cluster {
    world: World,
    runs: BTreeMap<MemberId, Run>,
    /// The overriding election timeout in milliseconds with which a member starts next.
    overrides: BTreeMap<MemberId, u32>,
}

impl Cluster {
    /// Starts all members, the first ones with `overrides`.
    fn new(world: &World, overrides: &[u32]) -> Cluster {
        let overrides = world.members().into_iter().zip(overrides.iter().copied()).collect();
        let mut cluster = Cluster { world: world.clone(), runs: BTreeMap::new(), overrides };
        world.members().into_iter().for_each(|id| cluster.start(id));
        cluster
    }

    fn holder(&self) -> Option<MemberId> {
        let mut leases = self.stores().filter_map(|store| store.leader_lease());
        leases.find(|lease| lease.is_self).map(|lease| lease.holder.id)
    }

    /// Polls for `duration`, and returns the holders of the leader lease that were seen.
    async fn observe(&mut self, duration: Duration) -> BTreeSet<Option<MemberId>> {
        let (end, mut holders) = (self.world.now() + duration, BTreeSet::new());
        while self.world.now() < end {
            self.poll();
            holders.insert(self.holder());
            self.world.sleep(POLL_INTERVAL).await;
        }
        holders
    }

    /// Polls until a member other than `except` holds the leader lease.
    async fn next_holder(&mut self, except: Option<MemberId>) -> MemberId {
        loop {
            self.observe(POLL_INTERVAL).await;
            if let Some(holder) = self.holder().filter(|holder| Some(*holder) != except) {
                return holder;
            }
        }
    }

    fn others(&self, id: MemberId) -> Vec<MemberId> {
        self.world.members().into_iter().filter(|other| *other != id).collect()
    }

    fn start(&mut self, id: MemberId) {
        let members = self.world.members().into_iter().map(|id| self.world.member(id)).collect();
        let mut config = ReplicaConfig::new("simulated", self.world.member(id), members);
        config.timeout_override =
            TimeoutOverride::from_millis(self.overrides.get(&id).copied(), None).expect("a valid timeout");
        let (started, starting) = oneshot::channel();
        drop(self.world.start(id, move |env| async move {
            let replica = Replica::start(env, config).await.expect("the replica starts");
            started.send(replica.handle()).ok();
            replica.stopped().await;
        }));
        self.runs.insert(id, Run { starting, store: None });
    }

    fn restart(&mut self, id: MemberId, crash_kind: Crash) {
        // Ignore the state of a killed member.
        drop(self.runs.remove(&id));
        self.world.kill(id, crash_kind);
        self.start(id);
    }

    fn stores(&self) -> impl Iterator<Item = &StoreHandle> {
        self.runs.values().filter_map(|run| run.store.as_ref())
    }

    /// Checks that at most one member holds the leader lease.
    fn poll(&mut self) {
        for id in self.world.members() {
            let run = self.runs.get_mut(&id).expect("every member was started");
            if let Ok(store) = run.starting.try_recv() {
                run.store = Some(store);
            }
        }
        let leases = self.stores().filter_map(|store| store.leader_lease());
        let holders: Vec<MemberId> =
            leases.filter(|lease| lease.is_self).map(|lease| lease.holder.id).collect();
        assert!(holders.len() < 2, "{holders:?} hold the leader lease at {:?}", self.world.now());
    }

    /// Proposes a command through a member and returns whether it was acknowledged.
    fn propose(&self, through: MemberId, command: Command) -> impl Future<Output = bool> + use<> {
        let store = self.runs[&through].store.clone();
        let work = async move {
            match store {
                Some(store) => store.propose(command, WriteContext::default(), 5 * WAIT).await.is_ok(),
                None => false,
            }
        };
        let done = self.world.start(through, move |_: SimEnv| work);
        async move { done.await.unwrap_or(false) }
    }
}

/// Isolates a leader with a long lease from followers that have, or restart with, a much shorter timeout.
async fn disagree(world: World) {
    let mut cluster = Cluster::new(&world, &[6000; 3]);
    for restart_after_partition in [false, true] {
        let leader = cluster.next_holder(None).await;
        let followers = cluster.others(leader);
        cluster.overrides = BTreeMap::from([(followers[0], 200)]);
        if !restart_after_partition {
            for id in &followers {
                cluster.restart(*id, Crash::Power);
            }
            assert_eq!(cluster.observe(10 * WAIT).await, BTreeSet::from([Some(leader)]));
        }
        world.net().partition(&[leader], &followers);
        if restart_after_partition {
            for id in &followers {
                cluster.restart(*id, Crash::Power);
            }
        }
        cluster.next_holder(Some(leader)).await;
        world.net().heal();
        for id in world.members() {
            cluster.overrides.insert(id, 6000);
            cluster.restart(id, Crash::Process);
        }
        cluster.next_holder(None).await;
        cluster.observe(2 * WAIT).await;
    }
}

#[test]
fn members_with_different_timeouts_keep_leader_lease_exclusive() {
    for seed in 1..=2 {
        let net = NetConfig { lost_one_in: 0, ..NetConfig::default() };
        assert!(env::passes(WorldConfig { net, ..WorldConfig::new(seed) }, disagree), "seed {seed}");
    }
}

/// Forms a cluster with default settings, keeps its leader under load, restarts it, and fails over within `outage`.
async fn serve_by_default(world: World, outage: Duration) {
    let put = || {
        let put = Op::Put { key: Bytes::from("key"), value: Bytes::new(), lease: StoreLeaseId(0) };
        Command::Txn(Txn { success: vec![put], ..Txn::default() })
    };
    let mut cluster = Cluster::new(&world, &[]);
    cluster.next_holder(None).await;
    cluster.observe(10 * WAIT).await;
    world.members().into_iter().for_each(|id| cluster.restart(id, Crash::Power));
    let leader = cluster.next_holder(None).await;
    cluster.observe(10 * WAIT).await;
    for round in 0..20 {
        let written = cluster.propose(MemberId(1 + round % 3), put());
        assert_eq!(cluster.observe(WAIT).await, BTreeSet::from([Some(leader)]), "the lease lapsed");
        assert!(written.await, "write {round} failed");
    }
    let (survivor, killed_at) = (cluster.others(leader)[0], world.now());
    world.net().partition(&[leader], &cluster.others(leader));
    while !cluster.propose(survivor, put()).await {}
    assert!(world.now() - killed_at < outage, "writes resumed after {:?}", world.now() - killed_at);
}

#[test]
fn default_settings_work_on_slow_disks_and_between_distant_members() {
    for (sync, round_trip, outage) in
        [(1, 1, 2100), (100, 1, 2500), (300, 1, 3500), (1000, 1, 9000), (1, 250, 3000), (1, 500, 5000)]
    {
        let [sync, delay, outage] = [sync, round_trip / 2, outage].map(Duration::from_millis);
        let net = NetConfig {
            delay: (delay, delay + POLL_INTERVAL / 5),
            late_one_in: 0,
            lost_one_in: 0,
            ..NetConfig::default()
        };
        let disk = DiskConfig { sync: (sync, sync), stall_one_in: u64::MAX, ..DiskConfig::default() };
        let config = WorldConfig { net, disk, ..WorldConfig::new(round_trip) };
        assert!(env::passes(config, move |world| serve_by_default(world, outage)), "{sync:?}, {delay:?}");
    }
}

/// A leader whose disk hangs is replaced, although its heartbeats need no disk.
async fn hang_the_leaders_disk(world: World) {
    let mut cluster = Cluster::new(&world, &[]);
    let leader = cluster.next_holder(None).await;
    cluster.observe(WAIT).await;
    let hung = Duration::from_secs(3600);
    world.disk(leader).set_config(DiskConfig { sync: (hung, hung), ..DiskConfig::default() });
    let (follower, mut longest) = (cluster.others(leader)[0], Duration::ZERO);
    while cluster.holder().is_none_or(|holder| holder == leader) {
        let started = world.now();
        assert!(cluster.propose(follower, Command::Txn(Txn::default())).await);
        longest = longest.max(world.now() - started);
    }
    assert!(longest < 2 * WAIT + WAIT / 5, "{longest:?}");
}

#[test]
fn leader_with_a_hung_disk_is_replaced() {
    let net = NetConfig { lost_one_in: 0, ..NetConfig::default() };
    assert!(env::passes(WorldConfig { net, ..WorldConfig::new(1) }, hang_the_leaders_disk));
}
